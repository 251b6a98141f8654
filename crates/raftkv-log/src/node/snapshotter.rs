//! Snapshots: when this member takes one, how it sends and receives them, and which part of the log
//! they replace.
//!
//! The service returns a function that writes its state. A thread runs it, so writes go on. The node
//! names the place in the log, and adds the membership of that place.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use raft::eraftpb::{ConfState, Message, SnapshotMetadata};
use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinSet};
use tracing::{info, warn};

use super::commits::Commits;
use super::core::Core;
use super::durable_log::DurableLog;
use super::election::Election;
use super::members::Members;
use super::retention::{Growth, Retention};
use crate::blocking;
use crate::channel::WriteSnapshot;
use crate::cluster::{BOOTSTRAP, LogPosition};
use crate::status::SnapshotStatus;
use crate::wal;
use crate::wal::snapshot::{Meta, Snapshots};

/// Election time-outs for which a silent member counts as slow, and not as gone.
const SLOW_TIMEOUTS: u64 = 10;

/// Election time-outs after which a member that is up, but takes no entries, gets a snapshot instead.
const STUCK_TIMEOUTS: u64 = 30;

/// Ticks to wait after a failed transfer. Each further failure adds as many, up to the maximum.
const FAILURE_TICKS: u64 = 5;
const FAILURE_TICKS_MAX: u64 = 50;

/// Failed transfers to one member after which a new snapshot is taken: the file may be damaged.
const FAILURES_MAX: u64 = 3;

/// Ticks until the next attempt after a snapshot could not be written. If the disk is full, an attempt
/// follows each write that frees space, too.
const RETRY_TICKS: u64 = 100;

/// While the disk is full, ticks between two snapshots, and how many times as long as the first
/// one took. Otherwise each deletion could cause one.
const FULL_TICKS: u64 = 10;
const FULL_PART: u64 = 10;

/// A snapshot's image, verified, as it is read from its file.
pub type SnapshotData = Box<dyn io::Read + Send>;

/// Work on a snapshot that is done.
pub enum Done {
    /// This member's own snapshot, and the size of its file.
    Taken(Result<(Meta, u64), wal::Error>),
    Purged(Result<(), wal::Error>),
    /// Received snapshots without use.
    Removed(Result<(), wal::Error>),
    /// A received snapshot, ready to be installed.
    Opened(Box<Message>, Result<Received, wal::Error>),
}

/// A snapshot from the leader, in a file of its own.
pub struct Received {
    meta: Box<Meta>,
    size_bytes: u64,
    image: SnapshotData,
}

impl Received {
    /// Whether the file is the one that the leader's message describes.
    pub fn matches(&self, message: &Message) -> bool {
        let (told, meta) = (message.get_snapshot().get_metadata(), &self.meta);
        (told.index, told.term, told.get_conf_state()) == (meta.index, meta.term, &conf_state(meta))
    }
}

/// Snapshots on their way, and the log that is kept.
pub struct Snapshotter {
    id: u64,
    files: Arc<Snapshots>,
    retention: Retention,
    /// Writes published since the start.
    writes: u64,
    /// Bytes of log after the last snapshot that the start found.
    found_bytes: u64,
    /// Index of the last entry that the log on disk no longer holds.
    log_base: u64,
    /// The log at the place of the snapshot that is being taken, and the tick of its start.
    taking: Option<(Growth, u64)>,
    not_before: u64,
    /// The tick at which a failed attempt is repeated.
    retry_at: Option<u64>,
    /// A snapshot may take less space than the last one, because space was freed in the state.
    may_make_room: bool,
    /// Why the last attempt to take a snapshot failed.
    error: Option<String>,
    /// From the leader: stepped into raft, and not yet durable in the log.
    received: Option<Received>,
    /// Index and term of the snapshots from the leader whose files raft may have no use for.
    opened: Vec<(u64, u64)>,
    /// Files of such snapshots are being removed.
    is_removing: bool,
    /// The members that lack entries.
    lagging: BTreeMap<u64, Lag>,
    /// Members to which transfers failed: how many in a row, and the tick at which raft is told.
    failed: BTreeMap<u64, (u64, u64)>,
    work: JoinSet<Done>,
}

/// What the leader knows of a member that lacks entries.
struct Lag {
    /// The end of the member's log, and the tick at which it got there.
    reached: u64,
    since: u64,
    /// The tick at which the member last answered an append.
    answered: u64,
}

