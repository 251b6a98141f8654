//! Selects, downloads and decrypts the files that restore a given time or revision.
//!
//! A [`Fetch`] lists the target in a [`Catalog`], and makes a `RestorePlan`: a full backup, called
//! the *base*, and the chain of archive files that leads from there to the wanted moment. If a file
//! turns out to be damaged, it plans again without that file.
//!
//! `raftkv restore` can use the disk of the data directory, so it downloads the whole chain with
//! [`Fetch::run`]. The other commands have only a temporary directory, which may be in memory. So
//! [`Fetch::load`] replays the archive files as they arrive.

mod download;
mod history;
mod verification;

use std::path::Path;

use futures_util::TryStreamExt;
use raftkv_base::typed_path;
use raftkv_store::backup::{PastChange, State};
use raftkv_store::moment::{self, Moment};

pub use self::download::progress;
pub use self::history::Archived;
pub use self::verification::BackupVerification;
use super::catalog::Catalog;
use super::local::{LocalBackup, LocalChain, LocalFile};
use super::timelines;
use crate::files::name::{FileKind, FileName};
use crate::formats::archive;
use crate::formats::encryption::Identities;
use crate::listing::compare;
use crate::listing::file_run::FileRun;
use crate::storage::bucket::Bucket;
use crate::storage::location::Location;
use crate::storage::target::Target;
use crate::{ClusterTimeline, Error, ListedFile, Retries};

/// What to fetch from a location, and how.
pub struct Fetch<'a> {
    /// The moment to restore, or `None` for the last one.
    pub until: Option<Moment>,
    /// The timeline to read. If this is `None`, the target must have only one timeline.
    pub timeline: Option<ClusterTimeline>,
    pub identities: Identities,
    /// The directory for downloads, and for the plaintext of an encrypted backup. Both are stored
    /// in anonymous temporary files.
    pub directory: &'a Path,
    /// Shows the operator which files were chosen, and which requests are retried.
    pub notify: fn(String),
}

/// The result of [`Fetch::load`].
pub enum Fetched {
    /// The state that a directory or a prefix of backups has for the moment.
    State(Box<State>),
    /// A single file, which may have any format.
    File(Box<LocalChain>),
}

/// What a location names.
enum RestoreSource<'a> {
    Target(Target),
    File(&'a Path),
    Object(Bucket, String),
}

impl<'a> RestoreSource<'a> {
    async fn resolve(location: &'a Location, notify: fn(String)) -> Result<Self, Error> {
        location.reject_part_of_target()?;
        Ok(match location {
            Location::Path(path) if path.is_dir() => {
                RestoreSource::Target(Target::open_for_command(location, notify).await?)
            }
            Location::Path(path) => RestoreSource::File(path),
            Location::S3(url) => match Bucket::resolve(url, Retries::Long(notify)).await? {
                (bucket, Some(key)) => RestoreSource::Object(bucket, key),
                (bucket, None) => RestoreSource::Target(Target::Bucket(bucket)),
            },
        })
    }
}

/// A backup, and the archive files that lead from it to a moment.
struct RestorePlan {
    base: FileName,
    archives: Vec<ListedFile>,
}

