//! The reports that all members exchange while something is wrong.
//!
//! Raft's messages only connect the leader with each follower. The reports also tell a member
//! whether the others agree with each other, and whether they are sound.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftkv_net::blocking;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::comparisons::Comparison;
use super::findings::Faults;
use crate::transport::{Header, Peers};

/// What a member knows about its own integrity. It is both the request and the response.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct IntegrityReport {
    pub member: u64,
    /// The sender's boot number and tick. Requests and responses can overtake each other.
    pub sent_at: (u64, u64),
    pub header: Header,
    pub voters: Vec<u64>,
    pub faults: Faults,
    /// How the sender compares with each peer.
    pub comparisons: BTreeMap<u64, Comparison>,
    /// Asks the receiver to verify itself. The number increases with each new request.
    pub request: Option<u64>,
    /// The last request of each member that the sender has served.
    pub served: BTreeMap<u64, u64>,
}

impl IntegrityReport {
    /// Whether the sender has verified itself since a member's request.
    pub fn has_served(&self, member: u64, request: u64) -> bool {
        self.served.get(&member).is_some_and(|served| *served >= request)
    }

    fn is_sound(&self) -> bool {
        self.faults.is_empty() && !self.header.health.is_full && !self.header.health.is_hung
    }

    /// Whether the sender and the members that have agreed with it at `index` are a sound quorum.
    /// `reports` includes the sender's.
    pub fn has_quorum(&self, index: u64, reports: &[&IntegrityReport], voters: &[u64]) -> bool {
        // An idle cluster may never apply that entry.
        let index = self.header.hashes.map_or(index, |hashes| hashes.index.min(index));
        let agrees = |other: &IntegrityReport| {
            self.comparisons.get(&other.member).is_some_and(|comparison| comparison.agrees_at(index))
                && other.comparisons.get(&self.member).is_some_and(|comparison| comparison.difference.is_none())
        };
        let group = reports.iter().filter(|other| other.is_sound() && (other.member == self.member || agrees(other)));
        let group: Vec<u64> = group.map(|report| report.member).collect();
        // Different logs may list different voters. Each side could otherwise outvote the other.
        self.is_sound() && is_quorum(&group, voters) && is_quorum(&group, &self.voters)
    }
}

pub fn is_quorum(group: &[u64], voters: &[u64]) -> bool {
    voters.iter().filter(|id| group.contains(id)).count() > voters.len() / 2
}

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
