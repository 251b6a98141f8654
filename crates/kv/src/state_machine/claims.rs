//! Gives scripts their turn on keys that other clients keep writing.
//!
//! Every member sees in the log when a script has failed its conditions. It then holds back its own
//! writes to the keys that the script has read, until the script has run again. For example:
//!
//! ```text
//! entry 7   a script of member 2 fails, because `x` has changed: member 2 claims `x`
//!           a client increments `x` at member 1, and waits
//! entry 8   the script succeeds, which releases the claim
//! entry 9   the increment
//! ```
//!
//! A write waits only for the claims that precede it, so it cannot starve either. Claims are local
//! hints: correctness depends on the conditions alone.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::command::{Claim, Command, KeyRange};
use crate::store::CommandResult;

/// No write waits longer for claims.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// The claims that this member knows. A queue of scripts has at most one.
#[derive(Debug, Default)]
pub struct Claims {
    /// Oldest first.
    claims: Mutex<Vec<ClaimedKeys>>,
    /// Lets writes skip the lock.
    exist: AtomicBool,
}

#[derive(Debug)]
struct ClaimedKeys {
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

    /// Records the results of an envelope of `scripts`, which asks for `claim`.
    pub(super) fn on_applied(&self, claim: Claim, scripts: &[Command<'_>], results: &[CommandResult]) {
        if results.is_empty() {
            // The store has deferred the first script. Its long envelope follows.
            return;
        }
        let succeeded = results.iter().take_while(|result| result.has_succeeded()).count();
        let is_claimed = results.get(succeeded).is_some_and(|failed| failed.result.is_ok());
        let mut claims = self.claims.lock();
        let now = Instant::now();
        // A queue that has made progress has had its turn. Otherwise it keeps its place.
        let keeps_place = is_claimed && succeeded == 0;
        let has_ended = |known: &mut ClaimedKeys| known.until <= now || known.id == claim.id && !keeps_place;
        claims.extract_if(.., has_ended).for_each(|ended| ended.released.cancel());
        if is_claimed {
            let place = claims.iter().position(|known| known.id == claim.id).unwrap_or(claims.len());
            let start = claims[..place].iter().map(|earlier| earlier.until).max().unwrap_or(now);
            let until = (start + Duration::from_millis(claim.timeout_millis.into())).min(now + WAIT_MAX);
            let released = if place < claims.len() { claims.remove(place).released } else { CancellationToken::new() };
            let (keys, ranges) = claimed_keys(&scripts[succeeded..]);
            claims.insert(place, ClaimedKeys { id: claim.id, keys, ranges, until, released });
        }
        self.exist.store(!claims.is_empty(), Relaxed);
    }

    /// Waits for the claims on keys that `commands` write, up to the claim with the ID
    /// `own`. Returns whether there were any.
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
    let scripts =
        scripts.iter().filter_map(|command| if let Command::Script(script) = command { Some(script) } else { None });
    for compare in scripts.flat_map(|script| script.block.when.iter().take(script.claim.conditions as usize)) {
        match &compare.keys {
            KeyRange::One(key) => drop(keys.insert(key.to_vec())),
            range => ranges.push(range.to_static()),
        }
    }
    (keys, ranges)
}
