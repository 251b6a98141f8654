use std::io::ErrorKind;

use raftkv_cluster::Profile;
use raftkv_cluster::health::{ConnectionError, SnapshotFailure, Symptom};
use raftkv_cluster::status::MemberHealth::*;
use raftkv_cluster::status::RaftRole;

use super::*;
use crate::advise;

fn members(voters: u64) -> Vec<MemberStatus> {
    let member = |id| MemberStatus {
        id,
        urls: Vec::new(),
        profile: Profile { name: format!("kv{id}"), ..Profile::default() },
        secrets: Vec::new(),
        votes: true,
        stays_learner: false,
        is_too_small: false,
        progress: None,
        connection: None,
    };
    (1..=voters).map(MemberId).map(member).collect()
}

fn follower(leader: u64) -> HealthReport {
    HealthReport {
        version: "0.3.0".to_owned(),
        role: RaftRole::Follower,
        term: 5,
        leader: MemberId::from_optional(leader),
        applied: 9,
        health: Healthy,
        writes_fail: false,
        sheds_writes: false,
        lags: None,
        connection_errors: Default::default(),
        reverse_peers: Vec::new(),
        problems: Vec::new(),
        delays: None,
    }
}

/// Returns the reports of a cluster that member 1 leads. The unreachable members send none.
fn reports(health: &[MemberHealth]) -> HealthReports {
    let all = (1..).zip(health.iter().copied());
    let lag = |health| Lag { entries: 0, health, votes: true, is_receiving_snapshot: false, trend: None };
    let lags = all.clone().map(|(id, health)| (MemberId(id), lag(health))).collect();
    let responding = all.filter(|(_, health)| *health != Unreachable);
    let mut reports = HealthReports::from_iter(responding.map(|(id, _)| (MemberId(id), follower(1))));
    reports.insert(MemberId(1), HealthReport { role: RaftRole::Leader, lags: Some(lags), ..follower(1) });
    reports
}

/// Gives member `id` an error for its connection to `peer`.
fn disconnect(reports: &mut HealthReports, id: u64, peer: u64) -> &mut ConnectionError {
    let error = ConnectionError { message: "the cause".to_owned(), is_rejection: false, is_starting: false };
    reports.get_mut(&MemberId(id)).unwrap().connection_errors.entry(MemberId(peer)).or_insert(error)
}

/// Makes member `id` know `peer`, so that the lack of a connection error means an open connection.
fn introduce(reports: &mut HealthReports, id: u64, peer: u64) {
    let delays = reports.get_mut(&MemberId(id)).unwrap().delays.get_or_insert_default();
    delays.round_trips.insert(MemberId(peer), Default::default());
}

fn names(verdict: &Verdict) -> String {
    let name = |problem: &ClusterProblem| format!("{} {}", problem.name, problem.member.unwrap_or(MemberId(0)));
    Vec::from_iter(verdict.problems.iter().map(name)).join(", ")
}

#[test]
fn only_healthy_voters_count() {
    for (health, accepts_writes, tolerated, expected) in [
        (&[Healthy][..], true, 0, ""),
        (&[Healthy; 3], true, 1, ""),
        (&[Healthy; 4], true, 1, ""),
        (&[Healthy, Healthy, Stuck], true, 0, "MemberStuck 3"),
        (&[Healthy, Unreachable, Healthy, Healthy, Healthy], true, 1, "MemberUnreachable 2"),
        (&[Healthy, Unreachable, FullDisk], false, 0, "DiskFull 3, MemberUnreachable 2"),
        (&[Healthy, Unreachable, Unreachable], false, 0, "NoQuorum 1, MemberUnreachable 2, MemberUnreachable 3"),
        (&[FullDisk, Healthy, Healthy, Healthy, Healthy], false, 0, "DiskFull 1"),
    ] {
        let verdict = judge(MemberId(1), &members(health.len() as u64), &reports(health));
        let actual = (verdict.accepts_writes, verdict.tolerated_failures, names(&verdict));
        assert_eq!(actual, (accepts_writes, tolerated, expected.to_owned()), "{health:?}");
    }
}

