//! Fuzz targets for the node's core. No released binary contains them.
//!
//! Peers send any message at any time, the disk is slow, and the power fails. Raft must survive
//! every message that `validate` accepts, and committed entries must not change.

mod choices;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use arbitrary::{Result, Unstructured};
use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{Entry, HardState, Message, MessageType};
use raftkv_channels::{ClusterChange, JoinRequest, JoinerDirectory, Payload, Rejection, RequestId};
use raftkv_cluster::discovery::{ClusterView, EmptyDirectory, Report};
use raftkv_cluster::{BOOTSTRAP, ClusterId, LogPosition, Member, MemberId, PeerUrl, URLS_MAX};
use raftkv_wal::Append;
use raftkv_wal::snapshot::Meta;

use self::choices::{any_change, any_message};
use crate::core::{Configuration, Core, Effects, MemoryLog, Start};
use crate::formats::forward::{Admission, Forward};
use crate::formats::logged_change::LoggedChange;
use crate::formats::notice::Notice;
use crate::membership::members::Members;
use crate::network::validate::{ValidationError, validate};
use crate::reconfiguration::decision::Decision;
use crate::snapshots::meta::{configuration, metadata};

const ID: u64 = 1;

/// Drives a core with events and messages generated from `bytes`.
pub fn validate_step(bytes: &[u8]) {
    // An error means that the input is exhausted.
    run(&mut Unstructured::new(bytes)).ok();
}

fn run(u: &mut Unstructured<'_>) -> Result<()> {
    let shape: u8 = u.arbitrary()?;
    let mut node = TestNode::new(1 + u64::from(shape % 5), u64::from(shape / 5 % 2));
    while !u.is_empty() && !node.has_stopped {
        node.act(u)?;
    }
    Ok(())
}

/// The state that survives a power cut.
#[derive(Clone)]
struct Disk {
    base: LogPosition,
    snapshot: Meta,
    hard_state: HardState,
    entries: Vec<Entry>,
}

/// A change that is not durable yet.
enum DiskWrite {
    /// A write, with the metadata of the snapshot that it restores.
    Log(Append, Option<Box<Meta>>),
    Compaction(u64),
}

/// A core with a disk and a membership, without the node's tasks.
struct TestNode {
    core: Core,
    members: Members,
    disk: Disk,
    /// Writes that are not durable yet, in order.
    writing: VecDeque<DiskWrite>,
    /// Index of the last entry that was committed or restored.
    published: u64,
    /// The terms of all entries that were ever committed, by index.
    committed: BTreeMap<u64, u64>,
    /// A snapshot that raft has accepted and that is not durable in the log.
    received: Option<Meta>,
    /// This node's own snapshot that is being written.
    taking: Option<Meta>,
    logs: Logs,
    requests: u64,
    /// Whether the node has stopped, as the real one does if it lost data.
    has_stopped: bool,
}

/// Every entry that any log has ever had.
///
/// Each entry is stored with the term of its predecessor.
///
/// Peers may send anything that respects two properties that raft depends on. Log matching: two
/// logs that share an index and term are equal up to that entry. Leader completeness: each leader
/// has all committed entries.
#[derive(Default)]
struct Logs(BTreeMap<LogPosition, (u64, Entry)>);

impl Logs {
    fn matches(&self, mut before: u64, entries: &[Entry]) -> bool {
        entries.iter().all(|entry| {
            let before = std::mem::replace(&mut before, entry.term);
            self.0
                .get(&LogPosition { term: entry.term, index: entry.index })
                .is_none_or(|known| (known.0, &known.1) == (before, entry))
        })
    }

    fn learn(&mut self, mut before: u64, entries: &[Entry]) {
        for entry in entries {
            let before = std::mem::replace(&mut before, entry.term);
            self.0.insert(LogPosition { term: entry.term, index: entry.index }, (before, entry.clone()));
        }
    }
}

