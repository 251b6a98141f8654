//! Finds the files that a URL and a moment mean, and downloads and decrypts them.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use bytesize::ByteSize;
use futures_util::{StreamExt, TryStreamExt, stream};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use raftkv_kv::moment::{self, Moment};
use raftkv_log::ClusterId;
use tempfile::NamedTempFile;

use super::bucket::Bucket;
use super::encryption::Identities;
use super::listing::{End, Listing, compare};
use super::local::{LocalBackup, LocalFile};
use super::location::Location;
use super::name::{Kind, Name};
use super::target::Target;
use super::{Error, archive};

/// Concurrent downloads of archive files. An hour of changes has up to 720 small ones.
const DOWNLOADS_MAX: usize = 16;

/// What to fetch from a location, and how.
pub struct Fetch<'a> {
    /// The moment to restore, or `None` for the last one.
    pub until: Option<Moment>,
    /// Chooses among the backups of several clusters.
    pub cluster_id: Option<ClusterId>,
    pub identities: Identities,
    /// Where downloads and the plaintext of an encrypted backup go.
    pub directory: &'a Path,
    /// Shows the operator which files were chosen.
    pub notify: fn(String),
}

impl Fetch<'_> {
    /// Returns the file at `location`. For a directory or a prefix, returns what is needed to
    /// restore the moment.
    pub async fn run(self, location: &Location) -> Result<LocalBackup, Error> {
        let (target, file) = match location {
            Location::Path(path) if path.is_dir() => (Target::open(location).await?, None),
            Location::Path(path) => return self.single_file(LocalFile { url: path.clone(), copy: None }),
            Location::S3(url) => Bucket::resolve(url).await.map(|(bucket, key)| (Target::Bucket(bucket), key))?,
        };
        if let Some(file) = file {
            let file = self.download(&target, &file, &progress("downloading", 0)).await?;
            return self.single_file(file);
        }
        let listing = target.list().await?;
        for name in &listing.unfinished {
            (self.notify)(format!("ignoring {}, which is incomplete or unverified", target.url(&name.to_string())));
        }
        let name = self.choose(location, &target, &listing).await?;
        let (progress, target) = (&progress("downloading", 0), &target);
        let file = self.decrypt(self.download(target, &name.to_string(), progress).await?)?;
        // A file is named after its last change, so the first one that ends after the moment is
        // needed, too.
        let mut needs_next = true;
        let needed = listing.chain(&name, self.until).take_while(|file| {
            let is_before = |until| match until {
                Moment::Revision(revision) => file.revision < revision,
                Moment::UnixMillis(millis) => file.time.0 <= millis,
            };
            std::mem::replace(&mut needs_next, self.until.is_none_or(is_before))
        });
        let download =
            async |name: Name| Ok::<_, Error>((name, self.download(target, &name.to_string(), progress).await?));
        let archives = stream::iter(needed).map(download).buffered(DOWNLOADS_MAX).try_collect().await?;
        let older = listing.backups.iter().take_while(|(other, _)| *other != name).last();
        let previous = older.filter(|(older, _)| older.cluster_id == name.cluster_id);
        let previous = previous.map(|(older, _)| target.url(&older.to_string()));
        Ok(LocalBackup { file, name: Some(name), previous, archives, until: self.until, identities: self.identities })
    }

    fn single_file(self, file: LocalFile) -> Result<LocalBackup, Error> {
        if self.until.is_some() {
            return Err(if file.path().exists() { Error::OneMoment(file.url) } else { Error::Missing(file.url) });
        }
        // If the path is not a regular file, opening it later gives a clearer error.
        let file = if file.path().is_file() { self.decrypt(file)? } else { file };
        Ok(LocalBackup {
            file,
            name: None,
            previous: None,
            archives: Vec::new(),
            until: None,
            identities: self.identities,
        })
    }

    /// Returns the backup to start from. Fails if the moment is not covered.
    async fn choose(&self, location: &Location, target: &Target, listing: &Listing) -> Result<Name, Error> {
        let (cluster_id, url) = (self.choose_cluster(location, listing)?, |name: &Name| target.url(&name.to_string()));
        let backups = || listing.backups.iter().map(|(name, _)| *name).filter(|name| name.cluster_id == cluster_id);
        let base = listing.base(cluster_id, self.until);
        let starts_before =
            |name: &Name| self.until.is_none_or(|until| compare(name.time, name.revision, until).is_le());
        let Some(end) = base
            .map(|base| listing.end(&base))
            .or(backups().filter(starts_before).map(|name| listing.end(&name)).max())
        else {
            let Name { time, revision, .. } = backups().next().expect("the cluster has a backup");
            let why = format!("its oldest moment is {time}, at revision {revision}");
            return Err(self.not_covered(location, &why));
        };
        let covered = format!("{}, at revision {}", end.time, end.revision);
        // A file that is missing after the moment does no harm.
        if (self.until.is_none() || base.is_none())
            && let Some(orphan) = next_orphan(listing, cluster_id, end)
        {
            let missing = self.find_predecessor(target, orphan).await?;
            let missing = missing.unwrap_or_else(|| "the full backup at the start of an archive".to_owned());
            return Err(Error::BrokenChain { missing, next: url(&orphan), covered });
        }
        let Some(base) = base else {
            let why = match backups().find(|name| !starts_before(name) && name.kind != Kind::Manual) {
                Some(next) => self.explain_gap(target, listing, next).await?,
                None => "no later change is archived, so omit the moment for the newest state".to_owned(),
            };
            return Err(self.not_covered(location, &format!("{why}. The last covered moment before it is {covered}")));
        };
        (self.notify)(format!("starting from {}; the last covered moment is {covered}", url(&base)));
        if let Some(ahead) = backups().rfind(|old| old.index < base.index && old.revision > base.revision) {
            (self.notify)(format!(
                "the cluster was rolled back after {}, which has writes that this one lacks",
                url(&ahead)
            ));
        }
        Ok(base)
    }

    fn not_covered(&self, location: &Location, why: &str) -> Error {
        let moment = self.until.map(moment::describe).unwrap_or_default();
        Error::NotCovered { location: location.clone(), moment, why: why.to_owned() }
    }

    /// Explains why no archive file leads to a backup.
    async fn explain_gap(&self, target: &Target, listing: &Listing, backup: Name) -> Result<String, Error> {
        let missing = match listing.chain(&backup, None).next() {
            Some(next) => self.find_predecessor(target, next).await?,
            None => None,
        };
        let url = target.url(&backup.to_string());
        Ok(missing
            .map_or(format!("the archive has a gap or lacks a file before {url}"), |file| format!("{file} is missing")))
    }

    /// Returns the URL of the archive file before another, or `None` if that one began its chain.
    async fn find_predecessor(&self, target: &Target, name: Name) -> Result<Option<String>, Error> {
        let file = self.download(target, &name.to_string(), &ProgressBar::hidden()).await?;
        let content = file.read(&self.identities)?;
        let (header, _) = archive::decode(&name, &content).map_err(|why| file.unusable(why))?;
        Ok(header.previous.map(|previous| target.url(&previous)))
    }

    /// Fails if there are backups of several clusters, unless only one covers the moment. The
    /// latest cluster may be an empty one that bootstrapped after all disks were lost.
    fn choose_cluster(&self, location: &Location, listing: &Listing) -> Result<ClusterId, Error> {
        let mut clusters = Vec::from_iter(listing.backups.iter().map(|(name, _)| name.cluster_id));
        clusters.dedup();
        clusters.retain(|id| self.cluster_id.is_none_or(|wanted| wanted == *id));
        let covering = Vec::from_iter(clusters.iter().copied().filter(|id| listing.base(*id, self.until).is_some()));
        if let ([only], _) | (_, [only]) = (&clusters[..], &covering[..]) {
            return Ok(*only);
        }
        if clusters.is_empty() {
            return Err(Error::NoBackups { location: location.clone(), cluster_id: self.cluster_id });
        }
        let mut flags = String::new();
        let newest = |id: &ClusterId| listing.backups.iter().rfind(|(name, _)| Some(*name) == listing.base(*id, None));
        let mut newest = Vec::from_iter(clusters.iter().filter_map(newest));
        newest.sort_by_key(|(name, _)| name.time);
        for (name, bytes) in newest {
            let (End { time, revision, .. }, size) = (listing.end(name), ByteSize(*bytes));
            write!(flags, "\n  --cluster-id {}   {time}, {size}, revision {revision}", name.cluster_id)
                .expect("writing to a String succeeds");
        }
        Err(Error::SeveralClusters { location: location.clone(), clusters: clusters.len(), flags })
    }

    async fn download(&self, target: &Target, name: &str, progress: &ProgressBar) -> Result<LocalFile, Error> {
        let url = target.url(name).into();
        let Target::Bucket(bucket) = target else { return Ok(LocalFile { url, copy: None }) };
        let (bytes, mut parts) = bucket.get(name).await?;
        progress.inc_length(bytes);
        let file = self.temporary_file()?;
        let mut out = progress.wrap_write::<&File>(file.as_file());
        while let Some(part) = parts.try_next().await? {
            out.write_all(&part).map_err(|error| Error::file("download to", self.directory, error))?;
        }
        Ok(LocalFile { url, copy: Some(file.into_temp_path()) })
    }

    /// Replaces an encrypted file with its plaintext.
    fn decrypt(&self, file: LocalFile) -> Result<LocalFile, Error> {
        let Some(mut plaintext) = self.identities.decrypt(file.path()).map_err(|why| file.unusable(why))? else {
            return Ok(file);
        };
        let mut copy = self.temporary_file()?;
        io::copy(&mut plaintext, &mut copy).map_err(|why| Error::file("decrypt", &file.url, why))?;
        Ok(LocalFile { copy: Some(copy.into_temp_path()), ..file })
    }

    fn temporary_file(&self) -> Result<NamedTempFile, Error> {
        NamedTempFile::with_prefix_in("raftkv-download-", self.directory)
            .map_err(|error| Error::file("write to", self.directory, error))
    }
}

/// Returns the first archive file after `end` whose predecessor is missing, unless a scheduled
/// backup lies between them.
fn next_orphan(listing: &Listing, cluster_id: ClusterId, end: End) -> Option<Name> {
    let is_later = |name: &Name| name.cluster_id == cluster_id && name.time >= end.time && name.index > end.index;
    let next_backup =
        listing.backups.iter().map(|(name, _)| *name).find(|name| is_later(name) && name.kind != Kind::Manual);
    listing.orphans().find(is_later).filter(|orphan| next_backup.is_none_or(|backup| orphan.index <= backup.index))
}

/// Returns a progress bar that shows on a terminal until it is dropped.
pub fn progress(activity: &'static str, bytes: u64) -> ProgressBar {
    let template = "{msg} {bar:40} {bytes} of about {total_bytes}, {bytes_per_sec}";
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    ProgressBar::new(bytes).with_style(style).with_message(activity).with_finish(ProgressFinish::AndClear)
}
