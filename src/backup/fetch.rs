//! Finds the backup that a URL means, and downloads it if it is in S3.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use bytesize::ByteSize;
use futures_util::TryStreamExt;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use tempfile::NamedTempFile;

use super::bucket::Bucket;
use super::location::Location;
use super::target::{Listing, Target};
use super::{Error, restore};

/// A backup in a local file.
pub struct LocalBackup {
    /// The path, unless the backup was downloaded.
    url: PathBuf,
    download: Option<NamedTempFile>,
    /// The URL of the backup before this one, if this one was chosen as the newest.
    previous: Option<String>,
}

impl LocalBackup {
    /// Returns the backup at `location`, or the newest one in it. A download goes to `directory`.
    /// `warn` shows the operator which backup was chosen.
    pub async fn fetch(location: &Location, directory: &Path, warn: fn(String)) -> Result<Self, Error> {
        match location {
            Location::Path(path) if path.is_dir() => {
                let (name, previous) = newest(location, &Target::open(location).await?, warn).await?;
                Ok(LocalBackup { url: path.join(name), download: None, previous })
            }
            Location::Path(path) => Ok(LocalBackup { url: path.clone(), download: None, previous: None }),
            Location::S3(url) => {
                let (bucket, key) = Bucket::resolve(url).await?;
                let (key, previous) = match key {
                    Some(key) => (key, None),
                    None => newest(location, &Target::Bucket(bucket.clone()), warn).await?,
                };
                let download = Some(download(&bucket, &key, directory).await?);
                Ok(LocalBackup { url: bucket.url(&key).into(), download, previous })
            }
        }
    }

    pub fn path(&self) -> &Path {
        self.download.as_ref().map_or(&self.url, NamedTempFile::path)
    }

    /// Returns the message for an error about this backup, with its URL and an alternative.
    pub fn explain(&self, error: &restore::Error) -> String {
        let message = error.to_string().replace(&*self.path().to_string_lossy(), &self.url.to_string_lossy());
        match (error, &self.previous) {
            (restore::Error::CorruptBackup { .. }, Some(previous)) => {
                format!("{message}; run the command again with the backup before it: {previous}")
            }
            _ => message,
        }
    }
}

/// Returns the name of the newest backup, and the URL of the one before it.
///
/// Fails if there are backups of several clusters. The latest cluster may be an empty one that
/// bootstrapped after all disks were lost.
async fn newest(location: &Location, target: &Target, warn: fn(String)) -> Result<(String, Option<String>), Error> {
    let Listing { backups, unfinished } = target.list().await?;
    for name in unfinished {
        warn(format!("ignoring {}, which is incomplete or unverified", target.url(&name.to_string())));
    }
    let mut clusters = Vec::from_iter(backups.chunk_by(|one, other| one.0.cluster_id == other.0.cluster_id));
    match clusters[..] {
        [] => Err(Error::with_message(format!("{location} has no backups; check the URL, or give that of one backup"))),
        [[older @ .., (name, _)]] => {
            warn(format!("the newest backup is {}", target.url(&name.to_string())));
            if let Some((ahead, _)) = older.iter().rfind(|(old, _)| old.revision > name.revision) {
                let url = target.url(&ahead.to_string());
                warn(format!("the cluster was rolled back after {url}, which has writes that the newest backup lacks"));
            }
            Ok((name.to_string(), older.last().map(|(name, _)| target.url(&name.to_string()))))
        }
        _ => {
            let mut message = format!(
                "{location} has backups of {} clusters, and the latest cluster may lack your data. These are the \
                 newest of each. Run the command again with one of their URLs:",
                clusters.len()
            );
            clusters.sort_by_key(|backups| backups.last().map(|(name, _)| name.time));
            for (name, bytes) in clusters.into_iter().filter_map(<[_]>::last) {
                let (size, url) = (ByteSize(*bytes), target.url(&name.to_string()));
                write!(message, "\n  {}, {size}, revision {}\n    {url}", name.time, name.revision)
                    .expect("writing to a String succeeds");
            }
            Err(Error::with_message(message))
        }
    }
}

async fn download(bucket: &Bucket, key: &str, directory: &Path) -> Result<NamedTempFile, Error> {
    let failed = |error: io::Error| Error::new("download to", directory.display(), error);
    let (bytes, mut parts) = bucket.get(key).await?;
    let file = NamedTempFile::with_prefix_in("raftkv-download-", directory).map_err(failed)?;
    let mut out = progress("downloading", bytes).wrap_write::<&File>(file.as_file());
    while let Some(part) = parts.try_next().await? {
        out.write_all(&part).map_err(failed)?;
    }
    Ok(file)
}

/// Returns a progress bar that shows on a terminal until it is dropped.
pub fn progress(activity: &'static str, bytes: u64) -> ProgressBar {
    let template = "{msg} {bar:40} {bytes} of about {total_bytes}, {bytes_per_sec}";
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    ProgressBar::new(bytes).with_style(style).with_message(activity).with_finish(ProgressFinish::AndClear)
}
