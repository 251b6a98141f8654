//! Compares this member's log and state with each peer's, and remembers the results.
//!
//! Each message header has the sender's log hash and state hash at its applied index. A mismatch is
//! a *difference*. It does not show which of the two members is wrong: a quorum decides that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raft::eraftpb::{Message, MessageType};
use raftkv_channels::state_checks::StateChecks;
use raftkv_cluster::MemberId;
use raftkv_cluster::status::FindingKind;
use raftkv_transport::{Hashes, MessageHeader};
use raftkv_wal::snapshot::Meta;

use super::log_comparison::{LogComparison, PeerEntry, compare_logs, continues_log, term_hash};
use crate::core::Core;
use crate::core::log_hash::extend_hash;
use crate::formats::integrity_report::{Comparison, is_quorum};
use crate::timer::Tick;

/// How a peer differs from this member.
#[derive(Debug, Clone, Copy)]
pub struct PeerDifference {
    pub peer: MemberId,
    pub kind: FindingKind,
    pub index: u64,
    /// The tick at which the difference was found.
    pub since: Tick,
    /// Whether a quorum has since agreed with this member.
    pub is_peer_at_fault: bool,
}

/// The last comparison with each peer.
pub struct Comparisons {
    checks: Arc<StateChecks>,
    peers: BTreeMap<MemberId, Recorded>,
    /// The peers that differ from this member at an index at which a quorum has agreed with this
    /// member. The set is stored because it cannot be recomputed later: the comparison with a
    /// member of that quorum is forgotten when that member restarts.
    at_fault: BTreeSet<MemberId>,
}

#[derive(Clone, Copy)]
struct Recorded {
    comparison: Comparison,
    /// The tick at which the comparison was recorded.
    since: Tick,
}

impl Comparisons {
    pub fn new(checks: Arc<StateChecks>) -> Self {
        Comparisons { checks, peers: BTreeMap::new(), at_fault: BTreeSet::new() }
    }

    /// Returns this member's hashes, if it has applied the entry at `index` recently enough.
    pub fn hashes_at(&self, index: u64, core: &Core) -> Option<Hashes> {
        let term = term_hash(core.term_hashes(), index);
        Some(Hashes { index, log: core.log_hash(index)?, state: self.checks.hash_at(index)?, term })
    }

    /// Compares the hashes at a peer's applied index. If this member has not applied that entry
    /// yet, the peer does the comparison instead, at this member's applied index.
    pub fn compare(&mut self, peer: MemberId, header: &MessageHeader, core: &Core, now: Tick) {
        let Some(Hashes { index, log, state, term }) = header.hashes else { return };
        let status = core.status();
        // A leader has every entry that was committed up to its term (Raft paper, section 5.4).
        let is_complete = core.is_leader() && header.term <= status.term;
        let must_match_through = if is_complete { u64::MAX } else { status.commit };

        let applied = PeerEntry { index, term: None, log_hash: log, term_hash: Some(term) };
        let difference = match compare_logs(core, applied, must_match_through) {
            LogComparison::Inconclusive => return,
            LogComparison::Contradictory => Some(FindingKind::Log),
            LogComparison::Equal => {
                let Some(own_state) = self.checks.hash_at(index) else { return };
                if own_state == state { None } else { Some(FindingKind::State) }
            }
        };
        // If the peer's entry is beyond this log, the logs differ at the first missing entry.
        self.record(peer, Comparison { index: index.min(status.last + 1), difference }, now);
    }

    /// Compares the part of an append that overlaps this member's log. `hash` is the leader's log
    /// hash just before the appended entries.
    pub fn compare_append(&mut self, append: &Message, hash: u64, core: &Core, now: Tick) {
        let status = core.status();
        if append.get_msg_type() != MessageType::MsgAppend || append.term < status.term {
            return;
        }

        let mut theirs =
            PeerEntry { index: append.index, term: Some(append.log_term), log_hash: hash, term_hash: None };
        let mut overlapping = append.entries.iter().take_while(|entry| entry.index <= status.last);
        while compare_logs(core, theirs, status.commit) != LogComparison::Contradictory {
            let Some(entry) = overlapping.next() else { return };
            let log_hash = extend_hash(theirs.log_hash, entry);
            theirs = PeerEntry { index: entry.index, term: Some(entry.term), log_hash, term_hash: None };
        }
        self.record(MemberId(append.from), Comparison { index: theirs.index, difference: Some(FindingKind::Log) }, now);
    }

