//! Compares restored states with those that the store had, after random commands of every kind.
//!
//! The parent module checks the store against the reference model. Here the store is the model, so
//! that the comparison can include everything: keys, leases, owners, users, roles and the clocks.

use std::collections::BTreeSet;

use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use raftkv_channels::clock::Stamp;
use raftkv_channels::{Payload, RequestId};
use raftkv_cluster::{LogPosition, MemberId};
use raftkv_log::testing::apply_entry;
use raftkv_log::{Entry, StateMachine, Timestamp};
use raftkv_store::Store;
use raftkv_store::clocks::ClusterInstant;
use raftkv_store::command::{
    Access, AuthChange, Block, Bounds, Command, Envelope, Identity, KeyRange, LeaseOption, Op, PasswordHash, Proof,
    ROOT,
};
use raftkv_store::state::{
    Cost, HistoryCursor, HistoryQuery, Moment, PastChange, Results, State, WorkLimit, read_snapshot, write_snapshot,
};

use super::{Step, key, step};

const NAMES: [&str; 2] = [ROOT, "ann"];

/// What [`Step`] lacks. An index selects an existing lease, which may be the TTL of a key.
#[derive(Debug, Clone)]
enum Action {
    Step(Step),
    Command(Command<'static>),
    Attach(&'static [u8], Index),
    Renew(Index, Index),
    Open(Index),
    Close(Index),
    Revoke(Index),
}

/// The state after an entry.
struct Applied {
    state: State,
    /// The kinds of the commands that have succeeded.
    kinds: Vec<&'static str>,
}

fn auth_change() -> impl Strategy<Value = AuthChange> {
    let name = || select(&NAMES[..]).prop_map(str::to_owned);
    let password = prop::option::of(any::<u8>().prop_map(|hash| PasswordHash(hash.to_string())));
    let keys = select(vec![KeyRange::ALL, KeyRange::Prefix(b"a".into())]).prop_map(|keys| Bounds::of(&keys));
    let access = select(&[Access::Read, Access::Write, Access::ReadWrite][..]);
    (0..21, name(), name(), password, keys, access).prop_map(|(kind, user, role, password, keys, access)| match kind {
        0 => AuthChange::Enable,
        1 => AuthChange::Disable,
        2..5 => AuthChange::AddUser { user, password },
        5 => AuthChange::DeleteUser { user },
        6 => AuthChange::SetPassword { user, password },
        7..9 => AuthChange::GrantRole { user, role },
        9 | 18..20 => AuthChange::RevokeRole { user, role },
        10..12 => AuthChange::AddRole { role },
        12 => AuthChange::DeleteRole { role },
        13..16 => AuthChange::GrantPermission { role, keys, access },
        16..18 => AuthChange::RevokePermission { role, keys },
        _ => AuthChange::Bootstrap,
    })
}

fn put(key: &'static [u8], lease: LeaseOption) -> Command<'static> {
    let put = Op::Put { key: key.into(), value: Some(b""[..].into()), lease, prev: false };
    Command::Txn(vec![Block { then: vec![put], ..Block::default() }])
}

/// Returns actions with their users. One of them takes the backup.
fn actions() -> impl Strategy<Value = Vec<(Action, &'static str)>> {
    let token = [7; 32];
    let tokens = vec![Command::IssueToken(token), Command::RenewTokens(vec![token]), Command::RevokeToken(token)];
    let action = prop_oneof![
        16 => step().prop_filter("one backup", |step| !matches!(step, Step::Backup)).prop_map(Action::Step),
        8 => auth_change().prop_map(|change| Action::Command(Command::Auth(change.into()))),
        1 => select(tokens).prop_map(Action::Command),
        2 => (key(), 1..3000u64).prop_map(|(key, ttl)| Action::Command(put(key, LeaseOption::TtlMillis(ttl)))),
        2 => (key(), any::<Index>()).prop_map(|(key, lease)| Action::Attach(key, lease)),
        2 => any::<Index>().prop_map(Action::Open),
        1 => any::<Index>().prop_map(Action::Close),
        2 => any::<(Index, Index)>().prop_map(|(one, other)| Action::Renew(one, other)),
        1 => any::<Index>().prop_map(Action::Revoke),
    ];
    let actions = prop::collection::vec((action, prop_oneof![4 => Just(ROOT), 1 => Just("ann")]), 30..100);
    (actions, any::<bool>(), prop_oneof![Just(0), 0..30usize]).prop_map(|(mut actions, is_secured, backup)| {
        if is_secured {
            actions.insert(0, (Action::Command(Command::Auth(AuthChange::Bootstrap.into())), ROOT));
        }
        actions.insert(backup, (Action::Step(Step::Backup), ROOT));
        // The first entry sets the term, which the backup needs.
        actions.insert(0, (Action::Step(Step::Settings { history_bytes_max: u64::MAX }), ROOT));
        actions
    })
}

const KINDS: usize = 29;

/// Names a command. Add a new kind to the generator, and count it in [`KINDS`].
fn kind(command: &Command<'_>, before: &State) -> &'static str {
    let is_ttl = |id: &u64| before.leases().get(*id).is_some_and(|lease| lease.is_of_key);
    match command {
        Command::Put { .. } => "put",
        Command::Txn(_) => "txn",
        Command::Script(_) => "script",
        Command::Compact { .. } => "compact",
        Command::Grant { .. } => "grant",
        Command::Revoke { lease } if is_ttl(lease) => "revoke a TTL",
        Command::Revoke { .. } => "revoke",
        Command::Renew { leases } if leases.iter().any(is_ttl) => "renew a TTL",
        Command::Renew { .. } => "renew",
        Command::OpenLeases { .. } => "open",
        Command::CloseLeases(_) => "close",
        Command::Settings { .. } => "settings",
        Command::Alarm { .. } => "alarm",
        Command::RecordBackup { .. } => "backup",
        Command::IssueToken(_) => "issue token",
        Command::RenewTokens(_) => "renew tokens",
        Command::RevokeToken(_) => "revoke token",
        Command::Auth(change) => match **change {
            AuthChange::Bootstrap => "bootstrap",
            AuthChange::Enable => "enable",
            AuthChange::Disable => "disable",
            AuthChange::AddUser { .. } => "add user",
            AuthChange::DeleteUser { .. } => "delete user",
            AuthChange::SetPassword { .. } => "set password",
            AuthChange::GrantRole { .. } => "grant role",
            AuthChange::RevokeRole { .. } => "revoke role",
            AuthChange::AddRole { .. } => "add role",
            AuthChange::DeleteRole { .. } => "delete role",
            AuthChange::GrantPermission { .. } => "grant permission",
            AuthChange::RevokePermission { .. } => "revoke permission",
        },
    }
}

fn envelope<'a>(action: &'a Action, state: &State) -> Option<Envelope<'a>> {
    let leases = Vec::from_iter(state.leases().iter().map(|(id, _)| id).chain([77]));
    let command = match action {
        Action::Step(step) => return super::envelope(step, state),
        Action::Command(command) => command.clone(),
        Action::Attach(key, lease) => put(key, LeaseOption::Lease(*lease.get(&leases))),
        Action::Renew(one, other) => Command::Renew { leases: vec![*one.get(&leases), *other.get(&leases)] },
        Action::Open(lease) => Command::OpenLeases { leases: vec![*lease.get(&leases)] },
        Action::Close(lease) => {
            let lease = *lease.get(&leases);
            let opening = state.leases().opening(lease).unwrap_or(0);
            let deadline = ClusterInstant::of(state.log_time());
            Command::CloseLeases(vec![raftkv_store::command::Closing { lease, opening, deadline }])
        }
        Action::Revoke(lease) => Command::Revoke { lease: *lease.get(&leases) },
    };
    Some(command.into())
}

/// Applies the actions, and returns the states from the backup on.
fn apply(actions: &[(Action, &str)]) -> Vec<Applied> {
    let mut store = Store::initial(1);
    let mut term = 1;
    let mut time = Timestamp::default();
    let mut applied = Vec::new();
    for (counter, (action, user)) in (1..).zip(actions) {
        if let Action::Step(step) = action {
            step.advance(&mut term, &mut time);
        }
        // Most entries have a time of their own, so that a restore can select each.
        time = time.after(counter % 3);
        let Some(envelope) = envelope(action, store.expect_loaded()) else {
            store = reload(store.expect_loaded()).into();
            continue;
        };
        let identity = Some(Identity { user, proof: Proof::Certificate, has_open_access: true });
        let envelope = Envelope { identity, is_long: true, ..envelope };
        let kinds = Vec::from_iter(envelope.commands.iter().map(|command| kind(command, store.expect_loaded())));
        let write = (RequestId { node: MemberId(1), boot: 1, counter }, envelope.encode().unwrap());
        let payload = Payload::pack(Stamp { time, is_transferred: false }, &[write]).remove(0);
        let entry = Entry::new(LogPosition { index: store.summary().applied + 1, term }, &payload);
        let mut results = Results::new();
        apply_entry(&mut store, &entry, entry.decode::<Store>().unwrap(), |output| results = output);
        if store.summary().journal.is_recording {
            let succeeded = kinds.into_iter().zip(results).filter(|(_, result)| result.result.is_ok());
            applied.push(Applied {
                state: store.expect_loaded().clone(),
                kinds: succeeded.map(|(kind, _)| kind).collect(),
            });
        }
    }
    applied
}

fn reload(state: &State) -> State {
    let mut snapshot = Vec::new();
    write_snapshot(state, &mut snapshot).unwrap();
    read_snapshot(&snapshot[..]).unwrap()
}

/// Replays the records that the journal has gained between two states.
fn replay(restored: &mut State, from: &State, to: &State, until: Option<Moment>) -> Vec<PastChange> {
    let records = Vec::from_iter(to.journal().blocks()).concat();
    let records = &records[from.journal().size_bytes() as usize..];
    let mut changes = Vec::new();
    let visit = &mut |change| changes.push(change);
    restored.replay([from.journal().end(), to.journal().end()], records, until, &|_| true, visit).unwrap();
    changes
}

/// Compares the keys and the leases. The archive lacks the renewals of granted leases, so those get
/// their full TTL.
fn check_data(restored: &State, expected: &State) {
    assert_eq!(restored.revision(), expected.revision());
    assert_eq!(Vec::from_iter(restored.iter()), Vec::from_iter(expected.iter()));
    assert_eq!(restored.content_hash(), expected.content_hash());
    assert_eq!(restored.size_bytes(), expected.for_backup().size_bytes());
    assert_eq!(restored.count(&KeyRange::ALL).with_lease, expected.count(&KeyRange::ALL).with_lease);

    let mut renewed = restored.clone();
    renewed.renew_granted_leases();
    let leases = renewed.leases();
    assert_eq!(leases.len(), expected.leases().len());
    for (id, lease) in expected.leases().iter() {
        let full_ttl = restored.time().clock.after(lease.ttl_millis);
        let deadline = if lease.is_of_key { lease.deadline } else { full_ttl };
        assert_eq!(leases.deadline(id), Some(deadline), "{lease:?}");
        assert_eq!(
            leases.get(id).map(|own| (own.ttl_millis, own.is_of_key)),
            Some((lease.ttl_millis, lease.is_of_key))
        );
        assert_eq!(leases.owner(id), expected.leases().owner(id));
        assert!(leases.keys(id).eq(expected.leases().keys(id)));
    }
    assert_eq!(NAMES.map(|user| leases.count_of(user)), NAMES.map(|user| expected.leases().count_of(user)));
}

/// Compares the users and the roles that a new cluster would have. It has no tokens.
fn check_auth(restored: &State, expected: &State) {
    let [restored, expected] = [restored, expected].map(|state| {
        let mut state = state.clone();
        state.begin_new_cluster(state.revision() + 1, 0);
        state
    });
    assert_eq!(restored.auth(), expected.auth());
    assert_eq!(restored.auth().tokens(), State::default().auth().tokens());
    // Loading a snapshot rebuilds the indexes and the totals.
    assert_eq!(reload(&restored), restored);
}

/// Compares archived changes with those in the history after a revision.
fn check_changes(archived: &[PastChange], state: &State, after: u64) {
    let before = HistoryCursor { revision: state.revision(), skip: usize::MAX };
    let mut query = HistoryQuery { keys: KeyRange::ALL, after, before, limit: usize::MAX };
    let mut expected = Vec::new();
    loop {
        let page = state.read_history(&query, &WorkLimit::new(Cost::LONG)).unwrap();
        expected.extend(page.changes);
        let Some(next) = page.next else { break };
        query.before = next;
    }
    let fields = |change: &PastChange| {
        let PastChange { revision, origin, key, before, after } = change.clone();
        (revision, origin.unix_millis, origin.author, key, before, after)
    };
    assert_eq!(Vec::from_iter(archived.iter().map(fields)), Vec::from_iter(expected.iter().rev().map(fields)));
}

fn check_restores(applied: &[Applied]) {
    let first = &applied[0].state;
    let last = &applied[applied.len() - 1].state;
    let backup = reload(&first.for_backup());
    let restore = |until| {
        let mut restored = backup.clone();
        replay(&mut restored, first, last, Some(until));
        restored
    };

    // Each entry is an archive file of its own here.
    let mut newest = backup.clone();
    let mut archived = Vec::new();
    for pair in applied.windows(2) {
        let (before, after) = (&pair[0].state, &pair[1].state);
        let changes = replay(&mut newest, before, after, None);
        check_data(&newest, after);
        check_auth(&newest, after);
        if after.compacted() <= before.revision() {
            check_changes(&changes, after, before.revision());
        }
        if after.journal().end() != before.journal().end() {
            assert_eq!((newest.time(), newest.log_time()), (after.time(), after.log_time()));
            archived.push((after, after.revision() > before.revision()));
        }
        if after.revision() > before.revision() {
            let restored = restore(Moment::Revision(after.revision()));
            check_data(&restored, after);
            // If this entry has changed a user, too, an expiry has made the revision before that.
            check_auth(&restored, before);
            assert_eq!(restored.time(), after.time());
        }
    }

    // A time means its last revision, and the changes of leases and users from there to that time.
    for millis in BTreeSet::from_iter(applied.iter().map(|one| one.state.time().unix_millis)) {
        let is_reached = |state: &State| state.time().unix_millis <= millis;
        let start = archived.iter().rposition(|(state, has_revision)| *has_revision && is_reached(state));
        let reached = archived[start.unwrap_or(0)..].iter().take_while(|(state, _)| is_reached(state));
        let expected = reached.last().map_or(first, |(state, _)| state);
        let restored = restore(Moment::UnixMillis(millis));
        check_data(&restored, expected);
        check_auth(&restored, expected);
        assert_eq!(restored.time(), expected.time());
    }
}

fn check_cases(cases: u32) {
    proptest!(ProptestConfig::with_cases(cases), |(seed in any::<Option<u64>>(), actions in actions())| {
        raftkv_base::rare_paths::set_threshold_seed(seed);
        check_restores(&apply(&actions));
    });
}

#[test]
fn restore_has_the_whole_state() {
    check_cases(30);
}

#[test]
#[ignore = "a long run, for scripts/check"]
fn long_restore_has_the_whole_state() {
    check_cases(500);
}

#[test]
fn generator_makes_every_command_succeed() {
    let mut runner = TestRunner::deterministic();
    let applied = (0..30).flat_map(|_| apply(&actions().new_tree(&mut runner).unwrap().current()));
    let kinds = BTreeSet::from_iter(applied.flat_map(|one| one.kinds));
    assert_eq!(kinds.len(), KINDS, "{kinds:?}");
}