impl Fetch<'_> {
    /// Returns the file at `location`. For a directory or a prefix, returns what is needed to
    /// restore the moment.
    pub async fn run(self, location: &Location) -> Result<LocalChain, Error> {
        self.download_all(RestoreSource::resolve(location, self.notify).await?).await
    }

    /// Returns the file at `location`. For a directory or a prefix, returns the state at the moment.
    pub async fn load(self, location: &Location) -> Result<Fetched, Error> {
        let source = RestoreSource::resolve(location, self.notify).await?;
        let RestoreSource::Target(target) = &source else {
            return Ok(Fetched::File(Box::new(self.download_all(source).await?)));
        };
        let load = async |backup: LocalBackup| {
            let mut state = backup.read()?;
            self.replay(target, &backup, &mut state, &|_| false, drop).await?;
            Ok(Fetched::State(Box::new(state)))
        };
        self.read_chain(&mut timelines::choose_to_read(target, self.timeline, self.notify).await?, load).await
    }

    /// Downloads the archive files of a backup, and applies them to its state. Visits the changes
    /// of the wanted keys, from old to new.
    async fn replay(
        &self,
        target: &Target,
        backup: &LocalBackup,
        state: &mut State,
        is_wanted: &dyn Fn(&[u8]) -> bool,
        mut visit: impl FnMut(PastChange),
    ) -> Result<(), Error> {
        backup.check_name(state)?;
        let mut files = self.download_in_batches(target, &backup.archives);
        while let Some((name, file)) = files.try_next().await? {
            backup.apply(state, name, &file, is_wanted, &mut visit)?;
        }
        Ok(())
    }

    async fn download_all(&self, source: RestoreSource<'_>) -> Result<LocalChain, Error> {
        match source {
            RestoreSource::Target(target) => {
                let download = async |backup: LocalBackup| {
                    let archives = self.download(&target, &backup.archives).await?;
                    Ok(LocalChain { backup, archives })
                };
                self.read_chain(&mut timelines::choose_to_read(&target, self.timeline, self.notify).await?, download)
                    .await
            }
            RestoreSource::File(path) => self.single_file(LocalFile { url: path.to_owned(), copy: None }),
            RestoreSource::Object(bucket, key) => {
                let file = self.download_object(&bucket, &key).await?;
                self.single_file(file)
            }
        }
    }

    /// Tells the operator if a target has other timelines besides the selected one.
    pub async fn mention_other_timelines(&self, location: &Location) -> Result<(), Error> {
        let RestoreSource::Target(target) = &RestoreSource::resolve(location, self.notify).await? else {
            return Ok(());
        };
        let is_selected = |timeline: &Catalog<'_>| self.timeline.is_some_and(|id| id.includes(timeline.id()));
        let (selected, others): (Vec<_>, Vec<_>) =
            timelines::find(target, None).await?.into_iter().partition(is_selected);
        // Unless exactly one timeline is selected, the fetch fails with an error that lists them.
        if selected.len() == 1 && !others.is_empty() {
            (self.notify)(format!(
                "using the backups of the running cluster, timeline {}. If they lack your data, add one of these \
                 flags:{}\n",
                selected[0].id(),
                timelines::describe(&others)
            ));
        }
        Ok(())
    }

    /// Finds a backup and the archive files that lead from it to the moment, and passes them to
    /// `read`. It lists older files only if the newer ones do not suffice, and starts over if `read`
    /// finds a damaged file.
    async fn read_chain<T>(
        &self,
        catalog: &mut Catalog<'_>,
        read: impl AsyncFn(LocalBackup) -> Result<T, Error>,
    ) -> Result<T, Error> {
        loop {
            match self.find_chain(catalog).await {
                Ok(Some(backup)) => match read(backup).await {
                    Ok(output) => return Ok(output),
                    Err(error) => self.avoid_damage(catalog, error).await?,
                },
                Ok(None) if catalog.is_complete() => {
                    let moment = self.until.map_or_else(|| "any point in time".to_owned(), moment::describe);
                    let why = self.explain(catalog).await?;
                    return Err(Error::NotCovered { url: catalog.scan.target.url(""), moment, why });
                }
                Ok(None) => catalog.extend().await?,
                Err(Error::BrokenChain { .. } | Error::AmbiguousTime(_)) if !catalog.is_complete() => {
                    catalog.extend().await?;
                }
                Err(error) => self.avoid_damage(catalog, error).await?,
            }
        }
    }

    /// If `error` reports a damaged file, records the damage and lists the files again, so that the
    /// next plan avoids that file. Returns any other error unchanged.
    async fn avoid_damage(&self, catalog: &mut Catalog<'_>, error: Error) -> Result<(), Error> {
        let Error::Damaged { name, damage } = error else { return Err(error) };
        (self.notify)(format!("{} {damage}; trying without that file", catalog.scan.target.url_of(*name)));
        catalog.add_damage(*name, damage);
        catalog.list().await
    }

    /// Returns `None` if the files that are listed so far do not cover the moment.
    async fn find_chain(&self, catalog: &Catalog<'_>) -> Result<Option<LocalBackup>, Error> {
        let plan = match self.until {
            Some(Moment::UnixMillis(millis)) => self.plan_to_time(catalog, millis).await?,
            Some(Moment::Revision(_)) | None => self.plan_to_revision(catalog).await?,
        };
        let Some(plan) = plan else { return Ok(None) };
        let base = plan.base;
        // A file that is missing after the moment does no harm.
        if self.until.is_none() {
            self.check_nothing_missing(catalog, base).await?;
            check_no_rollback(catalog, base)?;
        }

        self.report_base(catalog, base);
        self.download_base(catalog, plan).await.map(Some)
    }

    /// Tells the operator which backup was chosen, and which other files may have later writes.
    fn report_base(&self, catalog: &Catalog<'_>, base: FileName) {
        let Catalog { scan, listing, .. } = catalog;
        let end = listing.end(&base);
        (self.notify)(format!("starting from {}; the latest restore point is {end}", scan.target.url_of(base)));
        let incomplete = listing.unfinished.iter().chain(&listing.absent).map(|run| run.last.name);
        if let Some(later) = incomplete.filter(|name| name.revision > end.revision).max_by_key(|name| name.revision)
            && self.until.is_none()
        {
            let url = scan.target.url_of(later);
            (self.notify)(format!(
                "warning: {url} had later writes, but is missing or was never completed; continuing without them"
            ));
        }
        let is_abandoned = |old: &FileName| old.index < base.index && old.revision > base.revision;
        if let Some(abandoned) = listing.backup_names().rfind(is_abandoned) {
            let url = scan.target.url_of(abandoned);
            (self.notify)(format!("the cluster was rolled back after {url}, which has writes that this backup lacks"));
        }
        if let Some(other) = listing.later_branch() {
            (self.notify)(format!(
                "warning: ignoring {}, which has a later timestamp but does not lead to the newest revision. Check the \
                 restored data: a file may be missing, a clock wrong, or a cloned cluster writing here too",
                scan.target.url_of(other)
            ));
        }
    }

    /// Plans the restore of a revision, or of the newest state.
    async fn plan_to_revision(&self, catalog: &Catalog<'_>) -> Result<Option<RestorePlan>, Error> {
        let Some(base) = catalog.listing.base(self.until) else { return Ok(None) };
        let reaches =
            |name: FileName| matches!(self.until, Some(Moment::Revision(revision)) if name.revision >= revision);
        if reaches(base) {
            // Prefer an earlier backup with its archive, which is more exact. This backup may
            // include later changes to users, because those do not raise the revision. So use this
            // backup alone only if no older files are left to list.
            return Ok(catalog.is_complete().then_some(RestorePlan { base, archives: Vec::new() }));
        }
        // A file is named after its last change. So the first file that reaches the wanted revision
        // is also needed.
        let runs = take_through(catalog.listing.chain(&base), |run| reaches(run.last.name));
        let archives = take_through(catalog.scan.files_of(&runs).await?, |file| reaches(file.name));
        Ok(Some(RestorePlan { base, archives }))
    }

    async fn download_base(
        &self,
        catalog: &Catalog<'_>,
        RestorePlan { base, archives }: RestorePlan,
    ) -> Result<LocalBackup, Error> {
        let target = catalog.scan.target;
        let stored = self.download_one(target, catalog.listing.backup(base)).await?;
        let file = self.decrypt(stored)?;
        Ok(LocalBackup { file, name: Some(base), archives, until: self.until, identities: self.identities.clone() })
    }

    fn single_file(&self, file: LocalFile) -> Result<LocalChain, Error> {
        if self.until.is_some() {
            return Err(if file.path().exists() { Error::OneMoment(file.url) } else { Error::Missing(file.url) });
        }
        // The absolute path includes the directory of the hour.
        let name = FileName::from_url(&typed_path::shown(&file.url).to_string_lossy());
        if name.is_some_and(|name| name.kind != FileKind::Manual) {
            (self.notify)(format!(
                "{} has no writes after its own time. For the later ones, pass the directory or URL in the \
                 cluster's --backup-to instead",
                file.url.display()
            ));
        }
        // A special file, such as a pipe, is never decrypted, so it counts as plaintext.
        if file.path().exists() && !file.path().is_file() {
            self.identities.accept_plaintext(&file.url)?;
        }
        // If the path is not a regular file, opening it later gives a clearer error.
        let file = if file.path().is_file() { self.decrypt(file)? } else { file };
        let backup =
            LocalBackup { file, name: None, archives: Vec::new(), until: None, identities: self.identities.clone() };
        Ok(LocalChain { backup, archives: Vec::new() })
    }

    /// Fails if a file after the chain of `base` is damaged, or lacks its predecessor.
    async fn check_nothing_missing(&self, catalog: &Catalog<'_>, base: FileName) -> Result<(), Error> {
        let Catalog { scan, listing, .. } = catalog;
        let Some(&next) = listing.next_unusable(base) else { return Ok(()) };
        let url = scan.target.url_of(next.first);
        let problem = match next.last.damage() {
            Some(damage) => format!("{url} {damage}"),
            None => {
                let missing = self.find_predecessor(catalog, next).await?;
                let missing = missing.unwrap_or_else(|| "the preceding full backup".to_owned());
                format!("{missing} is missing, so {url} cannot be applied")
            }
        };
        Err(Error::BrokenChain { problem, covered: listing.end(&base).to_string(), base: scan.target.url_of(base) })
    }

    /// Explains why no backup leads to the moment. Fails instead if the reason is a broken chain.
    async fn explain(&self, catalog: &Catalog<'_>) -> Result<String, Error> {
        let listing = &catalog.listing;
        let starts_before =
            |name: &FileName| self.until.is_none_or(|until| compare(name.time, name.revision, until).is_le());
        let (earlier, later): (Vec<_>, Vec<_>) = listing.backup_names().partition(starts_before);
        let Some(base) = earlier.into_iter().max_by_key(|name| listing.end(name).index.max(name.index)) else {
            // No usable backup starts early enough. Name a damaged one that does, if there is one.
            for run in listing.damaged.iter().rev() {
                if let Some(damage) = run.last.damage()
                    && !run.first.is_archive()
                    && starts_before(&run.first)
                {
                    return Ok(format!("{} {damage}", catalog.scan.target.url_of(run.first)));
                }
            }
            return Ok(match later.first() {
                Some(oldest) => format!("its oldest restore point is {}, at revision {}", oldest.time, oldest.revision),
                None => "it has no usable full backup".to_owned(),
            });
        };
        self.check_nothing_missing(catalog, base).await?;
        let why = match later.iter().find(|name| name.kind != FileKind::Manual) {
            Some(&next) => self.explain_gap(catalog, next).await?,
            None if !later.is_empty() => "a manual backup restores only the time at which it was taken".to_owned(),
            None => "the backups have no later change; omit the revision or time to get the newest state".to_owned(),
        };
        Ok(format!("{why}. The closest earlier restore point is {}", listing.end(&base)))
    }

    /// Explains why no archive file leads to a backup.
    async fn explain_gap(&self, catalog: &Catalog<'_>, backup: FileName) -> Result<String, Error> {
        if let Some(next) = catalog.listing.chain(&backup).next()
            && let Some(missing) = self.find_predecessor(catalog, next).await?
        {
            return Ok(format!("{missing} is missing"));
        }
        Ok(format!("the backups have a gap or a missing file before {}", catalog.scan.target.url_of(backup)))
    }

    /// Returns the URL of the archive file before a run, or `None` if the run began its
    /// chain.
    async fn find_predecessor(&self, catalog: &Catalog<'_>, run: FileRun) -> Result<Option<String>, Error> {
        let first = catalog.scan.files_of(&[run]).await?.remove(0);
        let file = self.download_one(catalog.scan.target, first).await?;
        let content = file.read(&self.identities)?;
        let (header, _) = archive::decode(&first.name, &content).map_err(|why| file.unusable(why))?;
        Ok(header.previous.map(|previous| catalog.scan.target.url(&previous)))
    }
}

/// Fails if an earlier backup has a higher revision than the newest state. A cluster that takes
/// only manual backups cannot notice a rollback, so its backups from before and after the rollback
/// stay in one timeline.
fn check_no_rollback(Catalog { scan, listing, .. }: &Catalog<'_>, base: FileName) -> Result<(), Error> {
    let revision = listing.end(&base).revision;
    match listing.backup_names().rfind(|old| old.index < base.index && old.revision > revision) {
        Some(old) => Err(Error::RolledBack { earlier: scan.target.url_of(old), later: scan.target.url_of(base) }),
        None => Ok(()),
    }
}

/// Returns the items up to and including the first for which `is_last` holds.
fn take_through<T>(items: impl IntoIterator<Item = T>, is_last: impl Fn(&T) -> bool) -> Vec<T> {
    let mut taken = Vec::new();
    for item in items {
        let is_done = is_last(&item);
        taken.push(item);
        if is_done {
            break;
        }
    }
    taken
}