    /// Checks that a peer's snapshot includes the entries that this member has published.
    pub fn compare_snapshot(&mut self, peer: MemberId, snapshot: &Meta, published: u64, core: &Core, now: Tick) {
        if !continues_log(core, published, snapshot) {
            self.record(peer, Comparison { index: published, difference: Some(FindingKind::Log) }, now);
        }
    }

    /// Adopts the peer's comparison result if it is for a later entry than this member's result.
    /// Often only the member that is ahead has the hashes to compare.
    pub fn adopt(&mut self, peer: MemberId, theirs: Comparison, now: Tick) {
        if self.peers.get(&peer).is_none_or(|own| own.comparison.index < theirs.index) {
            self.record(peer, theirs, now);
        }
    }

    fn record(&mut self, peer: MemberId, new: Comparison, now: Tick) {
        let recorded = Recorded { comparison: new, since: now };
        let stored = self.peers.entry(peer).or_insert(recorded);
        let known = stored.comparison;
        let replaces_known = match new.difference {
            // An agreement at an earlier entry says nothing new.
            None => new.index >= known.index,
            // Keep the first difference of each kind. A log difference is never replaced by a state
            // difference, because different logs also explain different states.
            Some(_) => known.difference != new.difference && known.difference != Some(FindingKind::Log),
        };
        if replaces_known {
            *stored = recorded;
        }
    }

    /// Records a difference as the peer's fault once a quorum has this member's hashes at that
    /// index.
    pub fn find_peers_at_fault(&mut self, core: &Core) {
        let mut at_fault = BTreeSet::new();
        for difference in self.differences() {
            // The difference may be at an entry that this member has not applied. Agreement at its
            // applied index is then enough.
            let index = difference.index.min(self.checks.applied());
            if difference.is_peer_at_fault || self.quorum_agrees_at(index, core) {
                at_fault.insert(difference.peer);
            }
        }
        self.at_fault = at_fault;
    }

    fn quorum_agrees_at(&self, index: u64, core: &Core) -> bool {
        let mut agreeing = vec![core.status().id];
        agreeing.extend(self.peers.keys().filter(|peer| self.agrees_at(**peer, index)));
        is_quorum(&agreeing, &core.configuration().voters)
    }

    /// Forgets the peers that have restarted or left.
    pub fn forget(&mut self, is_gone: impl Fn(MemberId) -> bool) {
        self.peers.retain(|peer, _| !is_gone(*peer));
    }

    pub fn results(&self) -> BTreeMap<MemberId, Comparison> {
        self.peers.iter().map(|(peer, recorded)| (*peer, recorded.comparison)).collect()
    }

    /// Whether a peer has agreed with this member at `index` or later.
    pub fn agrees_at(&self, peer: MemberId, index: u64) -> bool {
        self.peers.get(&peer).is_some_and(|recorded| recorded.comparison.agrees_at(index))
    }

    pub fn difference(&self, peer: MemberId) -> Option<PeerDifference> {
        let Recorded { comparison, since } = *self.peers.get(&peer)?;
        let kind = comparison.difference?;
        Some(PeerDifference {
            peer,
            kind,
            index: comparison.index,
            since,
            is_peer_at_fault: self.at_fault.contains(&peer),
        })
    }