impl TestNode {
    fn new(voters: u64, learners: u64) -> Self {
        let url = |id| PeerUrl::parse(&format!("http://a:{id}")).expect("a URL");
        let member = |id| Member { id: MemberId(id), urls: vec![url(id)] };
        let initial_members: Vec<Member> = (1..=voters).map(member).collect();
        let mut snapshot = Meta::bootstrap(&initial_members);
        for id in voters + 1..=voters + learners {
            snapshot.learners.push(MemberId(id));
            snapshot.members.push(member(id));
        }
        let disk = Disk { base: BOOTSTRAP, snapshot, hard_state: HardState::default(), entries: Vec::new() };
        let (core, members) = disk.start();
        TestNode {
            core,
            members,
            disk,
            writing: VecDeque::new(),
            published: BOOTSTRAP.index,
            committed: BTreeMap::new(),
            received: None,
            taking: None,
            logs: Logs::default(),
            requests: 0,
            has_stopped: false,
        }
    }

    /// Runs one event.
    fn act(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        let (event, choice): (u8, u8) = u.arbitrary()?;
        let peer = u64::from(choice % 8);
        match event {
            0..=127 => {
                let message = any_message(u, event, choice, self)?;
                self.deliver(message);
            }
            128..=143 => {
                let len: u8 = u.arbitrary()?;
                let bytes = u.bytes(usize::from(len).min(u.len()))?;
                if let Ok(message) = Message::parse_from_bytes(bytes) {
                    self.deliver(message);
                }
            }
            144..=175 => self.persist(1 + usize::from(choice % 4)),
            176..=191 => (0..choice % 24).for_each(|_| self.core.tick()),
            192..=197 => self.core.campaign(),
            198..=199 => self.core.end_lease(),
            200..=207 => {
                let proposals: Vec<_> =
                    (0..choice % 4).map(|_| (self.request(), Bytes::from_static(b"command"))).collect();
                let single = proposals.iter().map(|(request, command)| Payload::one(*request, command.clone()));
                let entries =
                    if choice < 204 { single.collect() } else { Payload::pack(Default::default(), &proposals) };
                // The core may reject the proposal.
                self.core.propose(entries).ok();
            }
            208..=215 => {
                // The core may reject the change.
                self.core.propose_change(any_change(u)?).ok();
            }
            216..=219 => {
                let context = self.request();
                self.core.read_index(context, context.counter.is_multiple_of(2));
            }
            220..=223 => {
                self.core.transfer_leadership(|_| true);
            }
            224..=227 => self.core.report_unreachable(MemberId(peer)),
            228..=231 => self.core.report_snapshot(MemberId(peer), choice & 0x80 != 0),
            232..=235 => {
                // The core may reject the notice.
                self.core.propose_notice(&Notice::DiskCheck).ok();
            }
            236..=243 => self.take_snapshot(),
            244..=251 => self.finish_snapshot(u64::from(choice)),
            252..=253 => self.lose_power(),
            _ => self.persist(usize::MAX),
        }
        // Several events can happen before an iteration.
        if event % 4 != 0 && !self.has_stopped {
            self.handle_ready();
        }
        Ok(())
    }

    fn request(&mut self) -> RequestId {
        self.requests += 1;
        RequestId { node: MemberId(ID), boot: 1, counter: self.requests }
    }

    fn deliver(&mut self, message: Message) {
        let is_snapshot = message.has_snapshot();
        let is_append = message.get_msg_type() == MessageType::MsgAppend;
        if is_append && !self.logs.matches(message.log_term, &message.entries)
            || (is_append || is_snapshot) && self.contradicts_committed(&message)
        {
            return;
        }
        // The node drops a snapshot while it installs another one.
        if is_snapshot && self.received.is_some() {
            return;
        }
        match validate(&message, &self.core) {
            Ok(()) if is_snapshot => {
                // The node has checked that the snapshot file has the same membership as the
                // message.
                let metadata = message.get_snapshot().get_metadata();
                let members = &Configuration::from(metadata.get_conf_state());
                let meta = Meta {
                    index: metadata.index,
                    term: metadata.term,
                    voters: members.voters.clone(),
                    voters_outgoing: members.voters_outgoing.clone(),
                    learners: members.learners.clone(),
                    learners_next: members.learners_next.clone(),
                    auto_leave: members.auto_leave,
                    ..self.disk.snapshot.clone()
                };
                assert_eq!(&configuration(&meta), members, "a validated snapshot has no joint configuration");
                assert_eq!(meta.check(), Ok(()), "a validated snapshot has valid metadata");
                self.received = Some(meta);
                self.core.step(message);
            }
            Ok(()) => {
                if is_append {
                    self.logs.learn(message.log_term, &message.entries);
                }
                self.core.step(message);
            }
            Err(ValidationError::Invalid(_)) => {}
            Err(ValidationError::DataLost { .. }) => self.has_stopped = true,
        }
    }