#[test]
fn broken_links_between_followers_lower_tolerance() {
    for (health, links, tolerated, expected) in [
        (&[Healthy; 3][..], &[(2, 3)][..], 0, "MemberUnreachable 3"),
        (&[Healthy; 5], &[(2, 3), (3, 2)], 1, "MemberUnreachable 3, MemberUnreachable 2"),
        (&[Healthy; 5], &[(2, 3), (2, 4)], 1, "MemberUnreachable 3, MemberUnreachable 4"),
        (&[Healthy; 5], &[(2, 5), (3, 5), (4, 5)], 1, "MemberUnreachable 5"),
        (&[Healthy; 5], &[(2, 3), (4, 5)], 0, "MemberUnreachable 3, MemberUnreachable 5"),
        (&[Healthy, Healthy, Healthy, Healthy, Stuck], &[(2, 5), (5, 2)], 1, "MemberStuck 5"),
        // Member 2 has not yet learned that member 4 was removed.
        (&[Healthy; 3], &[(2, 4)], 1, ""),
    ] {
        let mut reports = reports(health);
        for (id, peer) in links {
            disconnect(&mut reports, *id, *peer);
        }
        let verdict = judge(MemberId(1), &members(health.len() as u64), &reports);
        let actual = (verdict.accepts_writes, verdict.tolerated_failures, names(&verdict));
        assert_eq!(actual, (true, tolerated, expected.to_owned()), "{links:?}");
    }
}

#[test]
fn learner_adds_no_tolerance() {
    let mut reports = reports(&[Healthy; 3]);
    // Member 2 has not yet learned that member 3 is a learner.
    reports.get_mut(&MemberId(1)).unwrap().lags.as_mut().unwrap().get_mut(&MemberId(3)).unwrap().votes = false;
    let summary = judge(MemberId(2), &members(3), &reports).summary;
    assert_eq!(summary, "The cluster is healthy. It accepts writes, but tolerates no failure.");
}

#[test]
fn own_report_explains_an_unreachable_member() {
    let mut reports = reports(&[Healthy, Healthy, Unreachable]);
    reports.insert(MemberId(3), HealthReport { health: HungDisk, ..follower(1) });
    let verdict = judge(MemberId(3), &members(3), &reports);
    assert_eq!(names(&verdict), "DiskHung 3");
    assert_eq!(
        verdict.summary,
        "The cluster has 1 problem. It accepts writes (not at member 3), but tolerates no failure."
    );
}

#[test]
fn removal_is_advised_only_for_a_dead_member() {
    const SILENT: &str = "does not respond to member 1";
    const CUT_OFF: &str = "is running, but is cut off from member 1";
    let cases: [(fn(&mut HealthReports), _); 6] = [
        // Member 2 has no error for member 3 only because it does not know that member yet.
        (|_| {}, SILENT),
        (
            |reports| {
                introduce(reports, 2, 3);
                disconnect(reports, 2, 3);
            },
            SILENT,
        ),
        (|reports| introduce(reports, 2, 3), CUT_OFF),
        (|reports| reports.extend([(MemberId(3), follower(0))]), CUT_OFF),
        (|reports| disconnect(reports, 1, 3).is_rejection = true, CUT_OFF),
        (|reports| disconnect(reports, 1, 3).is_starting = true, "is running, but is not in service yet"),
    ];
    for (observe, state) in cases {
        let mut reports = reports(&[Healthy, Healthy, Unreachable]);
        disconnect(&mut reports, 1, 3);
        observe(&mut reports);
        let ClusterProblem { cause, action, .. } = judge(MemberId(2), &members(3), &reports).problems.remove(0);
        assert_eq!(cause, format!("member 3 (kv3) {state}: the cause"));
        for advice in ["start it", "`raftkv member remove 3`"] {
            assert_eq!(action.contains(advice), state == SILENT, "{cause}: {action}");
        }
    }
}

