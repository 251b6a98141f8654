//! Tests of the core, alone and in a cluster with an unreliable network, slow disks and power cuts.

mod flow_control;
mod follower;
mod interventions;
mod shortcuts;
mod upstream;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType};
use raftkv_channels::RequestId;
use raftkv_cluster::BOOTSTRAP;
use raftkv_wal::Append;

use super::*;
use crate::fixtures::{new_core, settle};
use crate::network::validate::validate;
use crate::timer::Tick;

/// Returns the synthetic snapshot that every initial member starts from.
pub fn bootstrap(voters: &[u64], learners: &[u64]) -> SnapshotMetadata {
    let mut snapshot = SnapshotMetadata { index: BOOTSTRAP.index, term: BOOTSTRAP.term, ..SnapshotMetadata::default() };
    snapshot.set_conf_state((voters.to_vec(), learners.to_vec()).into());
    snapshot
}

fn request(counter: u64) -> RequestId {
    RequestId { node: MemberId(1), boot: 1, counter }
}

/// A core with a disk. A power cut loses the writes in the cache.
struct TestNode {
    core: Core,
    disk: Disk,
    /// Writes that are not durable yet.
    cache: VecDeque<Append>,
    committed: Vec<Entry>,
    /// The candidate that this node voted for in each term.
    votes: BTreeMap<u64, u64>,
}

#[derive(Clone, Default)]
struct Disk {
    hard_state: HardState,
    /// Index and term of a received snapshot. The entries follow it.
    snapshot: Option<LogPosition>,
    entries: Vec<Entry>,
}

impl Disk {
    fn write(&mut self, write: &Append) {
        if write.snapshot.is_some() {
            self.snapshot = write.snapshot;
            self.entries.clear();
        }
        if let Some(first) = write.entries.first() {
            self.entries.retain(|entry| entry.index < first.index);
            self.entries.extend(write.entries.iter().cloned());
        }
        if let Some(hard_state) = &write.hard_state {
            self.hard_state = hard_state.clone();
        }
    }

    /// Returns the position just before the first entry.
    fn base(&self) -> LogPosition {
        self.snapshot.unwrap_or(BOOTSTRAP)
    }

    fn last(&self) -> u64 {
        self.entries.last().map_or(self.base().index, |entry| entry.index)
    }

    fn start(&self, id: u64, voters: &[u64]) -> Core {
        let LogPosition { term, index } = self.base();
        self.start_from(id, SnapshotMetadata { index, term, ..bootstrap(voters, &[]) })
    }

    fn start_from(&self, id: u64, snapshot: SnapshotMetadata) -> Core {
        let Disk { hard_state, entries, .. } = self.clone();
        Core::new(Start {
            id: MemberId(id),
            log: MemoryLog::new(self.base(), entries),
            applied: snapshot,
            hard_state,
            election_ticks: 10,
            seed: 7,
            message_bytes_max: 1 << 20,
        })
    }
}

/// A cluster that takes its events from a list of random numbers.
struct Cluster {
    voters: Vec<u64>,
    nodes: BTreeMap<u64, TestNode>,
    /// Messages that were sent and not delivered.
    network: Vec<Message>,
    /// The number of commands proposed.
    proposed: u64,
    /// Term and command of each committed entry, by index.
    committed: BTreeMap<u64, (u64, Bytes)>,
    /// The leader of each term.
    leaders: BTreeMap<u64, u64>,
}

impl Cluster {
    fn new(count: u64) -> Self {
        let voters: Vec<u64> = (1..=count).collect();
        let node = |id| TestNode {
            core: Disk::default().start(id, &voters),
            disk: Disk::default(),
            cache: VecDeque::new(),
            committed: Vec::new(),
            votes: BTreeMap::new(),
        };
        Cluster {
            nodes: voters.iter().map(|id| (*id, node(*id))).collect(),
            voters,
            network: Vec::new(),
            proposed: 0,
            committed: BTreeMap::new(),
            leaders: BTreeMap::new(),
        }
    }

