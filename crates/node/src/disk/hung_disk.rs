//! Detects a hung disk, whose writes neither complete nor fail, as on a stalled network volume.
//!
//! A write is *late* once it exceeds an election timeout. That also happens on a slow disk, and the
//! other members' disks may be just as slow. So a disk counts as hung in only two cases:
//!
//! - The other members commit an entry without this member, and are faster by more than an election
//!   timeout. If this member is the leader, it transfers leadership.
//! - The write exceeds the request timeout.
//!
//! On a leader, the first case applies only if the entry commits while the leader's write is
//! already late. Storage that all members share can stall just after the other members have
//! committed an entry. A transfer would then leave the cluster without a leader, because no member
//! could persist its vote.
//!
//! A write's duration is measured from when the WAL thread starts the write, not from when the node
//! queues it.
//!
//! A disk can also complete all appends, but fail to create the next segment. Whatever the error
//! is, such a disk counts as hung once the log has been out of space for a request timeout.

use std::collections::VecDeque;
use std::sync::Arc;

use raftkv_base::rare_paths::count_reached;
use raftkv_cluster::metrics::Metrics;
use tracing::{info, warn};

use super::durable_log::DurableLog;
use crate::core::{Core, CoreStatus};
use crate::formats::notice::Notice;
use crate::timer::Tick;

/// The hung disk detector. Times are in ticks.
pub struct HungDisk {
    /// The minimum election timeout.
    timeout: u64,
    request_timeout: u64,
    metrics: Arc<Metrics>,
    commits: CommitTimer,
    write: Write,
    /// How many ticks the log has waited for its next segment.
    segment_wait: u64,
}

/// The write in progress.
#[derive(Default)]
struct Write {
    /// The WAL thread's number for this write, or 0 if the disk is idle.
    number: u64,
    /// The tick at which the node first saw this write in progress.
    began: Tick,
    /// The shortest time that the other members took to commit an entry that this disk does not
    /// have yet.
    others_took: Option<u64>,
    is_late: bool,
    others_are_faster: bool,
    has_timed_out: bool,
}

impl HungDisk {
    pub fn new(timeout: u64, request_timeout: u64, metrics: Arc<Metrics>) -> Self {
        HungDisk {
            timeout,
            request_timeout,
            metrics,
            commits: CommitTimer::default(),
            write: Write::default(),
            segment_wait: 0,
        }
    }

    /// Whether a write has exceeded an election timeout, so this member cannot vote in time.
    pub fn is_late(&self) -> bool {
        self.write.is_late
    }

    /// Whether the disk is hung. This member then proposes no writes, because it could not apply
    /// them.
    pub fn hangs(&self) -> bool {
        self.write.others_are_faster || self.has_timed_out()
    }

    /// Whether the fault has lasted for a request timeout. New writes then need not wait for the
    /// disk to recover.
    pub fn has_timed_out(&self) -> bool {
        self.write.has_timed_out || self.lacks_segment()
    }

    /// Whether another member should lead, because this disk is hung and not merely as slow as the
    /// other members' disks.
    pub fn should_not_lead(&self) -> bool {
        self.write.others_are_faster || self.lacks_segment()
    }

    /// Checks the write in progress.
    pub(super) fn tick(&mut self, wal: &DurableLog, core: &mut Core, now: Tick) {
        let number = wal.current_write();
        if number != self.write.number {
            if self.write.is_late {
                count_reached("node: a hung disk recovers");
                info!("the disk is responding again");
            }
            self.write = Write { number, began: now, ..Write::default() };
        }
        let has_new_commit = core.commit_index() > self.commits.commit;
        self.commits.tick(core, now);
        self.check_segment(wal);

        let write = &mut self.write;
        let is_behind = core.durable_index() < core.commit_index();
        if is_behind && (!core.is_leader() || (write.is_late && has_new_commit)) {
            let took = self.commits.took;
            write.others_took = Some(write.others_took.map_or(took, |least| least.min(took)));
        }
        let ticks = now - write.began;
        if number != 0 && ticks >= self.timeout {
            if !write.is_late {
                warn!(
                    directory = %wal.directory().display(),
                    "the disk is not responding: a WAL write has taken longer than the election timeout. Until it \
                     recovers, this member may reject writes and give up leadership"
                );
            }
            write.is_late = true;
            write.others_are_faster = write.others_took.is_some_and(|took| ticks >= took + self.timeout);
            write.has_timed_out = ticks >= self.request_timeout;
        }
        self.metrics.wal_disk_hung.set(self.hangs().into());

        // In an idle cluster, the leader proposes a no-op entry to find out whether the other
        // members' disks still work. The no-op is unnecessary while the log has an uncommitted
        // entry, which serves the same purpose.
        let needs_evidence =
            self.write.others_took.is_none() && (self.write.has_timed_out || (self.write.is_late && is_behind));
        if needs_evidence && core.is_leader() && core.commit_index() == core.last_index() {
            // The next tick retries on failure.
            core.propose_notice(&Notice::DiskCheck).ok();
        }
    }

    /// Checks how long the log has waited for its next segment.
    fn check_segment(&mut self, wal: &DurableLog) {
        self.segment_wait = if wal.awaits_segment() { self.segment_wait + 1 } else { 0 };
        if self.segment_wait == self.request_timeout {
            warn!(
                directory = %wal.directory().display(),
                "cannot create the next WAL segment, so this member rejects writes and cannot lead; check the disk and \
                 the directory's permissions"
            );
        }
    }