    pub fn differences(&self) -> impl Iterator<Item = PeerDifference> {
        self.peers.keys().filter_map(|peer| self.difference(*peer))
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Entry;
    use raftkv_cluster::status::FindingKind::{Log, State};

    use super::*;
    use crate::fixtures::{new_core, settle};

    fn entry(index: u64, term: u64, data: &'static str) -> Entry {
        Entry { index, term, data: data.into(), ..Entry::default() }
    }

    fn append(term: u64, index: u64, log_term: u64, entries: Vec<Entry>) -> Message {
        let msg_type = MessageType::MsgAppend;
        let entries = entries.into();
        Message { msg_type, from: 2, to: 1, term, index, log_term, entries, commit: 3, ..Message::default() }
    }

    /// Returns a follower in term 2. It has the entries 2 to 4, and has committed entry 3.
    fn follower() -> Core {
        let mut core = new_core(&[1, 2, 3], &[]);
        core.step(append(2, 1, 1, (2..=4).map(|index| entry(index, 2, "a")).collect()));
        settle(&mut core, &[]);
        core
    }

    /// The member has applied entry 2, which gave the state hash 20.
    fn comparisons() -> Comparisons {
        let checks = Arc::<StateChecks>::default();
        checks.record(2, 20);
        Comparisons::new(checks)
    }

    fn result(comparisons: &Comparisons) -> Option<(u64, Option<FindingKind>)> {
        comparisons.results().get(&MemberId(2)).map(|result| (result.index, result.difference))
    }

    #[test]
    fn hashes_are_compared_where_the_log_is_final() {
        let follower = follower();
        let mut leader = new_core(&[1, 2, 3], &[]);
        leader.campaign();
        settle(&mut leader, &[2, 3]);
        for (case, core, term, index, has_other_log, state, expected) in [
            ("equal", &follower, 2, 2, false, 20, Some((2, None))),
            ("other state", &follower, 2, 2, false, 21, Some((2, Some(State)))),
            ("other log", &follower, 2, 2, true, 21, Some((2, Some(Log)))),
            ("not applied", &follower, 2, 3, false, 30, None),
            ("committed", &follower, 2, 3, true, 30, Some((3, Some(Log)))),
            ("not committed", &follower, 2, 4, true, 40, None),
            ("ahead of a follower", &follower, 2, 9, false, 90, None),
            ("ahead of the leader", &leader, 2, 9, false, 90, Some((3, Some(Log)))),
            ("ahead of a deposed leader", &leader, 3, 9, false, 90, None),
        ] {
            let log = core.log_hash(index).unwrap_or(0) ^ u64::from(has_other_log);
            let header =
                MessageHeader { term, hashes: Some(Hashes { index, log, state, term: 0 }), ..MessageHeader::default() };
            let mut comparisons = comparisons();
            comparisons.compare(MemberId(2), &header, core, Tick(0));
            assert_eq!(result(&comparisons), expected, "{case}");
        }
    }

    #[test]
    fn compacted_entry_is_compared_by_its_term_hash() {
        let mut core = follower();
        (2..=3).for_each(|index| core.record_term_hash(&entry(index, 2, "a")));
        let term = core.log_hash(2).unwrap();
        core.shrink(3, 0);
        for (index, term, expected) in [(2, term, None), (2, term ^ 1, Some((2, Some(Log)))), (1, 0, None)] {
            let header =
                MessageHeader { hashes: Some(Hashes { index, log: 0, state: 0, term }), ..MessageHeader::default() };
            let mut comparisons = comparisons();
            comparisons.compare(MemberId(2), &header, &core, Tick(0));
            assert_eq!(result(&comparisons), expected, "entry {index}");
        }
    }

    #[test]
    fn append_contradicts_only_entries_that_stay() {
        let core = follower();
        for (case, append, has_other_log, expected) in [
            ("repeats", append(2, 3, 2, vec![entry(4, 2, "a"), entry(5, 2, "b")]), false, None),
            ("replaces an uncommitted entry", append(3, 3, 2, vec![entry(4, 3, "b")]), false, None),
            ("replaces a committed entry", append(3, 2, 2, vec![entry(3, 3, "b")]), false, Some(3)),
            ("reuses a term", append(2, 2, 2, vec![entry(3, 2, "a"), entry(4, 2, "b")]), false, Some(4)),
            ("continues another log", append(2, 4, 2, vec![]), true, Some(4)),
            ("probes an uncommitted entry", append(3, 4, 3, vec![]), true, None),
            ("leaves a gap", append(2, 9, 2, vec![]), true, None),
            ("is from a deposed leader", append(1, 2, 1, vec![]), true, None),
        ] {
            let hash = core.log_hash(append.index).unwrap_or(0) ^ u64::from(has_other_log);
            let mut comparisons = comparisons();
            comparisons.compare_append(&append, hash, &core, Tick(0));
            assert_eq!(result(&comparisons), expected.map(|index| (index, Some(Log))), "{case}");
        }
    }

    #[test]
    fn difference_lasts_until_a_later_agreement() {
        let mut comparisons = comparisons();
        for (index, difference, expected) in [
            (5, Some(State), (5, Some(State))),
            (4, None, (5, Some(State))),
            (6, Some(State), (5, Some(State))),
            (7, Some(Log), (7, Some(Log))),
            (8, Some(State), (7, Some(Log))),
            (7, None, (7, None)),
        ] {
            comparisons.record(MemberId(2), Comparison { index, difference }, Tick(0));
            assert_eq!(result(&comparisons), Some(expected));
        }
        for (index, is_adopted) in [(7, false), (8, true)] {
            comparisons.adopt(MemberId(2), Comparison { index, difference: Some(Log) }, Tick(0));
            assert_eq!(comparisons.difference(MemberId(2)).is_some(), is_adopted);
        }
    }
}
