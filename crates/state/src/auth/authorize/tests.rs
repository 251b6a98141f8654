use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::command::{Access, AuthChange, Compare, Envelope, LeaseOption, Operand, PasswordHash, Query, Relation};
use crate::{ApplyError, AuthError, Output, State, read_snapshot, write_snapshot};

const APP: Identity<'_> = Identity { user: "app", proof: Proof::Certificate, has_open_access: true };
const ADMIN: Identity<'_> = Identity { user: ROOT, ..APP };
const FORBIDDEN: Result<Output, ApplyError> = Err(ApplyError::Denied(Denial::Forbidden));

impl State {
    /// Returns a store in which `app` has one role for each list of permissions.
    fn with_roles(roles: &[&[(Access, KeyRange<'_>)]]) -> Self {
        let mut state = State::bootstrapped(1);
        state.change(AuthChange::Bootstrap);
        state.change(AuthChange::AddUser { user: "app".into(), password: None });
        for (number, permissions) in roles.iter().enumerate() {
            let role = || number.to_string();
            state.change(AuthChange::AddRole { role: role() });
            state.change(AuthChange::GrantRole { user: "app".into(), role: role() });
            for (access, keys) in *permissions {
                state.change(AuthChange::GrantPermission { role: role(), keys: Bounds::of(keys), access: *access });
            }
        }
        state
    }

    /// `app` may read `r/`, write `w/`, and do both in `rw/`.
    fn with_app() -> Self {
        let [read, write, both] = ["r/", "w/", "rw/"].map(|prefix| KeyRange::Prefix(prefix.as_bytes().into()));
        State::with_roles(&[&[(Access::Read, read), (Access::Write, write), (Access::ReadWrite, both)]])
    }

    fn run_as(&mut self, identity: Identity<'_>, command: &Command<'_>) -> Result<Output, ApplyError> {
        self.apply_one(Envelope { identity: Some(identity), ..command.clone().into() }).remove(0).result
    }

    fn change(&mut self, change: AuthChange) {
        self.run_as(ADMIN, &Command::Auth(change.into())).unwrap();
    }
}

fn one(key: &str) -> KeyRange<'_> {
    KeyRange::One(key.as_bytes().into())
}

fn put(key: &str, lease: LeaseOption, prev: bool) -> Op<'_> {
    Op::Put { key: key.as_bytes().into(), value: Some(b"v".into()), lease, prev }
}

fn txn(op: Op<'_>) -> Command<'_> {
    Command::Txn(vec![Block { then: vec![op], ..Block::default() }])
}

/// CVE-2026-33343 and CVE-2026-44283: etcd did not check everything in nested transactions.
#[test]
fn operation_is_checked_in_any_branch_and_depth() {
    let mut state = State::with_app();
    state.run_as(ADMIN, &Command::Grant { lease: 7, ttl_millis: 9 }).unwrap();
    state.run_as(ADMIN, &txn(put("secret", LeaseOption::Lease(7), false))).unwrap();
    let keys = ["r/k", "w/k", "rw/k", "secret"];
    type OnKey = fn(&str) -> Op<'_>;
    let operations: [(OnKey, _); 8] = [
        (|key| Op::Get(Query::new(one(key))), [true, false, true, false]),
        (|key| put(key, LeaseOption::None, false), [false, true, true, false]),
        (|key| put(key, LeaseOption::None, true), [false, false, true, false]),
        (|key| put(key, LeaseOption::Lease(7), false), [false; 4]),
        (|key| Op::Delete { keys: one(key), prev: false }, [false, true, true, false]),
        (|key| Op::Delete { keys: one(key), prev: true }, [false, false, true, false]),
        (|key| Op::Add { key: key.as_bytes().into(), by: 1 }, [false, false, true, false]),
        (|key| Op::Append { key: key.as_bytes().into(), value: b"1".into() }, [false, false, true, false]),
    ];
    let mut is_permitted = |block: Block<'_>| {
        let outer = |later| Block { or_else: vec![Op::Txn(later)], ..Block::default() };
        let [alone, nested] = [vec![block.clone()], vec![outer(1), outer(2), block]]
            .map(|blocks| state.run_as(APP, &Command::Txn(blocks)) != FORBIDDEN);
        assert_eq!(alone, nested);
        alone
    };
    for (op, expected) in operations {
        let unused_branch = |key| Block { or_else: vec![op(key)], ..Block::default() };
        assert_eq!(keys.map(|key| is_permitted(unused_branch(key))), expected, "{:?}", op("k"));
    }
    let compare = |key| Compare { keys: one(key), relation: Relation::Less, operand: Operand::Version(1) };
    let compares = keys.map(|key| is_permitted(Block { when: vec![compare(key)], ..Block::default() }));
    assert_eq!(compares, [true, false, true, false]);
}

/// CVE-2023-32082: etcd listed the keys of a lease to any user.
#[test]
fn lease_needs_the_right_on_all_its_keys() {
    let mut state = State::with_app();
    for (lease, keys, may_read, may_write) in [
        (1, &[][..], true, true),
        (2, &["r/1", "rw/1", "rw/2"], true, false),
        (3, &["rw/3", "w/1"], false, true),
        (4, &["rw/4", "secret", "w/2"], false, false),
    ] {
        state.run_as(APP, &Command::Grant { lease, ttl_millis: 9 }).unwrap();
        for key in keys {
            state.run_as(ADMIN, &txn(put(key, LeaseOption::Lease(lease), false))).unwrap();
        }
        assert_eq!(state.authorize(APP, Requirement::ReadLease(lease)).is_ok(), may_read, "{keys:?}");
        let attach = txn(put("w/new", LeaseOption::Lease(lease), false));
        for command in [attach, Command::Renew { leases: vec![99, lease] }, Command::Revoke { lease }] {
            assert_eq!(state.run_as(APP, &command).is_ok(), may_write, "{command:?}");
        }
    }
}

/// The member has checked each of these writes before the change that precedes it in the log.
#[test]
fn write_is_checked_when_it_is_applied() {
    let write = Command::Put { key: b"w/k", value: b"v" };
    let app = || "app".to_owned();
    let password = Some(PasswordHash("new".into()));
    for (changes, denial) in [
        (vec![AuthChange::RevokeRole { user: app(), role: "0".into() }], Denial::Forbidden),
        (
            vec![AuthChange::DeleteRole { role: "0".into() }, AuthChange::AddRole { role: "0".into() }],
            Denial::Forbidden,
        ),
        (vec![AuthChange::SetPassword { user: app(), password }], Denial::InvalidCredentials),
        (vec![AuthChange::Disable, AuthChange::Enable], Denial::InvalidCredentials),
        (
            vec![AuthChange::DeleteUser { user: app() }, AuthChange::AddUser { user: app(), password: None }],
            Denial::InvalidCredentials,
        ),
    ] {
        let mut state = State::with_app();
        let login = Identity { proof: Proof::Login { auth_version: state.auth.version() }, ..APP };
        let plain = Envelope { identity: Some(login), ..write.clone().into() };
        let once = Envelope { idempotency_key: Some(b"i"), ..plain.clone() };
        assert_eq!(state.apply_one(once.clone())[0].result, Ok(Output::Put));
        changes.into_iter().for_each(|change| state.change(change));
        for envelope in [plain.clone(), once, Envelope { is_long: true, ..plain }] {
            assert_eq!(state.apply_one(envelope.clone())[0].result, Err(denial.into()), "{envelope:?}");
        }
        assert_eq!(state.revision(), 2);
    }
}

#[test]
fn denied_write_of_batch_fails_alone() {
    let commands = [b"w/1", b"r/1", b"w/2"].into_iter().map(|key| Command::Put { key, value: b"v" }).collect();
    let results = State::with_app().apply_one(Envelope { identity: Some(APP), commands, ..Envelope::default() });
    assert_eq!(
        Vec::from_iter(results.into_iter().map(|done| done.result)),
        [Ok(Output::Put), FORBIDDEN, Ok(Output::Put)]
    );
}

/// A member that has not applied `auth enable` yet proposes the writes of unauthenticated clients.
#[test]
fn anonymous_write_after_enable_is_denied() {
    let mut state = State::with_app();
    let write = Command::Put { key: b"k", value: b"v" };
    assert_eq!(state.apply_one(write)[0].result, Err(Denial::NoCredentials.into()));
    assert_eq!(state.apply_one(Command::RenewTokens(Vec::new()))[0].result, Ok(Output::Done));
}

#[test]
fn only_root_manages_and_root_stays() {
    let mut state = State::with_app();
    let grant = Command::Auth(AuthChange::GrantRole { user: "app".into(), role: ROOT.into() }.into());
    for command in [grant, Command::Compact { revision: 1 }, Command::Alarm { member: None }] {
        assert_eq!(state.run_as(APP, &command), FORBIDDEN);
    }
    let root = || ROOT.to_owned();
    for change in [
        AuthChange::DeleteUser { user: root() },
        AuthChange::DeleteRole { role: root() },
        AuthChange::RevokeRole { user: root(), role: root() },
    ] {
        assert_eq!(state.run_as(ADMIN, &Command::Auth(change.into())), Err(AuthError::RootRequired.into()));
    }
}

#[test]
fn bootstrap_leaves_a_used_store_alone() {
    let mut state = State::bootstrapped(1);
    state.run_as(APP, &Command::Put { key: b"k", value: b"v" }).unwrap();
    state.change(AuthChange::Bootstrap);
    assert!(!state.auth.is_enabled());
}

#[test]
fn user_meets_only_its_own_requirements() {
    let state = State::with_app();
    let (writable, readable, renewal) = (one("w/k"), one("r/k"), Command::RenewTokens(Vec::new()));
    for (met, unmet) in [
        (Requirement::User, Requirement::Root),
        (Requirement::OwnUser("app"), Requirement::OwnUser(ROOT)),
        (Requirement::OwnRole("0"), Requirement::OwnRole(ROOT)),
        (Requirement::Write(&writable), Requirement::Write(&readable)),
        (Requirement::Writer, Requirement::Command(&renewal)),
    ] {
        assert_eq!(state.authorize(APP, met), Ok(()), "{met:?}");
        assert_eq!(state.authorize(APP, unmet), Err(Denial::Forbidden), "{unmet:?}");
    }
}

#[test]
fn reader_has_few_leases_and_no_stored_results() {
    for (access, is_writer) in [(Access::Read, false), (Access::Write, true)] {
        let mut state = State::with_roles(&[&[(access, KeyRange::ALL)]]);
        let grant = |lease| Command::Grant { lease, ttl_millis: 9 };
        for lease in 1..=READER_LEASES_MAX {
            state.run_as(APP, &grant(u64::from(lease))).unwrap();
        }
        assert_eq!(state.run_as(APP, &grant(0)).is_ok(), is_writer);
        state.run_as(ADMIN, &grant(999)).unwrap();
        assert_eq!(state.run_as(APP, &Command::Revoke { lease: 999 }).is_ok(), is_writer);
        let own = Envelope { identity: Some(APP), idempotency_key: Some(b"i"), ..Command::Revoke { lease: 1 }.into() };
        assert_eq!(state.apply_one(own)[0].result, Ok(Output::Revoked { keys: 0 }));
        assert_eq!(state.stored_results_bytes() > 0, is_writer);
    }
}

#[test]
fn rejected_auth_change_changes_nothing() {
    let mut state = State::with_app();
    let before = state.auth.clone();
    for (change, error) in [
        (AuthChange::AddUser { user: "app".into(), password: None }, AuthError::UserExists),
        (AuthChange::AddRole { role: "0".into() }, AuthError::RoleExists),
        (AuthChange::GrantRole { user: "app".into(), role: "1".into() }, AuthError::RoleNotFound),
        (AuthChange::RevokeRole { user: "app".into(), role: ROOT.into() }, AuthError::RoleNotGranted),
    ] {
        assert_eq!(state.auth.change(change), Err(error));
        assert_eq!(state.auth, before);
    }
}

/// Keys of up to two bytes, from an alphabet with both extremes.
fn key() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(prop::sample::select(&[0, 7, 255][..]), 0..3)
}

