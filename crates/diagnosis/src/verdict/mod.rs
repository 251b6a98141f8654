//! The verdict: whether the cluster accepts writes, how many failures it tolerates, and its problems.
//!
//! Any member can compute the verdict, from the [`HealthReport`] of each member that it reaches.
//! `raftkv status`, the console, the metrics and the alerts only display the verdict.
//! `docs/design/health.md` explains the design.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use raftkv_base::counted;
use raftkv_cluster::health::{ClusterProblem, HealthReport, HealthReports};
use raftkv_cluster::status::{Lag, MemberHealth, MemberStatus, Trend};
use raftkv_cluster::{BOOTSTRAP, MemberId, quorum};
use raftkv_json_types::{MemberVerdict, Verdict};

use crate::problem::ProblemKind;

/// The action for a member that is running, but is cut off from others.
const REPAIR_LINKS: &str = "check the firewalls and the routes between these members, in both directions. If the link \
                            is up, it may be saturated, or lose large packets; test that with `ping -M do -s 1472`";

/// Computes the verdict as seen by member `id`. `members` is its local member list.
///
/// # Panics
///
/// Panics if `reports` has no report from member `id`.
pub fn judge(id: MemberId, members: &[MemberStatus], reports: &HealthReports) -> Verdict {
    let evidence = Evidence::new(id, reports);
    let members = evidence.members(members);
    let problems = evidence.problems(&members);

    let leader_works = members.iter().any(|member| Some(member.id) == evidence.leader_id() && !member.is_impaired);
    let has_healthy_quorum = spare_voters(&members, |voter| voter.health == MemberHealth::Healthy).is_some();
    let accepts_writes = leader_works && has_healthy_quorum && !ProblemKind::StoreFull.is_in(&problems);
    let tolerated_failures = if accepts_writes { tolerated_failures(&members) } else { 0 };
    let verdict = Verdict {
        seen_by: id,
        summary: String::new(),
        accepts_writes,
        tolerated_failures,
        problems,
        members,
        slow_parts: None,
    };
    Verdict { summary: summarize(&verdict), ..verdict }
}

fn summarize(verdict: &Verdict) -> String {
    let id = verdict.seen_by;
    if ProblemKind::NoQuorum.is_in(&verdict.problems) {
        return format!("The cluster has no quorum, and does not accept writes, as far as member {id} can see.");
    }
    if !verdict.accepts_writes {
        return format!("The cluster does not accept writes, as far as member {id} can see.");
    }
    let state = match verdict.problems.len() {
        0 => "is healthy".to_owned(),
        count => format!("has {}", counted(count, "problem")),
    };
    let exception = if verdict.accepts_writes_at(id) { String::new() } else { format!(" (not at member {id})") };
    let tolerance = match verdict.tolerated_failures {
        0 => "but tolerates no failure".to_owned(),
        count => format!("and tolerates {}", counted(count, "failure")),
    };
    format!("The cluster {state}. It accepts writes{exception}, {tolerance}.")
}

/// Returns how many more voters may fail before these members lose their quorum.
///
/// Any voter may have to become the leader, so this counts the largest set of unimpaired voters
/// that can all reach each other. For example, with five voters and a broken link between two of
/// them, that set has four voters. The quorum is three, so the cluster tolerates one failure.
pub fn tolerated_failures(members: &[MemberVerdict]) -> usize {
    tolerated_without(members, &[])
}

/// Returns the tolerated failures if the `excluded` voters count as failed already.
fn tolerated_without(members: &[MemberVerdict], excluded: &[MemberId]) -> usize {
    let is_available = |member: &MemberVerdict| member.votes && !member.is_impaired && !excluded.contains(&member.id);
    let spare = spare_voters(members, is_available).unwrap_or(0);
    if spare == 0 {
        return 0;
    }
    let available = Vec::from_iter(members.iter().filter(|member| is_available(member)));
    let Some((from, to)) = find_broken_link(&available) else { return spare };

    // Only one of the two voters on a broken link can be in the set. Try excluding each, and keep
    // the better result.
    let also_without = |id| tolerated_without(members, &[excluded, &[id]].concat());
    also_without(from).max(also_without(to))
}

