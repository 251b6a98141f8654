//! Collects the reports from which a member computes the *verdict*: its summary of the cluster's
//! health for the operator.
//!
//! Each member reports what only it can know, such as a failed snapshot. The leader adds the health
//! of all members. The node only observes symptoms, and leaves the advice to the service.

use std::time::Duration;

use raftkv_cluster::health::{HealthReport, HealthReports, Symptom};
use raftkv_cluster::status::MemberHealth;
use raftkv_cluster::{MemberId, format_urls};
use tokio::sync::oneshot;

use crate::Node;
use crate::formats::call::{Call, ask_members};
use crate::reconfiguration::changes::promotion_obstacle;

/// How long to wait for the reports. A member that does not respond is left out.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

impl<A: Send + 'static> Node<A> {
    /// Asks all connected members for their reports.
    pub(crate) fn find_health_reports(&self, reply: oneshot::Sender<HealthReports>) {
        let own = HealthReports::from([(self.settings.id, self.health_report())]);
        ask_members(&*self.network.peers, &Call::Health, self.settings.status_timeout(REPORT_TIMEOUT), own, reply);
    }

    pub(crate) fn health_report(&self) -> HealthReport {
        let core = self.core.status();
        let connections = self.network.peers.status();
        HealthReport {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            role: self.core.role(),
            term: core.term,
            leader: core.leader,
            applied: self.service.commits.applied(),
            // The peer table lists a disk as hung when other members are faster, so it misses the
            // case in which all disks hang.
            health: if self.disk.hung.hangs() {
                MemberHealth::HungDisk
            } else {
                self.network.table.health(core.id, self.now)
            },
            writes_fail: self.integrity.has_diverged()
                || self.service.hung.hangs()
                || self.requests.proposals.are_writes_timing_out(self.now)
                || self.requests.are_commits_overdue(&self.core),
            sheds_writes: self.requests.proposals.sheds_writes(self.now),
            lags: self.network.lags(&self.core, &self.members, self.now),
            connection_errors: self.network.connection_errors(),
            reverse_peers: connections.iter().filter(|peer| peer.is_reversed).map(|peer| peer.id).collect(),
            problems: self.advisor.problems(self.symptoms()),
            delays: Some(self.to_service.delays.lock().clone()),
        }
    }

    fn symptoms(&self) -> Vec<Symptom> {
        let mut symptoms = Vec::new();
        if self.service.hung.hangs() {
            symptoms.push(Symptom::HungService);
        }
        symptoms.extend(self.requests.symptom(&self.core, self.election.leader().is_some(), self.now));
        symptoms.extend(self.snapshotter.symptom());
        symptoms.extend(self.disk.symptoms(&self.usage));
        symptoms.extend(self.network.clock_symptom());
        // A member starts to change its peer URLs at startup, and needs a leader to commit the
        // change. So the change is overdue only if a request timeout has passed and there is a
        // leader.
        if let Some(own) = self.members.pending_move()
            && self.now.ticks_since_start() > self.settings.request_ticks()
            && self.election.leader().is_some()
        {
            symptoms.push(Symptom::MoveOverdue { urls: format_urls(&own.urls) });
        }
        symptoms.extend(self.integrity.verify_error().map(|error| Symptom::VerificationFailed { error }));
        symptoms.extend(self.network.foreign_member_symptom());
        let open_findings = self.integrity.findings(self.now).into_iter().filter(|finding| finding.is_open);
        symptoms.extend(open_findings.map(Symptom::OpenFinding));
        if self.core.is_leader() {
            symptoms.extend(self.core.configuration().learners.iter().filter_map(|id| self.learner_symptom(*id)));
        }
        symptoms
    }

    /// Returns the symptom that prevents this leader from promoting a learner, if there is one.
    fn learner_symptom(&self, learner: MemberId) -> Option<Symptom> {
        if self.members.check_memory(learner).is_err() {
            return Some(Symptom::LearnerTooSmall { learner });
        }
        if self.members.awaits_operator(learner) || !self.network.table.is_reachable(learner, self.now) {
            return None;
        }
        let (member, health) =
            promotion_obstacle(learner, &self.core.configuration().voters, &self.network.table, self.now)?;
        Some(Symptom::PromotionBlocked { learner, member, health })
    }
}
