//! Restores moments from a copy of the target with the shipped code, and compares them with the model.

use std::ops::RangeInclusive;
use std::path::Path;
use std::{fs, thread};

use raftkv_backup::fetch::Fetch;
use raftkv_backup::{BackupStatus, ClusterTimeline, Identities, Location};
use raftkv_store::Moment;
use raftkv_store::state::State;
use tempfile::TempDir;

use super::files::{Coverage, Files};
use super::{Checked, Scenario};
use crate::reached::count_exempt;
use crate::world::lock;

/// Each check restores this many random revisions, besides the oldest and the newest one.
const SAMPLES: usize = 4;

struct Restored {
    state: State,
    has_replayed: bool,
}

impl Scenario {
    /// Restores moments within the retention, by revision and by time.
    pub(super) fn check_restores(&mut self) -> Checked {
        if let Some(status) = self.full_check.status.clone() {
            self.check_spans(&status, self.oldest_retained())?;
        }
        let Some(&first) = self.schedules.reported.backups.first() else { return Ok(()) };
        let oldest = self.oldest_retained().max(first);
        let newest = self.schedules.reported.newest;
        if oldest > newest {
            return Ok(());
        }
        lock(&self.world).note(format_args!("restoring revisions from {oldest} to {newest}"));
        let copy = self.copy_target();
        let mut revisions = vec![oldest, newest];
        revisions.extend((0..SAMPLES).map(|_| self.rng.u64(oldest..=newest)));
        for revision in revisions {
            self.check_moment(copy.path(), Moment::Revision(revision), revision)?;
            let millis = self.unix_millis_of(revision).saturating_add_signed(self.rng.i64(-1..=1));
            let expected = self.revision_at_unix(millis);
            // A missing file may hide a later occurrence of the same time.
            let is_hidden = self.has_clock_correction() && !Coverage::of(&self.files()).has(&(oldest..=newest));
            if oldest < expected && expected < newest && !is_hidden {
                self.check_moment(copy.path(), Moment::UnixMillis(millis), expected)?;
            }
        }
        if !self.foreign.is_empty() {
            let has_backup = self.files().iter().any(|name| !name.is_archive());
            self.check_question(self.timeline().filter(|_| has_backup), newest)?;
        }
        self.check_replica(first..=newest)
    }

    /// Checks that a restore does not choose a timeline, and offers the `expected` one.
    pub(super) fn check_question(&self, expected: Option<ClusterTimeline>, revision: u64) -> Checked {
        let error = restore(self.copy_target().path(), None, Some(Moment::Revision(revision))).err();
        let error = error.ok_or("a restore has chosen among several timelines")?;
        match expected {
            Some(id) if !error.contains(&format!("--timeline {id}")) => Err(format!("a restore lacks {id}: {error}")),
            Some(_) | None => Ok(()),
        }
    }

    /// Checks that a copy that has received no deletions restores even the expired revisions.
    fn check_replica(&mut self, revisions: RangeInclusive<u64>) -> Checked {
        let replica = self.target.lock().replica();
        let coverage = Coverage::of(&self.intact_files(&replica));
        let copy = copy_to_disk(&replica);
        for revision in [*revisions.end(), self.rng.u64(revisions)] {
            if self.lost.is_empty() || coverage.has(&(revision..=revision)) {
                let restored = restore(copy.path(), self.timeline(), Some(Moment::Revision(revision)));
                let compared = restored.and_then(|restored| self.compare(&restored, revision));
                compared.map_err(|why| format!("a replica cannot restore revision {revision}: {why}"))?;
            }
        }
        Ok(())
    }

    /// Checks that each moment from the revision `oldest` on restores, if a status says so.
    pub(super) fn check_spans(&mut self, status: &BackupStatus, oldest: u64) -> Checked {
        let coverage = Coverage::of(&self.files());
        let copy = self.copy_target();
        for span in status.spans.iter().filter(|span| span.to.revision >= oldest) {
            let (first, last) = (span.from.revision.max(oldest), span.to.revision);
            if let Some(lost) = (first..=last).find(|revision| !coverage.has(&(*revision..=*revision))) {
                return Err(format!("the status says {span}, but the target lacks revision {lost}"));
            }
            let mut moments = Vec::from([first, last].map(|revision| (Moment::Revision(revision), revision)));
            let sample = self.rng.u64(first..=last);
            let millis = self.unix_millis_of(sample);
            if !self.has_clock_correction() && span.from.time.0 < millis && millis < span.to.time.0 {
                moments.push((Moment::UnixMillis(millis), self.revision_at_unix(millis)));
            }
            for (moment, revision) in moments {
                let restored = restore(copy.path(), status.timeline, Some(moment));
                let compared = restored.and_then(|restored| self.compare(&restored, revision));
                compared.map_err(|why| format!("the status says {span}, but {moment:?} fails: {why}"))?;
            }
        }
        Ok(())
    }