    /// Whether a leader's message has another term for an entry that was committed.
    fn contradicts_committed(&self, message: &Message) -> bool {
        let snapshot = message.get_snapshot().get_metadata();
        let entries = message.entries.iter().map(|entry| (entry.index, entry.term));
        [(message.index, message.log_term), (snapshot.index, snapshot.term)]
            .into_iter()
            .chain(entries)
            .any(|(index, term)| self.committed.get(&index).is_some_and(|known| *known != term))
    }

    /// Runs an iteration of the core and checks the result.
    fn handle_ready(&mut self) {
        let before = self.core.status();
        let Effects { messages, disk_writes, restored, committed, changes, reads: _ } = self.core.handle_ready();
        let after = self.core.status();
        assert!(
            before.term <= after.term && before.commit <= after.commit,
            "term or commit index fell from {before:?} to {after:?}"
        );
        for write in disk_writes {
            if let Some(first) = write.entries.first() {
                let before = self.core.term_at(first.index - 1).expect("the entry before a new one is in memory");
                // This node leads a term in which a peer has already claimed to lead.
                if !self.logs.matches(before, &write.entries) {
                    self.has_stopped = true;
                    return;
                }
                self.logs.learn(before, &write.entries);
            }
            let restoring =
                write.snapshot.map(|_| Box::new(self.received.clone().expect("raft restores the received snapshot")));
            self.writing.push_back(DiskWrite::Log(write, restoring));
        }
        for message in &messages {
            self.check_durable(message);
        }
        if let Some(metadata) = restored {
            let meta = self.received.take().expect("raft restores the received snapshot");
            assert_eq!((meta.index, meta.term), (metadata.index, metadata.term));
            assert!(self.published <= meta.index, "restored snapshot {} after entry {}", meta.index, self.published);
            self.members.restore(&meta);
            self.committed.insert(meta.index, meta.term);
            self.published = meta.index;
        }
        if !self.core.is_restoring() {
            self.received = None;
        }
        let mut changes = changes.into_iter().peekable();
        for entry in committed {
            assert_eq!(entry.index, self.published + 1, "a gap between committed entries");
            assert!(self.disk.entries.contains(&entry), "entry {} was committed before it was durable", entry.index);
            let term = *self.committed.entry(entry.index).or_insert(entry.term);
            assert_eq!(term, entry.term, "entry {} was committed with two terms", entry.index);
            self.published = entry.index;
            if let Some((_, change)) = changes.next_if(|(index, _)| *index == entry.index)
                && let Some(LoggedChange { change, .. }) = LoggedChange::of(&change)
            {
                self.members.apply(&change, self.core.configuration());
            }
        }
    }

    /// Checks that the term and the vote on which a message relies are durable.
    fn check_durable(&self, message: &Message) {
        use MessageType::*;
        let durable = &self.disk.hard_state;
        match message.get_msg_type() {
            MsgRequestPreVote | MsgRequestPreVoteResponse | MsgReadIndex | MsgReadIndexResp | MsgTimeoutNow => {}
            kind => {
                let term = durable.term.max(self.disk.snapshot.term);
                assert!(message.term <= term, "{kind:?} has term {}, but only {term} is durable", message.term);
            }
        }
        match message.get_msg_type() {
            MsgRequestVoteResponse if !message.reject && message.term == durable.term => {
                assert_eq!(durable.vote, message.to, "the vote is not durable");
            }
            MsgRequestVote if message.term == durable.term => assert_eq!(durable.vote, ID),
            _ => {}
        }
    }

    /// Makes the oldest `count` writes durable.
    fn persist(&mut self, count: usize) {
        for _ in 0..count.min(self.writing.len()) {
            match self.writing.pop_front().expect("there are at least `count` writes") {
                DiskWrite::Log(write, meta) => {
                    let number = write.number;
                    self.disk.write(write, meta.map(|meta| *meta));
                    self.core.persisted(number);
                }
                DiskWrite::Compaction(index) => self.disk.compact(index),
            }
        }
    }

