//! Collects the reports from which a member computes the *verdict*: its summary of the cluster's
//! health for the operator.
//!
//! Each member reports what only it can know, such as a failed snapshot. The leader adds the health
//! of all members. The node only observes symptoms, and leaves the advice to the service.

use std::collections::BTreeMap;
use std::time::Duration;

use raftkv_cluster::health::{ConnectionError, HealthReport, HealthReports, Symptom};
use raftkv_cluster::status::{CLOCK_DRIFT_SECONDS_MAX, MemberHealth, PeerStatus};
use raftkv_cluster::{MemberId, format_urls};
use tokio::sync::oneshot;

use crate::Node;
use crate::formats::call::{Call, ask_members};
use crate::reconfiguration::changes::promotion_obstacle;

/// How long to wait for the reports. A member that does not respond is left out.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a timed-out write is reported, in request timeouts. A later successful write ends that
/// early.
const FAILURE_WINDOW_TIMEOUTS: u64 = 2;

/// A disk counts as too small after this many measurements in a row. A single one can miss the
/// space of a file that is being deleted.
const SHORTFALLS_MIN: u64 = 3;

impl<A: Send + 'static> Node<A> {
    /// Asks all connected members for their reports.
    pub(crate) fn find_health_reports(&self, reply: oneshot::Sender<HealthReports>) {
        let own = HealthReports::from([(self.settings.id, self.health_report())]);
        ask_members(&*self.peers, &Call::Health, self.settings.status_timeout(REPORT_TIMEOUT), own, reply);
    }

    pub(crate) fn health_report(&self) -> HealthReport {
        let core = self.core.status();
        HealthReport {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            role: self.core.role(),
            term: core.term,
            leader: core.leader,
            applied: self.commits.applied(),
            // The peer table lists a disk as hung when other members are faster, so it misses the
            // case in which all disks hang.
            health: if self.hung_disk.hangs() {
                MemberHealth::HungDisk
            } else {
                self.peer_table.health(core.id, self.now)
            },
            writes_fail: self.integrity.has_diverged()
                || self.hung_service.hangs()
                || self.are_writes_timing_out()
                || self.backlog.is_overdue(&self.core),
            lags: self.lags(),
            connection_errors: self.connection_errors(),
            problems: self.advisor.problems(self.symptoms()),
            delays: Some(self.usage.delays.lock().clone()),
        }
    }

    fn are_writes_timing_out(&self) -> bool {
        self.proposals.timed_out_at.is_some_and(|tick| self.now - tick <= FAILURE_WINDOW_TIMEOUTS * self.request_ticks)
    }

    fn connection_errors(&self) -> BTreeMap<MemberId, ConnectionError> {
        let mut errors = BTreeMap::new();
        for peer in self.peers.status().into_iter().filter(|peer| !peer.stream_in) {
            let message = peer.last_error.unwrap_or_else(|| "not connected yet".to_owned());
            errors.insert(peer.id, ConnectionError { message, is_rejection: peer.is_rejected });
        }
        errors
    }

    fn symptoms(&self) -> Vec<Symptom> {
        let mut symptoms = Vec::new();
        if self.hung_service.hangs() {
            symptoms.push(Symptom::ServiceHung);
        }
        if self.backlog.is_overdue(&self.core) {
            let waiting_bytes = self.core.log_memory_bytes_after(self.core.commit_index());
            symptoms.push(Symptom::CommitsOverdue { waiting_bytes });
        } else if self.are_writes_timing_out() && self.election.leader().is_some() {
            // Without a leader, the verdict has a better explanation.
            symptoms.push(Symptom::WriteTimedOut);
        }
        symptoms.extend(self.snapshotter.local.error.clone().map(Symptom::SnapshotFailed));
        symptoms.extend(self.wal.spare_error().map(|error| Symptom::SegmentFailed { error }));
        let disk = *self.usage.disk.lock();
        if disk.shortfalls >= SHORTFALLS_MIN && !self.wal.is_full() {
            symptoms.push(Symptom::DiskLow(disk));
        }
        symptoms.extend(clock_skew(&self.peers.status()).map(|seconds| Symptom::ClockSkewed { seconds }));
        // A change of this member's peer URLs begins at startup, and needs a leader to commit it.
        if let Some(own) = self.members.pending_move()
            && self.now.ticks_since_start() > self.request_ticks
            && self.election.leader().is_some()
        {
            symptoms.push(Symptom::MoveOverdue { urls: format_urls(&own.urls) });
        }
        if let Some(error) = self.integrity.verifier.error.clone() {
            symptoms.push(Symptom::VerificationFailed { error });
        }
        symptoms.extend(self.foreign_members.first().cloned().map(Symptom::ForeignMember));
        let open_findings = self.integrity.findings.open_after(self.now).into_iter().filter(|finding| finding.is_open);
        symptoms.extend(open_findings.map(Symptom::OpenFinding));
        if self.core.is_leader() {
            symptoms.extend(self.core.configuration().learners.iter().filter_map(|id| self.learner_symptom(*id)));
        }
        symptoms
    }

    /// Returns what keeps this leader from promoting a learner that should vote.
    fn learner_symptom(&self, learner: MemberId) -> Option<Symptom> {
        if self.members.check_memory(learner).is_err() {
            return Some(Symptom::LearnerTooSmall { learner });
        }
        if self.members.awaits_operator(learner) || !self.peer_table.is_reachable(learner, self.now) {
            return None;
        }
        let (member, health) =
            promotion_obstacle(learner, &self.core.configuration().voters, &self.peer_table, self.now)?;
        Some(Symptom::PromotionBlocked { learner, member, health })
    }
}

/// Returns by how many seconds this member's clock differs from those of most connected peers, if
/// that is too much.
fn clock_skew(peers: &[PeerStatus]) -> Option<f64> {
    // The peer may have read its clock at any moment of the round trip, so subtract that
    // uncertainty.
    let proven_drift = |peer: &PeerStatus| Some(peer.clock_drift_seconds?.abs() - peer.round_trip_seconds? / 2.0);
    let mut drifts = Vec::from_iter(peers.iter().filter(|peer| peer.stream_in).filter_map(proven_drift));
    drifts.sort_by(|one, other| other.total_cmp(one));
    drifts.get(drifts.len() / 2).copied().filter(|seconds| *seconds > CLOCK_DRIFT_SECONDS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_is_skewed_if_most_peers_disagree() {
        for (drifts, round_trip, expected) in [
            (&[][..], 0.0, None),
            (&[0.0, 5.0], 0.0, None),
            (&[-5.0, -6.0], 0.0, Some(5.0)),
            (&[0.0, 5.0, 5.0, 5.0], 0.0, Some(5.0)),
            (&[2.0, 2.0], 4.0, None),
        ] {
            let peer = |drift: &f64| PeerStatus {
                id: MemberId(2),
                urls: Vec::new(),
                stream_in: true,
                stream_out: true,
                round_trip_seconds: Some(round_trip),
                round_trip_count: 1,
                clock_drift_seconds: Some(*drift),
                queued_messages: 0,
                queued_bytes: 0,
                snapshot: None,
                last_error: None,
                is_rejected: false,
                secrets: Vec::new(),
            };
            assert_eq!(clock_skew(&Vec::from_iter(drifts.iter().map(peer))), expected, "{drifts:?}");
        }
    }
}