#[test]
fn cut_off_member_is_listed_with_each_broken_link() {
    let mut reports = reports(&[Healthy, Healthy, Healthy, Healthy, Unreachable]);
    introduce(&mut reports, 2, 5);
    disconnect(&mut reports, 1, 5);
    disconnect(&mut reports, 4, 5);
    let cause = judge(MemberId(1), &members(5), &reports).problems.remove(0).cause;
    assert_eq!(cause, "member 5 (kv5) is running, but is cut off from member 1 and member 4: the cause");
}

/// The machine of member 3 has just lost its power, so no connection to it has timed out yet.
#[test]
fn open_connections_do_not_prove_that_a_member_runs() {
    let mut reports = reports(&[Healthy, Healthy, Unreachable]);
    introduce(&mut reports, 2, 3);
    assert!(!judge(MemberId(1), &members(3), &reports).members[2].is_running);
}

/// In term 1, member 1 has bootstrapped, and the others have not.
#[test]
fn waiting_majority_lost_data_only_after_an_election() {
    for (term, mentions_disks) in [(1, false), (2, true)] {
        let mut reports = HealthReports::from([(MemberId(1), HealthReport { term, ..follower(0) })]);
        [2, 3].into_iter().for_each(|peer| disconnect(&mut reports, 1, peer).is_starting = true);
        let action = judge(MemberId(1), &members(3), &reports).problems.remove(1).action;
        assert_eq!(action.contains("`raftkv help recover`"), mentions_disks, "{action}");
    }
}

#[test]
fn isolated_member_completes_the_leaders_verdict() {
    let mut verdict = judge(MemberId(1), &members(3), &reports(&[Healthy, Healthy, Unreachable]));
    complete(&mut verdict, &judge(MemberId(3), &members(3), &[(MemberId(3), follower(0))].into()));
    let ClusterProblem { cause, action, .. } = &verdict.problems[0];
    assert!(
        cause.ends_with("It is running and responds to clients, but cannot reach member 1 and member 2"),
        "{cause}"
    );
    assert!(action.starts_with("check the firewalls"), "{action}");
    let MemberVerdict { role, health, is_impaired, .. } = verdict.members[2];
    assert_eq!((role, health, is_impaired), (Some(RaftRole::Follower), Unreachable, true));
}

/// The leader still hears from member 3, whose own requests time out on its saturated link.
#[test]
fn member_without_a_quorum_is_the_leaders_problem() {
    let healthy = judge(MemberId(1), &members(3), &reports(&[Healthy; 3]));
    let mut verdict = healthy.clone();
    complete(&mut verdict, &judge(MemberId(2), &members(3), &reports(&[Healthy; 3])));
    assert_eq!(verdict.summary, healthy.summary);

    complete(&mut verdict, &judge(MemberId(3), &members(3), &[(MemberId(3), follower(0))].into()));
    assert_eq!(verdict.summary, "The cluster has 1 problem. It accepts writes, but tolerates no failure.");
    assert_eq!(names(&verdict), "MemberUnreachable 3");
    assert!(verdict.problems[0].cause.ends_with("no timely response from member 1 and member 2"));
}

#[test]
fn recovery_is_not_advised_before_the_first_election() {
    for (term, mentions_recovery) in [(BOOTSTRAP.term, false), (BOOTSTRAP.term + 1, true)] {
        let verdict = judge(MemberId(1), &members(3), &[(MemberId(1), HealthReport { term, ..follower(0) })].into());
        assert!(names(&verdict).starts_with("NoQuorum 1"));
        assert_eq!(verdict.problems[0].action.contains("recover"), mentions_recovery, "term {term}");
    }
}

