//! Shared fixtures for the unit tests of the node's parts. `tests/` has the tests of a whole node.

use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::{HardState, MessageType};
use raftkv_channels::{Payload, RequestId};
use raftkv_cluster::status::PeerStatus;
use raftkv_cluster::{BOOTSTRAP, MemberId};
use raftkv_wal as wal;
use raftkv_wal::testing::{ManualWriter, MemoryDisk};
use tokio::sync::mpsc;

use crate::core::{Core, Effects, MemoryLog, Start, bootstrap};
use crate::disk::durable_log::DurableLog;
pub use crate::testing::fake_peers::{FakePeers, agree, member};

/// Returns member 1 of a new cluster.
pub fn new_core(voters: &[u64], learners: &[u64]) -> Core {
    Core::new(Start {
        id: MemberId(1),
        log: MemoryLog::new(BOOTSTRAP, Vec::new()),
        applied: bootstrap(voters, learners),
        hard_state: HardState::default(),
        election_ticks: 10,
        seed: 7,
        message_bytes_max: 1 << 20,
    })
}

/// Returns member 1 as the leader of a new cluster, whose members all have its log.
pub fn new_leader(voters: &[u64]) -> Core {
    let mut core = new_core(voters, &[]);
    core.campaign();
    settle(&mut core, voters);
    assert!(core.is_leader());
    core
}

/// Returns member 1 as a leader that has won its election, but has not committed an entry yet.
pub fn newly_elected(voters: &[u64]) -> Core {
    let mut core = new_core(voters, &[]);
    core.campaign();
    while !core.is_leader() {
        let Effects { disk_writes, messages, .. } = core.handle_ready();
        disk_writes.iter().for_each(|write| core.persisted(write.number));
        let requests = messages.iter().filter(|message| message.msg_type != MessageType::MsgAppend);
        requests.filter_map(agree).for_each(|response| core.step(response));
    }
    core
}

/// Appends a write to the leader's log, without storing or sending it. Returns its index.
pub fn append_write(core: &mut Core) -> u64 {
    let request = RequestId { node: MemberId(1), boot: 1, counter: core.last_index() };
    core.propose(Payload::pack(Default::default(), &[(request, Bytes::from_static(b"x"))])).unwrap();
    core.last_index()
}

/// Appends a write that the leader and these followers store. Returns its index.
pub fn replicate_write(core: &mut Core, followers: &[u64]) -> u64 {
    let index = append_write(core);
    settle(core, followers);
    index
}

/// Runs iterations until nothing is left to do. The members in `others` accept every request.
pub fn settle(core: &mut Core, others: &[u64]) {
    loop {
        let Effects { disk_writes, messages, .. } = core.handle_ready();
        if disk_writes.is_empty() && messages.is_empty() {
            return;
        }
        disk_writes.iter().for_each(|write| core.persisted(write.number));
        let heard = messages.iter().filter(|message| others.contains(&message.to));
        heard.filter_map(agree).for_each(|response| core.step(response));
    }
}

/// Returns a new log on an in-memory disk, and its writer.
pub fn new_log(segment_bytes: u64, reserve_bytes: u64) -> (DurableLog, ManualWriter) {
    new_log_on(MemoryDisk::new(), segment_bytes, reserve_bytes)
}

/// Like [`new_log`], on a disk that the test has prepared.
pub fn new_log_on(disk: MemoryDisk, segment_bytes: u64, reserve_bytes: u64) -> (DurableLog, ManualWriter) {
    let options = wal::Options { dir: "/data/wal".into(), segment_bytes };
    let (wal, _) = wal::Wal::create(Arc::new(disk), &options, &[], 1, Arc::default()).unwrap();
    let (sender, events) = mpsc::unbounded_channel();
    let (writer, disk) = ManualWriter::new(wal, move |event| sender.send(event).unwrap());
    (DurableLog::new(writer, events, reserve_bytes), disk)
}

/// Returns the status of an open connection, about which nothing is measured yet.
pub fn peer_status(id: u64) -> PeerStatus {
    PeerStatus {
        id: MemberId(id),
        urls: Vec::new(),
        stream_in: true,
        stream_out: true,
        round_trip_seconds: None,
        round_trip_count: 0,
        clock_drift_seconds: None,
        queued_messages: 0,
        queued_bytes: 0,
        snapshot: None,
        last_error: None,
        is_rejected: false,
        is_starting: false,
        is_reversed: false,
        secrets: Vec::new(),
    }
}