    /// Checks that a restore without a moment includes this revision.
    pub(super) fn check_newest(&self, revision: u64) -> Checked {
        let restored = restore(self.copy_target().path(), self.timeline(), None)?;
        let compared = self.compare(&restored, revision.max(restored.state.revision()));
        compared.map_err(|why| format!("the restore after a clean stop is wrong: {why}"))
    }

    fn check_moment(&self, directory: &Path, moment: Moment, revision: u64) -> Checked {
        // Only the changes around a time prove which revision it means.
        let needed = match moment {
            Moment::Revision(_) => revision..=revision,
            Moment::UnixMillis(_) => revision - 1..=revision + 1,
        };
        let checked = match restore(directory, self.timeline(), Some(moment)) {
            Ok(restored) => self.compare(&restored, revision),
            // `check_spans` checks that the status reports it.
            Err(_) if !self.lost.is_empty() && !Coverage::of(&self.files()).has(&needed) => {
                count_exempt("exempt: the target has lost the files for a moment");
                Ok(())
            }
            Err(error) => Err(error),
        };
        checked.map_err(|why| format!("cannot restore {moment:?} as revision {revision}: {why}"))
    }

    fn compare(&self, Restored { state, has_replayed }: &Restored, revision: u64) -> Checked {
        if state.revision() != revision {
            return Err(format!("it has revision {} instead of {revision}", state.revision()));
        }
        let keys = Vec::from_iter(state.iter().map(|(key, found)| (key.to_vec(), found)));
        let expected = lock(&self.world).oracle.model().all_at(revision);
        if keys != expected {
            return Err(format!("it has {keys:?} instead of {expected:?}"));
        }
        // The archive lacks the renewals, which a full backup has.
        for (id, lease) in state.leases().iter() {
            let has_full_ttl = lease.deadline == state.time().clock.after(lease.ttl_millis);
            if *has_replayed && !lease.is_of_key && !has_full_ttl {
                return Err(format!("lease {id} lacks its full TTL at {:?}: {lease:?}", state.time()));
            }
        }
        lock(&self.world).oracle.entry_history().check_leases(state)
    }

    fn unix_millis_of(&self, revision: u64) -> u64 {
        lock(&self.world).oracle.entry_history().unix_millis_of(revision)
    }

    fn revision_at_unix(&self, millis: u64) -> u64 {
        lock(&self.world).oracle.entry_history().revision_at_unix(millis)
    }

    fn has_clock_correction(&self) -> bool {
        lock(&self.world).oracle.entry_history().has_correction()
    }

    fn timeline(&self) -> Option<ClusterTimeline> {
        lock(&self.world).oracle.cluster_id.map(ClusterTimeline::of_cluster)
    }

    fn copy_target(&self) -> TempDir {
        copy_to_disk(&self.target.lock().files)
    }
}

fn copy_to_disk(files: &Files) -> TempDir {
    let copy = TempDir::new().expect("the temporary directory is writable");
    for (name, content) in files {
        let path = copy.path().join(name);
        fs::create_dir_all(path.parent().expect("it is in the copy")).expect("the temporary directory is writable");
        fs::write(path, content).expect("the temporary directory is writable");
    }
    copy
}

/// Restores a moment on another thread, with real files and real time. The simulation stands still.
fn restore(directory: &Path, timeline: Option<ClusterTimeline>, until: Option<Moment>) -> Result<Restored, String> {
    let run = || -> Result<Restored, String> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("build a runtime");
        let fetch = Fetch { until, timeline, identities: Identities::default(), directory, notify: drop };
        let location = Location::Path(directory.to_owned());
        let chain = runtime.block_on(fetch.run(&location)).map_err(|error| error.to_string())?;
        let state = chain.load().map_err(|error| error.to_string())?;
        Ok(Restored { state, has_replayed: chain.backup.archive_files() > 0 })
    };
    thread::scope(|scope| scope.spawn(run).join().expect("a restore does not panic"))
}