#[test]
fn member_without_a_leader_judges_what_it_reaches() {
    for (responding, expected) in [
        (&[2][..], "NoQuorum 2, MemberUnreachable 1, MemberUnreachable 3"),
        (&[2, 3], "NoLeader 2, MemberUnreachable 1"),
    ] {
        for leader in [0, 1] {
            let reports = responding.iter().map(|id| (MemberId(*id), follower(leader))).collect();
            let verdict = judge(MemberId(2), &members(3), &reports);
            assert_eq!((verdict.accepts_writes, names(&verdict)), (false, expected.to_owned()));
        }
    }
}

#[test]
fn member_that_does_not_hear_the_leader_is_named() {
    let mut reports = reports(&[Healthy; 3]);
    reports.insert(MemberId(3), follower(0));
    let verdict = judge(MemberId(2), &members(3), &reports);
    assert_eq!(
        (verdict.accepts_writes, verdict.tolerated_failures, names(&verdict)),
        (true, 0, "NoLeader 3".to_owned())
    );
}

#[test]
fn deposed_leader_is_not_believed() {
    let mut reports = reports(&[Healthy; 3]);
    reports.insert(MemberId(2), HealthReport { term: 6, ..follower(0) });
    let verdict = judge(MemberId(1), &members(3), &reports);
    assert_eq!((verdict.accepts_writes, names(&verdict)), (false, "NoLeader 1".to_owned()));
}

#[test]
fn member_whose_writes_fail_is_not_counted_on() {
    for (id, accepts_writes) in [(1, false), (2, true)] {
        let mut reports = reports(&[Healthy; 3]);
        reports.get_mut(&MemberId(id)).unwrap().writes_fail = true;
        let verdict = judge(MemberId(3), &members(3), &reports);
        assert_eq!((verdict.accepts_writes, verdict.tolerated_failures), (accepts_writes, 0));
        assert!(!verdict.accepts_writes_at(MemberId(id)));
    }
}

#[test]
fn only_a_member_that_gains_gets_advice_to_wait() {
    for (trend, cause, action) in [
        (Some(Trend::Gaining), "but it is gaining ground", "wait"),
        (Some(Trend::Losing), "and it is losing ground", "it cannot catch up"),
        (Some(Trend::Stalled), "no progress in the last seconds", "if it does not catch up"),
        (None, "until it has received a snapshot", "if it does not catch up"),
    ] {
        let mut reports = reports(&[Healthy, Healthy, Stuck]);
        let lag = reports.get_mut(&MemberId(1)).unwrap().lags.as_mut().unwrap().get_mut(&MemberId(3)).unwrap();
        *lag = Lag { trend, is_receiving_snapshot: true, ..*lag };
        let problem = judge(MemberId(1), &members(3), &reports).problems.remove(0);
        assert!(problem.cause.ends_with(cause) && problem.action.starts_with(action), "{problem:?}");
    }
}

#[test]
fn stuck_member_is_believed_only_about_itself() {
    let problem = |kind: ProblemKind, member| kind.problem(member, "cause", "action");
    let mut reports = reports(&[Healthy, Healthy, Stuck]);
    reports.get_mut(&MemberId(3)).unwrap().problems =
        vec![problem(ProblemKind::BackupDamaged, None), problem(ProblemKind::MemoryHigh, Some(MemberId(3)))];
    for id in [1, 2] {
        reports.get_mut(&MemberId(id)).unwrap().problems = vec![problem(ProblemKind::StoreFull, None)];
    }
    let verdict = judge(MemberId(1), &members(3), &reports);
    assert_eq!(names(&verdict), "StoreFull 0, MemberStuck 3, MemoryHigh 3");
    assert!(!verdict.accepts_writes);
}

#[test]
fn advice_for_a_failed_snapshot_fits_its_cause() {
    for (state_error, expected) in
        [(None, "`df`"), (Some(ErrorKind::ConnectionAborted), "more memory"), (Some(ErrorKind::InvalidData), "verify")]
    {
        let failure = SnapshotFailure { message: "the cause".to_owned(), state_error };
        let action = advise(MemberId(1), Symptom::SnapshotFailed(failure)).action;
        assert!(action.contains(expected), "{state_error:?}: {action}");
    }
}
