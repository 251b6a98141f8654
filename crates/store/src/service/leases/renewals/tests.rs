//! Renewals in a cluster of three, and the leader's rules on their own. `tests/simulation` has the
//! stalls of disks.

use raftkv_channels::{Request, RequestId};
use raftkv_log::internal::Payload;
use raftkv_log::{ClusterChange, MemberId, TestCluster, Timestamp};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::*;
use crate::clocks::ClusterInstant;
use crate::command::{
    Access, AuthChange, Block, Bounds, Closing, Envelope, KeyRange, LeaseOption, Op, Proof, ROOT, Script,
};
use crate::state::{Expiry, read_snapshot, write_snapshot};
use crate::testing::{Member, caller, payload};
use crate::{ApplyError, Error, Service};

const LEASE: u64 = 7;
const SECOND: Duration = Duration::from_secs(1);

struct Cluster {
    members: TestCluster<Store>,
    services: JoinSet<()>,
}

impl Cluster {
    /// Starts a cluster with a lease that has been renewed once.
    async fn with_open_lease(ttl: Duration) -> Self {
        let members = TestCluster::start_comparing(3, |store: &Store| store.expect_loaded().clone());
        let mut cluster = Cluster { members, services: JoinSet::new() };
        (1..=3).for_each(|id| cluster.start_service(MemberId(id)));
        let leader = cluster.leader().await;
        cluster.service(leader).session(&caller()).grant(LEASE, ttl.as_millis() as u64, None).await.unwrap();
        cluster.renew(leader).await.unwrap();
        sleep(SECOND).await;
        cluster
    }

    fn service(&self, id: MemberId) -> Service {
        Service::new(id, self.members.handle(id), 1024)
    }

    fn start_service(&mut self, id: MemberId) {
        self.services.spawn(self.service(id).lead());
    }

    async fn leader(&mut self) -> MemberId {
        self.members.leader().await
    }

    async fn follower(&mut self) -> MemberId {
        MemberId(self.leader().await.0 % 3 + 1)
    }

    async fn renew(&self, at: MemberId) -> Result<u64, Error> {
        Ok(self.service(at).session(&caller()).renew(LEASE).await?.value)
    }

    async fn transfer(&mut self) {
        let follower = self.follower().await;
        self.members.handle(follower).reconfigure(ClusterChange::Lead(follower)).await.unwrap();
    }

    async fn opening(&mut self) -> Option<u64> {
        let leader = self.leader().await;
        self.members.handle(leader).read(|store| store.expect_loaded().leases().opening(LEASE)).await.unwrap()
    }

    /// Waits until the lease has expired, and returns the milliseconds since `began`.
    async fn lifetime(&mut self, began: Instant) -> u128 {
        let leader = self.leader().await;
        let log = self.members.handle(leader);
        let mut changes = log.watch_state();
        let expired = changes.wait_for(|()| log.read_stale(|store| store.expect_loaded().leases().is_empty()));
        timeout(1000 * SECOND, expired).await.unwrap().unwrap();
        began.elapsed().as_millis()
    }
}

#[track_caller]
fn assert_within(millis: u128, millis_min: u128, late_millis_max: u128) {
    assert!((millis_min..=millis_min + late_millis_max).contains(&millis), "{millis} ms");
}

#[tokio::test(start_paused = true)]
async fn lease_expires_one_ttl_after_its_last_renewal() {
    let mut cluster = Cluster::with_open_lease(10 * SECOND).await;
    let opening = cluster.opening().await;
    assert!(opening.is_some());
    for (at, pause_millis) in [(1, 3000), (2, 9990), (3, 1), (1, 7000)] {
        cluster.renew(MemberId(at)).await.unwrap();
        sleep(Duration::from_millis(pause_millis)).await;
    }
    let began = Instant::now();
    assert_eq!(cluster.renew(MemberId(2)).await, Ok(10_000));
    assert_eq!(cluster.opening().await, opening, "no renewal has used the log");

    assert_within(cluster.lifetime(began).await, 10_000, 3);
    assert_eq!(cluster.renew(MemberId(2)).await, Err(ApplyError::LeaseNotFound(LEASE).into()));
}

