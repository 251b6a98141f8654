//! Selects, downloads and decrypts the files that restore a given time or revision.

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
use super::listing::{End, ListedFile, Listing, compare};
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
        match location {
            Location::Path(path) if path.is_dir() => self.listed_files(location, &Target::open(location).await?).await,
            Location::Path(path) => self.single_file(LocalFile { url: path.clone(), copy: None }),
            Location::S3(url) => {
                let (bucket, key) = Bucket::resolve(url).await?;
                let target = Target::Bucket(bucket);
                let Some(key) = key else { return self.listed_files(location, &target).await };
                let file = self.download(&target, &key, &progress("downloading", 0)).await?;
                self.single_file(file)
            }
        }
    }

    /// Returns a backup from the target, and the archive files that lead from it to the moment.
    async fn listed_files(self, location: &Location, target: &Target) -> Result<LocalBackup, Error> {
        let listing = target.list().await?;
        for &name in &listing.unfinished {
            (self.notify)(format!("ignoring {}, which is incomplete or unverified", target.url_of(name)));
        }
        let base = self.choose(location, target, &listing).await?;

        let progress = progress("downloading", 0);
        let file = self.download(target, &base.to_string(), &progress).await?;
        let file = self.decrypt(file)?;
        let download = async |name: Name| -> Result<_, Error> {
            let file = self.download(target, &name.to_string(), &progress).await?;
            Ok((name, file))
        };
        let downloads = stream::iter(self.needed_archives(&listing, base)).map(download);
        let archives = downloads.buffered(DOWNLOADS_MAX).try_collect().await?;

        let previous = listing.backups_of(base.cluster_id).take_while(|name| *name != base).last();
        let previous = previous.map(|name| target.url_of(name));
        let Fetch { until, identities, .. } = self;
        Ok(LocalBackup { file, name: Some(base), previous, archives, until, identities })
    }

    /// Returns the archive files that lead from a backup to the moment.
    fn needed_archives(&self, listing: &Listing, base: Name) -> Vec<Name> {
        let mut needed = Vec::new();
        for file in listing.chain(&base, self.until) {
            // A file is named after its last change, so the one that passes the moment is
            // needed, too.
            needed.push(file);
            let is_last = match self.until {
                Some(Moment::Revision(revision)) => file.revision >= revision,
                // The next file may have more changes from the same millisecond.
                Some(Moment::UnixMillis(millis)) => file.time.0 > millis,
                None => false,
            };
            if is_last {
                break;
            }
        }
        needed
    }

    fn single_file(self, file: LocalFile) -> Result<LocalBackup, Error> {
        if self.until.is_some() {
            return Err(if file.path().exists() { Error::OneMoment(file.url) } else { Error::Missing(file.url) });
        }
        // If the path is not a regular file, opening it later gives a clearer error.
        let file = if file.path().is_file() { self.decrypt(file)? } else { file };
        let Fetch { until, identities, .. } = self;
        Ok(LocalBackup { file, name: None, previous: None, archives: Vec::new(), until, identities })
    }

    /// Returns the backup to start from. Fails if the moment is not covered.
    async fn choose(&self, location: &Location, target: &Target, listing: &Listing) -> Result<Name, Error> {
        let cluster_id = self.choose_cluster(location, listing)?;
        let Some(base) = listing.base(cluster_id, self.until) else {
            let why = self.explain_not_covered(target, listing, cluster_id).await?;
            let moment = self.until.map(moment::describe).unwrap_or_default();
            return Err(Error::NotCovered { location: location.clone(), moment, why });
        };
        let end = listing.end(&base);
        // A file that is missing after the moment does no harm.
        if self.until.is_none() {
            self.check_nothing_missing(target, listing, cluster_id, end).await?;
        }

        (self.notify)(format!("starting from {}; the last covered moment is {end}", target.url_of(base)));
        let is_abandoned = |old: &Name| old.index < base.index && old.revision > base.revision;
        if let Some(abandoned) = listing.backups_of(cluster_id).rfind(is_abandoned) {
            let url = target.url_of(abandoned);
            (self.notify)(format!("the cluster was rolled back after {url}, which has writes that this backup lacks"));
        }
        Ok(base)
    }

    /// Fails if an archive file after `end` lacks its predecessor.
    async fn check_nothing_missing(
        &self,
        target: &Target,
        listing: &Listing,
        cluster_id: ClusterId,
        end: End,
    ) -> Result<(), Error> {
        let Some(orphan) = next_orphan(listing, cluster_id, end) else { return Ok(()) };
        let missing = self.find_predecessor(target, orphan).await?;
        let missing = missing.unwrap_or_else(|| "the full backup at the start of an archive".to_owned());
        Err(Error::BrokenChain { missing, next: target.url_of(orphan), covered: end.to_string() })
    }

    /// Explains why no backup leads to the moment. Fails instead if the reason is a missing file.
    async fn explain_not_covered(
        &self,
        target: &Target,
        listing: &Listing,
        cluster_id: ClusterId,
    ) -> Result<String, Error> {
        let starts_before =
            |name: &Name| self.until.is_none_or(|until| compare(name.time, name.revision, until).is_le());
        let (earlier, later): (Vec<_>, Vec<_>) = listing.backups_of(cluster_id).partition(starts_before);
        let Some(end) = earlier.iter().map(|name| listing.end(name)).max() else {
            let oldest = later.first().expect("the cluster has a backup");
            return Ok(format!("its oldest moment is {}, at revision {}", oldest.time, oldest.revision));
        };
        self.check_nothing_missing(target, listing, cluster_id, end).await?;
        let why = match later.iter().find(|name| name.kind != Kind::Manual) {
            Some(&next) => self.explain_gap(target, listing, next).await?,
            None => "no later change is archived, so omit the moment for the newest state".to_owned(),
        };
        Ok(format!("{why}. The last covered moment before it is {end}"))
    }

    /// Explains why no archive file leads to a backup.
    async fn explain_gap(&self, target: &Target, listing: &Listing, backup: Name) -> Result<String, Error> {
        if let Some(next) = listing.chain(&backup, None).next()
            && let Some(missing) = self.find_predecessor(target, next).await?
        {
            return Ok(format!("{missing} is missing"));
        }
        Ok(format!("the archive has a gap or lacks a file before {}", target.url_of(backup)))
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
        let mut clusters = Vec::from_iter(listing.backups.iter().map(|backup| backup.name.cluster_id));
        clusters.dedup();
        if let Some(wanted) = self.cluster_id {
            clusters.retain(|id| *id == wanted);
        }
        let mut covering = clusters.clone();
        covering.retain(|id| listing.base(*id, self.until).is_some());

        match (&clusters[..], &covering[..]) {
            ([], _) => Err(Error::NoBackups { location: location.clone(), cluster_id: self.cluster_id }),
            ([only], _) | (_, [only]) => Ok(*only),
            _ => {
                let flags = cluster_flags(listing, &clusters);
                Err(Error::SeveralClusters { location: location.clone(), clusters: clusters.len(), flags })
            }
        }
    }

    /// Downloads an S3 object to a temporary file. A file in a directory is used in place.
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