    fn take_snapshot(&mut self) {
        if self.core.is_restoring() || self.taking.is_some() || self.published <= self.disk.snapshot.index {
            return;
        }
        let term = self.core.term_at(self.published).expect("the last applied entry is in memory");
        let meta = self.members.meta(LogPosition { index: self.published, term }, 0, self.core.configuration());
        assert_eq!(meta.check(), Ok(()), "an invalid snapshot: {meta:?}");
        self.taking = Some(meta);
    }

    fn finish_snapshot(&mut self, kept: u64) {
        let Some(meta) = self.taking.take() else { return };
        if self.core.is_restoring() || meta.index <= self.disk.snapshot.index {
            return;
        }
        let keep_from = meta.index.saturating_sub(kept % 8).max(self.core.memory_start().index);
        if keep_from > self.core.memory_start().index {
            self.writing.push_back(DiskWrite::Compaction(keep_from));
        }
        self.core.shrink(keep_from, 0);
        self.core.compact(keep_from);
        self.disk.snapshot = meta;
    }

    /// Loses everything that is not durable, and starts the node again.
    fn lose_power(&mut self) {
        self.writing.clear();
        (self.received, self.taking) = (None, None);
        (self.core, self.members) = self.disk.start();
        self.published = self.disk.snapshot.index;
    }
}

impl Disk {
    fn start(&self) -> (Core, Members) {
        let Disk { base, snapshot, hard_state, entries } = self.clone();
        let members = Members::new(MemberId(ID), &snapshot, BTreeMap::new(), false);
        let start = Start {
            id: MemberId(ID),
            log: MemoryLog::new(base, entries),
            applied: metadata(&snapshot),
            hard_state,
            election_ticks: 10,
            seed: 7,
            message_bytes_max: 1 << 20,
        };
        (Core::new(start), members)
    }

    fn write(&mut self, write: Append, restored: Option<Meta>) {
        if let Some((base, meta)) = write.snapshot.zip(restored) {
            self.base = base;
            self.snapshot = meta;
            self.entries.clear();
        }
        if let Some(first) = write.entries.first() {
            self.entries.retain(|entry| entry.index < first.index);
            self.entries.extend(write.entries);
        }
        self.hard_state = write.hard_state.unwrap_or(std::mem::take(&mut self.hard_state));
    }

    fn compact(&mut self, index: u64) {
        if let Some(last) = self.entries.iter().find(|entry| entry.index == index) {
            self.base = LogPosition { term: last.term, index };
            self.entries.retain(|entry| index < entry.index);
        }
    }
}

/// Starts a node from any valid snapshot metadata.
pub fn start_from_meta(bytes: &[u8]) {
    let Ok(meta) = serde_json::from_slice::<Meta>(bytes) else { return };
    if meta.check().is_err() {
        return;
    }
    let disk =
        Disk { base: meta.position(), snapshot: meta.clone(), hard_state: HardState::default(), entries: Vec::new() };
    let (mut core, members) = disk.start();
    assert_eq!(core.configuration(), &configuration(&meta));
    let written = members.meta(meta.position(), 0, core.configuration());
    assert_eq!(written.check(), Ok(()));
    core.campaign();
    core.handle_ready();
}

/// Reads any message as forwarded writes, or as the response to them.
pub fn forward(bytes: &[u8]) {
    let Some(forward) = Message::parse_from_bytes(bytes).ok().as_ref().and_then(Forward::read) else { return };
    assert_eq!(Forward::read(&forward.clone().into_message(MemberId(2), MemberId(ID))), Some(forward));
}

/// Reads a membership change or a discovery report from another member. If the leader proposes the
/// change, it must be valid.
pub fn foreign_change(bytes: &[u8]) {
    if let Ok(report) = serde_json::from_slice::<Report>(bytes) {
        let encoded = serde_json::to_vec(&report).expect("a report is serializable");
        assert_eq!(serde_json::from_slice::<Report>(&encoded).ok(), Some(report));
    }
    let Ok(logged) = serde_json::from_slice::<LoggedChange>(bytes) else { return };
    let node = TestNode::new(3, 1);
    let Ok(Decision::Propose(change)) = node.members.validate(&logged, node.core.configuration()) else {
        return;
    };
    let proposed = LoggedChange::of(&change).expect("the log can read what the leader writes");
    assert_eq!(proposed.request, logged.request);
    assert_ne!(proposed.change.member(), MemberId(0));
    match (&logged.change, &proposed.change) {
        // The leader has chosen the ID, or knows the directory.
        (
            ClusterChange::Join(asked),
            ClusterChange::Join(JoinRequest { urls, .. }) | ClusterChange::Add(Member { urls, .. }),
        ) => {
            assert_eq!(urls, &asked.urls);
        }
        (asked, proposed) => assert_eq!(asked, proposed, "the log contains another change"),
    }
    if let ClusterChange::Add(Member { urls, .. })
    | ClusterChange::Move(Member { urls, .. })
    | ClusterChange::Join(JoinRequest { urls, .. }) = &proposed.change
    {
        assert!((1..=URLS_MAX).contains(&urls.len()), "a member without a URL, or with too many: {urls:?}");
    }
}