#[tokio::test(start_paused = true)]
async fn each_member_reports_the_true_time_left() {
    let cluster = Cluster::with_open_lease(10 * SECOND).await;
    cluster.renew(MemberId(1)).await.unwrap();
    sleep(4 * SECOND).await;
    for id in (1..=3).map(MemberId) {
        let lease = cluster.service(id).session(&caller()).lease(LEASE, false).await.unwrap().value.unwrap();
        assert_within(lease.left_millis.into(), 5995, 6);
    }
}

#[tokio::test(start_paused = true)]
async fn transfers_restart_the_ttl_only_once() {
    let mut cluster = Cluster::with_open_lease(10 * SECOND).await;
    let began = Instant::now();
    cluster.renew(MemberId(1)).await.unwrap();
    for pause in [4, 3, 3] {
        sleep(pause * SECOND).await;
        cluster.transfer().await;
    }
    assert_within(cluster.lifetime(began).await, 14_000, 50);
}

#[tokio::test(start_paused = true)]
async fn long_ttl_is_logged_after_30_seconds() {
    let mut cluster = Cluster::with_open_lease(100 * SECOND).await;
    let began = Instant::now();
    cluster.renew(MemberId(1)).await.unwrap();
    sleep(29 * SECOND).await;
    assert!(cluster.opening().await.is_some());
    sleep(2 * SECOND).await;
    cluster.transfer().await;
    assert_within(cluster.lifetime(began).await, 100_000, 50);
}

#[tokio::test(start_paused = true)]
async fn renewal_survives_a_crash_of_all_members() {
    let mut cluster = Cluster::with_open_lease(20 * SECOND).await;
    sleep(15 * SECOND).await;
    cluster.renew(MemberId(1)).await.unwrap();
    for id in (1..=3).map(MemberId) {
        cluster.members.crash(id).await;
    }
    for id in (1..=3).map(MemberId) {
        cluster.members.restart(id);
        cluster.start_service(id);
    }
    cluster.leader().await;
    // The grace period is 5 s.
    assert_within(cluster.lifetime(Instant::now()).await, 24_800, 400);
}

#[tokio::test(start_paused = true)]
async fn isolated_leader_confirms_no_renewal() {
    let mut cluster = Cluster::with_open_lease(10 * SECOND).await;
    let leader = cluster.leader().await;
    cluster.members.isolate(leader);
    assert_eq!(cluster.renew(leader).await, Err(Error::Unknown));
    assert_eq!(cluster.renew(leader).await, Err(Error::NotApplied(crate::Rejection::NoLeader)));
    cluster.members.reconnect(leader);
    sleep(SECOND).await;
    assert_eq!(cluster.renew(leader).await, Ok(10_000));
}

/// Returns a member whose store has opened a lease of 10 s in term 1, with entry 3.
fn member_with_open_lease() -> Member {
    let member = Member::start();
    member.apply(2, Command::Grant { lease: LEASE, ttl_millis: 10_000 });
    member.apply(3, Command::OpenLeases { leases: vec![LEASE] });
    member
}

/// Sends two requests to the leader of `term`: one of a newer version, which brings the `unapplied`
/// entries, and then a renewal. Returns whether the leader renews the lease.
async fn is_renewed_in_term(term: u64, unapplied: Vec<(u64, Payload)>) -> bool {
    let member = member_with_open_lease();
    let (sender, requests) = mpsc::channel(2);
    sender.try_send(LeaderRequest { body: "newer".into(), unapplied, reply: oneshot::channel().0 }).unwrap();
    let body = to_bytes(&LeaseRequest::Renew { identity: Identity::ANONYMOUS, leases: vec![LEASE] });
    let (reply, response) = oneshot::channel();
    sender.try_send(LeaderRequest { body, unapplied: Vec::new(), reply }).unwrap();
    drop(sender);
    Leader { log: &member.service.log, term, open: Mutex::default() }.serve(requests).await;
    response.await == Ok(Ok(to_bytes(&vec![Some(10_000_u64)])))
}