/// Where a node starts.
pub struct Origin {
    pub retention: Retention,
    /// The log after the snapshot that the service starts from: bytes, and writes that are
    /// applied.
    pub log: Growth,
    /// The index of the last entry before the log.
    pub log_base: u64,
}

impl Snapshotter {
    pub fn new(id: u64, files: Arc<Snapshots>, origin: Origin) -> Self {
        let Origin { retention, log: Growth { writes, bytes: found_bytes }, log_base } = origin;
        Snapshotter {
            id,
            files,
            retention,
            writes,
            found_bytes,
            log_base,
            taking: None,
            not_before: 0,
            retry_at: None,
            may_make_room: true,
            error: None,
            received: None,
            opened: Vec::new(),
            is_removing: false,
            lagging: BTreeMap::new(),
            failed: BTreeMap::new(),
            work: JoinSet::new(),
        }
    }

    /// Waits for the next piece of work that is done.
    pub async fn done(&mut self) -> Option<Result<Done, JoinError>> {
        self.work.join_next().await
    }

    pub fn status(&self) -> SnapshotStatus {
        let index = Some(self.retention.index()).filter(|index| *index > BOOTSTRAP.index).unwrap_or(0);
        SnapshotStatus { index, log_from: self.log_base + 1, error: self.error.clone() }
    }

    pub fn count_published(&mut self, writes: u64) {
        self.writes += writes;
    }

    /// A write that was published on a full disk may have freed space in the state.
    pub fn note_free_space(&mut self) {
        self.may_make_room = true;
    }

    fn log(&self, core: &Core) -> Growth {
        Growth { writes: self.writes, bytes: self.found_bytes + core.appended_bytes() }
    }

    /// Asks the service for its state at this place in the log if a snapshot is due.
    ///
    /// If the disk is full, a snapshot is due once, and again after each write that may have freed
    /// space. Then all older files make way for it. A failed attempt is repeated.
    pub fn take_if_due<A>(
        &mut self,
        core: &Core,
        members: &Members,
        commits: &mut Commits<A>,
        disk: &DurableLog,
        now: u64,
    ) {
        // What was deleted earlier makes room as well.
        self.may_make_room |= !disk.is_full();
        // While a received snapshot is being made durable, raft is ahead of what is published.
        if core.is_restoring() || self.taking.is_some() || self.not_before > now {
            return;
        }
        // Without the log before the last snapshot, there may be room already.
        if disk.is_full() && self.compact(core, disk) {
            self.not_before = now + FULL_TICKS;
            return;
        }
        let index = commits.published();
        let wanted = core.take_snapshot_wanted();
        // Raft may want another snapshot at the same index, because the transfers of the last one
        // failed.
        if index < self.retention.index() + u64::from(!wanted) {
            return;
        }
        let log = self.log(core);
        self.retention.free_bytes = disk.free_bytes();
        let members_before = || members.iter().filter(|member| member.id < self.id).count() as u64;
        let is_due = if disk.is_full() { self.may_make_room } else { self.retention.is_due(log, members_before, now) };
        if !wanted && !is_due && self.retry_at.is_none_or(|at| at > now) {
            return;
        }
        (self.may_make_room, self.retry_at) = (false, None);
        let term = core.term_at(index).expect("the last entry applied is held");
        let meta = members.meta(index, term, core.conf_state());
        let (reply, image) = oneshot::channel();
        commits.request_snapshot(reply);
        self.taking = Some((log, now));
        let (files, last) = (self.files.clone(), self.retention.index());
        let keep = if disk.is_full() { 1 } else { self.retention.policy().files };
        self.work.spawn(async move {
            // The service ends without an answer only when the process ends.
            let Ok(image) = image.await else { return std::future::pending().await };
            let taken = blocking::run(move || take(&files, last, meta, image, keep)).await;
            Done::Taken(taken)
        });
    }

