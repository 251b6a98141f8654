//! An operator who undoes revisions, while another client changes their keys and compacts the
//! history. The model shows what each undo has written.
//!
//! Each round has its own keys, and each value is unique. The other client also writes [`MARKER`]
//! in each of its transactions, so any other change of the round's keys comes from the undo.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use fastrand::Rng;
use raftkv_client::UndoResult;
use raftkv_store::undo::{Leased, Policy, TXN_KEYS_MAX};
use raftkv_store::{Block, Error, KeyRange, KeyValue, LeaseOption, Op, Outcome, Undo, UndoError};
use tokio::time::{sleep, timeout};

use crate::checkers::progress;
use crate::models::store::StoreModel;
use crate::reached::count_exempt;
use crate::workloads::operations::{CLIENT_TIMEOUT, process, service};
use crate::workloads::users::caller;
use crate::world::faults::pick;
use crate::world::{Millis, Shared, lock};

// The cases that a long run must reach. Ordinary seeds have no undo, so they are exempt from them.
pub const OUTLIVES_HISTORY: &str = "undo: the history drops the revision of a running undo";
pub const SKIPS_KEY: &str = "undo: a running undo skips a changed key";
const CONFLICTS: &str = "undo: a key changes between the check and the first write";
pub const STOPS: &str = "undo: a fault stops an undo";
pub const RESUMES: &str = "undo: a repeat finishes an undo";
pub const CASES: [&str; 5] = [OUTLIVES_HISTORY, SKIPS_KEY, CONFLICTS, STOPS, RESUMES];

const MARKER: &[u8] = b"other-client";

/// Starts the operator, who stops at the time `until`.
pub fn start(world: &Shared, until: Millis) {
    let (world, mut rng) = (world.clone(), lock(world).rng.fork());
    tokio::spawn(async move {
        for number in 0.. {
            if service(&world, until, &mut rng).await.is_none() {
                return;
            }
            let prefix = format!("u{number}/").into_bytes();
            let round = Round { world: &world, until, prefix, keys: pick(&mut rng, &[2, 3, 7, 12]) };
            round.run(&mut rng).await;
            round.write(vec![Op::Delete { keys: round.range(), prev: false }], &mut rng).await;
            sleep(Duration::from_millis(rng.u64(1..200))).await;
        }
    });
}

/// One mistake and its undo.
struct Round<'w> {
    world: &'w Shared,
    until: Millis,
    prefix: Vec<u8>,
    keys: usize,
}