    fn lacks_segment(&self) -> bool {
        self.segment_wait >= self.request_timeout
    }
}

/// Measures how long entries take to commit. It covers every entry rather than a sample, because
/// any entry may be the last one in a quiet cluster.
#[derive(Default)]
struct CommitTimer {
    /// The first new entry of each tick, oldest first. The length is bounded by the number of
    /// uncommitted entries.
    appended: VecDeque<Appended>,
    /// The last index and the commit index at the previous tick.
    last: u64,
    commit: u64,
    /// The time from the append of the last committed entry to its commit, rounded up.
    took: u64,
}

struct Appended {
    index: u64,
    /// The tick before the append.
    tick: Tick,
}

impl CommitTimer {
    fn tick(&mut self, core: &Core, now: Tick) {
        let CoreStatus { commit, last, .. } = core.status();
        // A new leader may have truncated the log.
        self.appended.retain(|appended| appended.index <= last);
        if last > self.last {
            self.appended.push_back(Appended { index: self.last + 1, tick: now.earlier_by(1) });
        }
        if commit > self.commit {
            while self.appended.get(1).is_some_and(|next| next.index <= commit) {
                self.appended.pop_front();
            }
            self.took = now - self.appended[0].tick;
        }
        self.last = last;
        self.commit = commit;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raftkv_channels::{Payload, RequestId};
    use raftkv_cluster::{LogPosition, MemberId};

    use super::*;
    use crate::fixtures::{agree, new_core, new_log, settle};

    /// The leader writes an entry, and its disk stalls for `ticks`. The others commit the entry
    /// just before tick `committed`.
    async fn stall(committed: Option<u64>, ticks: u64) -> (HungDisk, DurableLog, Core) {
        let (mut wal, mut disk) = new_log(64 << 10, 0);
        let mut core = new_core(&[1, 2, 3], &[]);
        core.campaign();
        settle(&mut core, &[2, 3]);
        let mut hung_disk = HungDisk::new(10, 50, Arc::default());
        hung_disk.tick(&wal, &mut core, Tick(0));
        let request = RequestId { node: MemberId(1), boot: 1, counter: 1 };
        core.propose(vec![Payload::one(request, Bytes::from_static(b"x"))]).unwrap();
        let effects = core.handle_ready();
        wal.write(effects.disk_writes);
        disk.work().await;
        for now in (1..=ticks).map(Tick) {
            if committed == Some(now.0) {
                effects.messages.iter().filter_map(agree).for_each(|response| core.step(response));
            }
            hung_disk.tick(&wal, &mut core, now);
        }
        (hung_disk, wal, core)
    }

    #[tokio::test]
    async fn disk_hangs_if_others_are_faster_by_a_timeout() {
        for (committed, ticks, late, others_are_faster, hangs) in [
            (Some(1), 10, false, false, false),
            (Some(1), 11, true, false, false),
            (Some(1), 30, true, false, false),
            (Some(20), 30, true, false, false),
            (Some(20), 31, true, true, true),
            (None, 50, true, false, false),
            (None, 51, true, false, true),
        ] {
            let (disk, ..) = stall(committed, ticks).await;
            let found = (disk.is_late(), disk.should_not_lead(), disk.hangs());
            assert_eq!(found, (late, others_are_faster, hangs), "{committed:?}, {ticks} ticks");
        }
    }

    #[tokio::test]
    async fn disk_check_follows_an_early_commit_of_others() {
        let (mut hung_disk, wal, mut core) = stall(Some(1), 11).await;
        let appends = core.handle_ready().messages;
        appends.iter().filter_map(agree).for_each(|response| core.step(response));
        hung_disk.tick(&wal, &mut core, Tick(12));
        hung_disk.tick(&wal, &mut core, Tick(13));
        assert!(hung_disk.should_not_lead() && hung_disk.hangs());
    }

    /// The disk hangs in a compaction, so no entry shows whether the other disks work.
    #[tokio::test]
    async fn idle_leader_with_hung_disk_checks_others_once() {
        let (wal, mut disk) = new_log(64 << 10, 0);
        let mut core = new_core(&[1, 2, 3], &[]);
        core.campaign();
        settle(&mut core, &[2, 3]);
        let last = core.status().last;
        let mut hung_disk = HungDisk::new(10, 50, Arc::default());
        wal.compact(LogPosition { index: 1, term: 1 });
        disk.work().await;
        for now in (0..60).map(Tick) {
            hung_disk.tick(&wal, &mut core, now);
            assert_eq!(core.status().last, last + u64::from(now >= Tick(50)), "tick {now}");
        }
    }

    /// Each write is timed on its own, however long the queue is.
    #[tokio::test]
    async fn time_of_finished_write_does_not_count() {
        let (wal, mut disk) = new_log(64 << 10, 0);
        let mut core = new_core(&[1], &[]);
        let mut hung_disk = HungDisk::new(10, 50, Arc::default());
        for now in (0..100).map(Tick) {
            if now.0 % 9 == 0 {
                wal.compact(LogPosition { index: now.0, term: 1 });
                disk.work().await;
            }
            hung_disk.tick(&wal, &mut core, now);
            assert!(!hung_disk.is_late(), "tick {now}");
        }
    }
}
