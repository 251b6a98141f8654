//! The node's side of the write-ahead log: in-flight appends, their waiters, and free space.
//!
//! The node numbers each append and queues it for the WAL thread, which reports the highest number
//! that is durable. Before the node passes entries to raft, it reserves log space for them, because
//! raft cannot take an entry back if the disk turns out to be full.
//!
//! The node keeps two reserves of `reserve_bytes` each free. The first reserve is for terms and
//! votes. The second is for the commands that free space once the disk is full.
//!
//! The log consists of preallocated files, the *segments*. The next segment, the *spare*, is
//! prepared in the background. So a reservation can fail even on a disk with free space, if the
//! spare is not ready.

use std::collections::VecDeque;
use std::path::Path;

use raft::eraftpb::HardState;
use raftkv_base::blocking;
use raftkv_channels as channel;
use raftkv_channels::Space;
use raftkv_cluster::status::WalStatus;
use raftkv_cluster::{LogPosition, MemberId, quorum};
use raftkv_transport::{DiskLatency, PeerCheck};
use raftkv_wal::writer::{WalEvent, Writer};
use raftkv_wal::{Append, FreeSpace};
use tokio::sync::{mpsc, oneshot};
use tracing::{error, info};

use super::latency::DiskMeter;
use crate::Stopped;
use crate::core::Core;

/// Log overhead per command, rounded up.
const COMMAND_OVERHEAD_BYTES: usize = 128;

/// What happens once an append is durable.
pub enum OnDurable {
    /// Tell raft that the disk write with this number is durable.
    Persisted(u64),
    /// Resume a peer's handshake, now that its directory ID is persisted.
    AcceptPeer(oneshot::Sender<PeerCheck>),
    Nothing,
}

/// The node's handle to the log. It never blocks on the disk: events report durable appends.
pub struct DurableLog {
    writer: Writer,
    events: mpsc::UnboundedReceiver<WalEvent>,
    /// Appends that are not durable yet, oldest first.
    in_flight: VecDeque<InFlight>,
    last_number: u64,
    /// The number of the last append with directory IDs.
    last_directory_ids_append: u64,
    free_space: FreeSpace,
    /// A follower whose disk is full. Set only if this member is the leader and cannot form a
    /// quorum without such a follower.
    needed_full_follower: Option<MemberId>,
    /// Space reserved for terms and votes.
    reserve_bytes: u64,
    /// Size of the entries passed to raft in this iteration but not appended yet.
    staged_bytes: u64,
    /// The size of the largest failed reservation. It is reset once the log no longer waits for a
    /// segment.
    refused_bytes: u64,
    pub meter: DiskMeter,
}

struct InFlight {
    number: u64,
    then: OnDurable,
}

impl DurableLog {
    pub fn new(writer: Writer, events: mpsc::UnboundedReceiver<WalEvent>, reserve_bytes: u64) -> Self {
        DurableLog {
            writer,
            events,
            in_flight: VecDeque::new(),
            last_number: 0,
            last_directory_ids_append: 0,
            free_space: FreeSpace::Ok,
            needed_full_follower: None,
            reserve_bytes,
            staged_bytes: 0,
            refused_bytes: 0,
            meter: DiskMeter::default(),
        }
    }

    pub fn tick(&mut self) {
        self.meter.tick();
        if !self.awaits_segment() {
            self.refused_bytes = 0;
        } else if self.current_write() == 0 {
            // Other appends may have used up the spare since the last tick. `has_space_for`
            // requests another one as a side effect. It is called only while the disk is idle,
            // because the requests would pile up behind a hung write.
            self.writer.has_space_for(self.refused_bytes);
        }
    }

    /// Whether the log has refused entries for lack of a new segment, although the disk is not
    /// full.
    pub fn awaits_segment(&self) -> bool {
        !self.is_full() && self.writer.lacks_spare_for(self.refused_bytes)
    }