impl Round<'_> {
    /// Returns `None` if a fault has prevented the mistake, or if the run is over.
    async fn run(&self, rng: &mut Rng) -> Option<()> {
        let mut earlier = Vec::new();
        let mut mistake = Vec::new();
        for nth in 0..self.keys {
            let exists = rng.u32(0..4) > 0;
            earlier.extend(exists.then(|| self.put(nth, rng)));
            mistake.push(if exists && rng.bool() { self.delete(nth) } else { self.put(nth, rng) });
        }
        self.write(earlier, rng).await?;
        let revision = self.write(mistake, rng).await?;
        if rng.u32(0..4) == 0 {
            let nth = rng.usize(0..self.keys);
            self.write(vec![self.put(nth, rng)], rng).await;
            self.write(vec![self.delete(nth)], rng).await;
        }

        let undo = Undo {
            revision,
            keys: self.range(),
            excluded: (0..self.keys).filter(|_| rng.u32(0..12) == 0).map(|nth| self.key(nth)).collect(),
            policy: Policy { leased: Leased::Refuse, excludes_changed: rng.bool() },
            lists_skipped: true,
        };
        let started_at = lock(self.world).oracle.model().revision;
        let mut check = Check { undo, started_at, is_repeat: false };
        for _ in 0..3 {
            let outcome = self.undo_disturbed(check.undo.clone(), rng).await?;
            let mut world = lock(self.world);
            let done = outcome.as_ref().map_or(0, |result| result.revision);
            world.note_because(format_args!("undo of {revision} ends at {done}"), &format!(": {outcome:?}"));
            if let Err(why) = check.outcome(world.oracle.model(), &outcome) {
                world.oracle.fail(format!("{:?} {why}: {outcome:?}", check.undo));
            }
            if !matches!(outcome, Err(UndoError::Incomplete { .. })) {
                break;
            }
            check.is_repeat = true;
        }
        Some(())
    }

    /// Runs an undo at a random member, beside the other client.
    async fn undo_disturbed(&self, undo: Undo, rng: &mut Rng) -> Option<Result<UndoResult, UndoError>> {
        let (id, generation, member) = process(self.world, self.until, rng).await?;
        let crashes = rng.u32(0..5) == 0;
        let run = pin!(async {
            let mut running = member.session(&caller()).start_undo(undo).await?;
            if crashes && running.progress.wait_for(|progress| progress.done > 0).await.is_ok() {
                self.crash(id, generation);
            }
            running.result().await
        });
        let disturb = async {
            let pause_millis = pick(rng, &[5, 30, 200, 2000]);
            loop {
                sleep(Duration::from_millis(rng.u64(1..pause_millis))).await;
                let nth = rng.usize(0..self.keys);
                match rng.u32(0..4) {
                    0 => self.write(vec![self.put(nth, rng)], rng).await,
                    1 => self.write(vec![self.delete(nth)], rng).await,
                    _ => self.compact(rng).await,
                };
            }
        };
        tokio::select! {
            biased;
            outcome = run => Some(outcome),
            () = disturb => None,
        }
    }

    /// Kills a member. An undo is so short that the usual faults rarely hit one that has begun.
    fn crash(&self, id: u64, generation: u64) {
        let mut world = lock(self.world);
        if world.now() < self.until && world.is_up(id, generation) {
            world.kill(id);
            world.start_later(id, 200);
            progress::update_majority(&mut world);
        }
    }

    /// Runs a transaction of the other client, and returns its revision.
    async fn write(&self, mut then: Vec<Op<'static>>, rng: &mut Rng) -> Option<u64> {
        then.push(put(MARKER.to_vec(), rng));
        let member = service(self.world, self.until, rng).await?;
        let txn = vec![Block { then, ..Block::default() }];
        let written = timeout(CLIENT_TIMEOUT, member.session(&caller()).transact(txn, None)).await;
        Some(written.ok()?.ok()?.header.revision)
    }

    async fn compact(&self, rng: &mut Rng) -> Option<u64> {
        let member = service(self.world, self.until, rng).await?;
        let newest = lock(self.world).oracle.model().revision;
        timeout(CLIENT_TIMEOUT, member.session(&caller()).compact(newest, None)).await.ok()?.ok().map(|_| newest)
    }

    fn range(&self) -> KeyRange<'static> {
        KeyRange::Prefix(self.prefix.clone().into())
    }

    fn key(&self, nth: usize) -> Vec<u8> {
        [&self.prefix[..], &[b'a' + nth as u8]].concat()
    }

    fn put(&self, nth: usize, rng: &mut Rng) -> Op<'static> {
        put(self.key(nth), rng)
    }

    fn delete(&self, nth: usize) -> Op<'static> {
        Op::Delete { keys: KeyRange::One(self.key(nth).into()), prev: false }
    }
}

fn put(key: Vec<u8>, rng: &mut Rng) -> Op<'static> {
    let value = format!("{:x}", rng.u64(..)).into_bytes();
    Op::Put { key: key.into(), value: Some(value.into()), lease: LeaseOption::None, prev: false }
}

/// Compares the outcomes of an undo and its repeats with the model.
struct Check {
    undo: Undo,
    /// The newest revision when the first request was sent.
    started_at: u64,
    is_repeat: bool,
}

/// What has happened to the keys since the mistake.
#[derive(Default)]
struct Later {
    /// The revision in which the undo has restored each key.
    undone: BTreeMap<Vec<u8>, u64>,
    /// The keys that the other client has changed.
    changed: BTreeSet<Vec<u8>>,
}

