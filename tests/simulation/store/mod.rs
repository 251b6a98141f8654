//! Compares the store with the reference model on random commands.

mod restore;

use std::collections::BTreeMap;

use proptest::prelude::*;
use raftkv_channels::clock::Stamp;
use raftkv_channels::{Payload, RequestId};
use raftkv_cluster::{LogPosition, MemberId};
use raftkv_log::testing::apply_entry;
use raftkv_log::{Entry, StateMachine, Timestamp};
use raftkv_store::Store;
use raftkv_store::clocks::{ClusterInstant, StoreInstant};
use raftkv_store::command::{
    Block, Command, Compare, Envelope, JournalChange, KeyRange, LeaseOption, Op, Operand, Order, OrderBy, Query,
    Relation, Script,
};
use raftkv_store::state::{
    Cost, HistoryCursor, HistoryQuery, Moment, Results, State, WorkLimit, read_snapshot, write_snapshot,
};

use crate::models;
use crate::models::store::StoreModel;

const KEYS: [&[u8]; 6] = [b"a", b"a/1", b"a/2", b"b", b"n", b"\xff"];

#[derive(Debug, Clone)]
enum Step {
    Put {
        key: &'static [u8],
        value: Vec<u8>,
    },
    Txn(Vec<Block<'static>>),
    Batch(Vec<Vec<Block<'static>>>),
    Compact {
        back: u64,
    },
    Grant {
        id: u64,
        ttl: u64,
    },
    Revoke {
        id: u64,
    },
    Open {
        id: u64,
    },
    /// Closes a lease with this much time left, or 1 s too late. It may name an earlier opening.
    Close {
        id: u64,
        left_millis: Option<u64>,
        is_outdated: bool,
    },
    Renew {
        id: u64,
    },
    Alarm {
        member: Option<u64>,
    },
    /// The first entry of a later term.
    Election {
        terms: u64,
        is_transferred: bool,
    },
    /// Either clock may be behind the last entry.
    ClockEntry {
        clock_millis: i64,
        unix_millis: i64,
    },
    /// Scripts that have run this long before their entry.
    Scripts {
        age_millis: u64,
        blocks: Vec<Block<'static>>,
    },
    Once {
        id: u8,
        key: &'static [u8],
        value: Vec<u8>,
    },
    Settings {
        history_bytes_max: u64,
    },
    /// Take a backup, and start the journal there.
    Backup,
    /// Take a snapshot and continue from the restored state.
    Restore,
}

impl Step {
    /// Sets the term and the time of this step's entry.
    fn advance(&self, term: &mut u64, time: &mut Timestamp) {
        match *self {
            Step::Election { terms, .. } => *term += terms,
            Step::ClockEntry { clock_millis, unix_millis } => {
                time.clock_millis = time.clock_millis.saturating_add_signed(clock_millis);
                time.unix_millis = time.unix_millis.saturating_add_signed(unix_millis);
            }
            _ => {}
        }
    }
}

fn key() -> impl Strategy<Value = &'static [u8]> {
    prop::sample::select(&KEYS[..])
}

/// Mostly numbers. A few values are so large that they fill a chunk of the history.
fn value() -> impl Strategy<Value = Vec<u8>> {
    any::<u8>().prop_map(|value| {
        let mut text = value.to_string().into_bytes();
        if value.is_multiple_of(16) {
            text.resize(30_000, b'.');
        }
        text
    })
}

fn keys() -> impl Strategy<Value = KeyRange<'static>> {
    prop_oneof![
        3 => key().prop_map(|key| KeyRange::One(key.into())),
        1 => key().prop_map(|key| KeyRange::Prefix(key.into())),
        1 => (key(), prop::option::of(key()))
            .prop_map(|(start, end)| KeyRange::Span { start: start.into(), end: end.map(Into::into) }),
        1 => Just(KeyRange::ALL),
    ]
}

fn compare() -> impl Strategy<Value = Compare<'static>> {
    let relation = prop::sample::select(&[Relation::Equal, Relation::NotEqual, Relation::Less, Relation::Greater][..]);
    let operand = (0..5u8, 0..9u64).prop_map(|(kind, number)| match kind {
        0 => Operand::Value(b"7"[..].into()),
        1 => Operand::CreateRevision(number),
        2 => Operand::ModRevision(number),
        3 => Operand::Version(number % 3),
        _ => Operand::Lease(number % 3),
    });
    (keys(), relation, operand).prop_map(|(keys, relation, operand)| Compare { keys, relation, operand })
}

