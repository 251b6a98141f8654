//! Compares this member's log and state with each peer's.
//!
//! Raft assumes that two entries with the same index and term are equal. After a rollback, a
//! cluster can use a term twice, so this module also compares the hashes of the logs.

use std::collections::BTreeMap;
use std::sync::Arc;

use raft::eraftpb::{Message, MessageType};
use serde::{Deserialize, Serialize};

use crate::node::core::Core;
use crate::node::memory_log::extend_hash;
use crate::state_checks::StateChecks;
use crate::status::FindingKind;
use crate::transport::{Hashes, Header};

/// The result of comparing two members.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Comparison {
    /// The last index at which they have agreed, or the first one at which they have not.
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

/// How a peer differs from this member.
#[derive(Debug, Clone, Copy)]
pub struct Difference {
    pub peer: u64,
    pub kind: FindingKind,
    pub index: u64,
    /// The tick at which it was found.
    pub since: u64,
}

/// The last comparison with each peer.
pub struct Comparisons {
    checks: Arc<StateChecks>,
    /// Each result, with the tick at which it was recorded.
    peers: BTreeMap<u64, (Comparison, u64)>,
}

impl Comparisons {
    pub fn new(checks: Arc<StateChecks>) -> Self {
        Comparisons { checks, peers: BTreeMap::new() }
    }

    /// Returns this member's hashes, if it has applied the entry at `index` recently enough.
    pub fn hashes_at(&self, index: u64, core: &Core) -> Option<Hashes> {
        Some(Hashes { index, log: core.log_hash(index)?, state: self.checks.hash_at(index)? })
    }

    /// Compares a peer's hashes, unless it is ahead. The peer then compares this member's.
    pub fn compare(&mut self, peer: u64, header: &Header, core: &Core, now: u64) {
        let Some(Hashes { index, log, state }) = header.hashes else { return };
        let status = core.status();
        // A leader has every entry that was committed up to its term (Raft paper, §5.4).
        let is_complete = core.is_leader() && header.term <= status.term;
        let difference = match core.log_hash(index) {
            None if is_complete && index > status.last => Some(FindingKind::Log),
            Some(own) if own != log && (is_complete || index <= status.commit) => Some(FindingKind::Log),
            Some(_) => match self.checks.hash_at(index) {
                Some(own) => (own != state).then_some(FindingKind::State),
                None => return,
            },
            None => return,
        };
        self.record(peer, Comparison { index: index.min(status.last + 1), difference }, now);
    }

    /// Checks the part of an append that overlaps the log. `hash` is that of the leader's log before
    /// the entries.
    pub fn compare_append(&mut self, append: &Message, mut hash: u64, core: &Core, now: u64) {
        let status = core.status();
        if append.get_msg_type() != MessageType::MsgAppend || append.term < status.term {
            return;
        }
        let (mut index, mut term) = (append.index, append.log_term);
        let mut overlapping = append.entries.iter().take_while(|entry| entry.index <= status.last);
        // Raft replaces only an entry that is not committed and has another term.
        let stays = |index, term| index <= status.commit || core.term_at(index) == Some(term);
        while core.log_hash(index).is_none_or(|own| own == hash) || !stays(index, term) {
            let Some(entry) = overlapping.next() else { return };
            (index, term, hash) = (entry.index, entry.term, extend_hash(hash, entry));
        }
        self.record(append.from, Comparison { index, difference: Some(FindingKind::Log) }, now);
    }

    /// Takes over the peer's own result if it is newer. Often only one of the two can compare.
    pub fn adopt(&mut self, peer: u64, theirs: Comparison, now: u64) {
        if self.peers.get(&peer).is_none_or(|(own, _)| own.index < theirs.index) {
            self.record(peer, theirs, now);
        }
    }

    fn record(&mut self, peer: u64, new: Comparison, now: u64) {
        let (known, since) = self.peers.entry(peer).or_insert((new, now));
        let is_news = match new.difference {
            None => new.index >= known.index,
            Some(_) => known.difference != new.difference && known.difference != Some(FindingKind::Log),
        };
        if is_news {
            (*known, *since) = (new, now);
        }
    }

    /// Forgets the peers that have restarted or left.
    pub fn forget(&mut self, is_gone: impl Fn(u64) -> bool) {
        self.peers.retain(|peer, _| !is_gone(*peer));
    }

    pub fn results(&self) -> BTreeMap<u64, Comparison> {
        self.peers.iter().map(|(peer, (comparison, _))| (*peer, *comparison)).collect()
    }

    pub fn difference(&self, peer: u64) -> Option<Difference> {
        let (Comparison { index, difference }, since) = *self.peers.get(&peer)?;
        Some(Difference { peer, kind: difference?, index, since })
    }

    pub fn differences(&self) -> impl Iterator<Item = Difference> {
        self.peers.keys().filter_map(|peer| self.difference(*peer))
    }
}