/// Returns a line for each cluster, with the flag that selects it and with its last moment.
fn cluster_flags(listing: &Listing, clusters: &[ClusterId]) -> String {
    let bases = Vec::from_iter(clusters.iter().filter_map(|id| listing.base(*id, None)));
    let mut backups = Vec::from_iter(listing.backups.iter().filter(|backup| bases.contains(&backup.name)));
    backups.sort_by_key(|backup| backup.name.time);
    let mut lines = String::new();
    for ListedFile { name, size_bytes } in backups {
        let End { time, revision, .. } = listing.end(name);
        let size = ByteSize(*size_bytes);
        lines += &format!("\n  --cluster-id {}   {time}, {size}, revision {revision}", name.cluster_id);
    }
    lines
}

/// Returns the first archive file after `end` whose predecessor is missing, unless a scheduled
/// backup lies between them.
fn next_orphan(listing: &Listing, cluster_id: ClusterId, end: End) -> Option<Name> {
    let is_later = |name: &Name| name.cluster_id == cluster_id && name.time >= end.time && name.index > end.index;
    let orphan = listing.orphans().find(is_later)?;
    let next_backup = listing.backups_of(cluster_id).find(|name| is_later(name) && name.kind != Kind::Manual);
    next_backup.is_none_or(|backup| backup.index >= orphan.index).then_some(orphan)
}

/// Returns a progress bar that shows on a terminal until it is dropped.
pub fn progress(activity: &'static str, bytes: u64) -> ProgressBar {
    let template = "{msg} {bar:40} {bytes} of about {total_bytes}, {bytes_per_sec}";
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    ProgressBar::new(bytes).with_style(style).with_message(activity).with_finish(ProgressFinish::AndClear)
}
