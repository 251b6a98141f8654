//! Runs a batch of scripts in order, on one copy of the state.
//!
//! For example, scripts A and B increment `x`, and script C increments `y`. B sees the write of A.
//! The batch commits as one envelope, in which A has a condition on `x`, and C has one on `y`. If
//! another member has written `y` meanwhile, A and B are applied, and C runs again.
//!
//! Scripts change the copy in place, which is fast but cannot be undone. If a script writes and then
//! fails, and another script follows, the batch starts over with a savepoint before each script.
//! So a script runs at most twice in a batch, and failures need no commits of their own.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use raftkv_base::rare_paths::Threshold;
use tokio::time::Instant;

use super::context::{RunEnd, RunLimits, ScriptEffects, TxnContext};
use crate::service::{Caller, Service};
use crate::state::State;

/// A batch starts no further script after this time, or above this size.
const TIME_MAX: Duration = Duration::from_millis(20);
const BYTES_MAX: Threshold = Threshold { normal: 1 << 20, tiny: 500 };

/// Runs one of a connection's scripts. The second argument is the script's number.
pub(super) type ScriptBody = Arc<dyn Fn(&mut TxnContext<'_>, usize) + Send + Sync>;

/// The scripts that one connection contributes to a batch.
pub(super) struct Submission {
    pub caller: Caller,
    pub body: ScriptBody,
    /// The numbers to pass to `body`.
    pub scripts: Range<usize>,
}

/// Whether a batch keeps the state from before each script, to undo that script's writes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Savepoints {
    Off,
    On,
}

/// Runs the scripts of several connections on a copy of the state. This blocks the thread.
///
/// Returns one list of effects per submission, until the batch is full. A list ends early at a
/// script that needs higher limits, or when the batch is full.
pub(super) fn run(
    service: &Service,
    state: State,
    submissions: &[Submission],
    limits: RunLimits,
) -> Vec<Vec<ScriptEffects>> {
    try_run(service, state.clone(), submissions, limits, Savepoints::Off)
        .or_else(|| try_run(service, state, submissions, limits, Savepoints::On))
        .expect("savepoints undo all discarded writes")
}

/// Returns `None` if the next script would see writes that were discarded but not undone.
fn try_run(
    service: &Service,
    mut state: State,
    submissions: &[Submission],
    limits: RunLimits,
    savepoints: Savepoints,
) -> Option<Vec<Vec<ScriptEffects>>> {
    // A key in `state` with a revision above this one was written by this batch, and is not
    // committed yet.
    let base_revision = state.revision();
    let started = Instant::now();
    let mut bytes = 0;
    // A script in the slow lane runs alone, so its batch is full after one script.
    let is_full = |bytes| !limits.is_fast || bytes >= BYTES_MAX.get() || started.elapsed() >= TIME_MAX;

    let mut batch = Vec::new();
    let mut has_ended = false;
    let mut is_dirty = false;
    for Submission { caller, body, scripts } in submissions {
        let mut effects = Vec::new();
        for nth in scripts.clone() {
            if is_dirty {
                return None;
            }
            let savepoint = (savepoints == Savepoints::On).then(|| state.clone());
            let mut context = TxnContext::new(service.session(caller), &mut state, base_revision, limits);
            body(&mut context, nth);
            let RunEnd { effects: done, has_discarded_writes } = context.finish();
            if has_discarded_writes {
                match savepoint {
                    Some(before) => state = before,
                    None => is_dirty = true,
                }
            }
            bytes += done.as_ref().map_or(0, ScriptEffects::size_bytes);
            // Starting over would run a script up to its limits a second time.
            let ends_dirty = is_dirty && done.is_none();
            // The history of the copy holds the values that the batch has replaced.
            has_ended = ends_dirty || is_full(bytes + state.history_memory_bytes() as usize);
            let Some(done) = done else { break };
            effects.push(done);
            if has_ended {
                break;
            }
        }
        batch.push(effects);
        if has_ended {
            break;
        }
    }
    Some(batch)
}