    pub async fn next_event(&mut self) -> Option<WalEvent> {
        self.events.recv().await
    }

    pub fn try_next_event(&mut self) -> Option<WalEvent> {
        self.events.try_recv().ok()
    }

    pub fn on_event(&mut self, event: WalEvent, core: &mut Core) -> Result<(), Stopped> {
        match event {
            WalEvent::Persisted { number } => {
                self.meter.on_persisted(number);
                while let Some(append) = self.in_flight.pop_front_if(|append| append.number <= number) {
                    match append.then {
                        OnDurable::Persisted(disk_write) => core.persisted(disk_write),
                        OnDurable::AcceptPeer(reply) => channel::respond(reply, Ok(())),
                        OnDurable::Nothing => {}
                    }
                }
            }
            WalEvent::FreeSpace(free_space) => self.on_free_space(free_space),
            WalEvent::Failed(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn on_free_space(&mut self, free_space: FreeSpace) {
        if free_space == self.free_space {
            return;
        }
        match free_space {
            FreeSpace::Full => {
                error!(
                    "the disk is full: only writes that free space are accepted; enlarge the volume or move \
                     other files away"
                )
            }
            FreeSpace::Ok => info!("disk space is available again: accepting writes"),
        }
        self.free_space = free_space;
    }

    /// Records which of the `voters` are followers with a full disk. `failed` is the number of
    /// other followers that are unreachable or have a hung disk.
    ///
    /// If the quorum depends on full disks, the leader must reject writes that the followers cannot
    /// store. Such writes could not commit, and would block a later deletion behind them.
    pub fn note_full_followers(
        &mut self,
        voters: &[MemberId],
        failed: usize,
        is_full_follower: impl Fn(MemberId) -> bool,
    ) {
        let members = Vec::from_iter(voters.iter().filter(|id| is_full_follower(**id)));
        let healthy = voters.len() - members.len() - failed;
        let needs_full_followers = !members.is_empty() && healthy < quorum(voters.len());
        if needs_full_followers && self.needed_full_follower.is_none() {
            error!(
                ?members,
                "the disks of these members are full: only writes that free space are accepted; enlarge their volumes"
            );
        }
        self.needed_full_follower = needs_full_followers.then(|| *members[0]);
    }

    /// Queues raft's disk writes in order.
    pub fn write(&mut self, disk_writes: Vec<Append>) {
        for disk_write in disk_writes {
            let number = disk_write.number;
            self.append(disk_write, OnDurable::Persisted(number));
        }
        self.staged_bytes = 0;
    }

    /// Queues an append under a new number. Appends cannot reuse the numbers of raft's disk writes,
    /// because some appends do not come from raft.
    pub fn append(&mut self, append: Append, then: OnDurable) {
        self.last_number += 1;
        self.meter.on_append(self.last_number, append.size_bytes());
        if !append.directory_ids.is_empty() {
            self.last_directory_ids_append = self.last_number;
        }
        self.in_flight.push_back(InFlight { number: self.last_number, then });
        self.writer.append(Append { number: self.last_number, ..append });
    }

    /// Whether the directory IDs that were appended so far are durable.
    pub fn are_directory_ids_durable(&self) -> bool {
        self.in_flight.front().is_none_or(|oldest| oldest.number > self.last_directory_ids_append)
    }

    /// Reserves log space for commands of these sizes. Returns false if they do not fit.
    ///
    /// Until the disk is full, extra space stays reserved for commands that free space.
    pub fn reserve_commands(&mut self, sizes: impl Iterator<Item = usize>) -> bool {
        let headroom_bytes = if self.is_full() { self.reserve_bytes } else { 2 * self.reserve_bytes };
        self.reserve_with_headroom(headroom_bytes, sizes.map(|size| size + COMMAND_OVERHEAD_BYTES).sum())
    }

    /// Reserves `bytes` of log space. Returns false if they do not fit.
    ///
    /// Some space is always held back for terms and votes, because a node that cannot persist them
    /// has to stop.
    pub fn reserve(&mut self, bytes: usize) -> bool {
        self.reserve_with_headroom(self.reserve_bytes, bytes)
    }

    /// Reserves `bytes` if `headroom_bytes` remain free after that.
    fn reserve_with_headroom(&mut self, headroom_bytes: u64, bytes: usize) -> bool {
        let staged_bytes = self.staged_bytes + bytes as u64;
        let fits = self.writer.has_space_for(staged_bytes + headroom_bytes);
        if fits {
            self.staged_bytes = staged_bytes;
        } else {
            self.refused_bytes = self.refused_bytes.max(staged_bytes + headroom_bytes);
        }
        fits
    }

    /// Returns the size of the appends that wait for the disk.
    pub fn queued_bytes(&self) -> u64 {
        self.writer.queued_bytes()
    }

    /// Returns the number of the disk write in progress, or 0. Queued writes do not count. The WAL
    /// thread counts these writes itself, so this is not the number of an append.
    pub fn current_write(&self) -> u64 {
        self.writer.current_write()
    }

    /// Returns the log directory.
    pub fn directory(&self) -> &Path {
        self.writer.directory()
    }

    /// Returns the free space on the disk, as of the last new log file.
    pub fn free_bytes(&self) -> u64 {
        self.writer.free_bytes()
    }

    pub fn spare_error(&self) -> Option<String> {
        self.writer.spare_error()
    }

    pub fn is_full(&self) -> bool {
        self.free_space == FreeSpace::Full
    }

    /// Returns the member whose disk is too full to accept a command, if any. That is either this
    /// member, whose ID is `id`, or a follower that the quorum needs.
    ///
    /// `space` tells whether the command grows the state. It is called only if a disk is full.
    pub fn lacks_space_for(&self, id: MemberId, space: impl FnOnce() -> Space) -> Option<MemberId> {
        let member = if self.is_full() { id } else { self.needed_full_follower? };
        let is_rejected = match space() {
            Space::Takes => true,
            Space::Keeps => !self.writer.has_space_for(self.staged_bytes + 2 * self.reserve_bytes),
            Space::Frees => false,
        };
        is_rejected.then_some(member)
    }

    /// Drops the entries up to `position`.
    pub fn compact(&self, position: LogPosition) {
        self.writer.compact(position);
    }

    /// Estimates the disk space that compacting up to index `to` would free, if the log is already
    /// compacted up to index `from`.
    pub fn reclaimable_bytes(&self, from: u64, to: u64) -> u64 {
        self.writer.reclaimable_bytes(from, to)
    }

    /// Makes the WAL continue in a new segment, so that a compaction can drop all existing
    /// segments.
    pub fn retire_segments(&self) {
        self.writer.retire_segments();
    }

    /// Returns how long recent appends have taken, if there were any.
    pub fn latency(&self) -> Option<DiskLatency> {
        self.meter.latency
    }

    /// Asks whether a file from before the call of `retire_segments` still exists, once the
    /// compactions requested so far have run.
    pub fn has_retired_files(&self) -> oneshot::Receiver<bool> {
        self.writer.has_retired_files()
    }

    pub fn status(&self) -> WalStatus {
        self.writer.status()
    }

    /// Appends the final hard state at shutdown.
    pub fn append_last(&mut self, hard_state: HardState) {
        self.append(Append { hard_state: Some(hard_state), ..Append::default() }, OnDurable::Nothing);
    }

    /// Waits until everything is durable.
    pub async fn close(mut self) -> Result<(), Stopped> {
        let writer = self.writer;
        blocking::run(move || writer.close()).await;
        while let Ok(event) = self.events.try_recv() {
            if let WalEvent::Failed(error) = event {
                return Err(error.into());
            }
        }
        Ok(())
    }

    /// Panics if an append was skipped, or a reservation has outlived its iteration.
    pub fn check_invariants(&self) {
        assert_eq!(self.staged_bytes, 0, "reserved log space was neither used nor released");
        let first = self.last_number + 1 - self.in_flight.len() as u64;
        for (append, expected) in self.in_flight.iter().zip(first..) {
            assert_eq!(append.number, expected, "appends become durable in order");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use raft::eraftpb::Entry;
    use raftkv_wal::disk::DiskError;

    use super::*;
    use crate::fixtures::{new_core, new_log};

    const RESERVE_BYTES: u64 = 100;
    const SEGMENT_BYTES: u64 = 16 << 10;

    fn entry(index: u64, bytes: usize) -> Entry {
        Entry { index, term: 1, data: vec![7; bytes].into(), ..Entry::default() }
    }

    #[tokio::test]
    async fn append_completes_only_when_durable() {
        let (mut log, mut disk) = new_log(SEGMENT_BYTES, RESERVE_BYTES);
        let mut core = new_core(&[1, 2, 3], &[]);
        let append = |log: &mut DurableLog, index| {
            let (reply, response) = oneshot::channel();
            let entries = vec![entry(index, 50)];
            let hard_state = Some(HardState::default());
            log.append(
                Append { entries, hard_state, directory_ids: [(MemberId(2), 7)].into(), ..Append::default() },
                OnDurable::AcceptPeer(reply),
            );
            response
        };
        let mut first = append(&mut log, 2);
        disk.work().await;
        assert!(disk.iterate());
        let mut second = append(&mut log, 3);
        let mut third = append(&mut log, 4);
        let event = log.next_event().await.unwrap();
        log.on_event(event, &mut core).unwrap();
        assert_eq!(first.try_recv(), Ok(Ok(())));
        assert!(second.try_recv().is_err());
        assert!(!log.are_directory_ids_durable());
        disk.work().await;
        assert!(disk.iterate());
        let event = log.next_event().await.unwrap();
        log.on_event(event, &mut core).unwrap();
        assert_eq!((second.try_recv(), third.try_recv()), (Ok(Ok(())), Ok(Ok(()))));
        assert_eq!(log.status().queued_bytes, 0);
    }

    /// The leader's own disk is not full.
    #[tokio::test]
    async fn full_majority_keeps_writes_out() {
        let (mut log, _disk) = new_log(SEGMENT_BYTES, RESERVE_BYTES);
        for (full, blocks) in [(&[2][..], false), (&[2, 3], true), (&[3], false)] {
            log.note_full_followers(&[MemberId(1), MemberId(2), MemberId(3)], 0, |id| full.contains(&id.0));
            assert_eq!(is_full_for(&log, Space::Takes), blocks, "{full:?}");
            assert!(!is_full_for(&log, Space::Frees));
        }
        for (full, expected) in [(&[][..], None), (&[3], Some(3))] {
            log.note_full_followers(&[MemberId(1), MemberId(2), MemberId(3)], 1, |id| full.contains(&id.0));
            assert_eq!(
                log.lacks_space_for(MemberId(1), || Space::Takes),
                expected.map(MemberId),
                "member 2 is unreachable"
            );
        }
    }

    fn is_full_for(log: &DurableLog, space: Space) -> bool {
        log.lacks_space_for(MemberId(1), || space).is_some()
    }

    /// A node that cannot write its vote has to stop, so entries never take the last bytes.
    #[test]
    fn reserved_space_is_free_again_after_write() {
        let (mut log, _disk) = new_log(SEGMENT_BYTES, RESERVE_BYTES);
        let available = (log.status().available_bytes - RESERVE_BYTES) as usize;
        assert!(!log.reserve(available + 1), "space is reserved for votes");
        assert!(log.reserve(available - 10) && log.reserve(10) && !log.reserve(1));
        log.write(Vec::new());
        assert!(log.reserve(available) && !log.reserve(1));
    }

    /// Otherwise a full log could have no space left for the operator's deletion.
    #[tokio::test]
    async fn commands_leave_space_for_deletions() {
        let (mut log, _disk) = new_log(SEGMENT_BYTES, RESERVE_BYTES);
        let mut core = new_core(&[1], &[]);
        let available = (log.status().available_bytes - RESERVE_BYTES) as usize - COMMAND_OVERHEAD_BYTES;
        assert!(!log.reserve_commands([available].into_iter()) && !is_full_for(&log, Space::Takes));
        assert!(!log.reserve_commands([available - RESERVE_BYTES as usize + 1].into_iter()));
        assert!(log.reserve_commands([available - RESERVE_BYTES as usize].into_iter()));
        log.on_event(WalEvent::FreeSpace(FreeSpace::Full), &mut core).unwrap();
        let is_full = [Space::Takes, Space::Keeps, Space::Frees].map(|space| is_full_for(&log, space));
        assert_eq!(is_full, [true, false, false]);
        assert!(log.reserve(1) && is_full_for(&log, Space::Keeps));
        assert!(log.reserve(RESERVE_BYTES as usize - 1));
        log.write(Vec::new());
        assert!(log.reserve_commands([available].into_iter()));
    }

    #[test]
    fn disk_is_full_until_there_is_space() {
        let (mut log, _disk) = new_log(SEGMENT_BYTES, RESERVE_BYTES);
        let mut core = new_core(&[1, 2, 3], &[]);
        for (free_space, full) in
            [(FreeSpace::Ok, false), (FreeSpace::Full, true), (FreeSpace::Full, true), (FreeSpace::Ok, false)]
        {
            log.on_event(WalEvent::FreeSpace(free_space), &mut core).unwrap();
            assert_eq!(log.is_full(), full);
        }
    }

    #[tokio::test]
    async fn directory_ids_wait_for_their_own_append_only() {
        let (mut log, mut disk) = new_log(SEGMENT_BYTES, RESERVE_BYTES);
        let mut core = new_core(&[1], &[]);
        log.append(Append { directory_ids: [(MemberId(2), 7)].into(), ..Append::default() }, OnDurable::Nothing);
        assert!(!log.are_directory_ids_durable());
        disk.work().await;
        assert!(disk.iterate());
        log.append_last(HardState { term: 2, ..HardState::default() });
        assert!(log.queued_bytes() > Append::default().size_bytes(), "the hard state is queued");
        while let Some(event) = log.try_next_event() {
            log.on_event(event, &mut core).unwrap();
        }
        assert!(log.are_directory_ids_durable());
    }

    #[test]
    fn full_followers_block_from_half_of_the_voters() {
        for (count, tolerated) in [(0, 0), (2, 0), (3, 1), (4, 1), (5, 2), (7, 3)] {
            let (mut log, _disk) = new_log(SEGMENT_BYTES, RESERVE_BYTES);
            let voters = Vec::from_iter((1..=count).map(MemberId));
            log.note_full_followers(&voters, 0, |id| id == MemberId(9));
            assert!(!is_full_for(&log, Space::Takes), "a learner does not count");
            for full in 1..count {
                log.note_full_followers(&voters, 0, |id| id <= MemberId(full));
                assert_eq!(is_full_for(&log, Space::Takes), full > tolerated, "{full} of {count}");
            }
        }
    }

    #[tokio::test]
    async fn close_reports_failure_of_last_write() {
        let (log, _disk) = new_log(SEGMENT_BYTES, RESERVE_BYTES);
        let (sender, events) = mpsc::unbounded_channel();
        let error = DiskError { operation: "write", path: "/data/wal".into(), source: io::Error::other("bad sector") };
        sender.send(WalEvent::Persisted { number: 1 }).unwrap();
        sender.send(WalEvent::Failed(error.into())).unwrap();
        let stopped = DurableLog { events, ..log }.close().await.unwrap_err();
        assert!(format!("{stopped:?}").contains("bad sector"), "{stopped}");
    }
}
