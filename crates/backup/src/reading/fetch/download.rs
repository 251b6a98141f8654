//! Downloads, verifies and decrypts the files that a [`Fetch`] has selected.

use std::fs::File;
use std::io::{self, BufReader, Seek};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use tempfile::NamedTempFile;

use super::Fetch;
use crate::reading::local::{LocalFile, TemporaryCopy};
use crate::reading::verify;
use crate::storage::content::FileContent;
use crate::storage::partial_file::unnamed_file;
use crate::{Bucket, Damage, Error, FileName, ListedFile, Target};

/// Concurrent downloads of archive files. An hour of changes has up to 720 small ones.
pub const DOWNLOADS_MAX: usize = 16;

/// The maximum total size of a batch of downloaded archive files that wait for their replay. A
/// larger file is a batch of its own.
const BATCH_BYTES_MAX: u64 = 16 << 20;

impl Fetch<'_> {
    /// Downloads and verifies files, and fails with [`Error::Damaged`] at the first that is not
    /// intact.
    ///
    /// S3 objects go into one temporary file, because a file per object could exceed the file
    /// descriptor limit. Files in a directory are used in place.
    pub(super) async fn download(
        &self,
        target: &Target,
        files: &[ListedFile],
    ) -> Result<Vec<(FileName, LocalFile)>, Error> {
        self.download_batch(target, files, &reading_progress(files)).await
    }

    /// Like [`Fetch::download`], but downloads further files only once the caller has taken the
    /// earlier ones. No request is open in between, so a slow caller causes no timeout.
    pub(super) fn download_in_batches(
        &self,
        target: &Target,
        mut files: &[ListedFile],
    ) -> impl Stream<Item = Result<(FileName, LocalFile), Error>> + Unpin {
        Box::pin(async_stream::try_stream! {
            let progress = reading_progress(files);
            while !files.is_empty() {
                let (batch, rest) = files.split_at(batch_length(files));
                files = rest;
                for file in self.download_batch(target, batch, &progress).await? {
                    yield file;
                }
            }
        })
    }

    async fn download_batch(
        &self,
        target: &Target,
        files: &[ListedFile],
        progress: &ProgressBar,
    ) -> Result<Vec<(FileName, LocalFile)>, Error> {
        let shared = &if matches!(target, Target::Bucket(_)) { Some(self.temporary_file()?) } else { None };
        let download = |file: ListedFile| async move {
            match self.download_file(target, file, shared.as_ref(), progress).await {
                Err(error) if verify::is_fault_of_file(target, file, &error).await => {
                    (self.notify)(error.to_string());
                    Err(Error::Damaged { name: Box::new(file.name), damage: Damage::Corrupt })
                }
                other => Ok((file.name, other?)),
            }
        };
        stream::iter(files.iter().copied()).map(download).buffered(DOWNLOADS_MAX).try_collect().await
    }

    /// Like [`Fetch::download`], for one file.
    pub(super) async fn download_one(&self, target: &Target, file: ListedFile) -> Result<LocalFile, Error> {
        let (_, local) = self.download(target, &[file]).await?.remove(0);
        Ok(local)
    }

    async fn download_file(
        &self,
        target: &Target,
        file: ListedFile,
        shared: Option<&Arc<NamedTempFile>>,
        progress: &ProgressBar,
    ) -> Result<LocalFile, Error> {
        let damaged = |damage| Error::Damaged { name: Box::new(file.name), damage };
        let (bytes, content) = target.get(&file.name.to_string()).await?.ok_or_else(|| damaged(Damage::Missing))?;
        let mut content = content.inspect_ok(|part| progress.inc(part.len() as u64)).boxed();
        let mut copy = None;
        if let Some(shared) = shared {
            let range = self.allocate(shared, bytes)?;
            content = self.tee(content, shared, range.start);
            copy = Some(TemporaryCopy { file: Arc::clone(shared), range });
        }
        if let Some(damage) = verify::find_damage_in(file, content, &self.identities).await? {
            return Err(damaged(damage));
        }
        Ok(LocalFile { url: target.url_of(file.name).into(), copy })
    }

    /// Downloads an object that may have any format.
    pub(super) async fn download_object(&self, bucket: &Bucket, key: &str) -> Result<LocalFile, Error> {
        let (bytes, content) = bucket.read(key).await?;
        let copy = self.temporary_file()?;
        let progress = progress("downloading", bytes);
        let mut content = self.tee(content, &copy, 0);
        while let Some(part) = content.try_next().await? {
            progress.inc(part.len() as u64);
        }
        Ok(LocalFile {
            url: bucket.url(key).into(),
            copy: Some(TemporaryCopy { file: Arc::clone(&copy), range: 0..bytes }),
        })
    }

    /// Extends a temporary file, and returns the new range.
    fn allocate(&self, copy: &NamedTempFile, bytes: u64) -> Result<Range<u64>, Error> {
        let start = copy.as_file().metadata().map_err(|error| self.write_error(error))?.len();
        copy.as_file().set_len(start + bytes).map_err(|error| self.write_error(error))?;
        Ok(start..start + bytes)
    }

    /// Returns the same content, and writes it to `copy` as it is read.
    fn tee<'a>(&'a self, content: FileContent<'a>, copy: &'a NamedTempFile, mut offset: u64) -> FileContent<'a> {
        Box::pin(content.map(move |part| {
            let part = part?;
            copy.as_file().write_all_at(&part, offset).map_err(|error| self.write_error(error))?;
            offset += part.len() as u64;
            Ok(part)
        }))
    }

    fn write_error(&self, error: io::Error) -> Error {
        Error::file("write to", self.directory, error)
    }

    /// Replaces an encrypted file with its plaintext.
    pub(super) fn decrypt(&self, file: LocalFile) -> Result<LocalFile, Error> {
        let stored = File::open(file.path()).map_err(|why| file.unusable(why))?;
        let failed = |why: io::Error| Error::file("decrypt", &file.url, why);
        // Both cases rewind, because the readers of an unnamed file share its offset on macOS.
        let Some(mut plaintext) = file.decrypt(BufReader::new(&stored), &self.identities)? else {
            (&stored).rewind().map_err(failed)?;
            return Ok(file);
        };
        let copy = self.temporary_file()?;
        let bytes = io::copy(&mut plaintext, &mut copy.as_file()).map_err(failed)?;
        copy.as_file().rewind().map_err(failed)?;
        Ok(LocalFile { copy: Some(TemporaryCopy { file: copy, range: 0..bytes }), ..file })
    }

    fn temporary_file(&self) -> Result<Arc<NamedTempFile>, Error> {
        unnamed_file(self.directory).map(Arc::new).map_err(|error| self.write_error(error))
    }
}

/// Returns how many of these files form the first batch.
fn batch_length(files: &[ListedFile]) -> usize {
    let mut total_bytes = 0;
    let fitting = files.iter().take_while(|file| {
        total_bytes += file.size_bytes;
        total_bytes <= BATCH_BYTES_MAX
    });
    fitting.count().max(1)
}

fn reading_progress(files: &[ListedFile]) -> ProgressBar {
    progress("reading", files.iter().map(|file| file.size_bytes).sum())
}

/// Returns a progress bar that shows on a terminal until it is dropped.
pub fn progress(activity: &'static str, bytes: u64) -> ProgressBar {
    let template = "{msg} {bar:40} {bytes} of about {total_bytes}, {bytes_per_sec}";
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    ProgressBar::new(bytes).with_style(style).with_message(activity).with_finish(ProgressFinish::AndClear)
}
