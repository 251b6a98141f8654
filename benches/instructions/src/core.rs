//! The work of a leader's raft core: it proposes writes, hands out entries and messages, and
//! commits the entries when they are durable and acknowledged. The followers are simulated: they
//! accept every message immediately.

use bytes::Bytes;
use raft::eraftpb::{HardState, Message, MessageType, SnapshotMetadata};
use raftkv_channels::{Payload, RequestId};
use raftkv_cluster::{BOOTSTRAP, LogPosition, MemberId};
use raftkv_node::core::{Core, Effects, MemoryLog, Start};

use super::{COMPACT_EVERY, Run, command, request};

const ID: u64 = 1;

/// Proposes `count` writes at once to the leader of a cluster with `voters` voters.
pub fn lead(voters: u64, count: u64) -> Run {
    let mut leader = Leader::elected(voters);
    let command = command(0, 1);
    Box::new(move || assert_eq!(leader.write(count, &command), count, "all writes are committed"))
}

struct Leader {
    core: Core,
    /// Reused by every call of `write`.
    proposals: Vec<(RequestId, Bytes)>,
    proposed: u64,
    /// The index up to which the log is compacted.
    compacted: u64,
}

impl Leader {
    fn elected(voters: u64) -> Self {
        let voters: Vec<u64> = (ID..ID + voters).collect();
        let core = Core::new(Start {
            id: MemberId(ID),
            log: MemoryLog::new(BOOTSTRAP, Vec::new()),
            applied: snapshot(BOOTSTRAP, &voters),
            hard_state: HardState::default(),
            election_ticks: 10,
            seed: 1,
            message_bytes_max: 1 << 20,
        });
        let mut leader = Leader { core, proposals: Vec::new(), proposed: 0, compacted: BOOTSTRAP.index };
        leader.core.campaign();
        leader.run_until_idle();
        assert!(leader.core.is_leader(), "all voters accept the candidate");
        leader
    }

    /// Proposes `count` writes. Returns how many were committed.
    fn write(&mut self, count: u64, command: &Bytes) -> u64 {
        self.proposals.clear();
        self.proposals.extend((self.proposed + 1..=self.proposed + count).map(|n| (request(n), command.clone())));
        self.proposed += count;
        self.core.propose(Payload::pack(Default::default(), &self.proposals)).expect("this member is the leader");
        let committed = self.run_until_idle();
        let position = self.core.status();
        if position.commit - self.compacted >= COMPACT_EVERY {
            self.compacted = position.commit;
            self.core.shrink(position.commit, 8 << 10);
            self.core.compact(position.commit);
        }
        committed
    }

    /// Runs the core until it has no more work. Returns how many writes were committed.
    fn run_until_idle(&mut self) -> u64 {
        let mut count = 0;
        loop {
            let Effects { messages, disk_writes, committed, .. } = self.core.handle_ready();
            if messages.is_empty() && disk_writes.is_empty() && committed.is_empty() {
                return count;
            }
            count += committed.iter().map(|entry| Payload::count_in(&entry.context) as u64).sum::<u64>();
            if let Some(last) = disk_writes.last() {
                self.core.persisted(last.number);
            }
            messages.iter().filter_map(accept).for_each(|message| self.core.step(message));
        }
    }
}

fn snapshot(LogPosition { term, index }: LogPosition, voters: &[u64]) -> SnapshotMetadata {
    let mut snapshot = SnapshotMetadata { index, term, ..SnapshotMetadata::default() };
    snapshot.set_conf_state((voters.to_vec(), Vec::new()).into());
    snapshot
}

/// Returns the response of a voter that accepts the message.
fn accept(message: &Message) -> Option<Message> {
    let kind = match message.get_msg_type() {
        MessageType::MsgRequestPreVote => MessageType::MsgRequestPreVoteResponse,
        MessageType::MsgRequestVote => MessageType::MsgRequestVoteResponse,
        MessageType::MsgAppend => MessageType::MsgAppendResponse,
        _ => return None,
    };
    let index = message.index + message.entries.len() as u64;
    let mut response = Message { from: message.to, to: message.from, term: message.term, index, ..Message::default() };
    response.set_msg_type(kind);
    Some(response)
}