fn range() -> impl Strategy<Value = KeyRange<'static>> {
    prop_oneof![
        key().prop_map(|key| KeyRange::One(key.into())),
        key().prop_map(|prefix| KeyRange::Prefix(prefix.into())),
        (key(), prop::option::of(key())).prop_map(|(start, end)| KeyRange::between(start, end)),
    ]
}

fn role() -> impl Strategy<Value = Vec<(Access, KeyRange<'static>)>> {
    let access = prop::sample::select(&[Access::Read, Access::Write, Access::ReadWrite][..]);
    prop::collection::vec((access, range().prop_filter("empty", |keys| !Bounds::of(keys).is_empty())), 0..4)
}

/// GHSA-xg4h-6gfc-h4m8: etcd took a range without an end for a single key.
fn check_random_roles(cases: u32) {
    let config = ProptestConfig::with_cases(cases);
    proptest!(config, |(roles in prop::collection::vec(role(), 0..4), keys in range())| {
        let state = State::with_roles(&Vec::from_iter(roles.iter().map(Vec::as_slice)));
        // All bounds are among these keys, and so is a key of each gap between them.
        let bytes = [0, 1, 7, 8, 255].map(Some).into_iter().chain([None]);
        let all = bytes.clone().flat_map(|a| bytes.clone().map(move |b| (a, b)));
        let all = all.flat_map(|(a, b)| [None, Some(0)].map(|c| Vec::from_iter([a, b, c].into_iter().flatten())));
        let asked: Vec<Vec<u8>> = all.filter(|key| !key.is_empty() && keys.contains(key)).collect();
        let delete = [Block { then: vec![Op::Delete { keys: keys.clone(), prev: false }], ..Block::default() }];
        for (requirement, other) in
            [(Requirement::Read(&keys), Access::Write), (Requirement::Txn(&delete), Access::Read)]
        {
            let is_permitted = |key: &Vec<u8>| {
                roles.iter().any(|role| {
                    // A later permission for the same keys replaces an earlier one.
                    let is_last = |nth: usize| {
                        role[nth + 1..].iter().all(|later| Bounds::of(&later.1) != Bounds::of(&role[nth].1))
                    };
                    (0..role.len()).any(|nth| is_last(nth) && role[nth].0 != other && role[nth].1.contains(key))
                })
            };
            prop_assert_eq!(state.authorize(APP, requirement).is_ok(), asked.iter().all(is_permitted));
        }
    });
}

