//! Checks simulated histories of a correct register, with thousands of operations, late effects and
//! missing responses. They pass in few steps. A single stale read among them is found and explained
//! with few operations.

use std::time::Instant;

use super::history;
use crate::{Call, Operation, Outcome, pipelines};

/// Parameters of a simulated history.
#[derive(Debug, Clone, Copy)]
struct Load {
    seed: u64,
    operations: usize,
    clients: usize,
    keys: usize,
    /// Percentage of operations that write, and percentage of writes that delete.
    writes: u64,
    deletes: u64,
    /// Percentage of writes without a response, and percentage of writes that are not applied.
    unknown: u64,
    rejected: u64,
    /// Number of different values. None gives each write a unique value.
    values: Option<u64>,
}

const LOAD: Load = Load {
    seed: 1,
    operations: 10_000,
    clients: 16,
    keys: 1,
    writes: 50,
    deletes: 0,
    unknown: 2,
    rejected: 2,
    values: None,
};

/// SplitMix64 (Steele, Lea and Flood). The bounds on steps need the same histories with every
/// version of every library.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }

    fn percent(&mut self, percent: u64) -> bool {
        (self.below(100) as u64) < percent
    }
}

/// An operation in progress. One turn of its client makes it take effect, the next one ends it.
struct Open {
    key: usize,
    call: Call,
    invoked: u64,
    happened: bool,
    read: Option<Vec<u8>>,
}

/// Simulates a register. In each turn one client calls an operation, its operation takes effect, or
/// it gets the response. A write without a response takes effect in a later turn, or never.
fn simulate(load: Load) -> Vec<Operation> {
    let mut random = Random(load.seed);
    let mut registers = vec![None; load.keys];
    let mut clients: Vec<Option<Open>> = (0..load.clients).map(|_| None).collect();
    let mut in_doubt: Vec<(usize, Call)> = Vec::new();
    let mut seen = Vec::new();
    let mut written = 0;
    let mut now = 0;
    while seen.len() < load.operations {
        now += 1;
        let client = random.below(load.clients);
        let mut record = |open: Open, outcome| {
            let key = format!("key-{}", open.key).into_bytes();
            seen.push(Operation { client: client as u64, key, call: open.call, invoked: open.invoked, outcome });
        };
        match clients[client].take() {
            None => {
                let call = if !random.percent(load.writes) {
                    Call::Get
                } else if random.percent(load.deletes) {
                    Call::Delete
                } else {
                    written += 1;
                    let value = load.values.map_or(written, |values| random.below(values as usize));
                    Call::Put(format!("v{value}").into_bytes())
                };
                let key = random.below(load.keys);
                let open = Open { key, call, invoked: now, happened: false, read: None };
                if open.call != Call::Get && random.percent(load.rejected) {
                    record(open, Outcome::NotApplied);
                } else if open.call != Call::Get && random.percent(load.unknown) {
                    in_doubt.push((key, open.call.clone()));
                    record(open, Outcome::Unknown);
                } else {
                    clients[client] = Some(open);
                }
            }
            Some(mut open) if !open.happened => {
                match &open.call {
                    Call::Get => open.read = registers[open.key].clone(),
                    write => registers[open.key] = effect(write),
                }
                open.happened = true;
                clients[client] = Some(open);
            }
            Some(mut open) => {
                let read = open.read.take();
                record(open, Outcome::Done { at: now, read });
            }
        }
        if !in_doubt.is_empty() && random.percent(5) {
            let (key, write) = in_doubt.swap_remove(random.below(in_doubt.len()));
            if random.percent(70) {
                registers[key] = effect(&write);
            }
        }
    }
    // The history ends before these operations get a response.
    for (client, open) in (0..).zip(clients) {
        let Some(Open { key, call, invoked, .. }) = open else {
            continue;
        };
        let key = format!("key-{key}").into_bytes();
        seen.push(Operation { client, key, call, invoked, outcome: Outcome::Unknown });
    }
    seen
}

fn effect(write: &Call) -> Option<Vec<u8>> {
    match write {
        Call::Put(value) => Some(value.clone()),
        Call::Delete | Call::Get => None,
    }
}

