//! Exchanges integrity reports with all members while a finding or a verification request is open.
//!
//! Raft's messages only connect the leader with each follower. The reports also tell a member
//! whether the others agree with each other, and whether they have faults themselves.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftkv_base::blocking;
use raftkv_cluster::MemberId;
use raftkv_transport::Peers;
use tokio::task::JoinSet;

use crate::formats::integrity_report::IntegrityReport;
use crate::timer::Tick;

/// The last report of each peer, and the calls that ask for the next ones.
#[derive(Default)]
pub struct Reports {
    received: BTreeMap<MemberId, ReceivedReport>,
    calls: JoinSet<ReportResponse>,
    /// The peers with a call in `calls`.
    called: BTreeSet<MemberId>,
}

struct ReceivedReport {
    report: IntegrityReport,
    /// The tick at which the report arrived.
    arrived_at: Tick,
}

struct ReportResponse {
    peer: MemberId,
    /// `None` if the call has failed or the response is unreadable. A later tick calls again.
    report: Option<IntegrityReport>,
}

impl Reports {
    /// Sends a call to a peer, unless the previous call is still open.
    pub fn call(&mut self, peer: MemberId, call: &Bytes, peers: &dyn Peers) {
        if self.called.contains(&peer) {
            return;
        }
        self.called.insert(peer);
        let response = peers.call(peer, call.clone());
        self.calls.spawn(async move {
            let report = match response.await {
                Ok(body) => serde_json::from_slice(&body).ok(),
                Err(_) => None,
            };
            ReportResponse { peer, report }
        });
    }

    /// Returns the responses that have arrived.
    pub fn take_responses(&mut self) -> Vec<IntegrityReport> {
        let mut responses = Vec::new();
        while let Some(ReportResponse { peer, report }) = self.calls.try_join_next().and_then(blocking::outcome) {
            self.called.remove(&peer);
            responses.extend(report);
        }
        responses
    }

    /// Stores a report. Returns false if it is out of date.
    pub fn insert(&mut self, report: &IntegrityReport, now: Tick) -> bool {
        let is_new = self.received.get(&report.member).is_none_or(|known| known.report.sent_at <= report.sent_at);
        if is_new {
            self.received.insert(report.member, ReceivedReport { report: report.clone(), arrived_at: now });
        }
        is_new
    }

    /// Returns the reports that have arrived at this tick or later.
    pub fn since(&self, tick: Tick) -> Vec<&IntegrityReport> {
        let recent = self.received.values().filter(|received| received.arrived_at >= tick);
        recent.map(|received| &received.report).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overtaken_or_old_report_does_not_count() {
        let mut reports = Reports::default();
        for (now, (boot, tick), is_new) in
            [(1, (1, 8), true), (2, (1, 7), false), (3, (2, 0), true), (4, (1, 9), false)]
        {
            let report = IntegrityReport { sent_at: (boot, Tick(tick)), ..IntegrityReport::default() };
            assert_eq!(reports.insert(&report, Tick(now)), is_new);
        }
        assert_eq!([3, 4].map(|tick| reports.since(Tick(tick)).len()), [1, 0]);
    }
}