    /// This member's own snapshot is done, or failed.
    pub fn on_taken(&mut self, taken: Result<(Meta, u64), wal::Error>, core: &mut Core, log: &DurableLog, now: u64) {
        let (place, start) = self.taking.take().expect("a snapshot was being taken");
        let is_full = log.is_full() || taken.as_ref().is_err_and(wal::Error::is_disk_full);
        let pause = FULL_PART * (now - start);
        if is_full {
            self.not_before = now + FULL_TICKS + pause;
        }
        let has_failed_before = self.error.is_some();
        self.error = taken.as_ref().err().map(ToString::to_string);
        match taken {
            Ok((meta, bytes)) => {
                info!(index = meta.index, bytes, "snapshot taken");
                // A snapshot that was received meanwhile is newer.
                if !core.is_restoring() && meta.index >= self.retention.index() {
                    self.retention.on_snapshot(meta.index, bytes, place, now);
                    core.compact(metadata(&meta), 0);
                    self.compact(core, log);
                }
            }
            Err(error) => {
                if !has_failed_before {
                    warn!(%error, "no snapshot was taken, or old ones stay: the log grows until the next attempt");
                }
                self.retry_at = Some(now + RETRY_TICKS + pause);
                if !is_full {
                    self.not_before = now + RETRY_TICKS;
                }
            }
        }
    }

    /// Reports how a transfer ended. Raft sends again as soon as it hears of a failure, so it hears
    /// of each one later.
    pub fn on_sent(&mut self, peer: u64, delivered: bool, core: &mut Core, now: u64) {
        if delivered {
            self.failed.remove(&peer);
            core.report_snapshot(peer, true);
            return;
        }
        let (failures, report_at) = self.failed.entry(peer).or_default();
        *failures += 1;
        *report_at = now + (*failures * FAILURE_TICKS).min(FAILURE_TICKS_MAX);
        if *failures % FAILURES_MAX == 0 {
            core.forget_snapshot();
        }
    }

    pub fn tick(&self, core: &mut Core, now: u64) {
        for (peer, _) in self.failed.iter().filter(|(_, (_, report_at))| *report_at == now) {
            core.report_snapshot(*peer, false);
        }
    }

    /// Notes that a member has answered an append.
    pub fn note_answer(&mut self, id: u64, now: u64) {
        if let Some(lag) = self.lagging.get_mut(&id) {
            lag.answered = now;
        }
    }

    /// Has raft send a snapshot to members that are up and take no entries.
    ///
    /// Such a member answers appends without entries. If it answers none, they wait for entries on a
    /// slow link.
    ///
    /// The disk of such a member may be full. Since then, deletions may have made the state small, so
    /// that a snapshot fits.
    pub fn rescue_stuck_members(&mut self, core: &mut Core, election: &Election, published: u64, now: u64) {
        let ids = core.conf_state().voters.iter().chain(&core.conf_state().learners);
        let lacking = ids.filter(|id| election.is_up(**id, now) && !core.is_sending_snapshot(**id));
        let lacking = lacking.filter_map(|id| Some((*id, core.reached(*id).filter(|reached| *reached < published)?)));
        let lacking: BTreeMap<u64, u64> = lacking.collect();
        self.lagging.retain(|id, lag| lacking.get(id) == Some(&lag.reached));
        for (id, reached) in lacking {
            let lag = self.lagging.entry(id).or_insert(Lag { reached, since: now, answered: 0 });
            let is_stuck = now - lag.since >= STUCK_TIMEOUTS * election.timeout_ticks();
            if is_stuck && now - lag.answered <= election.timeout_ticks() {
                info!(member = id, "the member takes no entries: it gets a snapshot");
                // Without the next entry, raft has nothing else to send.
                core.shrink(reached + 1, 0);
                self.lagging.remove(&id);
            }
        }
    }

    /// Opens a snapshot from the leader, whose file is verified and durable. It counts once the log
    /// says so.
    pub fn open(&mut self, message: Message) {
        let metadata = message.get_snapshot().get_metadata();
        let (index, term) = (metadata.index, metadata.term);
        self.opened.push((index, term));
        if self.is_removing {
            // It may be this file. The leader sends it again.
            return;
        }
        let files = self.files.clone();
        self.work.spawn(async move {
            let opened = blocking::run(move || files.read(index, term)).await;
            let received = opened.map(|(meta, image)| {
                let size_bytes = image.size_bytes();
                Received { meta: Box::new(meta), size_bytes, image: Box::new(image) }
            });
            Done::Opened(Box::new(message), received)
        });
    }

    /// Whether a received snapshot is being installed. Another one is dropped meanwhile, and the
    /// leader sends it again.
    pub fn is_installing(&self) -> bool {
        self.received.is_some()
    }