fn query() -> impl Strategy<Value = Query<'static>> {
    let by = &[OrderBy::Key, OrderBy::Value, OrderBy::CreateRevision, OrderBy::ModRevision, OrderBy::Version];
    let order = (prop::sample::select(&by[..]), any::<bool>()).prop_map(|(by, descending)| Order { by, descending });
    let revisions = || prop_oneof![3 => Just(0..=u64::MAX), 1 => (0..20u64, 0..40u64).prop_map(|(min, max)| min..=max)];
    let revision = prop::option::weighted(0.2, 0..30u64);
    let limit = prop_oneof![Just(u64::MAX), 0..4u64];
    (keys(), revision, limit, order, revisions(), revisions(), any::<bool>(), any::<bool>()).prop_map(
        |(keys, revision, limit, order, created, modified, keys_only, count)| Query {
            keys,
            revision,
            limit,
            order,
            created,
            modified,
            keys_only,
            count,
        },
    )
}

fn op() -> impl Strategy<Value = Op<'static>> {
    let lease = prop_oneof![
        2 => Just(LeaseOption::None),
        1 => any::<bool>().prop_map(|must_exist| LeaseOption::Keep { must_exist }),
        1 => Just(LeaseOption::TtlMillis(500)),
        1 => (0..3000u64).prop_map(LeaseOption::UnixMillis),
        1 => (1..3u64).prop_map(LeaseOption::Lease),
    ];
    let by = prop_oneof![Just(i64::MAX), -3..3i64];
    prop_oneof![
        3 => (key(), prop::option::weighted(0.8, value()), lease, any::<bool>())
            .prop_map(|(key, value, lease, prev)| {
                Op::Put { key: key.into(), value: value.map(Into::into), lease, prev }
            }),
        2 => (keys(), any::<bool>()).prop_map(|(keys, prev)| Op::Delete { keys, prev }),
        2 => query().prop_map(Op::Get),
        1 => (key(), by).prop_map(|(key, by)| Op::Add { key: key.into(), by }),
        1 => (key(), value()).prop_map(|(key, value)| Op::Append { key: key.into(), value: value.into() }),
    ]
}

fn block() -> impl Strategy<Value = Block<'static>> {
    let ops = || prop::collection::vec(op(), 0..4);
    let block = (prop::collection::vec(compare(), 0..3), ops(), ops());
    block.prop_map(|(when, then, or_else)| Block { when, then, or_else })
}

/// Returns a transaction in which each block but the first is nested in an earlier one.
fn txn() -> impl Strategy<Value = Vec<Block<'static>>> {
    let parent = (any::<prop::sample::Index>(), any::<bool>(), any::<bool>());
    (prop::collection::vec(block(), 1..4), prop::collection::vec(parent, 3)).prop_map(|(mut blocks, parents)| {
        for (later, (parent, is_then, is_step)) in (1..blocks.len()).zip(parents) {
            let parent = &mut blocks[parent.index(later)];
            let ops = if is_then { &mut parent.then } else { &mut parent.or_else };
            ops.insert(ops.len() / 2, if is_step { Op::Step(later as u32) } else { Op::Txn(later as u32) });
        }
        blocks
    })
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (key(), value()).prop_map(|(key, value)| Step::Put { key, value }),
        8 => txn().prop_map(Step::Txn),
        2 => prop::collection::vec(txn(), 0..4).prop_map(Step::Batch),
        1 => (0..9u64).prop_map(|back| Step::Compact { back }),
        2 => (0..4u64, 1..2000u64).prop_map(|(id, ttl)| Step::Grant { id, ttl }),
        1 => (0..5u64).prop_map(|id| Step::Revoke { id }),
        1 => (0..5u64).prop_map(|id| Step::Renew { id }),
        2 => (0..5u64).prop_map(|id| Step::Open { id }),
        2 => (0..5u64, prop::option::of(0..3000u64), prop::bool::weighted(0.2))
            .prop_map(|(id, left_millis, is_outdated)| Step::Close { id, left_millis, is_outdated }),
        4 => (prop_oneof![20 => -100..900i64, 1 => Just(60_000)], -1500..1500i64)
            .prop_map(|(clock_millis, unix_millis)| Step::ClockEntry { clock_millis, unix_millis }),
        2 => (0..900u64, prop::collection::vec(block(), 1..4))
            .prop_map(|(age_millis, blocks)| Step::Scripts { age_millis, blocks }),
        2 => (0..3u8, key(), value()).prop_map(|(id, key, value)| Step::Once { id, key, value }),
        1 => (32 << 20..u64::MAX).prop_map(|history_bytes_max| Step::Settings { history_bytes_max }),
        1 => prop::option::weighted(0.3, 0..3u64).prop_map(|member| Step::Alarm { member }),
        2 => (1..3u64, any::<bool>()).prop_map(|(terms, is_transferred)| Step::Election { terms, is_transferred }),
        1 => Just(Step::Restore),
        1 => Just(Step::Backup),
    ]
}