/// Checks that the history passes within `steps_each` steps per operation.
#[track_caller]
fn passes(what: &str, load: Load, steps_each: u64) {
    let history = history(&simulate(load));
    let before = Instant::now();
    let report = history.check().unwrap_or_else(|violation| panic!("{what}: {load:?}\n{violation}"));
    println!("{what}: {report:?} in {:?}", before.elapsed());
    assert!(report.steps <= steps_each * report.operations as u64, "{what}: {report:?}");
}

#[test]
fn ten_thousand_operations_on_one_key_pass() {
    passes("16 clients", LOAD, 4);
    passes("64 clients", Load { clients: 64, ..LOAD }, 4);
    passes("64 clients, writes", Load { clients: 64, writes: 95, ..LOAD }, 4);
}

#[test]
#[ignore = "a long run, for scripts/check"]
fn long_hundred_thousand_operations_pass() {
    passes("100 keys", Load { operations: 100_000, clients: 64, keys: 100, ..LOAD }, 4);
    passes("1 key", Load { operations: 100_000, clients: 64, ..LOAD }, 4);
}

#[test]
fn ten_thousand_operations_on_many_keys_pass() {
    passes("100 keys", Load { clients: 64, keys: 100, ..LOAD }, 4);
}

#[test]
fn many_unknown_writes_on_one_key_pass() {
    passes("a fifth unknown", Load { unknown: 20, ..LOAD }, 4);
    passes("half unknown, 64 clients", Load { unknown: 50, clients: 64, ..LOAD }, 4);
}

/// The search has choices here. Its steps are deterministic, so the bounds are close: they fail if
/// a rule of the search stops working.
#[test]
fn duplicate_values_pass_in_bounded_steps() {
    passes("deletes", Load { deletes: 20, ..LOAD }, 20);
    passes("deletes, 64 clients", Load { deletes: 20, clients: 64, operations: 3000, ..LOAD }, 200);
    passes("deletes, a fifth unknown", Load { deletes: 20, unknown: 20, operations: 3000, ..LOAD }, 20);
    passes("three values, 5 clients", Load { values: Some(3), clients: 5, operations: 3000, ..LOAD }, 30);
}

#[test]
fn pipeline_check_handles_many_clients() {
    let operations = simulate(Load { clients: 32, deletes: 20, operations: 1000, ..LOAD });
    assert_eq!(pipelines::check(&history(&operations)), Ok(()));
}

#[test]
fn random_register_histories_pass() {
    for seed in 0..300 {
        let (clients, values) = (1 + seed as usize % 9, [None, Some(2), Some(5)][seed as usize % 3]);
        let load = Load { seed, operations: 80, clients, keys: 2, deletes: 10, unknown: 10, values, ..LOAD };
        passes("a register", load, u64::MAX / 1000);
    }
}

/// The stale read returns a value that another write had already overwritten.
#[test]
fn one_stale_read_in_ten_thousand_is_found() {
    for (seed, deletes) in [(1, 0), (2, 0), (3, 10)] {
        let mut operations = simulate(Load { seed, deletes, ..LOAD });
        let put_between = |from: u64, until: u64| {
            let put = operations.iter().filter(|one| matches!(one.call, Call::Put(_)) && one.invoked > from);
            put.filter_map(|one| Some((one.clone(), one.returned()?)))
                .filter(|(_, at)| *at < until)
                .min_by_key(|(_, at)| *at)
        };
        let (old, at) = put_between(10_000, u64::MAX).unwrap();
        let (_, at) = put_between(at, u64::MAX).unwrap();
        let is_after = |one: &Operation| one.call == Call::Get && one.invoked > at && one.returned().is_some();
        let stale = operations.iter().position(is_after).unwrap();
        let at = operations[stale].returned().unwrap();
        operations[stale].outcome = Outcome::Done { at, read: effect(&old.call) };
        let history = history(&operations);
        let before = Instant::now();
        let violation = history.check().expect_err("a stale read");
        println!("found in {:?}:\n{violation}", before.elapsed());
        assert!(violation.contradict().contains(&operations[stale]) || violation.contradict().len() <= 3);
        assert!((2..=4).contains(&violation.contradict().len()), "{violation}");
    }
}
