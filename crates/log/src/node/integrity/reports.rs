//! The reports that all members exchange while something is wrong.
//!
//! Raft's messages only connect the leader with each follower. The reports also tell a member
//! whether the others agree with each other, and whether they are sound.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftkv_base::blocking;
use tokio::task::JoinSet;

use crate::node::integrity_report::IntegrityReport;
use crate::transport::Peers;

/// The last report of each peer, and the calls that ask for the next ones.
#[derive(Default)]
pub struct Reports {
    /// Each report, with the tick of its arrival.
    received: BTreeMap<u64, (IntegrityReport, u64)>,
    calls: JoinSet<(u64, Option<IntegrityReport>)>,
    called: BTreeSet<u64>,
}

impl Reports {
    /// Sends a call to a peer, unless the last one is still open.
    pub fn call(&mut self, peer: u64, call: &Bytes, peers: &dyn Peers) {
        if self.called.insert(peer) {
            let response = peers.call(peer, call.clone());
            let decode = |body: Bytes| serde_json::from_slice(&body).ok();
            // A peer that does not respond has no say.
            self.calls.spawn(async move { (peer, response.await.ok().and_then(decode)) });
        }
    }

    /// Returns the responses that have arrived.
    pub fn take_responses(&mut self) -> Vec<IntegrityReport> {
        let mut responses = Vec::new();
        while let Some((peer, response)) = self.calls.try_join_next().and_then(blocking::outcome) {
            self.called.remove(&peer);
            responses.extend(response);
        }
        responses
    }

    /// Stores a report. Returns false if it is out of date.
    pub fn insert(&mut self, report: &IntegrityReport, now: u64) -> bool {
        let is_new = self.received.get(&report.member).is_none_or(|(known, _)| known.sent_at <= report.sent_at);
        if is_new {
            self.received.insert(report.member, (report.clone(), now));
        }
        is_new
    }

    /// Returns the reports that have arrived at this tick or later.
    pub fn since(&self, tick: u64) -> Vec<&IntegrityReport> {
        self.received.values().filter(|(_, arrival)| *arrival >= tick).map(|(report, _)| report).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overtaken_or_old_report_does_not_count() {
        let mut reports = Reports::default();
        for (now, sent_at, is_new) in [(1, (1, 8), true), (2, (1, 7), false), (3, (2, 0), true), (4, (1, 9), false)] {
            assert_eq!(reports.insert(&IntegrityReport { sent_at, ..IntegrityReport::default() }, now), is_new);
        }
        assert_eq!([3, 4].map(|tick| reports.since(tick).len()), [1, 0]);
    }
}