fn envelope<'a>(step: &'a Step, state: &State) -> Option<Envelope<'a>> {
    let command = match step {
        Step::Put { key, value } => Command::Put { key, value },
        Step::Once { id, key, value } => {
            let idempotency_key = Some(std::slice::from_ref(id));
            return Some(Envelope { idempotency_key, ..Command::Put { key, value }.into() });
        }
        Step::Txn(blocks) => Command::Txn(blocks.clone()),
        Step::Batch(txns) => {
            // The model has no work limit, so it cannot predict where a batch is split.
            let commands = txns.iter().cloned().map(Command::Txn).collect();
            return Some(Envelope { is_long: true, commands, ..Envelope::default() });
        }
        Step::Compact { back } => Command::Compact { revision: (state.revision() + 1).saturating_sub(*back) },
        Step::Grant { id, ttl } => Command::Grant { lease: *id, ttl_millis: *ttl },
        Step::Revoke { id } => Command::Revoke { lease: *id },
        Step::Renew { id } => Command::Renew { leases: vec![*id, 77] },
        Step::Open { id } => Command::OpenLeases { leases: vec![*id, 77] },
        Step::Close { id, left_millis, is_outdated } => {
            let opening = state.leases().opening(*id).unwrap_or(1) - u64::from(*is_outdated);
            let now = ClusterInstant::of(state.log_time());
            let deadline = left_millis.map_or(now.before(1000), |left_millis| now.after(left_millis));
            Command::CloseLeases(vec![raftkv_store::command::Closing { lease: *id, opening, deadline }])
        }
        Step::ClockEntry { .. } | Step::Election { .. } => return Some(Envelope::default()),
        Step::Scripts { age_millis, blocks } => {
            let mut log_time = state.log_time();
            log_time.clock_millis = log_time.clock_millis.saturating_sub(*age_millis);
            let script = |block| Command::Script(Script { log_time, block, ..Script::default() }.into());
            let commands = blocks.iter().cloned().map(script).collect();
            return Some(Envelope { is_long: true, commands, ..Envelope::default() });
        }
        Step::Alarm { member } => Command::Alarm { member: member.map(MemberId) },
        Step::Settings { history_bytes_max } => Command::Settings { history_bytes_max: *history_bytes_max },
        Step::Backup => {
            let journal = JournalChange::Reset { bytes_max: u64::MAX }.into();
            Command::RecordBackup { term: state.time_term(), record: "", journal }
        }
        Step::Restore => return None,
    };
    Some(command.into())
}

