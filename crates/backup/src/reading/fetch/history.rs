//! Searches the archive files: for the revision that the store had at a time, and for the changes
//! of keys. A restore to a time needs the first, and `raftkv history` the second.
//!
//! The times in the archive do not always ascend, because a leader may set a wrong clock back. So a
//! time means the last revision that was written at or before it.
//!
//! [`fetch`](super) defines a base, and [`listing`](crate::listing) explains runs and orphans.

use std::collections::VecDeque;

use futures_util::{Stream, TryStreamExt};
use raftkv_store::backup::{Journal, PastChange};
use raftkv_store::moment::Moment;

use super::{Catalog, Fetch, RestorePlan, take_through};
use crate::files::name::{FileKind, FileName, Hash};
use crate::formats::archive;
use crate::listing::file_run::FileRun;
use crate::reading::timelines;
use crate::storage::location::Location;
use crate::storage::target::Target;
use crate::{Error, Listing};

/// A part of the archive's history.
pub enum Archived {
    Change(PastChange),
    /// The archive lacks the revisions from `first` through `last`.
    Gap {
        first: u64,
        last: u64,
    },
}

/// Where a replay to a time stops.
struct ReplayEnd {
    run: FileRun,
    file: FileName,
    /// The last revision that is not later than the time.
    revision: u64,
}