/// The first entry of term 2 will close the lease, so a renewal in memory would be lost.
#[tokio::test]
async fn new_leader_renews_no_lease_of_an_earlier_term() {
    assert!(is_renewed_in_term(1, Vec::new()).await);
    assert!(!is_renewed_in_term(2, Vec::new()).await);
}

#[tokio::test]
async fn entry_from_declined_request_forbids_a_renewal() {
    let revocation = payload(4, Timestamp::default(), &Command::Revoke { lease: LEASE }.into());
    let undecodable = Payload::one(RequestId { node: MemberId(2), boot: 1, counter: 1 }, vec![0xff; 8].into());
    for entry in [revocation, undecodable] {
        assert!(!is_renewed_in_term(1, vec![(4, entry)]).await);
    }
}

/// The member cannot tell to which lease the only TTL belongs.
#[tokio::test]
async fn response_with_too_few_ttls_renews_no_lease() {
    let mut member = member_with_open_lease();
    let (service, caller) = (member.service.clone(), caller());
    let session = service.session(&caller);
    let renewed = member.serve(session.renew_in_memory(&[6, LEASE]), |_, request| {
        let Request::ToLeader { reply, .. } = request else { panic!("unexpected request: {request:?}") };
        reply.send(Ok(to_bytes(&vec![Some(10_000_u64)]))).unwrap();
    });
    assert_eq!(renewed.await.unwrap().value, [None, None]);
}

/// Returns a state with a lease of 10 s that has just been opened, and the leader's memory.
fn opened() -> (State, OpenLeases) {
    let mut state = State::bootstrapped(1);
    state.apply_one(Command::Grant { lease: LEASE, ttl_millis: 10_000 });
    state.apply_one(Command::OpenLeases { leases: vec![LEASE] });
    let mut open = OpenLeases::default();
    open.update(&state, state.log_time());
    (state, open)
}

/// Renews the lease in memory, this long after the last entry.
fn renew_after(millis: u64, state: &State, open: &mut OpenLeases) -> Option<u64> {
    open.update(state, state.log_time().after(millis));
    open.note_request();
    open.renew(state, LEASE)
}

#[test]
fn stall_of_the_leader_counts_for_6_seconds() {
    let (state, mut open) = opened();
    open.update(&state, state.log_time().after(60_000));
    assert_eq!((open.next_due(&state), open.left_millis(&state, LEASE)), (Due::EmptyRequest, Some(4000)));
    open.note_request();
    open.update(&state, state.log_time().after(64_001));
    let closing = Closing { lease: LEASE, opening: 3, deadline: ClusterInstant::of(state.log_time()).after(64_000) };
    assert_eq!(open.next_due(&state), Due::Closings(vec![closing]));
    assert_eq!(open.renew(&state, LEASE), None);
}

/// The renewal arrives before the leader has begun to close the lease.
#[test]
fn renewal_after_the_deadline_is_declined() {
    for (millis, expected) in [(10_000, Some(10_000)), (10_001, None)] {
        let (state, mut open) = opened();
        open.update(&state, state.log_time().after(5000));
        open.note_request();
        assert_eq!(renew_after(millis, &state, &mut open), expected);
    }
}

/// The leader has just been deposed, and follows its successor's clock.
#[test]
fn clock_that_steps_back_counts_no_time_twice() {
    let (state, mut open) = opened();
    for millis in [5000, 1000, 5000] {
        open.update(&state, state.log_time().after(millis));
        open.note_request();
    }
    assert_eq!(open.left_millis(&state, LEASE), Some(5000));
}