#[test]
fn range_is_permitted_if_each_key_is() {
    check_random_roles(256);
}

#[test]
#[ignore = "a long run, for scripts/check"]
fn long_range_is_permitted_if_each_key_is() {
    check_random_roles(2000);
}

proptest! {
    #[test]
    fn bounds_keep_their_keys(keys in range()) {
        let bounds = Bounds::of(&keys);
        prop_assert_eq!(Bounds::of(&bounds.to_range()), bounds);
    }
}

/// Returns a store in which `app` has `count` roles. Role N may read and write the keys from N up to
/// N + 1, as four digits.
fn with_adjacent_roles(count: usize) -> State {
    let roles = Vec::from_iter((0..count).map(|number| [(Access::ReadWrite, numbers(number, number + 1))]));
    State::with_roles(&Vec::from_iter(roles.iter().map(|role| &role[..])))
}

fn numbers(start: usize, end: usize) -> KeyRange<'static> {
    KeyRange::between(format!("{start:04}").into_bytes(), Some(format!("{end:04}").into_bytes()))
}

/// A reader still uses a copy of the state from before the revocation.
#[test]
fn revocation_among_many_roles_applies_at_once() {
    let role = || "50".to_owned();
    let keys = || Bounds::of(&numbers(50, 51));
    for revocation in [
        AuthChange::RevokeRole { user: "app".into(), role: role() },
        AuthChange::DeleteRole { role: role() },
        AuthChange::RevokePermission { role: role(), keys: keys() },
        AuthChange::GrantPermission { role: role(), keys: keys(), access: Access::Read },
    ] {
        let mut state = with_adjacent_roles(100);
        let may_write = |state: &State, keys| state.authorize(APP, Requirement::Write(&keys)).is_ok();
        let write = Command::Put { key: b"0050", value: b"v" };
        assert_eq!(state.run_as(APP, &write), Ok(Output::Put));
        let older = state.clone();
        state.change(revocation);
        assert!(may_write(&older, numbers(0, 100)));
        assert_eq!(state.run_as(APP, &write), FORBIDDEN);
        let ranges = [numbers(0, 100), numbers(0, 50), numbers(51, 100)];
        assert_eq!(ranges.map(|keys| may_write(&state, keys)), [false, true, true]);
    }
}