/// Returns the IDs of a voter and of another voter that it cannot reach.
fn find_broken_link(voters: &[&MemberVerdict]) -> Option<(MemberId, MemberId)> {
    for from in voters {
        for to in voters {
            if from.unreachable_followers.contains(&to.id) {
                return Some((from.id, to.id));
            }
        }
    }
    None
}

/// Returns the number of matching voters beyond a quorum, or `None` if there are too few.
fn spare_voters(members: &[MemberVerdict], is_match: impl Fn(&MemberVerdict) -> bool) -> Option<usize> {
    let voters = members.iter().filter(|member| member.votes);
    let needed = quorum(voters.clone().count());
    voters.filter(|voter| is_match(voter)).count().checked_sub(needed)
}

/// The reports from which member `id` computes its verdict.
struct Evidence<'a> {
    id: MemberId,
    reports: &'a HealthReports,
    /// The ID and the report of the leader, if it has responded.
    leader: Option<(MemberId, &'a HealthReport)>,
}

impl<'a> Evidence<'a> {
    fn new(id: MemberId, reports: &'a HealthReports) -> Self {
        // Only a leader reports `lags`. A deposed leader may still do so, but with an older term.
        let newest_term = reports.values().map(|report| report.term).max();
        let leader = reports.iter().find(|(_, report)| report.lags.is_some() && Some(report.term) == newest_term);
        Evidence { id, reports, leader: leader.map(|(id, report)| (*id, report)) }
    }

    fn leader_id(&self) -> Option<MemberId> {
        self.leader.map(|(id, _)| id)
    }

    /// Returns the leader's view of a member.
    fn lag(&self, id: MemberId) -> Option<&Lag> {
        let (_, leader_report) = self.leader?;
        leader_report.lags.as_ref()?.get(&id)
    }

    /// Judges each member. Prefers the leader's member list, because the `known` one may be stale.
    fn members(&self, known: &[MemberStatus]) -> Vec<MemberVerdict> {
        let name = |id| known.iter().find(|member| member.id == id).map(|member| member.profile.name.clone());
        let judge = |id, votes| self.judge(id, name(id).unwrap_or_default(), votes);
        match self.leader.and_then(|(_, report)| report.lags.as_ref()) {
            Some(lags) => lags.iter().map(|(id, lag)| judge(*id, lag.votes)).collect(),
            None => known.iter().map(|member| judge(member.id, member.votes)).collect(),
        }
    }

    /// Combines a member's own report with the leader's view of it.
    fn health(&self, id: MemberId) -> MemberHealth {
        let self_reported = self.reports.get(&id).map(|report| report.health);
        match (self_reported, self.lag(id)) {
            // A member's own report of a fault takes precedence. For example, a member that cannot
            // persist a new term on its hung disk looks unreachable to the leader.
            (Some(own), _) if own != MemberHealth::Healthy => own,
            (_, Some(lag)) => lag.health,
            (Some(own), None) => own,
            (None, None) => MemberHealth::Unreachable,
        }
    }

    fn judge(&self, id: MemberId, name: String, votes: bool) -> MemberVerdict {
        let report = self.reports.get(&id);
        let health = self.health(id);
        let writes_fail = report.is_some_and(|report| report.writes_fail);
        let is_cut_off_from_leader = self.leader.is_some() && self.lacks_leader(id);
        MemberVerdict {
            id,
            name,
            votes,
            health,
            is_impaired: health != MemberHealth::Healthy || writes_fail || is_cut_off_from_leader,
            is_running: self.is_running(id),
            reverse_peers: report.map(|report| report.reverse_peers.clone()).unwrap_or_default(),
            unreachable_followers: self.unreachable_followers(id),
            role: report.map(|report| report.role),
            term: report.map(|report| report.term),
            applied: report.map(|report| report.applied),
            version: report.map(|report| report.version.clone()),
        }
    }