fn check(state: &State, model: &StoreModel) {
    assert_eq!((state.revision(), state.compacted(), state.time()), (model.revision, model.compacted, model.time));
    for revision in model.compacted..=model.revision {
        let work_limit = WorkLimit::new(Cost::LONG);
        let found = state.range_at(&KeyRange::ALL, revision, &work_limit).map(Result::unwrap);
        let found: Vec<_> = found
            .map(|(key, version)| (key.to_vec(), version.read().expect("the range has only keys that exist")))
            .collect();
        assert_eq!(found, model.all_at(revision), "at revision {revision}");
        for key in KEYS {
            assert_eq!(
                state.get_at(key, revision, &work_limit),
                Ok(model.get_at(key, revision)),
                "{key:?} at revision {revision}"
            );
        }
    }
    // The pages cover the whole range, even if an entry is larger than a page.
    let work_limit = WorkLimit::new(Cost::LONG);
    let (mut keys, mut found) = (KeyRange::ALL, Vec::new());
    loop {
        let page = state
            .read(&Query { limit: 2, ..Query::new(keys.clone()) }, 10, &work_limit)
            .expect("the newest revision is known");
        assert!(!page.more || !page.entries.is_empty(), "a page is empty, but not the last");
        found.extend(page.entries.into_iter().map(|entry| (entry.key.to_vec(), entry.found)));
        if !page.more {
            break;
        }
        keys = keys.after(&found.last().expect("the page has an entry").0);
    }
    assert_eq!(found, model.all_at(model.revision));
    let changes = state.changes(model.compacted, 0);
    let changes =
        changes.map(|change| (change.revision, change.key.to_vec(), change.before.read(), change.after.read()));
    let mut expected = model.changes(model.compacted);
    for (_, _, before, _) in expected.iter_mut().filter(|(revision, ..)| *revision == model.compacted) {
        *before = None;
    }
    assert_eq!(changes.collect::<Vec<_>>(), expected);
    let leases = state.leases().iter().map(|(id, lease)| (id, lease.ttl_millis, lease.is_of_key, lease.deadline));
    let expected = model.leases.iter().map(|(id, lease)| (*id, lease.ttl_millis, lease.is_of_key, lease.deadline));
    assert!(leases.eq(expected), "{:?}", model.leases);
    assert!(model.leases.iter().all(|(id, lease)| state.leases().opening(*id) == lease.opening), "{:?}", model.leases);
    for (key, found) in &model.newest {
        let query = Query { keys_only: true, ..Query::new(KeyRange::One(key[..].into())) };
        let expiry = state.leases().expiry(found.revisions.lease);
        assert_eq!(state.read(&query, 10, &work_limit).map(|page| page.expiry), Ok(expiry), "{key:?}");
        let absolute = model.leases.get(&found.revisions.lease).and_then(|lease| lease.absolute_deadline);
        let absolute = absolute.map(|deadline| model.time.clock.after(deadline).before(model.time.unix_millis));
        let expected = absolute.or(state.leases().deadline(found.revisions.lease));
        let deadline = expected.unwrap_or(StoreInstant(u64::MAX));
        assert!(!state.is_overdue(key, deadline), "{key:?}");
        assert_eq!(state.is_overdue(key, deadline.after(1)), expected.is_some(), "{key:?}");
        assert_eq!((state.exists_or_existed(key), state.mod_revision(key)), (true, found.revisions.modify));
    }
}

/// Recomputes the sizes and counts that the store updates with each write.
fn check_totals(state: &State, model: &StoreModel) {
    let (mut live_bytes, mut lease_bytes, mut with_lease) = (0, 128 * model.leases.len() as u64, 0);
    for (key, found) in &model.newest {
        live_bytes += (key.len() + found.value.len()) as u64;
        if found.revisions.lease != 0 {
            lease_bytes += 48 + key.len() as u64;
            with_lease += 1;
        }
    }
    let keys = model.newest.len() as u64;
    assert_eq!(state.size_bytes(), live_bytes + 88 * keys + lease_bytes);
    assert_eq!((state.is_empty(), state.count(&KeyRange::ALL).with_lease), (keys == 0, with_lease));
    assert_eq!(state.leases().granted().count(), model.leases.values().filter(|lease| !lease.is_of_key).count());
}

/// Compares the pages of the history with the model. `times` has the Unix time of each revision.
fn check_history(state: &State, model: &StoreModel, times: &BTreeMap<u64, u64>, after: u64) {
    let keys = KeyRange::Prefix(b"a".into());
    let (mut found, mut next) = (Vec::new(), Some(HistoryCursor { revision: model.revision, skip: usize::MAX }));
    while let Some(before) = next {
        let query = HistoryQuery { keys: keys.clone(), after, before, limit: 2 };
        let page = state.read_history(&query, &WorkLimit::new(Cost::LONG)).expect("the limit suffices");
        found.extend(
            page.changes.into_iter().map(|one| (one.revision, one.origin.unix_millis, one.key.to_vec(), one.after)),
        );
        next = page.next;
    }
    let changes = model.changes(model.compacted).into_iter().rev();
    let changes = changes.filter(|(revision, key, ..)| *revision > after && keys.contains(key));
    assert_eq!(
        found,
        Vec::from_iter(changes.map(|(revision, key, _, after)| (revision, times[&revision], key, after)))
    );
    if let Some(time) = times.get(&model.compacted) {
        assert_eq!(state.oldest_moment().unix_millis, *time);
    }
    for (_, time) in times.range(model.compacted..) {
        let expected = times.range(model.compacted..).rfind(|(_, other)| *other <= time).map(|(revision, _)| *revision);
        assert_eq!(state.revision_at(*time), expected, "at {time} ms");
    }
}

