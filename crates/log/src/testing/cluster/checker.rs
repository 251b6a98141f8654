//! Checks a state machine's snapshots and its determinism at every log entry.
//!
//! The snapshots that the members take on their own test little. They cover few states, and most
//! are never restored. A member that cannot write a snapshot only logs the error and keeps its log.

use std::fmt::Debug;
use std::sync::Arc;

use parking_lot::Mutex;
use raftkv_channels::{Commit, CommitReceiver, WriteSnapshot};
use raftkv_cluster::BOOTSTRAP;
use tokio::sync::oneshot;

use crate::apply::Applier;
use crate::state_machine::StateMachine;

const SNAPSHOT_FAILS: &str = "the snapshot cannot be written. The function that `snapshot` returns must succeed for \
    every state. Otherwise the log grows without limit, and a member that has fallen behind cannot catch up";
const RESTORE_FAILS: &str = "the snapshot cannot be restored. `restore` must accept everything that `snapshot` \
    writes, and read it to its end. Otherwise a member cannot restart";
const SNAPSHOT_LOSES_DATA: &str = "the snapshot loses or changes data. Check that `snapshot` writes every field, and \
    that `restore` reads it back. If a field is local to a member, exclude it with `TestCluster::start_comparing`";
const SNAPSHOT_IS_LIVE: &str = "the snapshot includes a later write. The function that `snapshot` returns runs while \
    the state changes, so it needs its own copy. A clone of an `Arc<Mutex<_>>` still shares the data";
const INITIAL_DIFFERS: &str = "the states differ from the start. `initial` must return the same state on every \
    member. Pass random seeds and settings in a command";
const APPLY_DIFFERS: &str = "the states differ after the same commands. `apply` must not depend on a system clock \
    (use its argument `now`), randomness, the order of a `HashMap`, or data that the snapshot omits";

/// Formats two states if they differ.
pub type Difference<S> = Box<dyn Fn(&S, &S) -> Option<[String; 2]> + Send>;

/// Formats two values if they differ.
pub fn difference<T: PartialEq + Debug>(one: &T, other: &T) -> Option<[String; 2]> {
    (one != other).then(|| [format!("{one:?}"), format!("{other:?}")])
}

/// Checks each entry on the first member that applies it.
pub struct Checker<S> {
    difference: Difference<S>,
    /// The index of the last checked entry.
    checked: u64,
    /// The message of the first failed check. The members keep running, so that the test fails with
    /// this message instead of a failed write.
    pub mistake: Option<String>,
}

impl<S: StateMachine> Checker<S> {
    pub fn new(difference: Difference<S>) -> Self {
        let mut checker = Checker { difference, checked: BOOTSTRAP.index, mistake: None };
        let [one, other] = [BOOTSTRAP.index; 2].map(S::initial);
        checker.mistake = checker.compare(&one, &other, INITIAL_DIFFERS).err();
        checker
    }

    /// Applies a member's commits like [`Applier::run`], but one at a time.
    pub async fn run(checker: Arc<Mutex<Self>>, member: Applier<S>, mut commits: CommitReceiver<S::Output>) {
        let mut batch = Vec::new();
        while commits.receive(&mut batch).await {
            for commit in batch.drain(..) {
                // Hold the lock across the apply and its check. Otherwise a test could get the
                // result of a write, and end before the check has run.
                checker.lock().on_commit(&member, commit);
            }
        }
    }

    /// Fails with `mistake` and both values if two states or their hashes differ.
    pub fn compare(&self, expected: &S, found: &S, mistake: &str) -> Result<(), String> {
        if let Some([expected, found]) = (self.difference)(expected, found) {
            return Err(format!("{mistake}.\nexpected: {expected}\n   found: {found}"));
        }
        match difference(&expected.state_hash(), &found.state_hash()) {
            Some([expected, found]) => Err(format!("{mistake}.\n`state_hash` is {found} instead of {expected}")),
            None => Ok(()),
        }
    }

    fn on_commit(&mut self, member: &Applier<S>, commit: Commit<S::Output>) {
        let unchecked = copy_entry(&commit).filter(|(index, _)| *index > self.checked && self.mistake.is_none());
        let Some((index, same_commit)) = unchecked else { return apply(member, commit) };
        self.checked = index;

        let before = self.round_trip(member, index - 1);
        let write_later = snapshot(member);
        apply(member, commit);
        let result = before.and_then(|copy| {
            // The new state survives a snapshot.
            self.round_trip(member, index)?;
            // A snapshot that was taken before the entry, but is written after it, does not include
            // the entry.
            let late = restore(write_later, index - 1).map_err(|error| format!("{SNAPSHOT_IS_LIVE}.\nSo {error}"))?;
            self.compare(&copy.view().state(), &late.view().state(), SNAPSHOT_IS_LIVE)?;
            // The entry has the same effect on a restored copy.
            apply(&copy, same_commit);
            self.compare(&member.view().state(), &copy.view().state(), APPLY_DIFFERS)
        });
        self.mistake = result.err().map(|mistake| format!("at log entry {index}, {mistake}"));
    }

    /// Copies a member's state through a snapshot, and checks that the copy is equal.
    fn round_trip(&self, member: &Applier<S>, index: u64) -> Result<Applier<S>, String> {
        let copy = restore(snapshot(member), index)?;
        self.compare(&member.view().state(), &copy.view().state(), SNAPSHOT_LOSES_DATA)?;
        Ok(copy)
    }
}

/// Returns the index of a log entry, and a commit that applies it without responding to clients.
fn copy_entry<A>(commit: &Commit<A>) -> Option<(u64, Commit<A>)> {
    match *commit {
        Commit::Apply { position, ref payload, .. } => {
            Some((position.index, Commit::Apply { position, payload: payload.clone(), replies: Vec::new() }))
        }
        Commit::Skip { position } | Commit::Identify { position, .. } => {
            Some((position.index, Commit::Skip { position }))
        }
        Commit::Joined | Commit::Barrier { .. } | Commit::Snapshot { .. } | Commit::Restore { .. } => None,
    }
}

fn apply<S: StateMachine>(applier: &Applier<S>, commit: Commit<S::Output>) {
    if let Commit::Restore { index, cluster_id, mut data } = commit {
        applier.restore(index, &mut data).expect("the state machine restores the leader's snapshot");
        cluster_id.into_iter().for_each(|cluster_id| applier.identify(cluster_id));
    } else {
        applier.apply([commit]).expect("the state machine accepts the log");
    }
}

fn snapshot<S: StateMachine>(applier: &Applier<S>) -> WriteSnapshot {
    let (reply, mut response) = oneshot::channel();
    apply(applier, Commit::Snapshot { reply });
    response.try_recv().expect("the applier has responded")
}

/// Writes a snapshot, and restores it as a restarting member does.
fn restore<S: StateMachine>(write: WriteSnapshot, index: u64) -> Result<Applier<S>, String> {
    let mut data = Vec::new();
    write(&mut data).map_err(|error| format!("{SNAPSHOT_FAILS}.\nerror: {error}"))?;
    let copy = Applier::new(S::initial(BOOTSTRAP.index));
    copy.restore(index, &mut &data[..]).map_err(|error| format!("{RESTORE_FAILS}.\nerror: {error}"))?;
    Ok(copy)
}
