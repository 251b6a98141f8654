//! A fake leader that the test controls.

use raft::eraftpb::Entry;
use raftkv_node::core::log_hash::extend_hash;
use raftkv_node::snapshots::metadata;
use raftkv_wal::Recovered;

use super::*;

/// A leader with its log. Its ID and its term change with each election.
pub struct Leader {
    pub term: u64,
    /// The entries from index 2 on.
    pub log: Vec<Entry>,
    committed: usize,
    /// The hashes of the entries that the node has committed without this leader, which its snapshots
    /// include.
    history: Meta,
    /// The membership in its snapshots.
    pub members: Vec<Member>,
    /// Every command that was in the log of any leader.
    pub logged: BTreeSet<Bytes>,
    others: FakePeers,
}

impl Leader {
    /// Makes the other members ignore the node, and elects one of them.
    pub fn of(node: &TestNode) -> Leader {
        node.others.state().up.clear();
        let others = node.others.clone();
        let members = (1..=3).map(member).collect();
        let history = Meta::default();
        let mut leader =
            Leader { term: 1, log: Vec::new(), committed: 0, history, members, logged: BTreeSet::new(), others };
        leader.replace(false);
        leader
    }

    /// Elects another leader, with or without the entries that are not committed.
    pub fn replace(&mut self, keeps_log: bool) {
        self.log.truncate(if keeps_log { self.log.len() } else { self.committed });
        self.term += 1;
        let is_first = self.log.is_empty();
        self.append(Bytes::new(), Bytes::new());
        if is_first {
            let notice = Notice::Bootstrap { id: ClusterId::new(7).unwrap(), command_format: 1 };
            self.append(Bytes::new(), notice.to_bytes().into());
        }
        self.send_heartbeat();
    }

    pub fn append(&mut self, context: Bytes, data: Bytes) {
        self.log.push(Entry { index: self.last() + 1, term: self.term, context, data, ..Entry::default() });
    }

    pub fn write(&mut self, writes: &[(RequestId, Bytes)]) {
        self.logged.extend(writes.iter().map(|(_, command)| command.clone()));
        for entry in Payload::pack(Default::default(), writes) {
            let (context, data) = entry.into_entry();
            self.append(context, data);
        }
    }

    pub fn last(&self) -> u64 {
        self.log.len() as u64 + 1
    }

    pub fn send_heartbeat(&self) {
        self.others.deliver(self.message(MessageType::MsgHeartbeat));
    }

    /// Commits everything, and tells the node.
    pub fn commit(&mut self) {
        self.send_entries(self.last());
    }

    /// Sends the new entries, and tells the node that those up to `commit` are committed.
    pub fn send_entries(&mut self, commit: u64) {
        let mut message = self.message(MessageType::MsgAppend);
        LogPosition { term: message.log_term, index: message.index } = self.committed();
        message.entries = self.log[self.committed..].to_vec().into();
        message.commit = commit;
        self.committed = self.log.len();
        self.others.deliver(message);
    }

    /// Sends the last entry again.
    pub fn resend_last(&mut self) {
        self.committed -= 1;
        self.commit();
    }

    /// Commits everything, and sends a snapshot instead of the entries.
    pub fn send_snapshot(&mut self, disk: &MemoryDisk, state: &Counter) {
        self.committed = self.log.len();
        let initial_members: Vec<Member> = (1..=3).map(member).collect();
        let LogPosition { term, index } = self.committed();
        let Meta { log_hash, term_hashes, .. } = with_entries(self.history.clone(), &self.log);
        let meta = Meta { index, term, log_hash, term_hashes, ..Meta::bootstrap(&self.members) };
        let meta = Meta { initial_members, command_format: 1, ..meta };
        let snapshots = Snapshots::open(Arc::new(disk.clone()), "/data".as_ref()).unwrap();
        // The state includes no requests.
        let data = [&[0; 8], &serde_json::to_vec(state).unwrap()[..]].concat();
        snapshots.write(&meta, |out| out.write_all(&data)).unwrap();
        let mut message = self.message(MessageType::MsgSnapshot);
        message.mut_snapshot().set_metadata(metadata(&meta));
        self.others.emit(PeerEvent::Snapshot { message });
    }

    /// Elects another leader, whose snapshot at `index` replaces the log of the node.
    pub async fn replace_log_of(&mut self, node: &TestNode, index: u64) {
        let status = node.status().await;
        let snapshots = Snapshots::open_read_only(Arc::new(node.disk.clone()), "/data".as_ref());
        let newest = snapshots.list().unwrap().pop().map(|newest| snapshots.verify(newest).unwrap());
        let (log, _) = Recovered::read(Arc::new(node.disk.clone()), "/data/wal".as_ref()).unwrap();
        let committed = log.entries.read().map(Result::unwrap).filter(|entry| entry.index <= status.commit);
        self.history = with_entries(newest.unwrap_or_default(), &Vec::from_iter(committed));

        self.term = status.term;
        self.replace(false);
        while self.last() < index {
            self.append(Bytes::new(), Bytes::new());
        }
        self.send_snapshot(&node.disk, &Counter::default());
        sleep(TICK).await;
    }

    /// Returns index and term of the last committed entry.
    fn committed(&self) -> LogPosition {
        let last = self.committed.checked_sub(1).map(|last| &self.log[last]);
        last.map_or(BOOTSTRAP, |last| LogPosition { term: last.term, index: last.index })
    }

    pub fn message(&self, kind: MessageType) -> Message {
        let mut message =
            Message { from: 2 + self.term % 2, to: 1, term: self.term, commit: BOOTSTRAP.index, ..Message::default() };
        message.set_msg_type(kind);
        message
    }
}

/// Extends the hashes of a snapshot by the entries after it.
fn with_entries(mut meta: Meta, entries: &[Entry]) -> Meta {
    for entry in entries {
        if entry.index > meta.index {
            meta.index = entry.index;
            meta.log_hash = extend_hash(meta.log_hash, entry);
            meta.term_hashes.record(entry, || meta.log_hash);
        }
    }
    meta
}
