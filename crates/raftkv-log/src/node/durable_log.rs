//! The node's side of the write-ahead log: what is on its way to the disk, what waits for it, and
//! how much room is left.

use std::collections::{BTreeSet, VecDeque};
use std::path::Path;

use raft::eraftpb::HardState;
use tokio::sync::{mpsc, oneshot};
use tracing::{error, info};

use super::Stopped;
use super::core::Core;
use crate::blocking;
use crate::channel::{self, Space};
use crate::status::WalStatus;
use crate::transport::PeerCheck;
use crate::wal::writer::{Event, Writer};
use crate::wal::{Append, FreeSpace};

/// Bytes that may wait for the disk before proposals and appends are refused.
const QUEUED_BYTES_MAX: u64 = 64 << 20;

/// Bytes that a command takes in the log beside itself, rounded up.
const COMMAND_OVERHEAD_BYTES: usize = 128;

/// What happens once an append is durable.
pub enum OnDurable {
    /// Raft hears that its write of this number is durable.
    Persisted(u64),
    /// A peer's handshake continues: its data directory is on record.
    AcceptPeer(oneshot::Sender<PeerCheck>),
    Nothing,
}

/// The log as the node writes it. The node never waits for the disk: it hears of durable appends by
/// events.
pub struct DurableLog {
    writer: Writer,
    events: mpsc::UnboundedReceiver<Event>,
    /// Appends that are not durable yet, by number.
    in_flight: VecDeque<(u64, OnDurable)>,
    last_number: u64,
    room: FreeSpace,
    /// The followers of this leader whose disks are full.
    full_followers: BTreeSet<u64>,
    /// No majority is left without them.
    needs_full_followers: bool,
    /// Room that is kept for terms and votes, in bytes.
    reserve_bytes: u64,
    /// Bytes of entries that raft was given in this turn and that were not appended yet.
    entering_bytes: u64,
}

impl DurableLog {
    pub fn new(writer: Writer, events: mpsc::UnboundedReceiver<Event>, reserve_bytes: u64) -> Self {
        DurableLog {
            writer,
            events,
            in_flight: VecDeque::new(),
            last_number: 0,
            room: FreeSpace::Ok,
            full_followers: BTreeSet::new(),
            needs_full_followers: false,
            reserve_bytes,
            entering_bytes: 0,
        }
    }

    pub async fn next_event(&mut self) -> Option<Event> {
        self.events.recv().await
    }

    pub fn try_next_event(&mut self) -> Option<Event> {
        self.events.try_recv().ok()
    }

