//! The wire format of the reports that members exchange after a failed integrity check.
//!
//! `call` carries the reports, and `integrity` acts on them. A member is *sound* if it has no open
//! finding, and its disk is neither full nor hung.

use std::collections::BTreeMap;

use raftkv_cluster::status::FindingKind;
use raftkv_cluster::{MemberId, quorum};
use raftkv_transport::MessageHeader;
use serde::{Deserialize, Serialize};

use crate::timer::Tick;

/// What a member knows about its own integrity. It is both the request and the response.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct IntegrityReport {
    pub member: MemberId,
    /// The sender's boot number and tick. The receiver uses them to detect reports that arrive out
    /// of order.
    pub sent_at: (u64, Tick),
    pub header: MessageHeader,
    pub voters: Vec<MemberId>,
    pub faults: Faults,
    /// The result of comparing the sender with each peer.
    pub comparisons: BTreeMap<MemberId, Comparison>,
    /// Asks the receiver to verify itself. The number increases with each new request.
    pub request: Option<u64>,
    /// For each member, the number of its last request for which the sender has verified itself.
    pub served: BTreeMap<MemberId, u64>,
    /// Whether the sender could not read its files in its last verification.
    #[serde(rename = "cannot_verify", default, skip_serializing_if = "std::ops::Not::not")]
    pub cannot_verify: bool,
}

impl IntegrityReport {
    /// Whether the sender has verified itself since a member's request.
    pub fn has_served(&self, member: MemberId, request: u64) -> bool {
        self.served.get(&member).is_some_and(|served| *served >= request)
    }

    fn is_sound(&self) -> bool {
        self.faults.is_empty() && !self.header.health.is_full && !self.header.health.is_hung
    }

    /// Whether the sender and the members that have agreed with it at `index` are a sound quorum.
    ///
    /// `reports` includes this report. `voters` are the voters according to the receiver.
    pub fn has_quorum(&self, index: u64, reports: &[&IntegrityReport], voters: &[MemberId]) -> bool {
        if !self.is_sound() {
            return false;
        }
        let mut group = Vec::new();
        for other in reports {
            let agrees = other.member == self.member || self.agrees_with(other, index);
            if agrees && other.is_sound() {
                group.push(other.member);
            }
        }
        // Different logs may list different voters, so the group must be a quorum in both lists.
        // Otherwise each side could outvote the other.
        is_quorum(&group, voters) && is_quorum(&group, &self.voters)
    }

    /// Whether the senders of both reports say that they agree, at `index` or later.
    fn agrees_with(&self, other: &IntegrityReport, index: u64) -> bool {
        let Some(ours) = self.comparisons.get(&other.member) else { return false };
        let Some(theirs) = other.comparisons.get(&self.member) else { return false };
        // An idle cluster may never reach `index`. It is then enough to agree at the last entry
        // that either member has applied.
        let needed = match self.applied().max(other.applied()) {
            Some(applied) => applied.min(index),
            None => index,
        };
        ours.agrees_at(needed) && theirs.difference.is_none()
    }

    /// Returns the sender's applied index, if the report has it.
    fn applied(&self) -> Option<u64> {
        self.header.hashes.map(|hashes| hashes.index)
    }
}

/// The open findings of one member, each with its details.
pub type Faults = BTreeMap<FindingKind, String>;

/// The result of comparing two members.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Comparison {
    /// The last index at which the members agreed, or the first index at which they differed.
    pub index: u64,
    /// [`FindingKind::Log`], [`FindingKind::State`], or `None` if they agree.
    pub difference: Option<FindingKind>,
}

impl Comparison {
    /// Whether the members have agreed at `index` or later.
    pub fn agrees_at(&self, index: u64) -> bool {
        self.difference.is_none() && self.index >= index
    }
}

/// Whether `group` includes a majority of `voters`.
pub fn is_quorum(group: &[MemberId], voters: &[MemberId]) -> bool {
    voters.iter().filter(|id| group.contains(id)).count() >= quorum(voters.len())
}

#[cfg(test)]
mod tests {
    use raftkv_transport::Hashes;

    use super::*;

    /// Returns the reports of members 2 and 3, which have agreed at entry 5.
    fn pair() -> [IntegrityReport; 2] {
        [(2, 3), (3, 2)].map(|(member, other)| IntegrityReport {
            member: MemberId(member),
            voters: vec![MemberId(1), MemberId(2), MemberId(3)],
            comparisons: [(MemberId(other), Comparison { index: 5, difference: None })].into(),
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
                assert!(
                    !reports[0].has_quorum(5, &reports.each_ref(), &[MemberId(1), MemberId(2), MemberId(3)]),
                    "{reports:?}"
                );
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
            two.header.hashes = Some(Hashes { index: applied, log: 0, state: 0, term: 0 });
            two.voters = (1..=their_voters).map(MemberId).collect();
            assert_eq!(
                two.has_quorum(index, &[&two, &three], &Vec::from_iter((1..=own_voters).map(MemberId))),
                expected,
                "{case:?}"
            );
        }
    }

    #[test]
    fn member_stuck_before_the_entry_has_no_quorum() {
        let [mut two, mut three] = pair();
        two.header.hashes = Some(Hashes { index: 5, log: 0, state: 0, term: 0 });
        three.header.hashes = Some(Hashes { index: 6, log: 0, state: 0, term: 0 });
        assert!(!two.has_quorum(6, &[&two, &three], &[MemberId(1), MemberId(2), MemberId(3)]));
    }
}