/// The leader had no open lease for a minute, so no request reached it. That was no stall.
#[test]
fn first_lease_after_idle_time_counts_down() {
    let (state, mut open) = opened_in_turn(10_000, &[(LEASE, 60_000)]);
    open.update(&state, state.log_time().after(4000));
    assert_eq!(open.left_millis(&state, LEASE), Some(6000));
}

#[test]
fn long_ttl_is_not_renewed_while_it_closes() {
    let (state, mut open) = opened_in_turn(100_000, &[(6, 0), (LEASE, 500), (8, 1000)]);
    for millis in (0..=28_600).step_by(100) {
        open.update(&state, state.log_time().after(millis));
        open.note_request();
    }
    let Due::Closings(closings) = open.next_due(&state) else { panic!("lease 6 is idle for 30.1 s") };
    assert_eq!(Vec::from_iter(closings.iter().map(|closing| closing.lease)), [6, LEASE]);
    assert_eq!([6, LEASE, 8].map(|lease| open.renew(&state, lease)), [None, None, Some(100_000)]);

    // The log rejects the command for 50 s, of which 6 s count.
    for millis in (28_600..=78_600).step_by(100) {
        open.update(&state, state.log_time().after(millis));
        open.note_request();
    }
    let Due::Closings(retried) = open.next_due(&state) else { panic!("the store has not closed them") };
    assert_eq!(retried[0].deadline, closings[0].deadline.after(44_000));
}

/// Opens leases with one TTL, each after a pause. Returns the state and the leader's memory.
fn opened_in_turn(ttl_millis: u64, leases_and_pauses: &[(u64, u64)]) -> (State, OpenLeases) {
    let mut state = State::bootstrapped(1);
    let mut open = OpenLeases::default();
    for &(lease, pause_millis) in leases_and_pauses {
        state.apply_after(pause_millis, Command::Grant { lease, ttl_millis });
        state.apply_one(Command::OpenLeases { leases: vec![lease] });
        open.update(&state, state.log_time());
    }
    (state, open)
}

/// Lets the leader serve other clients until this long after the last entry. Returns its next step.
fn due_after(millis: u64, state: &State, open: &mut OpenLeases) -> Due {
    for millis in (0..millis).step_by(1000).chain([millis]) {
        open.update(state, state.log_time().after(millis));
        open.note_request();
    }
    open.next_due(state)
}

fn closed_leases(due: Due) -> Vec<u64> {
    let Due::Closings(closings) = due else { panic!("{due:?}") };
    closings.iter().map(|closing| closing.lease).collect()
}

#[test]
fn leader_wakes_up_just_after_a_deadline() {
    let (state, mut open) = opened();
    assert_eq!(due_after(9000, &state, &mut open), Due::Later(Duration::from_millis(1001)));
}

#[test]
fn lease_can_be_renewed_while_an_older_one_closes() {
    let (state, mut open) = opened_in_turn(10_000, &[(6, 0), (LEASE, 1)]);
    assert_eq!(closed_leases(due_after(10_000, &state, &mut open)), [6]);
    assert_eq!(open.renew(&state, LEASE), Some(10_000), "it is in its last millisecond");
}

/// Lease 7 would be idle for 30 s in less than a second, and lease 8 in exactly one.
#[test]
fn only_nearly_idle_leases_are_closed_early() {
    let (state, mut open) = opened_in_turn(29_500, &[(6, 0), (7, 500), (8, 1)]);
    assert_eq!(closed_leases(due_after(29_000, &state, &mut open)), [6, 7]);
}

#[test]
fn revoked_lease_is_not_closed() {
    let (mut state, mut open) = opened_in_turn(10_000, &[(6, 0), (7, 0), (8, 0)]);
    state.apply_one(Command::Revoke { lease: 7 });
    assert_eq!(closed_leases(due_after(10_001, &state, &mut open)), [6, 8]);
}