#[test]
fn only_users_with_many_roles_are_merged() {
    for (roles, is_merged) in [(1, false), (1000, true)] {
        let state = with_adjacent_roles(roles);
        let rights = Rights::new(&state.auth, &state.leases, "app", state.auth.user("app").unwrap());
        assert_eq!(rights.merged.is_some(), is_merged);
    }
}

#[test]
fn deleted_role_leaves_exactly_its_users() {
    let mut state = State::bootstrapped(1);
    let grant = |user: &str, role: &str| AuthChange::GrantRole { user: user.into(), role: role.into() };
    for name in ["a", "ab", "b", "bb", "gone", "revoked"] {
        state.change(AuthChange::AddUser { user: name.into(), password: None });
        state.change(AuthChange::AddRole { role: name.into() });
        state.change(grant(name, name));
    }
    // The role "a" with the user "bb" must not be taken for the role "ab" with the user "b".
    for (user, role) in [("bb", "a"), ("bb", "a"), ("b", "ab"), ("gone", "a"), ("revoked", "a")] {
        state.change(grant(user, role));
    }
    state.change(AuthChange::DeleteUser { user: "gone".into() });
    state.change(AuthChange::RevokeRole { user: "revoked".into(), role: "a".into() });
    let mut snapshot = Vec::new();
    write_snapshot(&state, &mut snapshot).unwrap();

    for mut state in [read_snapshot(&snapshot[..]).unwrap(), state] {
        let delete = AuthChange::DeleteRole { role: "a".into() };
        assert_eq!(state.auth.affected_by(&delete, 9), 2);
        state.change(delete);
        let roles = state.auth.users().map(|(_, user)| Vec::from_iter(user.roles.clone()).join(" "));
        assert_eq!(Vec::from_iter(roles), ["", "ab", "ab b", "bb", "revoked"]);
    }
}

