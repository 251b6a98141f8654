//! The reports that all members exchange while something is wrong.
//!
//! Raft's messages only connect the leader with each follower. The reports also tell a member
//! whether the others agree with each other, and whether they are sound.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftkv_base::blocking;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::comparisons::{Comparison, is_quorum};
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
    /// Whether the sender's last attempt could not read its files.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cannot_verify: bool,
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
        let applied = |report: &IntegrityReport| report.header.hashes.map(|hashes| hashes.index);
        let agrees = |other: &IntegrityReport| {
            // An idle cluster may never apply that entry. If one of the two has, both must.
            let index = applied(self).max(applied(other)).map_or(index, |applied| applied.min(index));
            self.comparisons.get(&other.member).is_some_and(|comparison| comparison.agrees_at(index))
                && other.comparisons.get(&self.member).is_some_and(|comparison| comparison.difference.is_none())
        };
        let group = reports.iter().filter(|other| other.is_sound() && (other.member == self.member || agrees(other)));
        let group: Vec<u64> = group.map(|report| report.member).collect();
        // Different logs may list different voters. Each side could otherwise outvote the other.
        self.is_sound() && is_quorum(&group, voters) && is_quorum(&group, &self.voters)
    }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::FindingKind;
    use crate::transport::Hashes;

    /// Returns the reports of members 2 and 3, which have agreed at entry 5.
    fn pair() -> [IntegrityReport; 2] {
        [(2, 3), (3, 2)].map(|(member, other)| IntegrityReport {
            member,
            voters: vec![1, 2, 3],
            comparisons: [(other, Comparison { index: 5, difference: None })].into(),
            ..IntegrityReport::default()
        })
    }

    #[test]
    fn quorum_needs_sound_members_that_agree() {
        let flaws: [fn(&mut IntegrityReport); 5] = [
            |report| report.header.health.is_full = true,
            |report| report.header.health.is_hung = true,
            |report| report.faults = [(FindingKind::File, String::new())].into(),
            |report| report.comparisons.clear(),
            |report| report.comparisons.values_mut().for_each(|result| result.difference = Some(FindingKind::State)),
        ];
        for flaw in flaws {
            for flawed in 0..2 {
                let mut reports = pair();
                flaw(&mut reports[flawed]);
                assert!(!reports[0].has_quorum(5, &reports.each_ref(), &[1, 2, 3]), "{reports:?}");
            }
        }
    }

    #[test]
    fn quorum_holds_at_the_entry_in_both_memberships() {
        for case in
            [(5, 9, 3, 3, true), (6, 9, 3, 3, false), (6, 5, 3, 3, true), (5, 9, 4, 3, false), (5, 9, 3, 4, false)]
        {
            let (index, applied, own_voters, their_voters, expected) = case;
            let [mut two, three] = pair();
            two.header.hashes = Some(Hashes { index: applied, log: 0, state: 0 });
            two.voters = (1..=their_voters).collect();
            assert_eq!(two.has_quorum(index, &[&two, &three], &Vec::from_iter(1..=own_voters)), expected, "{case:?}");
        }
    }

    #[test]
    fn member_stuck_before_the_entry_has_no_quorum() {
        let [mut two, mut three] = pair();
        two.header.hashes = Some(Hashes { index: 5, log: 0, state: 0 });
        three.header.hashes = Some(Hashes { index: 6, log: 0, state: 0 });
        assert!(!two.has_quorum(6, &[&two, &three], &[1, 2, 3]));
    }

    #[test]
    fn overtaken_or_old_report_does_not_count() {
        let mut reports = Reports::default();
        for (now, sent_at, is_new) in [(1, (1, 8), true), (2, (1, 7), false), (3, (2, 0), true), (4, (1, 9), false)] {
            assert_eq!(reports.insert(&IntegrityReport { sent_at, ..IntegrityReport::default() }, now), is_new);
        }
        assert_eq!([3, 4].map(|tick| reports.since(tick).len()), [1, 0]);
    }
}