    fn act(&mut self, event: u8, choice: usize) {
        let id = self.voters[choice % self.voters.len()];
        match event {
            // Delivers a message, in any order. Some arrive twice.
            0..=119 | 240..=243 if !self.network.is_empty() => {
                let position = choice % self.network.len();
                let message =
                    if event < 120 { self.network.swap_remove(position) } else { self.network[position].clone() };
                self.deliver(message);
            }
            // Loses a message.
            120..=124 if !self.network.is_empty() => {
                self.network.swap_remove(choice % self.network.len());
            }
            125..=179 => self.persist(id),
            180..=209 => self.node(id).core.tick(),
            210..=234 => {
                self.proposed += 1;
                let proposal = (request(self.proposed), Bytes::from(self.proposed.to_string()));
                self.node(id).core.propose(Payload::pack(Default::default(), &[proposal])).ok();
            }
            235..=237 => self.node(id).core.campaign(),
            238..=239 => self.crash(id),
            _ => {}
        }
        self.handle_ready(id);
    }

    fn node(&mut self, id: u64) -> &mut TestNode {
        self.nodes.get_mut(&id).unwrap()
    }

    fn deliver(&mut self, message: Message) {
        let id = message.to;
        let core = &mut self.node(id).core;
        if validate(&message, core) == Ok(()) {
            core.step(message);
        }
        self.handle_ready(id);
    }

    /// Makes the oldest write in a node's cache durable.
    fn persist(&mut self, id: u64) {
        let node = self.node(id);
        if let Some(write) = node.cache.pop_front() {
            node.disk.write(&write);
            node.core.persisted(write.number);
        }
    }

    /// Cuts a node's power, which loses the writes in its cache, and starts it again.
    fn crash(&mut self, id: u64) {
        let voters = self.voters.clone();
        let node = self.node(id);
        node.cache.clear();
        node.committed.clear();
        node.core = node.disk.start(id, &voters);
    }

    /// Runs an iteration of a node and checks the result.
    fn handle_ready(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).unwrap();
        let effects = node.core.handle_ready();
        node.cache.extend(effects.disk_writes);
        for entry in &effects.committed {
            assert!(
                node.disk.entries.contains(entry),
                "node {id} reported entry {} as committed before it was durable",
                entry.index
            );
            let known = self.committed.entry(entry.index).or_insert_with(|| (entry.term, entry.data.clone()));
            assert_eq!(*known, (entry.term, entry.data.clone()), "two entries were committed at index {}", entry.index);
            assert_eq!(entry.index, node.committed.last().map_or(BOOTSTRAP.index, |last| last.index) + 1);
            node.committed.push(entry.clone());
        }
        if node.core.is_leader() {
            let term = node.core.status().term;
            assert_eq!(*self.leaders.entry(term).or_insert(id), id, "two leaders in term {term}");
        }
        for message in &effects.messages {
            check_durable(message, &node.disk);
            if message.get_msg_type() == MessageType::MsgRequestVoteResponse && !message.reject {
                let vote = *node.votes.entry(message.term).or_insert(message.to);
                assert_eq!(vote, message.to, "node {id} voted twice in term {}", message.term);
            }
        }
        self.network.extend(effects.messages);
    }

    /// Delivers all messages and makes all writes durable. No clock advances.
    fn deliver_all(&mut self, id: u64) {
        for _ in 0..20 {
            self.handle_ready(id);
            for message in std::mem::take(&mut self.network) {
                self.deliver(message);
            }
            for id in self.voters.clone() {
                while !self.node(id).cache.is_empty() {
                    self.persist(id);
                    self.handle_ready(id);
                }
            }
        }
    }

    /// Runs the cluster without faults: all messages arrive, and all writes become durable.
    fn settle(&mut self) {
        for _ in 0..200 {
            for id in self.voters.clone() {
                self.node(id).core.tick();
                self.handle_ready(id);
            }
            while !self.network.is_empty() || self.nodes.values().any(|node| !node.cache.is_empty()) {
                for message in std::mem::take(&mut self.network) {
                    self.deliver(message);
                }
                for id in self.voters.clone() {
                    self.persist(id);
                    self.handle_ready(id);
                }
            }
        }
    }
}

