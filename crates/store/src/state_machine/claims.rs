//! Keeps Lua scripts from starving on keys that other clients keep writing.
//!
//! A script is an optimistic transaction: a member runs it on a copy of the state, and commits its
//! writes on the condition that the keys that it has read are unchanged. A *claim* reserves those
//! keys for the next attempt.
//!
//! Every member sees in the log when a script has failed its conditions. Each member then holds
//! back its own writes to the keys that the script has read, until the script has run again. For
//! example:
//!
//! ```text
//! entry 7   a script of member 2 fails, because `x` has changed: member 2 claims `x`
//!           a client increments `x` at member 1, and waits
//! entry 8   the script succeeds, which releases the claim
//! entry 9   the increment
//! ```
//!
//! A write waits only for the claims that precede it, so writes cannot starve either. Claims are
//! local hints: correctness depends on the scripts' conditions alone.
//!
//! A *queue* runs the scripts of one user on one member, and holds their claim.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::command::{Claim, Command, KeyRange};
use crate::state::CommandResult;

/// The longest time that a write waits for claims.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// The claims that this member knows. A queue of scripts has at most one.
#[derive(Debug, Default)]
pub struct Claims {
    /// Oldest first.
    claims: Mutex<Vec<ClaimedKeys>>,
    /// Whether `claims` is not empty. It lets writes skip the lock.
    exist: AtomicBool,
}

/// An active claim.
#[derive(Debug)]
struct ClaimedKeys {
    /// The [`Claim::id`] of the script queue that holds the claim.
    id: u64,
    keys: BTreeSet<Vec<u8>>,
    ranges: Vec<KeyRange<'static>>,
    until: Instant,
    released: CancellationToken,
}

impl Claims {
    pub fn exist(&self) -> bool {
        self.exist.load(Relaxed)
    }

    /// Takes, renews or releases `claim` after the store has applied an envelope of `scripts`.
    pub(super) fn on_applied(&self, claim: Claim, scripts: &[Command<'_>], results: &[CommandResult]) {
        if results.is_empty() {
            // The first script has exceeded its work limit. Its member proposes it again with a
            // higher limit, so the claim stays as it is.
            return;
        }
        let succeeded = results.iter().take_while(|result| result.has_succeeded()).count();
        // A failed condition is an `Ok` result. A script that was rejected claims nothing.
        let has_conflict = results.get(succeeded).is_some_and(|failed| failed.result.is_ok());

        let mut claims = self.claims.lock();
        let now = Instant::now();
        // If the queue has committed a script, its new claim goes behind all other claims.
        // Otherwise its claim keeps its place.
        let keeps_place = has_conflict && succeeded == 0;
        let has_ended = |known: &mut ClaimedKeys| known.until <= now || (known.id == claim.id && !keeps_place);
        for ended in claims.extract_if(.., has_ended) {
            ended.released.cancel();
        }

        if has_conflict {
            let place = claims.iter().position(|known| known.id == claim.id).unwrap_or(claims.len());
            // The timeout starts when the claims ahead of this claim have ended.
            let start = claims[..place].iter().map(|earlier| earlier.until).max().unwrap_or(now);
            let until = (start + Duration::from_millis(claim.timeout_millis.into())).min(now + WAIT_MAX);
            // A renewed claim keeps its cancellation token, so that its release also wakes the
            // writes that are already waiting.
            let released = if place < claims.len() { claims.remove(place).released } else { CancellationToken::new() };
            let (keys, ranges) = claimed_keys(&scripts[succeeded..]);
            claims.insert(place, ClaimedKeys { id: claim.id, keys, ranges, until, released });
        }
        self.exist.store(!claims.is_empty(), Relaxed);
    }

    /// Waits for the claims on the keys that `commands` write. Returns whether there were any.
    ///
    /// A script queue passes its claim ID as `own`, and waits only for the claims ahead of its own.
    pub async fn wait(&self, commands: &[Command<'_>], own: Option<u64>) -> bool {
        let ahead = {
            let mut claims = self.claims.lock();
            let now = Instant::now();
            claims.retain(|claim| claim.until > now);
            self.exist.store(!claims.is_empty(), Relaxed);
            let is_written = |claim: &&ClaimedKeys| {
                commands.iter().flat_map(Command::written_keys).any(|written| claim.overlaps(&written))
            };
            let ahead = claims.iter().take_while(|claim| Some(claim.id) != own).filter(is_written);
            Vec::from_iter(ahead.map(|claim| (claim.until, claim.released.clone())))
        };
        for (until, released) in &ahead {
            // After a timeout, the write goes ahead, too.
            timeout_at(*until, released.cancelled()).await.ok();
        }
        !ahead.is_empty()
    }
}

impl ClaimedKeys {
    fn overlaps(&self, other: &KeyRange<'_>) -> bool {
        let mut from_start = self.keys.range::<[u8], _>((Bound::Included(other.start()), Bound::Unbounded));
        from_start.next().is_some_and(|key| other.reaches(key))
            || self.ranges.iter().any(|range| range.contains(other.start()) || other.contains(range.start()))
    }
}

/// Returns the single keys and the ranges that scripts claim.
fn claimed_keys(scripts: &[Command<'_>]) -> (BTreeSet<Vec<u8>>, Vec<KeyRange<'static>>) {
    let mut keys = BTreeSet::new();
    let mut ranges = Vec::new();
    for command in scripts {
        let Command::Script(script) = command else { continue };
        for compare in script.block.when.iter().take(script.claim.conditions as usize) {
            if let KeyRange::One(key) = &compare.keys {
                keys.insert(key.to_vec());
            } else {
                ranges.push(compare.keys.to_static());
            }
        }
    }
    (keys, ranges)
}