impl Check {
    fn outcome(&self, model: &StoreModel, outcome: &Result<UndoResult, UndoError>) -> Result<(), String> {
        let later = self.check_writes(model)?;
        match outcome {
            Ok(result) => return self.check_result(model, &later, result),
            Err(UndoError::Incomplete { cause, .. }) => {
                count_exempt(STOPS);
                return ensure(cause.outcome() != Outcome::Rejected, "stops without a fault");
            }
            Err(UndoError::Store(failed)) if failed.error == Error::Unknown => return Ok(()),
            Err(UndoError::Conflict | UndoError::Blocked(_)) if !self.is_repeat => {
                if matches!(outcome, Err(UndoError::Conflict)) {
                    count_exempt(CONFLICTS);
                }
                ensure(!later.changed.is_empty(), "is refused, although no key has changed")?;
            }
            Err(UndoError::NoKeys | UndoError::UnusedExclusion(_)) => return Err("does not find its keys".into()),
            Err(_) => {}
        }
        ensure(self.is_repeat || later.undone.is_empty(), "is not applied, but has written keys")
    }

    /// Checks that each write of the undo restores the earlier value, and replaces no newer write.
    fn check_writes(&self, model: &StoreModel) -> Result<Later, String> {
        let Undo { revision, keys, excluded, .. } = &self.undo;
        let value = |found: Option<KeyValue>| found.map(|found| found.value);
        let mut first_changes = BTreeMap::new();
        let mut later = Later::default();
        for (at, key, before, after) in model.changes(revision + 1) {
            if !keys.contains(&key) {
                continue;
            }
            let first_change = *first_changes.entry(key.clone()).or_insert(at);
            if model.get_at(MARKER, at).is_some_and(|marker| marker.revisions.modify == at) {
                later.changed.insert(key);
                continue;
            }
            // No condition can tell that a missing key was created and deleted after the check.
            let came_and_went =
                before.is_none() && model.get_at(&key, *revision).is_none() && first_change > self.started_at;
            ensure(first_change == at || came_and_went, &format!("overwrites a newer write at revision {at}"))?;
            ensure(value(after) == value(model.get_at(&key, revision - 1)), &format!("writes a wrong value at {at}"))?;
            ensure(!excluded.contains(&key), &format!("writes an excluded key at revision {at}"))?;
            later.undone.insert(key, at);
        }
        Ok(later)
    }

    /// Checks that a finished undo has restored each key, or names it for a true reason.
    fn check_result(&self, model: &StoreModel, later: &Later, result: &UndoResult) -> Result<(), String> {
        let Undo { revision, keys, excluded, policy, .. } = &self.undo;
        let mistake = model.changes(*revision).into_iter().filter(|(at, key, ..)| at == revision && keys.contains(key));
        let mistake = Vec::from_iter(mistake.map(|(_, key, ..)| key));
        for key in &mistake {
            let (is_undone, is_changed) = (later.undone.contains_key(key), later.changed.contains(key));
            let is_true = match result.keys.iter().find(|named| named.key == *key).map(|named| named.reason.as_deref())
            {
                Some(None | Some("already_undone")) => is_undone || is_changed,
                Some(Some("changed")) => is_changed,
                Some(Some("requested")) => excluded.contains(key),
                Some(Some(_)) | None => false,
            };
            ensure(is_true, &format!("misreports the key {}", key.escape_ascii()))?;
        }
        let skipped = result.excluded.values().sum::<usize>() + result.already_undone;
        ensure(result.created + result.updated + result.deleted + skipped == mistake.len(), "miscounts its keys")?;

        let selected = mistake.len() - excluded.len();
        if selected <= TXN_KEYS_MAX.get() && !policy.excludes_changed && !later.undone.is_empty() {
            let revisions = BTreeSet::from_iter(later.undone.values());
            ensure(revisions.len() == 1 && later.undone.len() == selected, "is not atomic")?;
        }

        let is_dropped = model.compactions.last().is_some_and(|compacted| compacted >= revision);
        let cases = [
            (OUTLIVES_HISTORY, is_dropped && !result.atomic),
            (SKIPS_KEY, !policy.excludes_changed && result.excluded.contains_key("changed")),
            (RESUMES, self.is_repeat),
        ];
        cases.into_iter().filter(|(_, is_reached)| *is_reached).for_each(|(name, _)| count_exempt(name));
        Ok(())
    }
}

fn ensure(holds: bool, why: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(why.to_owned()) }
}