/// Restores each revision from a backup and the journal after it.
fn check_replay(backup: &State, state: &State, model: &StoreModel, times: &BTreeMap<u64, u64>) {
    let (journal, records) = (state.journal(), Vec::from_iter(state.journal().blocks()).concat());
    let restore = |until| {
        let mut restored = backup.clone();
        restored
            .replay([journal.start(), journal.end()], &records, until, &|_| false, &mut drop)
            .expect("the journal continues the backup");
        restored
    };
    for (revision, _) in times.range(backup.revision()..) {
        let restored = restore(Some(Moment::Revision(*revision)));
        assert_eq!(Vec::from_iter(restored.iter().map(|(key, found)| (key.to_vec(), found))), model.all_at(*revision));
    }
    // A time means the same as in the history, even if Unix time has stepped back.
    for (_, time) in times.range(backup.revision() + 1..) {
        let expected = times.iter().rfind(|(_, other)| *other <= time).map(|(revision, _)| *revision);
        assert_eq!(Some(restore(Some(Moment::UnixMillis(*time))).revision()), expected, "at {time} ms");
    }
    // Only the TTLs of keys keep their deadlines.
    let leases = |state: &State| {
        let leases = state.leases().iter();
        Vec::from_iter(leases.map(|(id, lease)| (id, lease.ttl_millis, lease.is_of_key.then_some(lease))))
    };
    assert_eq!(leases(&restore(None)), leases(state));
}

/// Applies the steps to the store and to the model, and compares them after each one.
fn check_steps(threshold_seed: Option<u64>, steps: &[Step]) {
    raftkv_base::rare_paths::set_threshold_seed(threshold_seed);
    let (mut store, mut model) = (Store::initial(1), StoreModel::default());
    let (mut term, mut time) = (1, Timestamp::default());
    let (mut times, mut backup) = (BTreeMap::new(), None);
    // The model does not know how many changes fit into a short history.
    let first = [Step::Settings { history_bytes_max: u64::MAX }];
    for (counter, step) in (1..).zip(first.iter().chain(steps)) {
        step.advance(&mut term, &mut time);
        let state = store.expect_loaded();
        let Some(envelope) = envelope(step, state) else {
            let mut snapshot = Vec::new();
            write_snapshot(state, &mut snapshot).unwrap();
            let restored = read_snapshot(&snapshot[..]).unwrap();
            assert_eq!(restored, *state);
            store = restored.into();
            continue;
        };
        // The cluster is upgraded after a few steps.
        let envelope = Envelope { format: if counter > 12 { 15 } else { 14 }, ..envelope };
        let is_transferred = matches!(step, Step::Election { is_transferred: true, .. });
        let (mut results, before) = (Results::new(), model.revision);
        // The store defers what is too much work for an ordinary envelope.
        for envelope in [envelope.clone(), Envelope { is_long: true, ..envelope.clone() }] {
            let write = (RequestId { node: MemberId(1), boot: 1, counter }, envelope.encode().unwrap());
            let payload = Payload::pack(Stamp { time, is_transferred }, &[write]).remove(0);
            let entry = Entry::new(LogPosition { index: store.summary().applied + 1, term }, &payload);
            apply_entry(&mut store, &entry, entry.decode::<Store>().unwrap(), |output| results = output);
            model.begin_entry(&entry);
            results.iter_mut().for_each(models::store::clear_expiries);
            assert_eq!(results, model.apply(&envelope, results.len()));
            let state = store.expect_loaded();
            check(state, &model);
            check_totals(state, &model);
            if !results.is_empty() || envelope.commands.is_empty() {
                break;
            }
        }
        times.extend((before + 1..=model.revision).map(|revision| (revision, model.time.unix_millis)));
        let state = store.expect_loaded();
        if matches!(step, Step::Backup) && state.journal().is_recording() {
            backup = Some(state.for_backup());
        }
    }
    let state = store.expect_loaded();
    check_history(state, &model, &times, 0);
    check_history(state, &model, &times, model.compacted.midpoint(model.revision));
    backup.inspect(|backup| check_replay(backup, state, &model, &times));
}

fn check_cases(cases: u32) {
    let (seeds, steps) = (prop::option::weighted(0.8, any::<u64>()), prop::collection::vec(step(), 1..60));
    proptest!(ProptestConfig::with_cases(cases), |(seed in seeds, steps in steps)| check_steps(seed, &steps));
}

#[test]
fn store_agrees_with_model() {
    check_cases(60);
}

#[test]
#[ignore = "a long run, for scripts/check"]
fn long_store_agrees_with_model() {
    check_cases(300);
}