    /// Keeps a received snapshot until raft has made it durable.
    pub fn install(&mut self, received: Received) {
        self.received = Some(received);
    }

    /// Removes received snapshots that raft had no use for.
    ///
    /// This waits until no work on snapshots is under way. So the files are neither about to be
    /// installed, nor replaced by this member's own snapshot of the same place.
    pub fn drop_unused(&mut self, core: &Core) {
        if core.is_restoring() {
            return;
        }
        self.received = None;
        if !self.work.is_empty() {
            return;
        }
        let mut unused = std::mem::take(&mut self.opened);
        unused.retain(|(index, _)| *index != self.retention.index());
        if unused.is_empty() {
            return;
        }
        self.is_removing = true;
        let files = self.files.clone();
        self.work.spawn(async move { Done::Removed(blocking::run(move || files.remove(&unused)).await) });
    }

    /// The files of unused snapshots are removed.
    pub fn on_removed(&mut self) {
        self.is_removing = false;
    }

    /// Replaces the membership and the service's state by those of the received snapshot, which is
    /// durable now.
    pub fn restore<A>(
        &mut self,
        metadata: &SnapshotMetadata,
        core: &Core,
        members: &mut Members,
        commits: &mut Commits<A>,
        now: u64,
    ) {
        let Received { meta, size_bytes, image } = self.received.take().expect("raft restores what was stepped");
        assert_eq!((meta.index, meta.term), (metadata.index, metadata.term), "the snapshot that raft restored");
        info!(index = meta.index, "snapshot installed");
        members.restore(&meta);
        self.retention.on_snapshot(meta.index, size_bytes, self.log(core), now);
        self.log_base = meta.index;
        let (files, keep, index) = (self.files.clone(), self.retention.policy().files, meta.index);
        self.work.spawn(async move { Done::Purged(blocking::run(move || files.purge(keep, index)).await) });
        commits.restore(meta.index, meta.cluster_id, image);
    }

    /// Returns the lowest index that the log of a member has reached. Only members count that are up or
    /// receive a snapshot.
    ///
    /// Such a member must find the entries after its snapshot, or it would need one snapshot after
    /// the other.
    fn slowest_follower(&self, core: &Core, members: &Members, election: &Election, now: u64) -> Option<u64> {
        let ids = members.iter().map(|member| member.id);
        let followers =
            ids.filter(|id| election.was_up_within(SLOW_TIMEOUTS, *id, now) || core.is_sending_snapshot(*id));
        followers.filter_map(|id| core.reached(id)).min()
    }

    /// Drops the oldest entries from memory if there are too many. Entries that a slow follower needs
    /// stay, up to `memory_bytes_max`. Beyond that, only those after the newest snapshot stay.
    pub fn shrink_memory(&self, core: &mut Core, members: &Members, election: &Election, published: u64, now: u64) {
        let policy = self.retention.policy();
        if core.log_memory_bytes() <= policy.memory_bytes() || core.is_restoring() {
            return;
        }
        let needed = self.slowest_follower(core, members, election, now).unwrap_or(published);
        core.shrink(published.min(needed), policy.memory_bytes());
        // Entries after the newest snapshot stay, or a slow follower could not catch up at all.
        core.shrink(self.retention.index(), policy.memory_bytes_max());
    }

    /// Drops from disk the log that the newest snapshot covers and that memory no longer holds.
    /// Returns whether there was any.
    ///
    /// If the disk is full, it drops what memory holds as well. Slow followers get that until the
    /// next start.
    fn compact(&mut self, core: &Core, log: &DurableLog) -> bool {
        let Some(covered) = core.offered_snapshot() else { return false };
        let LogPosition { term, index } = if log.is_full() { covered } else { covered.min(core.compacted_to()) };
        let is_longer = index > self.log_base;
        if is_longer {
            log.compact(index, term);
            self.log_base = index;
        }
        is_longer
    }
}

/// Writes a snapshot, and removes older ones until `keep` are left. `last` is the index of the last
/// one.
fn take(
    files: &Snapshots,
    last: u64,
    meta: Meta,
    image: WriteSnapshot,
    keep: usize,
) -> Result<(Meta, u64), wal::Error> {
    // The last one stays until the new one is durable.
    files.purge(keep, last)?;
    let bytes = files.write(&meta, image)?;
    files.purge(keep, meta.index)?;
    Ok((meta, bytes))
}