/// Returns valid inputs for the seed corpus.
///
/// They are for [`validate_step`], [`start_from_meta`], and both [`forward`] and
/// [`foreign_change`].
pub fn seeds() -> [Vec<Vec<u8>>; 3] {
    let node = TestNode::new(3, 1);
    // Three voters, and this node campaigns.
    let mut events = vec![2, 192, 0];
    for (kind, term) in [
        (MessageType::MsgRequestPreVoteResponse, 2),
        (MessageType::MsgRequestVoteResponse, 2),
        (MessageType::MsgAppendResponse, 2),
        (MessageType::MsgHeartbeat, 3),
        (MessageType::MsgAppend, 3),
    ] {
        let mut message = Message { from: 2, to: ID, term, index: 2, log_term: 2, ..Message::default() };
        message.set_msg_type(kind);
        if kind == MessageType::MsgAppend {
            message.entries.push(Entry { term: 3, index: 3, ..Entry::default() });
        }
        let bytes = message.write_to_bytes().expect("plain data");
        events.extend([255, 0, 129, 0, bytes.len() as u8]);
        events.extend(bytes);
        events.extend([201, 1, 237, 0, 245, 0]);
    }
    let meta = node.members.meta(LogPosition { index: 7, term: 2 }, 0, node.core.configuration());
    let member = |id| Member { id, urls: vec![PeerUrl::parse("http://b:1").expect("a URL")] };
    let request = RequestId { node: MemberId(2), boot: 1, counter: 1 };
    let directory = Some(JoinerDirectory { directory_id: 7, command_format: 1 });
    let join_request = JoinRequest {
        id: MemberId(0),
        urls: member(MemberId(5)).urls,
        stays_learner: false,
        directory,
        replaces: None,
    };
    let changes = [
        ClusterChange::Add(member(MemberId(5))),
        ClusterChange::Move(member(MemberId(2))),
        ClusterChange::Join(join_request),
        ClusterChange::Remove(MemberId(2)),
        ClusterChange::Promote(MemberId(4)),
        ClusterChange::Lead(MemberId(2)),
    ];
    let mut changes: Vec<Vec<u8>> =
        changes.map(|change| serde_json::to_vec(&LoggedChange { request, change }).expect("plain data")).into();
    let view =
        ClusterView { cluster_id: ClusterId::new(9), ..node.members.view(Some(MemberId(1)), 7, BOOTSTRAP, false) };
    let empty = EmptyDirectory {
        listed: vec![member(MemberId(1))],
        former_peers: member(MemberId(2)).urls,
        ..EmptyDirectory::default()
    };
    let reports = [Report::Loading { directory_id: 7, boot: 1 }, Report::Empty(empty), Report::Member(view)];
    changes.extend(reports.map(|report| serde_json::to_vec(&report).expect("plain data")));
    let forwards = [
        Forward::Writes {
            batch: 1,
            writes: vec![(request, "command".into())],
            timeout: Duration::from_millis(5000),
            reserve: Duration::ZERO,
        },
        Forward::LeaderRequest { number: 1, body: "request".into() },
        Forward::LeaderResponse { number: 1, term: 2, body: Some("response".into()) },
        Forward::Response {
            batch: 1,
            rejected: vec![(request, Rejection::NotUnderstood { member: MemberId(3) })],
            admission: Admission::Done,
        },
    ];
    changes.extend(
        forwards.map(|forward| forward.into_message(MemberId(2), MemberId(ID)).write_to_bytes().expect("plain data")),
    );
    [vec![events], vec![serde_json::to_vec(&meta).expect("plain data")], changes]
}