    pub fn on_event(&mut self, event: Event, core: &mut Core) -> Result<(), Stopped> {
        match event {
            Event::Persisted { number } => {
                while let Some((_, then)) = self.in_flight.pop_front_if(|(append, _)| *append <= number) {
                    match then {
                        OnDurable::Persisted(write) => core.persisted(write),
                        OnDurable::AcceptPeer(reply) => channel::answer(reply, PeerCheck::Known),
                        OnDurable::Nothing => {}
                    }
                }
            }
            Event::FreeSpace(room) => self.on_free_space(room),
            Event::Failed(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn on_free_space(&mut self, room: FreeSpace) {
        if room == self.room {
            return;
        }
        match room {
            FreeSpace::Full => {
                error!("the disk is full: until there is room, only writes that free space are accepted")
            }
            FreeSpace::Ok => info!("there is room on the disk again: writes are accepted"),
        }
        self.room = room;
    }

    /// Notes whether the disk of a follower is full.
    ///
    /// If a majority is full, this leader must take no writes that the followers cannot store. A
    /// deletion would wait for them.
    pub fn note_follower(&mut self, id: u64, is_full: bool, voters: &[u64]) {
        let is_news = if is_full { self.full_followers.insert(id) } else { self.full_followers.remove(&id) };
        if !is_news {
            return;
        }
        let full = voters.iter().filter(|id| self.full_followers.contains(id)).count();
        let needs_full_followers = 2 * full >= voters.len();
        if needs_full_followers && !self.needs_full_followers {
            let members = &self.full_followers;
            error!(?members, "the disks of these members are full: only writes that free space are accepted");
        }
        self.needs_full_followers = needs_full_followers;
    }

    /// Forgets what is known of the followers, because the leader has changed.
    pub fn leader_changed(&mut self) {
        (self.full_followers, self.needs_full_followers) = (BTreeSet::new(), false);
    }

    /// Queues what raft wants durable, in order.
    pub fn write(&mut self, writes: Vec<Append>) {
        for write in writes {
            let number = write.number;
            self.append(write, OnDurable::Persisted(number));
        }
        self.entering_bytes = 0;
    }

    pub fn append(&mut self, append: Append, then: OnDurable) {
        self.last_number += 1;
        self.in_flight.push_back((self.last_number, then));
        self.writer.append(Append { number: self.last_number, ..append });
    }

    /// Whether everything appended so far is durable.
    pub fn is_durable(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Whether commands of these sizes fit into the log. If so, the room is theirs.
    ///
    /// Until the disk is full, they leave some room to the commands that free space then.
    pub fn reserve_commands(&mut self, sizes: impl Iterator<Item = usize>) -> bool {
        let kept_bytes = if self.is_full() { self.reserve_bytes } else { 2 * self.reserve_bytes };
        self.reserve_beside(kept_bytes, sizes.map(|size| size + COMMAND_OVERHEAD_BYTES).sum())
    }

    /// Whether this number of bytes fits into the log. If so, the room is theirs.
    ///
    /// Some room is always left for terms and votes: on a full disk, a node that cannot write these
    /// has to stop.
    pub fn reserve(&mut self, bytes: usize) -> bool {
        self.reserve_beside(self.reserve_bytes, bytes)
    }

    fn reserve_beside(&mut self, kept_bytes: u64, bytes: usize) -> bool {
        let entering_bytes = self.entering_bytes + bytes as u64;
        let fits = !self.is_congested() && self.writer.has_space_for(entering_bytes + kept_bytes);
        if fits {
            self.entering_bytes = entering_bytes;
        }
        fits
    }

    /// Whether too much waits for the disk.
    pub fn is_congested(&self) -> bool {
        self.writer.queued_bytes() > QUEUED_BYTES_MAX
    }

    /// Returns the number of the write on which the disk works now, or 0. Time in the queue does not
    /// count.
    pub fn write_under_way(&self) -> u64 {
        self.writer.write_under_way()
    }

    /// Returns the directory of the log.
    pub fn directory(&self) -> &Path {
        self.writer.directory()
    }

    /// Returns the free space on the disk, as of the last new log file.
    pub fn free_bytes(&self) -> u64 {
        self.writer.free_bytes()
    }

    pub fn is_full(&self) -> bool {
        self.room == FreeSpace::Full
    }

    /// Whether a full disk keeps a command out of the log. `space` is called only then.
    pub fn is_full_for(&self, space: impl FnOnce() -> Space) -> bool {
        (self.is_full() || self.needs_full_followers)
            && match space() {
                Space::Takes => true,
                Space::Keeps => !self.writer.has_space_for(self.entering_bytes + 2 * self.reserve_bytes),
                Space::Frees => false,
            }
    }

    /// Drops the entries up to `index`, whose term is `term`.
    pub fn compact(&self, index: u64, term: u64) {
        self.writer.compact(index, term);
    }

    pub fn status(&self) -> WalStatus {
        self.writer.status()
    }

    /// Appends the last hard state of a node that ends.
    pub fn append_last(&mut self, hard_state: HardState) {
        self.last_number += 1;
        let (number, hard_state) = (self.last_number, Some(hard_state));
        self.writer.append(Append { number, hard_state, ..Append::default() });
    }

    /// Waits until everything is durable.
    pub async fn close(mut self) -> Result<(), Stopped> {
        let writer = self.writer;
        blocking::run(move || writer.close()).await;
        while let Ok(event) = self.events.try_recv() {
            if let Event::Failed(error) = event {
                return Err(error.into());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Entry;

    use super::super::tests::{new_core, new_log};
    use super::*;

    const RESERVE_BYTES: u64 = 100;
    const SEGMENT_BYTES: u64 = 16 << 10;

    fn entry(index: u64, bytes: usize) -> Entry {
        Entry { index, term: 1, data: vec![7; bytes].into(), ..Entry::default() }
    }

    #[tokio::test]
    async fn append_is_answered_only_when_durable() {
        let ((mut log, mut disk), mut core) = (new_log(SEGMENT_BYTES, RESERVE_BYTES), new_core(&[1, 2, 3], &[]));
        let append = |log: &mut DurableLog, index| {
            let (reply, answer) = oneshot::channel();
            let (entries, hard_state) = (vec![entry(index, 50)], Some(HardState::default()));
            log.append(
                Append { entries, hard_state, directory_ids: vec![(2, 7)], ..Append::default() },
                OnDurable::AcceptPeer(reply),
            );
            answer
        };
        let mut first = append(&mut log, 2);
        disk.work().await;
        assert!(disk.turn());
        let (mut second, mut third) = (append(&mut log, 3), append(&mut log, 4));
        let event = log.next_event().await.unwrap();
        log.on_event(event, &mut core).unwrap();
        assert_eq!(first.try_recv(), Ok(PeerCheck::Known));
        assert!(second.try_recv().is_err() && !log.is_durable());
        disk.work().await;
        assert!(disk.turn());
        let event = log.next_event().await.unwrap();
        log.on_event(event, &mut core).unwrap();
        assert_eq!((second.try_recv(), third.try_recv()), (Ok(PeerCheck::Known), Ok(PeerCheck::Known)));
        assert_eq!((log.is_durable(), log.status().queued_bytes), (true, 0));
    }

    /// The leader itself has room.
    #[tokio::test]
    async fn full_majority_keeps_writes_out() {
        let (mut log, _disk) = new_log(SEGMENT_BYTES, RESERVE_BYTES);
        for (follower, is_full, blocks) in [(2, true, false), (3, true, true), (2, false, false), (2, true, true)] {
            log.note_follower(follower, is_full, &[1, 2, 3]);
            assert_eq!(log.is_full_for(|| Space::Takes), blocks, "{follower} {is_full}");
            assert!(!log.is_full_for(|| Space::Frees));
        }
        log.leader_changed();
        assert!(!log.is_full_for(|| Space::Takes));
    }

    /// A node that cannot write its vote has to stop, so entries never take the last bytes.
    #[test]
    fn reserved_room_is_free_again_after_write() {
        let (mut log, _disk) = new_log(SEGMENT_BYTES, RESERVE_BYTES);
        let room = (log.status().available_bytes - RESERVE_BYTES) as usize;
        assert!(!log.reserve(room + 1), "the room for votes is left");
        assert!(log.reserve(room - 10) && log.reserve(10) && !log.reserve(1));
        log.write(Vec::new());
        assert!(log.reserve(room) && !log.reserve(1));
    }

    /// Otherwise the writes that fill the log could leave no room for the deletion that an operator
    /// needs.
    #[tokio::test]
    async fn commands_leave_room_for_those_that_free_space() {
        let ((mut log, _disk), mut core) = (new_log(SEGMENT_BYTES, RESERVE_BYTES), new_core(&[1], &[]));
        let room = (log.status().available_bytes - RESERVE_BYTES) as usize - COMMAND_OVERHEAD_BYTES;
        assert!(!log.reserve_commands([room].into_iter()) && !log.is_full_for(|| Space::Takes));
        assert!(log.reserve_commands([room - RESERVE_BYTES as usize].into_iter()));
        log.on_event(Event::FreeSpace(FreeSpace::Full), &mut core).unwrap();
        let is_full_for = [Space::Takes, Space::Keeps, Space::Frees].map(|space| log.is_full_for(|| space));
        assert_eq!(is_full_for, [true, false, false]);
        assert!(log.reserve(RESERVE_BYTES as usize) && log.is_full_for(|| Space::Keeps));
        log.write(Vec::new());
        assert!(log.reserve_commands([room].into_iter()));
    }

    #[test]
    fn log_is_congested_beyond_64_mib() {
        let (mut log, _disk) = new_log(SEGMENT_BYTES, RESERVE_BYTES);
        let large = entry(2, 4 << 20);
        let congested = (0..16).map(|_| {
            log.append(Append { entries: vec![large.clone()], ..Append::default() }, OnDurable::Persisted(1));
            log.is_congested()
        });
        assert_eq!(congested.filter(|congested| *congested).count(), 1, "only the last one is too much");
    }

    #[test]
    fn disk_is_full_until_there_is_room() {
        let ((mut log, _disk), mut core) = (new_log(SEGMENT_BYTES, RESERVE_BYTES), new_core(&[1, 2, 3], &[]));
        for (room, full) in
            [(FreeSpace::Ok, false), (FreeSpace::Full, true), (FreeSpace::Full, true), (FreeSpace::Ok, false)]
        {
            log.on_event(Event::FreeSpace(room), &mut core).unwrap();
            assert_eq!(log.is_full(), full);
        }
    }
}