impl Fetch<'_> {
    /// Returns up to `limit` archived changes of the wanted keys after a moment, from new to old. It
    /// replays one backup interval at a time.
    pub fn changes(
        &self,
        location: &Location,
        since: Option<Moment>,
        mut limit: usize,
        is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> impl Stream<Item = Result<Archived, Error>> {
        async_stream::try_stream! {
            let target = Target::open_for_command(location, self.notify).await?;
            let mut catalog = timelines::choose_to_read(&target, self.timeline, self.notify).await?;
            let after = self.list_since(&mut catalog, since.unwrap_or(Moment::Revision(1))).await?;
            // The newest revision that has not been returned yet.
            let mut next = newest_revision(&catalog.listing);
            // The hashes of the backups whose chains are done. An older chain stops at them.
            let mut replayed = Vec::new();

            let mut bases = Vec::from_iter(catalog.listing.backup_names());
            while limit > 0 && let Some(base) = bases.pop() {
                if base.kind == FileKind::Manual {
                    // A manual backup has no archive, but proves that its revision has existed.
                    if replayed.is_empty() {
                        next = next.max(base.revision);
                    }
                    continue;
                }
                let plan = plan_interval(&catalog, base, &replayed).await?;
                let reached = plan.archives.last().map_or(base, |file| file.name).revision.max(after);
                let changes = match self.last_changes(&catalog, plan, after, limit, is_wanted).await {
                    Ok(changes) => changes,
                    Err(error) => {
                        bases = self.bases_after_damage(&mut catalog, error, base, after).await?;
                        continue;
                    }
                };
                if reached < next {
                    yield Archived::Gap { first: reached + 1, last: next };
                }
                limit -= changes.len();
                for change in changes {
                    yield Archived::Change(change);
                }
                replayed.push(base.hash());
                next = base.revision;
                if next <= after {
                    break;
                }
            }
            if limit > 0 && after < next {
                yield Archived::Gap { first: after + 1, last: next };
            }
        }
    }

    /// Updates the catalog after the replay from `base` has failed. Returns the backups that remain
    /// to be replayed, or the error if it cannot be avoided.
    async fn bases_after_damage(
        &self,
        catalog: &mut Catalog<'_>,
        error: Error,
        base: FileName,
        after: u64,
    ) -> Result<Vec<FileName>, Error> {
        self.avoid_damage(catalog, error).await?;
        self.list_since(catalog, Moment::Revision(after)).await?;
        Ok(catalog.listing.backup_names().filter(|name| name.index <= base.index).collect())
    }

    /// Replays a plan, and returns its last `limit` changes of the wanted keys after a revision,
    /// from new to old.
    async fn last_changes(
        &self,
        catalog: &Catalog<'_>,
        plan: RestorePlan,
        after: u64,
        limit: usize,
        is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<VecDeque<PastChange>, Error> {
        let backup = self.download_base(catalog, plan).await?;
        let mut changes = VecDeque::new();
        let keep = |change: PastChange| {
            if change.revision > after {
                changes.push_front(change);
                changes.truncate(limit);
            }
        };
        self.replay(catalog.scan.target, &backup, &mut backup.read()?, is_wanted, keep).await?;
        Ok(changes)
    }

    /// Visits the keys that have changed after a revision, each with the revision of its change.
    /// Returns the revision at which the archive ends or has a gap. Unlike [`Fetch::changes`], it
    /// loads no backup. After a damaged file, it may visit a change twice.
    pub async fn visit_later_keys(
        &self,
        location: &Location,
        after: u64,
        mut visit: impl FnMut(&[u8], u64),
    ) -> Result<u64, Error> {
        let target = Target::open_for_command(location, self.notify).await?;
        let mut catalog = timelines::choose_to_read(&target, self.timeline, self.notify).await?;
        self.list_since(&mut catalog, Moment::Revision(after)).await?;
        loop {
            match self.visit_chain(&catalog, after, &mut visit).await {
                Err(error) => self.avoid_damage(&mut catalog, error).await?,
                reached => return reached,
            }
        }
    }

    async fn visit_chain(
        &self,
        catalog: &Catalog<'_>,
        after: u64,
        mut visit: impl FnMut(&[u8], u64),
    ) -> Result<u64, Error> {
        let Some(base) = catalog.listing.scheduled_backups().rfind(|base| base.revision <= after) else {
            return Ok(after);
        };
        let mut visit_if_later = |key: &[u8], revision| {
            if revision > after {
                visit(key, revision);
            }
        };
        for run in catalog.listing.chain(&base).filter(|run| run.last.name.revision > after) {
            let listed = catalog.scan.files_of(&[run]).await?;
            let mut files = self.download_in_batches(catalog.scan.target, &listed);
            while let Some((name, file)) = files.try_next().await? {
                let content = file.read(&self.identities)?;
                let (_, records) = archive::decode(&name, &content).map_err(|why| file.unusable(why))?;
                Journal::visit_keys(records, &mut visit_if_later).ok_or_else(|| {
                    file.unusable("it has an invalid record; try a newer raftkv or another copy of the file")
                })?;
            }
        }
        Ok(catalog.listing.end(&base).revision.max(after))
    }

    /// Extends the catalog until it has a backup from before a moment. Returns that moment's
    /// revision.
    async fn list_since(&self, catalog: &mut Catalog<'_>, since: Moment) -> Result<u64, Error> {
        loop {
            let revision = match since {
                Moment::Revision(revision) => revision,
                Moment::UnixMillis(millis) => match self.locate(catalog, millis).await {
                    // No backup has revision 0, so the catalog is extended.
                    Err(Error::AmbiguousTime(_)) if !catalog.is_complete() => 0,
                    Err(error @ Error::Damaged { .. }) => {
                        self.avoid_damage(catalog, error).await?;
                        continue;
                    }
                    located => located?.map_or(1, |stop| stop.revision),
                },
            };
            let has_base = catalog.listing.scheduled_backups().any(|backup| backup.revision <= revision);
            // Files that were written while the clock was behind have earlier times in their names,
            // so they may not be listed yet.
            let is_unbroken = catalog.listing.orphans().all(|orphan| orphan.first.revision <= revision);
            if (has_base && is_unbroken) || catalog.is_complete() {
                return Ok(revision);
            }
            catalog.extend().await?;
        }
    }

    /// Plans the restore of a time. Returns `None` if no files cover it.
    pub(super) async fn plan_to_time(&self, catalog: &Catalog<'_>, millis: u64) -> Result<Option<RestorePlan>, Error> {
        let listing = &catalog.listing;
        // There are two candidates: a backup that covers the time by itself, and a replay through
        // the archive file `last`. The replay is preferred if `last` is later in the log.
        let needs_no_archive = |base: &FileName| base.time.0 == millis || listing.chain(base).next().is_none();
        let backup = listing.base(Some(Moment::UnixMillis(millis))).filter(needs_no_archive);
        if let Some(ReplayEnd { run, file: last, .. }) = self.locate(catalog, millis).await?
            && backup.is_none_or(|backup| backup.index < last.index)
        {
            let reaches_time = last.time.max(listing.end(&run.last.name).time).0 >= millis;
            let chain = if reaches_time { listing.chain_to(run) } else { None };
            // A missing file may be the reason that there is no chain. And if `last` ends before
            // the time, a missing file after it may have the moment. Report either as an error.
            let may_end_early = last.time.0 < millis && !listing.has_backup_after(&last, millis);
            if (chain.is_none() || may_end_early)
                && let Some(base) = listing.backup_names().rfind(|base| base.index < last.index)
            {
                self.check_nothing_missing(catalog, base).await?;
            }
            if let Some((base, runs)) = chain {
                let archives = take_through(catalog.scan.files_of(&runs).await?, |file| file.name == last);
                return Ok(Some(RestorePlan { base, archives }));
            }
        }
        Ok(backup.map(|base| RestorePlan { base, archives: Vec::new() }))
    }

    /// Finds the last revision that is not later than a time.
    ///
    /// The search runs from new to old. Each file's header records the log entry at which Unix time
    /// last stepped back. After that entry, the times in the file names ascend, so the search can
    /// skip most files without downloading them.
    async fn locate(&self, catalog: &Catalog<'_>, millis: u64) -> Result<Option<ReplayEnd>, Error> {
        let mut runs = catalog.listing.archives_in_order();
        // The log index from which the times are known to ascend.
        let mut ordered_from = u64::MAX;
        // Whether the name of a file's predecessor proves that the file starts after the time.
        let starts_later = |name: FileName, before: Option<FileName>, ordered_from: u64| {
            let Some(before) = before else { return false };
            before.hash() == name.previous() && before.index >= ordered_from && before.time.0 > millis
        };

        while let Some(run) = runs.pop() {
            let before_run = runs.last().map(|earlier| earlier.last.name);
            if starts_later(run.first, before_run, ordered_from) {
                continue;
            }
            let mut files = catalog.scan.files_of(&[run]).await?;
            while let Some(listed) = files.pop() {
                let name = listed.name;
                let before = files.last().map(|earlier| earlier.name).or(before_run);
                if starts_later(name, before, ordered_from) {
                    continue;
                }
                let file = self.download_one(catalog.scan.target, listed).await?;
                let content = file.read(&self.identities)?;
                let (header, records) = archive::decode(&name, &content).map_err(|why| file.unusable(why))?;
                if let Some(revision) = Journal::revision_at(records, millis) {
                    return Ok(Some(ReplayEnd { run, file: name, revision }));
                }
                let start = header.start;
                if start.unix_millis.max(start.revision_millis) <= millis {
                    return Ok(Some(ReplayEnd { run, file: name, revision: start.revision }));
                }

                // If the clock stepped back to before the time in a missing file, that file may
                // have the revision.
                let (step_index, step_millis) = start.step_back;
                if step_millis <= millis && before.is_some_and(|earlier| earlier.index < step_index) {
                    let missing = header.previous.unwrap_or_else(|| format!("the gap before {name}"));
                    return Err(Error::AmbiguousTime(missing));
                }
                ordered_from = step_index;
            }
        }
        Ok(None)
    }
}

/// Returns the revision of the newest archive file or damaged file, or 0 if there is none.
fn newest_revision(listing: &Listing) -> u64 {
    let newest = listing.archives_in_order().pop();
    let revisions = newest.iter().chain(listing.damaged.last()).map(|run| run.last.name.revision);
    revisions.max().unwrap_or(0)
}

/// Plans the replay from `base` to the end of its chain, or to a backup that is already `replayed`.
async fn plan_interval(catalog: &Catalog<'_>, base: FileName, replayed: &[Option<Hash>]) -> Result<RestorePlan, Error> {
    let chain = catalog.listing.chain(&base).take_while(|run| !replayed.contains(&run.previous()));
    let archives = catalog.scan.files_of(&Vec::from_iter(chain)).await?;
    Ok(RestorePlan { base, archives })
}