/// The node passes each committed entry only once, with the next renewal.
#[test]
fn unapplied_revocation_forbids_all_later_renewals() {
    let (state, _) = opened();
    let revocation = payload(1, Timestamp::default(), &Command::Revoke { lease: LEASE }.into());
    let mut unapplied = Unapplied::default();
    unapplied.extend(&[(state.applied() + 1, revocation)], state.applied());
    unapplied.extend(&[], state.applied());
    assert!(unapplied.may_forbid_renewal(&state, Identity::ANONYMOUS, LEASE));
}

/// The store applies the entry just after the leader has looked at it. The store then decides.
#[test]
fn revocation_counts_only_until_it_is_applied() {
    let (mut state, _) = opened();
    let revocation = payload(1, Timestamp::default(), &Command::Revoke { lease: LEASE }.into());
    let mut unapplied = Unapplied::default();
    unapplied.extend(&[(state.applied() + 1, revocation)], state.applied());
    state.apply_one(Command::Revoke { lease: LEASE });
    assert!(!unapplied.may_forbid_renewal(&state, Identity::ANONYMOUS, LEASE));
}

#[test]
fn renewal_in_a_stall_outlasts_the_queued_entries() {
    let (mut state, mut open) = opened();
    let began = state.log_time();
    for millis in [5000, 10_000, 15_000] {
        assert_eq!(renew_after(millis, &state, &mut open), Some(10_000));
    }
    for _ in 0..4 {
        state.apply_after(5000, Envelope::default());
        open.update(&state, began.after(20_000));
        open.note_request();
    }
    assert_eq!(open.left_millis(&state, LEASE), Some(5000));
}

#[test]
fn late_opening_keeps_a_later_renewal_in_memory() {
    for command in [Command::OpenLeases { leases: vec![LEASE] }, Command::Renew { leases: vec![LEASE] }] {
        let (mut state, mut open) = opened();
        assert_eq!(renew_after(5000, &state, &mut open), Some(10_000));
        state.apply_after(1000, command);
        open.update(&state, state.log_time().after(4000));
        assert_eq!(open.left_millis(&state, LEASE), Some(10_000));
    }
}

#[test]
fn closing_of_an_earlier_opening_has_no_effect() {
    let (mut state, _) = opened();
    state.apply_one(Command::OpenLeases { leases: vec![LEASE] });
    let close = |opening| Command::CloseLeases(vec![Closing { lease: LEASE, opening, deadline: ClusterInstant(0) }]);
    state.apply_after(1, close(3));
    assert_eq!(state.leases().expiry(LEASE), Some(Expiry::Open { ttl_millis: 10_000 }));
    state.apply_after(1, close(4));
    assert_eq!(state.leases().expiry(LEASE), None);
}

/// The store's clock has skipped most of the stall, and the cluster's clock has not.
#[test]
fn closing_after_a_stall_keeps_the_time_left() {
    let (mut state, _) = opened();
    state.apply_after(60_000, Envelope::default());
    let deadline = ClusterInstant::of(state.log_time()).after(1000);
    state.apply_one(Command::CloseLeases(vec![Closing { lease: LEASE, opening: 3, deadline }]));
    assert_eq!(state.leases().deadline(LEASE), Some(state.time().clock.after(1000)));
}

/// An election would restart the TTL of an open lease.
#[test]
fn renewal_does_not_open_the_ttl_of_a_key() {
    let mut state = State::bootstrapped(1);
    let put = Op::Put { key: b"k".into(), value: Some(b"v".into()), lease: LeaseOption::TtlMillis(1000), prev: false };
    state.apply_one(Command::Txn(vec![Block { then: vec![put], ..Block::default() }]));
    let (lease, _) = state.leases().iter().next().unwrap();
    state.apply_one(Command::OpenLeases { leases: vec![lease] });
    state.apply_after(1001, Envelope::default());
    assert_eq!(state.len(), 0);
}