/// Checks that the state on which a message relies is durable.
fn check_durable(message: &Message, disk: &Disk) {
    use MessageType::*;
    let kind = message.get_msg_type();
    let relies_on_term = !matches!(kind, MsgRequestPreVote | MsgRequestPreVoteResponse | MsgReadIndex);
    assert!(
        !relies_on_term || message.term <= disk.hard_state.term.max(BOOTSTRAP.term),
        "{kind:?} was sent before term {} was durable",
        message.term
    );
    match kind {
        MsgRequestVoteResponse if !message.reject => assert_eq!(disk.hard_state.vote, message.to),
        MsgRequestVote => assert_eq!(disk.hard_state.vote, message.from),
        // If the response is for an earlier leader, the next one may have replaced the entries
        // since.
        MsgAppendResponse if !message.reject && message.term >= disk.hard_state.term => {
            let last = disk.last();
            assert!(
                message.index <= last,
                "acknowledged entry {}, but entries are durable up to {last}",
                message.index
            );
        }
        _ => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// Messages are lost, duplicated and reordered, disks are slow, and crashes lose unsynced
    /// writes.
    ///
    /// No term has two leaders, no node votes twice in a term, no message leaves too early, and no
    /// two nodes commit different entries. When the faults end, the cluster continues with every
    /// committed entry.
    #[test]
    fn faulty_cluster_keeps_committed_entries(
        count in 1u64..=5,
        events in prop::collection::vec((any::<u8>(), any::<usize>()), 100..1500),
    ) {
        let mut cluster = Cluster::new(count);
        for (event, choice) in events {
            cluster.act(event, choice);
        }
        cluster.settle();
        let leaders: Vec<u64> =
            cluster.voters.iter().copied().filter(|id| cluster.nodes[id].core.is_leader()).collect();
        prop_assert_eq!(leaders.len(), 1, "leaders after the faults");
        cluster.proposed += 1;
        let last = request(cluster.proposed);
        cluster.node(leaders[0]).core.propose(Payload::pack(Default::default(), &[(last, Bytes::from_static(b"last"))])).unwrap();
        cluster.settle();
        let histories: BTreeSet<Vec<u64>> =
            cluster.nodes.values().map(|node| node.committed.iter().map(|entry| entry.term).collect()).collect();
        prop_assert_eq!(histories.len(), 1, "different terms in the committed entries");
        prop_assert_eq!(&cluster.nodes[&1].committed.last().unwrap().data[..], b"last");
        prop_assert_eq!(cluster.nodes[&1].committed.len(), cluster.committed.len());
    }
}

/// The only voter wins its election in the iteration that writes its vote. Its learner must not get
/// entries earlier.
#[test]
fn only_voter_sends_entries_after_vote_is_durable() {
    let mut core = Disk::default().start_from(1, bootstrap(&[1], &[2]));
    core.campaign();
    let effects = core.handle_ready();
    assert!(core.is_leader());
    assert!(effects.messages.is_empty(), "{:?}", effects.messages);
    core.persisted(effects.disk_writes.last().unwrap().number);
    assert!(core.handle_ready().messages.iter().any(|message| message.get_msg_type() == MessageType::MsgAppend));
}

/// One leader replaces entries that are not durable yet, and the next leader brings them back. They
/// are durable with the last of these disk writes, not with the first.
#[test]
fn restored_entries_are_durable_with_last_write() {
    /// An append whose entries, of these terms, start at index 2.
    struct AppendFrom {
        leader: u64,
        term: u64,
        entry_terms: &'static [u64],
        commit: u64,
    }
    let mut core = Disk::default().start(1, &[1, 2, 3]);
    // Returns the number of the disk write that the append causes.
    let mut receive = |AppendFrom { leader, term, entry_terms, commit }| {
        let mut message = Message { from: leader, to: 1, term, index: 1, log_term: 1, commit, ..Message::default() };
        message.set_msg_type(MessageType::MsgAppend);
        let entry = |(index, term): (u64, &u64)| Entry { index, term: *term, data: vec![1].into(), ..Entry::default() };
        message.entries = (2..).zip(entry_terms).map(entry).collect();
        assert_eq!(validate(&message, &core), Ok(()));
        core.step(message);
        core.handle_ready().disk_writes.pop().unwrap().number
    };

    // Member 2 sends two entries, and the disk stalls.
    let original = receive(AppendFrom { leader: 2, term: 2, entry_terms: &[2, 2], commit: 1 });
    // Member 3 takes over, and replaces them with an entry of its own.
    receive(AppendFrom { leader: 3, term: 3, entry_terms: &[3], commit: 1 });
    // Member 2 leads again, and sends the same two entries, which are committed by now.
    let restored = receive(AppendFrom { leader: 2, term: 4, entry_terms: &[2, 2], commit: 3 });

    core.persisted(original);
    assert_eq!(core.handle_ready().committed, [], "the next disk write removes the entries again");
    core.persisted(restored);
    assert_eq!(core.handle_ready().committed.len(), 2);
}

/// A follower ignores candidates while it hears from its leader, unless the leader's process is
/// known to be gone.
#[test]
fn follower_responds_to_candidates_after_lease_end() {
    let mut core = Disk::default().start(1, &[1, 2, 3]);
    let mut step = |kind: MessageType, from, end_lease: bool| {
        // A pre-vote request carries the next term.
        let term = if kind == MessageType::MsgHeartbeat { 2 } else { 3 };
        let mut message = Message { from, to: 1, term, index: 1, log_term: 1, ..Message::default() };
        message.set_msg_type(kind);
        assert_eq!(validate(&message, &core), Ok(()));
        core.step(message);
        if end_lease {
            core.end_lease();
        }
        let mut messages = Vec::new();
        loop {
            let effects = core.handle_ready();
            messages.extend(effects.messages);
            let Some(last) = effects.disk_writes.last() else { break };
            core.persisted(last.number);
        }
        messages.into_iter().find(|response| response.to == 3).map(|response| response.get_msg_type())
    };
    assert_eq!(step(MessageType::MsgHeartbeat, 2, false), None);
    assert_eq!(step(MessageType::MsgRequestPreVote, 3, false), None, "the follower has just heard from the leader");
    assert_eq!(step(MessageType::MsgHeartbeat, 2, true), None);
    assert_eq!(step(MessageType::MsgRequestPreVote, 3, false), Some(MessageType::MsgRequestPreVoteResponse));
    assert_eq!(step(MessageType::MsgHeartbeat, 2, false), None);
    assert_eq!(step(MessageType::MsgRequestPreVote, 3, false), None, "the leader is alive after all");
}

/// An append of a later term deposes the only voter, whose own entry is not written yet. The voter
/// must not campaign before that entry is durable, because raft asserts that a new leader's log is
/// durable.
#[test]
fn only_voter_campaigns_after_log_is_durable() {
    let mut core = Disk::default().start(1, &[1]);
    core.campaign();
    assert!(core.is_leader());
    let mut message = Message { from: 2, to: 1, term: 9, index: 1, log_term: 1, ..Message::default() };
    message.set_msg_type(MessageType::MsgAppend);
    assert_eq!(validate(&message, &core), Ok(()));
    core.step(message);
    core.campaign();
    (0..40).for_each(|_| core.tick());
    assert!(!core.is_leader());
    while let Some(last) = core.handle_ready().disk_writes.last() {
        core.persisted(last.number);
    }
    (0..40).for_each(|_| core.tick());
    assert!(core.is_leader());
}

/// Making a received snapshot durable can take longer than an election timeout.
#[test]
fn follower_restoring_snapshot_does_not_campaign() {
    let mut core = Disk::default().start(1, &[1, 2, 3]);
    let mut message = Message { from: 2, to: 1, term: 2, ..Message::default() };
    message.set_msg_type(MessageType::MsgSnapshot);
    let snapshot = SnapshotMetadata { index: 7, term: 2, ..bootstrap(&[1, 2, 3], &[]) };
    message.mut_snapshot().set_metadata(snapshot);
    assert_eq!(validate(&message, &core), Ok(()));
    core.step(message);
    assert!(core.is_restoring());
    let write = core.handle_ready().disk_writes.pop().unwrap();
    assert!(core.is_restoring());
    (0..40).for_each(|_| core.tick());
    assert_eq!(core.role(), RaftRole::Follower);
    core.persisted(write.number);
    assert!(core.handle_ready().restored.is_some());
    (0..40).for_each(|_| core.tick());
    assert_eq!(core.role(), RaftRole::Candidate);
}

/// The leader's disk and the followers work in parallel.
#[test]
fn leader_sends_entries_before_own_fsync() {
    let mut cluster = Cluster::new(3);
    cluster.node(1).core.campaign();
    cluster.deliver_all(1);
    let core = &mut cluster.node(1).core;
    assert!(core.is_leader());
    core.propose(Payload::pack(Default::default(), &[(request(1), Bytes::from_static(b"x"))])).unwrap();
    let effects = core.handle_ready();
    assert_eq!(effects.disk_writes.len(), 1);
    assert!(effects.messages.iter().any(|message| message.get_msg_type() == MessageType::MsgAppend));
}

/// Clients are told that no part of a rejected batch was logged.
#[test]
fn rejected_batch_leaves_no_entry() {
    let mut core = new_core(&[1, 2, 3], &[]);
    core.campaign();
    settle(&mut core, &[2, 3]);
    let batch = (1..=10).map(|counter| Payload::one(request(counter), Bytes::from_static(b"x"))).collect();
    core.transfer_leadership(|_| true).unwrap();
    let last = core.status().last;
    assert_eq!((core.propose(batch), core.status().last), (Err(Rejection::NoLeader), last));
}

/// A new member hears from the leader, however busy the leader's disk is.
#[test]
fn only_voter_sends_heartbeats_while_it_writes() {
    let mut core = new_core(&[1], &[2]);
    core.campaign();
    settle(&mut core, &[2]);
    core.propose(write(1)).unwrap();
    core.handle_ready();
    core.tick();
    assert!(core.handle_ready().messages.iter().any(|message| message.get_msg_type() == MessageType::MsgHeartbeat));
}

/// If heartbeat responses waited for entries to become durable, the leader would step down while
/// all disks are slow.
#[test]
fn follower_acks_heartbeats_while_it_writes() {
    let mut core = Disk::default().start(1, &[1, 2, 3]);
    let mut responses = |kind, entries: Vec<Entry>| {
        let mut message = Message { from: 2, to: 1, term: 2, index: 1, log_term: 1, ..Message::default() };
        message.set_msg_type(kind);
        message.entries = entries.into();
        core.step(message);
        let Effects { disk_writes, mut messages, .. } = core.handle_ready();
        // The term becomes durable, and the entry does not.
        if let Some(write) = disk_writes.iter().find(|write| write.entries.is_empty()) {
            core.persisted(write.number);
            messages.append(&mut core.handle_ready().messages);
        }
        messages.iter().map(Message::get_msg_type).collect::<Vec<_>>()
    };
    assert_eq!(responses(MessageType::MsgHeartbeat, Vec::new()), [MessageType::MsgHeartbeatResponse]);
    assert_eq!(responses(MessageType::MsgAppend, vec![Entry { index: 2, term: 2, ..Entry::default() }]), []);
    assert_eq!(responses(MessageType::MsgHeartbeat, Vec::new()), [MessageType::MsgHeartbeatResponse]);
}

/// The leader keeps sending to a follower with a hung disk, for days if need be.
#[test]
fn hung_follower_keeps_its_first_and_last_responses() {
    let mut core = Disk::default().start(1, &[1, 2, 3]);
    let mut disk_writes = Vec::new();
    for number in 0..=ready::WAITING_BATCHES_MAX {
        let heartbeat = raft_rs::forge_heartbeat(MemberId(2), MemberId(1), 2);
        core.step(Message { context: number.to_string().into(), ..heartbeat });
        disk_writes.extend(core.handle_ready().disk_writes);
    }
    core.persisted(disk_writes[0].number);
    let responses = core.handle_ready().messages;
    let contexts = Vec::from_iter(responses.iter().map(|response| &response.context[..]));
    assert!(matches!(contexts[..], [b"0", .., b"1022", b"1024"]), "{} responses", contexts.len());
}

/// A commit causes no message of its own. The commit index is sent with the next entries, or when
/// the caller asks the core to send it.
#[test]
fn followers_learn_commit_with_next_entries() {
    let mut cluster = Cluster::new(3);
    cluster.node(1).core.campaign();
    cluster.deliver_all(1);
    let write = |counter| Payload::pack(Default::default(), &[(request(counter), Bytes::from_static(b"x"))]);
    let commits = |cluster: &Cluster| cluster.nodes.values().map(|node| node.core.status().commit).collect::<Vec<_>>();
    let first = commits(&cluster)[0];
    cluster.node(1).core.propose(write(1)).unwrap();
    cluster.deliver_all(1);
    assert_eq!(commits(&cluster), [first + 1, first, first]);
    cluster.node(1).core.propose(write(2)).unwrap();
    cluster.deliver_all(1);
    assert_eq!(commits(&cluster), [first + 2, first + 1, first + 1]);
    assert_eq!(cluster.node(1).core.unsent_commits(), first + 2..first + 3);
    cluster.node(1).core.send_commit();
    assert!(cluster.node(1).core.unsent_commits().is_empty());
    cluster.deliver_all(1);
    assert_eq!(commits(&cluster), [first + 2; 3]);
}

/// Elections use the membership changes that are known to be committed. If a power cut makes all
/// members forget the commit of a removal, they request a vote from the removed member, which may
/// be gone.
#[test]
fn membership_commit_is_persisted_immediately() {
    let mut core = Disk::default().start(1, &[1]);
    core.campaign();
    let persist = |core: &mut Core| {
        let effects = core.handle_ready();
        effects.disk_writes.iter().for_each(|write| core.persisted(write.number));
        effects
    };
    while !persist(&mut core).disk_writes.is_empty() {}
    let mut change = ConfChangeV2::default();
    let mut single = ConfChangeSingle { node_id: 2, ..Default::default() };
    single.set_change_type(ConfChangeType::AddLearnerNode);
    change.mut_changes().push(single);
    core.propose_change(change).unwrap();
    let index = core.last_index();
    assert_eq!(persist(&mut core).disk_writes.len(), 1, "one write for the entry");
    let effects = persist(&mut core);
    assert_eq!(effects.changes.len(), 1);
    let commit =
        effects.disk_writes.iter().filter_map(|write| write.hard_state.as_ref()).map(|state| state.commit).max();
    assert_eq!(commit, Some(index));
    assert_eq!(persist(&mut core).disk_writes.len(), 0, "the commit index is written once");
}

/// Returns an append from leader 2 that commits the removal of member `id`, as entry 2.
fn committed_removal(id: u64) -> Message {
    let mut single = ConfChangeSingle { node_id: id, ..Default::default() };
    single.set_change_type(ConfChangeType::RemoveNode);
    let change = ConfChangeV2 { changes: vec![single].into(), ..ConfChangeV2::default() };
    let data = protobuf::Message::write_to_bytes(&change).unwrap().into();
    let mut entry = Entry { index: 2, term: 2, data, ..Entry::default() };
    entry.set_entry_type(raft::eraftpb::EntryType::EntryConfChangeV2);
    let mut append = Message { from: 2, to: 1, term: 2, index: 1, log_term: 1, commit: 2, ..Message::default() };
    append.set_msg_type(MessageType::MsgAppend);
    append.entries.push(entry);
    append
}

/// After a power cut, this member would otherwise wait for the vote of a member that has left.
#[test]
fn removal_is_confirmed_once_its_commit_is_durable() {
    let mut core = new_core(&[1, 2, 3], &[]);
    core.step(Message { commit: 1, ..committed_removal(3) });
    settle(&mut core, &[]);
    core.step(committed_removal(3));
    let effects = core.handle_ready();
    assert!(effects.changes.len() == 1 && !core.may_confirm_removals());
    effects.disk_writes.iter().for_each(|write| core.persisted(write.number));
    assert!(core.may_confirm_removals());
}

/// A restart would apply the removal, although the remaining voters may still need this member.
#[test]
fn own_removal_is_not_stored_as_committed() {
    let mut core = new_core(&[1, 2], &[]);
    core.step(Message { commit: 1, ..committed_removal(1) });
    settle(&mut core, &[]);
    core.step(committed_removal(1));
    settle(&mut core, &[]);
    assert_eq!(core.status().commit, 2);
    assert_eq!(core.unwritten_hard_state().unwrap().commit, 1);
}

fn respond(core: &mut Core, from: u64, kind: MessageType, index: u64) {
    let mut message = Message { from, to: 1, term: core.status().term, index, ..Message::default() };
    message.set_msg_type(kind);
    core.step(message);
}

fn write(counter: u64) -> Vec<Payload> {
    Payload::pack(Default::default(), &[(request(counter), Bytes::from_static(b"x"))])
}

/// Member 4 has more of the log, but is unreachable. Member 5 has all of it, but does not vote.
#[test]
fn voter_that_is_up_with_longest_log_takes_over() {
    let mut core = new_core(&[1, 2, 3, 4], &[5]);
    core.campaign();
    settle(&mut core, &[2, 3, 4, 5]);
    for others in [&[3, 4, 5][..], &[4, 5]] {
        core.propose(write(1)).unwrap();
        settle(&mut core, others);
    }
    assert!(core.transfer_leadership(|id| id != MemberId(4)).is_some());
    assert_eq!(core.raft.transferee(), Some(MemberId(3)));
    assert_eq!(core.propose(write(2)), Err(Rejection::NoLeader), "the next leader would lack it");
    assert_eq!(
        (core.may_change(), core.propose_change(ConfChangeV2::default())),
        (false, Err(raft::Error::ProposalDropped))
    );
}

/// Until a new leader has committed an entry in its term, it may not know the previous leader's
/// last commit.
#[test]
fn new_leader_reads_after_commit_in_its_term() {
    let mut core = new_core(&[1, 2, 3], &[]);
    assert!(!core.read_index(request(1), false), "no leader is known");
    core.campaign();
    while !core.is_leader() {
        core.handle_ready().disk_writes.iter().for_each(|write| core.persisted(write.number));
        respond(&mut core, 2, MessageType::MsgRequestPreVoteResponse, 0);
        respond(&mut core, 2, MessageType::MsgRequestVoteResponse, 0);
    }
    assert!(!core.read_index(request(1), false), "nothing is committed in this term");
    settle(&mut core, &[2]);
    assert!(core.read_index(request(1), false));
}

/// Member 2 confirms two reads, and then freezes.
#[tokio::test(start_paused = true)]
async fn frequent_reads_ask_a_quorum_while_it_responds() {
    let (mut core, mut reads) = (new_core(&[1, 2, 3], &[]), crate::reads::Reads::new(MemberId(1), 1, 10));
    core.campaign();
    settle(&mut core, &[2, 3]);
    let mut is_waiting = false;
    for (asked, responder) in [(&[2, 3][..], 2), (&[2], 2), (&[2], 3), (&[2, 3], 3), (&[3], 3)] {
        if is_waiting {
            let retry = tokio::time::timeout(std::time::Duration::from_millis(5), reads.due());
            retry.await.expect("the leader does not wait for a tick");
        } else {
            reads.accept(tokio::sync::oneshot::channel().0, Tick::NEVER);
        }
        reads.request_index(&mut core, Tick(0));
        let mut heartbeats = core.handle_ready().messages;
        heartbeats.retain(|message| message.get_msg_type() == MessageType::MsgHeartbeat);
        heartbeats.sort_by_key(|heartbeat| heartbeat.to);
        assert_eq!(Vec::from_iter(heartbeats.iter().map(|heartbeat| heartbeat.to)), asked);
        for Message { term, context, .. } in heartbeats.into_iter().filter(|heartbeat| heartbeat.to == responder) {
            let mut response = Message { from: responder, to: 1, term, context, ..Message::default() };
            response.set_msg_type(MessageType::MsgHeartbeatResponse);
            core.step(response);
        }
        is_waiting = reads.release(core.handle_ready().reads, u64::MAX).is_empty();
        assert_eq!(is_waiting, !asked.contains(&responder));
    }
}

#[test]
fn follower_reaches_snapshot_while_it_is_sent() {
    let mut core = new_core(&[1, 2], &[3]);
    core.campaign();
    settle(&mut core, &[2]);
    core.shrink(2, 0);
    core.compact(2);
    for delivered in [false, true] {
        assert_eq!((core.reached(MemberId(3)), core.is_sending_snapshot(MemberId(3))), (Some(0), false));
        respond(&mut core, 3, MessageType::MsgHeartbeatResponse, 0);
        assert_eq!((core.reached(MemberId(3)), core.is_sending_snapshot(MemberId(3))), (Some(2), true));
        core.report_snapshot(MemberId(3), delivered);
        assert_eq!(core.progress(MemberId(3)).unwrap().next, if delivered { 3 } else { 1 });
    }
}

#[test]
fn leader_steps_down_only_if_it_loses_its_vote() {
    use ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
    for (change_type, node_id, leads) in [
        // A removed leader keeps its vote until another member has persisted the removal.
        (RemoveNode, 1, true),
        (RemoveNode, 3, true),
        (AddLearnerNode, 1, false),
        (AddLearnerNode, 3, true),
        (AddNode, 1, true),
    ] {
        let mut core = new_core(&[1, 2, 3], &[]);
        core.campaign();
        settle(&mut core, &[2, 3]);
        let single = ConfChangeSingle { change_type, node_id, ..ConfChangeSingle::default() };
        core.propose_change(ConfChangeV2 { changes: vec![single].into(), ..ConfChangeV2::default() }).unwrap();
        settle(&mut core, &[2, 3]);
        assert_eq!(core.is_leader(), leads, "{change_type:?} {node_id}");
    }
}