/// A change must not copy the other users, the role's other permissions or the user's other roles.
#[test]
fn changes_of_roles_take_linear_work() {
    let allocations = |count: usize| {
        let mut state = State::with_roles(&[&[]]);
        let names = || (1..=count).map(|number| number.to_string());
        let measured = allocation_counter::measure(|| {
            for name in names() {
                let keys = Bounds::of(&KeyRange::One(name.as_bytes().into()));
                state.change(AuthChange::AddUser { user: name.clone(), password: None });
                state.change(AuthChange::AddRole { role: name.clone() });
                state.change(AuthChange::GrantRole { user: "app".into(), role: name });
                state.change(AuthChange::GrantPermission { role: "0".into(), keys, access: Access::Read });
            }
            names().for_each(|role| state.auth.change(AuthChange::DeleteRole { role }).unwrap());
        });
        measured.count_total
    };
    let (few, many) = (allocations(100), allocations(1000));
    assert!(many < 12 * few, "{few} and {many} allocations");
}

/// Enough roles that revocations take the user across [`SEARCHED_ROLES_MAX`].
const ROLES: usize = SEARCHED_ROLES_MAX + 4;

fn auth_change() -> impl Strategy<Value = AuthChange> {
    let role = || (0..ROLES).prop_map(|number| number.to_string());
    // These include empty ranges, which an etcd snapshot may contain.
    let keys = || range().prop_map(|keys| Bounds::of(&keys));
    let access = prop::sample::select(&[Access::Read, Access::Write, Access::ReadWrite][..]);
    prop_oneof![
        6 => (role(), keys(), access).prop_map(|(role, keys, access)| AuthChange::GrantPermission { role, keys, access }),
        4 => (role(), keys()).prop_map(|(role, keys)| AuthChange::RevokePermission { role, keys }),
        3 => role().prop_map(|role| AuthChange::GrantRole { user: "app".into(), role }),
        2 => role().prop_map(|role| AuthChange::RevokeRole { user: "app".into(), role }),
        1 => role().prop_map(|role| AuthChange::DeleteRole { role }),
        2 => role().prop_map(|role| AuthChange::AddRole { role }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(128) })]

    #[test]
    fn merged_roles_decide_like_a_search_of_each(
        changes in prop::collection::vec(auth_change(), 1..40),
        asked in prop::collection::vec(range(), 12),
    ) {
        let mut state = State::with_roles(&[&[][..]; ROLES]);
        for change in changes {
            if state.auth.change(change).is_err() {
                continue;
            }
            let user = state.auth.user("app").unwrap();
            let search = Rights { auth: &state.auth, leases: &state.leases, name: "app", user, merged: None };
            let on_keys = asked.iter().flat_map(|keys| [Requirement::Read(keys), Requirement::Write(keys)]);
            for requirement in on_keys.chain([Requirement::Writer]) {
                let is_permitted = state.authorize(APP, requirement).is_ok();
                prop_assert_eq!(is_permitted, search.permit(requirement).is_ok(), "{:?}", requirement);
            }
        }
    }
}