#[test]
fn restore_gives_an_open_lease_its_full_ttl() {
    let (mut state, _) = opened();
    state.apply_after(5000, Envelope::default());
    let mut snapshot = Vec::new();
    write_snapshot(&state, &mut snapshot).unwrap();
    let mut restored = read_snapshot(&snapshot[..]).unwrap();
    assert_eq!((snapshot[0], restored.leases()), (11, state.leases()));
    restored.begin_new_cluster(100, 0);
    assert_eq!(restored.leases().deadline(LEASE), Some(restored.time().clock.after(10_000)));
}

#[test]
fn unapplied_entry_may_take_a_permission_away() {
    let (mut state, mut open) = opened();
    let name = || "app".to_owned();
    let keys = || Bounds::of(&KeyRange::Prefix(b"app/".into()));
    for change in [
        AuthChange::AddUser { user: ROOT.into(), password: None },
        AuthChange::GrantRole { user: ROOT.into(), role: ROOT.into() },
        AuthChange::AddUser { user: name(), password: None },
        AuthChange::AddRole { role: name() },
        AuthChange::GrantRole { user: name(), role: name() },
        AuthChange::GrantPermission { role: name(), keys: keys(), access: Access::Write },
        AuthChange::Enable,
    ] {
        state.apply_one(Command::Auth(change.into()))[0].result.as_ref().unwrap();
    }
    let block = |key: &'static str, lease| {
        let lease = LeaseOption::Lease(lease);
        let put = Op::Put { key: key.as_bytes().into(), value: Some(b"v".into()), lease, prev: false };
        Block { then: vec![put], ..Block::default() }
    };
    let attach = |key, lease| Command::Txn(vec![block(key, lease)]);
    let mut renew = |user, entries: &[(u64, Payload)]| {
        let mut unapplied = Unapplied::default();
        unapplied.extend(entries, state.applied());
        let identity = Identity { user, proof: Proof::Certificate, has_open_access: false };
        answer(LeaseRequest::Renew { identity, leases: vec![LEASE] }, &state, &mut open, &unapplied)[0].is_some()
    };
    assert!(!renew("unknown", &[]));
    for (command, is_renewed) in [
        (attach("app/own", LEASE), true),
        (attach("foreign", LEASE), false),
        (attach("foreign", 8), true),
        (Command::Script(Script { block: block("foreign", LEASE), ..Script::default() }.into()), false),
        (Command::Revoke { lease: LEASE }, false),
        (Command::Revoke { lease: 8 }, true),
        (Command::Auth(AuthChange::DeleteUser { user: name() }.into()), false),
        (Command::Auth(AuthChange::DeleteUser { user: "other".into() }.into()), true),
        (Command::Auth(AuthChange::DeleteRole { role: name() }.into()), false),
        (Command::Auth(AuthChange::DeleteRole { role: "other".into() }.into()), true),
        (Command::Auth(AuthChange::Disable.into()), false),
        (Command::Auth(AuthChange::SetPassword { user: name(), password: None }.into()), false),
        (Command::Auth(AuthChange::RevokeRole { user: name(), role: name() }.into()), false),
        (Command::Auth(AuthChange::GrantPermission { role: name(), keys: keys(), access: Access::Read }.into()), false),
        (Command::Auth(AuthChange::RevokePermission { role: name(), keys: keys() }.into()), false),
    ] {
        let entry = payload(1, Timestamp::default(), &command.clone().into());
        assert!(renew("app", &[(state.applied(), entry.clone())]), "an applied entry has no further effect");
        assert_eq!(renew("app", &[(state.applied() + 1, entry)]), is_renewed, "{command:?}");
    }
}

/// Any change of these bytes needs a new command format.
#[test]
fn requests_have_the_documented_format() {
    let renew = LeaseRequest::Renew { identity: Identity::ANONYMOUS, leases: vec![7] };
    assert_eq!(to_bytes(&renew), to_bytes(&(0_u32, "", 0_u32, true, vec![7_u64])));
    assert_eq!(to_bytes(&LeaseRequest::TimeLeft { leases: vec![7] }), to_bytes(&(1_u32, vec![7_u64])));
}
