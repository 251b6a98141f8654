//! Collects the reports from which a member computes its verdict.
//!
//! Each member reports what only it can know, such as a failed snapshot. The leader adds the health
//! of all members.

use std::collections::BTreeMap;
use std::time::Duration;

use raftkv_cluster::status::{Finding, FindingKind, MemberHealth};
use raftkv_cluster::verdict::{ConnectionError, HealthReport, HealthReports, Problem, ProblemKind};
use tokio::sync::oneshot;

use crate::Node;
use crate::formats::call::{Call, ask_members};
use crate::reconfiguration::changes::promotion_obstacle;

/// How long to wait for the reports. A member that does not respond is left out.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// For how many request timeouts a write that has timed out counts, unless a later one succeeds.
const TIMED_OUT_TIMEOUTS: u64 = 2;

impl<A: Send + 'static> Node<A> {
    /// Asks all connected members for their reports.
    pub(crate) fn find_health_reports(&self, reply: oneshot::Sender<HealthReports>) {
        let own = HealthReports::from([(self.settings.id, self.health_report())]);
        ask_members(&*self.peers, &Call::Health, REPORT_TIMEOUT, own, reply);
    }

    pub(crate) fn health_report(&self) -> HealthReport {
        let core = self.core.status();
        let mut problems = self.own_problems();
        let open_findings = self.integrity.findings.open_after(self.now).into_iter().filter(|finding| finding.is_open);
        problems.extend(open_findings.map(finding_problem));
        if self.core.is_leader() {
            problems.extend(self.core.conf_state().learners.iter().filter_map(|id| self.learner_problem(*id)));
        }
        problems.extend(self.usage.problems.lock().values().flatten().cloned());

        HealthReport {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            role: self.core.role(),
            term: core.term,
            leader: core.leader,
            applied: self.commits.applied(),
            // If all disks hang, none is left behind, so the peer table knows nothing of it.
            health: if self.hung_disk.hangs() {
                MemberHealth::HungDisk
            } else {
                self.peer_table.health(core.id, self.now)
            },
            writes_fail: self.integrity.has_diverged()
                || self.are_writes_timing_out()
                || self.backlog.is_overdue(&self.core),
            lags: self.lags(),
            connection_errors: self.connection_errors(),
            problems,
        }
    }

    fn are_writes_timing_out(&self) -> bool {
        self.proposals.timed_out_at.is_some_and(|tick| self.now - tick <= TIMED_OUT_TIMEOUTS * self.request_ticks)
    }

    fn connection_errors(&self) -> BTreeMap<u64, ConnectionError> {
        let mut errors = BTreeMap::new();
        for peer in self.peers.status().into_iter().filter(|peer| !peer.stream_in) {
            let message = peer.last_error.unwrap_or_else(|| "not connected yet".to_owned());
            errors.insert(peer.id, ConnectionError { message, is_rejection: peer.is_rejected });
        }
        errors
    }

    fn own_problems(&self) -> Vec<Problem> {
        let id = self.settings.id;
        let mut problems = Vec::new();
        if self.backlog.is_overdue(&self.core) {
            let bytes = self.core.log_memory_bytes_after(self.core.commit_index());
            let cause = format!(
                "member {id} leads, but a majority has not stored its entries within the request timeout; {} KiB are \
                 waiting",
                bytes.div_ceil(1024)
            );
            let action = "check the members' disks, and whether their links have the bandwidth for the load";
            problems.push(Problem::new(ProblemKind::ReplicationSlow, Some(id), cause, action));
        } else if self.are_writes_timing_out() && self.election.leader() != 0 {
            // Without a leader, the verdict has a better explanation.
            let cause = format!("the last write at member {id} has timed out");
            let action = "check the disks, and the bandwidth and the MTU of the links between the members";
            problems.push(Problem::new(ProblemKind::WritesTimingOut, Some(id), cause, action));
        }
        if let Some(error) = self.snapshotter.taker.status().error {
            let cause = format!("member {id} cannot take snapshots, so its log keeps growing: {error}");
            let action = "run `df` on its machine, and check the space and the permissions of its data directory";
            problems.push(Problem::new(ProblemKind::SnapshotsFailing, Some(id), cause, action));
        }
        if let Some(error) = &self.integrity.verifier.error {
            let cause = format!("member {id} cannot verify its files: {error}");
            let action = "make its data directory readable, and run `raftkv verify`";
            problems.push(Problem::new(ProblemKind::VerificationFailing, Some(id), cause, action));
        }
        if let Some(url) = self.foreign_members.first() {
            let cause = format!("member {id} and {url} belong to different clusters, but one lists the other");
            let action = "check which cluster has your data, and restart the members of the other one with new data \
                          directories. If you need both clusters, correct the wrong URL";
            problems.push(Problem::new(ProblemKind::OtherCluster, Some(id), cause, action));
        }
        problems
    }

    /// Returns what keeps this leader from promoting a learner that should vote.
    fn learner_problem(&self, learner: u64) -> Option<Problem> {
        if self.members.check_memory(learner).is_err() {
            let cause = format!("member {learner} has too little memory for the data, and stays a learner");
            let action = format!("restart it with more memory, or run `raftkv member remove {learner}`");
            return Some(Problem::new(ProblemKind::MemoryTooSmall, Some(learner), cause, action));
        }
        if self.members.awaits_operator(learner) || !self.peer_table.is_up(learner, self.now) {
            return None;
        }
        let (member, health) = promotion_obstacle(learner, &self.core.conf_state().voters, &self.peer_table, self.now)?;
        let cause = format!("the promotion of member {learner} waits, because member {member} {health}");
        let action = format!("repair member {member}, or run `raftkv member remove {member}`");
        Some(Problem::new(ProblemKind::PromotionWaiting, Some(member), cause, action))
    }
}

fn finding_problem(Finding { member, kind, detail, .. }: Finding) -> Problem {
    let action = match kind {
        FindingKind::Log => {
            "keep its data directory, which may have the only copy of some writes, and read it with \
             `raftkv export --from DIR`"
        }
        FindingKind::State | FindingKind::Memory | FindingKind::File => {
            "if this lasts more than a minute, read the member's log, and run `raftkv verify`"
        }
    };
    let cause = format!("the integrity check of member {member} failed: {detail}");
    Problem::new(ProblemKind::CorruptionUnrepaired, Some(member), cause, action)
}