    /// Returns the ID and the report of the member whose connection errors are used to explain an
    /// unreachable member. This is the leader, or else this member.
    fn observer(&self) -> (MemberId, &HealthReport) {
        self.leader.unwrap_or((self.id, &self.reports[&self.id]))
    }

    /// Whether member `id` responds to any member, even if only with an error.
    fn is_running(&self, id: MemberId) -> bool {
        if self.reports.contains_key(&id) {
            return true;
        }
        // The connections to a dead machine stay open for some seconds. So other members' open
        // connections prove nothing until the observer has lost its own connection.
        let Some(error) = self.observer().1.connection_errors.get(&id) else { return false };
        // A member measures round trips only to the peers that it knows.
        let knows = |report: &HealthReport| report.delays.as_ref().is_some_and(|own| own.round_trips.contains_key(&id));
        let is_connected = |report: &HealthReport| knows(report) && !report.connection_errors.contains_key(&id);
        error.is_rejection || error.is_starting || self.reports.values().any(is_connected)
    }

    /// Returns the healthy followers that member `id` cannot reach, if that member is a healthy
    /// follower itself. An unhealthy member is already reported as a problem, so its links are
    /// ignored.
    fn unreachable_followers(&self, id: MemberId) -> Vec<MemberId> {
        let is_healthy_follower =
            |id: &MemberId| Some(*id) != self.leader_id() && self.health(*id) == MemberHealth::Healthy;
        match self.reports.get(&id) {
            Some(report) if self.leader.is_some() && is_healthy_follower(&id) => {
                report.connection_errors.keys().copied().filter(is_healthy_follower).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Whether a member reports no leader, or a leader other than the one in `self.leader`.
    fn lacks_leader(&self, id: MemberId) -> bool {
        self.reports.get(&id).is_some_and(|report| report.leader.is_none() || report.leader != self.leader_id())
    }

    /// Returns each kind of problem once per member, the most urgent one first.
    fn problems(&self, members: &[MemberVerdict]) -> Vec<ClusterProblem> {
        let mut problems = self.leadership_problems(members);
        let has_quorum = self.leader.is_some() && !ProblemKind::NoQuorum.is_in(&problems);
        problems.extend(members.iter().filter_map(|member| self.health_problem(member, has_quorum)));
        for member in members {
            problems.extend(member.unreachable_followers.iter().map(|peer| self.link_problem(member.id, *peer)));
        }
        for (&id, report) in self.reports {
            // What an unhealthy member knows about the others may be long out of date.
            let is_current = members.iter().any(|member| member.id == id && member.health == MemberHealth::Healthy);
            let is_credible = |problem: &&ClusterProblem| is_current || id == self.id || problem.member == Some(id);
            problems.extend(report.problems.iter().filter(is_credible).cloned());
        }

        let mut seen = BTreeSet::new();
        problems.retain(|problem| seen.insert((problem.name.clone(), problem.member)));
        problems.sort_by_key(|problem| problem.severity);
        problems
    }

    fn leadership_problems(&self, members: &[MemberVerdict]) -> Vec<ClusterProblem> {
        let responds = |voter: &MemberVerdict| voter.health != MemberHealth::Unreachable;
        if spare_voters(members, responds).is_none() {
            let voters = members.iter().filter(|member| member.votes);
            let cause = format!(
                "only {} of {} can be reached, which is not a majority",
                voters.clone().filter(|voter| responds(voter)).count(),
                counted(voters.count(), "voter")
            );
            // Before the first election, there is no data that a member could have lost.
            let action = if self.reports[&self.id].term <= BOOTSTRAP.term {
                "start the other members, and check that each can reach the peer ports of all others"
            } else {
                "bring the unreachable members back, or repair the links to them. If their disks are lost, see \
                 `raftkv help recover`"
            };
            return vec![ProblemKind::NoQuorum.problem(Some(self.id), cause, action)];
        }
        if self.leader.is_none() {
            return vec![self.no_leader(self.id)];
        }
        // For an unhealthy member, the lack of a leader is only a symptom.
        let healthy = members.iter().filter(|member| member.health == MemberHealth::Healthy);
        healthy.filter(|member| self.lacks_leader(member.id)).map(|member| self.no_leader(member.id)).collect()
    }

    fn no_leader(&self, id: MemberId) -> ClusterProblem {
        let cause = match self.reports[&id].leader {
            None => format!("member {id} has no leader, although a majority of the voters is running"),
            Some(leader) => format!(
                "member {id} follows member {leader}, but cannot confirm that member {leader} is still the leader"
            ),
        };
        let action = "if this lasts longer than an election, check the members' disks and the links between them";
        ProblemKind::NoLeader.problem(Some(id), cause, action)
    }

    fn link_problem(&self, id: MemberId, peer: MemberId) -> ClusterProblem {
        let error = &self.reports[&id].connection_errors[&peer];
        let cause = format!("member {peer} responds to the leader, but not to member {id}: {}", error.message);
        let remedy = if error.is_rejection {
            "correct the secret, the certificate or the flag that the error names"
        } else {
            "check the firewalls, the routes and DNS between the two"
        };
        let action = format!("{remedy}. Until then, do not restart the leader");
        ProblemKind::MemberUnreachable.problem(Some(peer), cause, action)
    }

    fn health_problem(&self, member: &MemberVerdict, has_quorum: bool) -> Option<ClusterProblem> {
        let MemberVerdict { id, name, health, .. } = member;
        let subject = if name.is_empty() { format!("member {id}") } else { format!("member {id} ({name})") };
        let problem = |kind: ProblemKind, detail: &str, action: &str| {
            Some(kind.problem(Some(*id), format!("{subject} {health}{detail}"), action))
        };
        match health {
            MemberHealth::Healthy => None,
            MemberHealth::Unreachable => {
                let (state, action) = self.explain_unreachable(member, has_quorum);
                Some(ProblemKind::MemberUnreachable.problem(Some(*id), format!("{subject} {state}"), action))
            }
            MemberHealth::HungDisk => {
                problem(ProblemKind::DiskHung, "", "read `dmesg` on its machine, and check the storage system")
            }
            MemberHealth::FullDisk => problem(
                ProblemKind::DiskFull,
                "",
                "run `df` on its machine, and enlarge the volume or move other files away",
            ),
            MemberHealth::Stuck => {
                let (detail, action) = self.explain_stuck(*id);
                problem(ProblemKind::MemberStuck, &detail, action)
            }
        }
    }

    /// Returns whether a member that is far behind is catching up, and the action for the operator.
    fn explain_stuck(&self, id: MemberId) -> (String, &'static str) {
        const INVESTIGATE: &str = "if it does not catch up, read its log, and check its disk and network";
        let lag = self.lag(id);
        let (trend, action) = match lag.and_then(|lag| lag.trend) {
            Some(Trend::Gaining) => (", but it is gaining ground", "wait, and run `raftkv status` again"),
            Some(Trend::Losing) => (
                ", and it is losing ground",
                "it cannot catch up at this rate: reduce the writes, or give it a faster link or disk",
            ),
            Some(Trend::Stalled) => (", and it has made no progress in the last seconds", INVESTIGATE),
            None => ("", INVESTIGATE),
        };
        let is_receiving = lag.is_some_and(|lag| lag.is_receiving_snapshot);
        (format!("{}{trend}", if is_receiving { " until it has received a snapshot" } else { "" }), action)
    }

    /// Returns why a member is unreachable, without the subject, and the action for the operator.
    /// `has_quorum` says whether the cluster has the leader and the quorum to change its members.
    fn explain_unreachable(&self, member: &MemberVerdict, has_quorum: bool) -> (String, String) {
        let id = member.id;
        let (observer, report) = self.observer();
        let error = report.connection_errors.get(&id);
        let detail = match error {
            Some(error) => format!(": {}", error.message),
            None => ", although its connection is open".to_owned(),
        };
        if error.is_some_and(|error| error.is_starting) {
            // Before the first election, there is no data that a member could have lost.
            let action = if has_quorum || report.term <= BOOTSTRAP.term {
                "if this lasts, run `raftkv status` against that member, which says why it waits"
            } else {
                "if it is loading its data, wait. If it has none, it cannot rejoin without a quorum, so check that its \
                 volume is mounted. Only if a majority of the disks is lost, see `raftkv help recover`"
            };
            return (format!("is running, but is not in service yet{detail}"), action.to_owned());
        }

        let action = if error.is_some_and(|error| error.is_rejection) {
            "correct the secret, the certificate or the flag that the error names".to_owned()
        } else if member.is_running {
            REPAIR_LINKS.to_owned()
        } else if has_quorum {
            format!(
                "if it is not running, read its log and start it. Otherwise check for a broken or saturated link. If \
                 it is gone for good, run `raftkv member remove {id}`"
            )
        } else {
            "start it if it is not running. Otherwise repair the network, which may be broken or saturated".to_owned()
        };
        if !member.is_running || error.is_none() {
            let state = if member.is_running { "is running, but " } else { "" };
            return (format!("{state}does not respond to member {observer}{detail}"), action);
        }
        let has_lost_it = |peer: &MemberId| *peer == observer || self.reports[peer].connection_errors.contains_key(&id);
        let peers = list_members(self.reports.keys().copied().filter(has_lost_it));
        (format!("is running, but is cut off from {peers}{detail}"), action)
    }
}

fn list_members(ids: impl Iterator<Item = MemberId>) -> String {
    Vec::from_iter(ids.map(|id| format!("member {id}"))).join(" and ")
}

/// Adds to `verdict` what another member reports in its `own` verdict. A client may be able to reach
/// that member even if no other member can.
pub fn complete(verdict: &mut Verdict, own: &Verdict) {
    describe_unreachable(verdict, own);
    note_lack_of_quorum(verdict, own);
}

/// Reports a member that cannot reach a quorum, although `verdict` counts it as healthy.
///
/// On a saturated link, the leader still receives a follower's late responses, while the follower's
/// own requests time out. The problem is then that follower's link, and not a lost quorum.
fn note_lack_of_quorum(verdict: &mut Verdict, own: &Verdict) {
    let id = own.seen_by;
    if !verdict.accepts_writes || !ProblemKind::NoQuorum.is_in(&own.problems) {
        return;
    }
    let Some(member) = verdict.members.iter_mut().find(|member| member.id == id && !member.is_impaired) else {
        return;
    };
    member.is_impaired = true;
    let cause = format!("member {id} is running, but gets no timely response from {}", silent_members(own));
    verdict.problems.push(ProblemKind::MemberUnreachable.problem(Some(id), cause, REPAIR_LINKS));
    verdict.tolerated_failures = tolerated_failures(&verdict.members);
    verdict.summary = summarize(verdict);
}

/// Lists the members whose reports are missing from `verdict`.
fn silent_members(verdict: &Verdict) -> String {
    list_members(verdict.members.iter().filter(|member| member.role.is_none()).map(|member| member.id))
}

/// Fills in the details of a member that has sent no report to `verdict`, but has its `own` verdict.
fn describe_unreachable(verdict: &mut Verdict, own: &Verdict) {
    let id = own.seen_by;
    let Some(member) = verdict.members.iter_mut().find(|member| member.id == id && member.role.is_none()) else {
        return;
    };
    let Some(reported) = own.members.iter().find(|member| member.id == id) else { return };
    let is_about_member = |problem: &&mut ClusterProblem| {
        problem.member == Some(id) && problem.name == ProblemKind::MemberUnreachable.name()
    };
    if let Some(problem) = verdict.problems.iter_mut().find(is_about_member)
        && !member.is_running
    {
        let silent = silent_members(own);
        let links = if silent.is_empty() { String::new() } else { format!(", but cannot reach {silent}") };
        problem.cause += &format!(". It is running and responds to clients{links}");
        REPAIR_LINKS.clone_into(&mut problem.action);
    }
    *member = MemberVerdict {
        votes: member.votes,
        health: member.health,
        is_impaired: member.is_impaired,
        ..reported.clone()
    };
}