/// Returns a snapshot's metadata as raft records it.
pub fn metadata(meta: &Meta) -> SnapshotMetadata {
    let mut metadata = SnapshotMetadata { index: meta.index, term: meta.term, ..SnapshotMetadata::default() };
    metadata.set_conf_state(conf_state(meta));
    metadata
}

/// Returns the voters and learners as raft records them.
pub fn conf_state(meta: &Meta) -> ConfState {
    ConfState {
        voters: meta.voters.clone(),
        learners: meta.learners.clone(),
        voters_outgoing: meta.voters_outgoing.clone(),
        learners_next: meta.learners_next.clone(),
        auto_leave: meta.auto_leave,
        ..ConfState::default()
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::{Entry, HardState};
    use tokio::sync::watch;

    use super::super::core::{Start, bootstrap};
    use super::super::retention::Policy;
    use super::super::tests::settle;
    use super::*;
    use crate::channel::Leadership;
    use crate::cluster::{Member, PeerUrl};
    use crate::wal::disk_memory::MemoryDisk;

    /// Returns the leader of members 1 to 3, whose log has 70 entries of 4 MiB. Member 3 is up, and
    /// has none of them.
    fn leader() -> Core {
        let data = bytes::Bytes::from(vec![7; 4 << 20]);
        let entry = |index| Entry { index, term: 1, data: data.clone(), ..Entry::default() };
        let mut core = Core::new(Start {
            id: 1,
            base: BOOTSTRAP,
            applied: SnapshotMetadata { index: 71, ..bootstrap(&[1, 2, 3], &[]) },
            hard_state: HardState { term: 1, commit: 71, ..HardState::default() },
            entries: (2..=71).map(entry).collect(),
            election_ticks: 10,
            seed: 7,
            message_bytes_max: 1 << 20,
        });
        core.campaign();
        settle(&mut core, &[2]);
        assert!(core.is_leader());
        core
    }

    /// The leader waits for a slow member only so long. What the newest snapshot lacks stays, or
    /// that member could not catch up at all.
    #[test]
    fn slow_member_holds_256_mib_of_log_at_most() {
        let url = PeerUrl::parse("http://a:1").unwrap();
        let initial_members: Vec<Member> = (1..=3).map(|id| Member { id, urls: vec![url.clone()] }).collect();
        let members = Members::new(1, &Meta::bootstrap(&initial_members), BTreeMap::new(), false);
        let mut election = Election::new(1, 10, watch::channel(Leadership::default()).0, Arc::default());
        election.heard(3, 0);
        for (snapshot, dropped) in [(30, 8), (5, 5)] {
            let files = Snapshots::open(Arc::new(MemoryDisk::new()), "/data".as_ref()).unwrap();
            let retention = Retention::new(Policy::default(), std::time::Duration::from_millis(100), snapshot, 0);
            let snapshotter =
                Snapshotter::new(1, Arc::new(files), Origin { retention, log: Growth::default(), log_base: 1 });
            let mut core = leader();
            snapshotter.shrink_memory(&mut core, &members, &election, 72, 100);
            assert_eq!(core.compacted_to().index, dropped, "the newest snapshot is at {snapshot}");
            snapshotter.shrink_memory(&mut core, &members, &election, 72, 101);
            assert_eq!(core.compacted_to().index, 70, "member 3 is gone");
        }
    }

    #[test]
    fn pauses_begin_anew_after_delivered_snapshot() {
        let files = Snapshots::open(Arc::new(MemoryDisk::new()), "/data".as_ref()).unwrap();
        let retention = Retention::new(Policy::default(), std::time::Duration::from_millis(100), 5, 0);
        let mut snapshotter =
            Snapshotter::new(1, Arc::new(files), Origin { retention, log: Growth::default(), log_base: 1 });
        let mut core = leader();
        for start in [100, 200] {
            snapshotter.on_sent(3, false, &mut core, start);
            snapshotter.on_sent(3, false, &mut core, start + 9);
            assert_eq!(snapshotter.failed, BTreeMap::from([(3, (2, start + 19))]));
            snapshotter.on_sent(3, true, &mut core, start + 20);
            assert!(snapshotter.failed.is_empty());
        }
    }
}
