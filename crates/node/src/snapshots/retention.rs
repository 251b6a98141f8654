//! Decides when to take a snapshot and how much log to retain, without any I/O.
//!
//! Three rules decide everything:
//!
//! 1. A snapshot is due after a number of writes or log bytes ([`SnapshotPolicy`]). To limit write
//!    amplification, the snapshot of a large state waits until the log has grown by four times the
//!    size of the state. The snapshot comes earlier if replaying that log at startup would take too
//!    long.
//! 2. Memory holds the entries that are not applied yet, and a *tail* of the most recently applied
//!    entries ([`SnapshotPolicy::tail_bytes`]).
//! 3. A member retains about as much log as a snapshot would take, because beyond that it is
//!    cheaper to send a follower the snapshot ([`retained_bytes`]). A leader retains more while a
//!    follower catches up ([`retained_bytes_max`]).
//!
//! The WAL holds the retained log, and all entries after the newest snapshot, which a restart
//! needs. On a disk that is [short of space](is_short_of_space), a member keeps only the newest
//! snapshot and the entries after it.

use std::sync::atomic::Ordering::Relaxed;

use raftkv_base::rare_paths::{Threshold, count_reached};
use raftkv_channels::usage::Usage;
use raftkv_cluster::health::DiskSpace;

/// Maximum size of the writes in flight, however much memory the log has. More would only add
/// latency.
const IN_FLIGHT_BYTES_MAX: u64 = 64 << 20;

/// A state up to this size is cheap to write.
pub const SMALL_STATE_BYTES: Threshold<u64> = Threshold { normal: 1 << 20, tiny: 8 << 10 };

/// Minimum log growth between snapshots of a larger state, unless [`SnapshotPolicy::log_bytes`] is
/// lower.
const GROWTH_BYTES_MIN: u64 = 32 << 20;

/// For a larger state, a snapshot is due when the log has grown by this many times its size.
///
/// For example, a 1 GiB state gets a snapshot after 4 GiB of log. If many small writes would make
/// the replay exceed [`REPLAY_MILLIS_MAX`], it gets one after 1 GiB.
const GROWTH_FACTOR: u64 = 4;
const REPLAY_MILLIS_MAX: u64 = 5000;

/// Replay throughput per millisecond. This is half the rate measured with a release build, because
/// the machine may be busy and the log may not be cached.
const REPLAY_BYTES_PER_MILLI: u64 = 256 << 10;
const REPLAY_WRITES_PER_MILLI: u64 = 500;

/// Disk space is scarce if less than this is free beyond the size of two snapshots. A snapshot is
/// then due as soon as the log has grown by the size of the state.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// Staggers large snapshots: in ID order, each member waits for an eighth more growth than the
/// previous one. This leaves a quorum running at full speed.
const STAGGER_STEPS: u64 = 8;

/// The upper bound of `SnapshotPolicy::tail_bytes`.
const TAIL_BYTES_MAX: u64 = 64 << 20;

/// A follower may be sent a snapshot that is up to this much larger than the entries that it has
/// missed. A member with a smaller state therefore needs no disk space for old entries.
pub const EXCESS_BYTES_MAX: Threshold<u64> = Threshold { normal: 32 << 20, tiny: 0 };

/// The leader retains up to this much log for a follower that is catching up, even if the state is
/// small.
const CATCH_UP_BYTES_MIN: u64 = 64 << 20;

/// When a member takes snapshots, and how many it keeps.
///
/// A snapshot is due as soon as either threshold is reached. To limit write amplification, a state
/// above 1 MiB also waits until the log has grown by at least the size of the last snapshot, and
/// usually by four times as much.
#[derive(Debug, Clone)]
pub struct SnapshotPolicy {
    /// Number of writes after which a snapshot is due. The default is 10,000.
    pub writes: u64,
    /// Log growth in bytes after which a snapshot is due. The default is 64 MiB.
    pub log_bytes: u64,
    /// Number of snapshot files to keep. The default is 2.
    pub files: usize,
    /// Memory limit for the log entries that wait to be applied, at least 8 MiB. The default is 1
    /// GiB.
    ///
    /// A follower accepts no entries beyond this limit. A member rejects writes while the waiting
    /// entries exceed this limit or 64 MiB, whichever is lower.
    pub memory_bytes_max: u64,
}

impl Default for SnapshotPolicy {
    fn default() -> Self {
        SnapshotPolicy { writes: 10_000, log_bytes: 64 << 20, files: 2, memory_bytes_max: 1 << 30 }
    }
}

impl SnapshotPolicy {
    /// Returns the limit on the writes that a member has accepted, and not yet stored and applied.
    pub fn in_flight_bytes_max(&self) -> u64 {
        self.memory_bytes_max.min(IN_FLIGHT_BYTES_MAX)
    }

    /// Returns the size of the *tail*: the applied entries that stay in memory for followers.
    ///
    /// The tail is an eighth of `log_bytes`, but at most 64 MiB or `memory_bytes_max`, whichever is
    /// lower.
    pub fn tail_bytes(&self) -> u64 {
        (self.log_bytes / 8).min(TAIL_BYTES_MAX).min(self.memory_bytes_max)
    }

    /// Returns the peak size of the log and the snapshots on a disk that is short of space.
    ///
    /// The peak comes just before a compaction. The disk then holds the previous snapshot, the new
    /// snapshot, the entries since the previous snapshot, and the tail before those entries.
    pub fn disk_bytes_max(&self, state_bytes: u64, segment_bytes: u64) -> u64 {
        // The last member to take a staggered snapshot waits for up to twice the size of the state.
        // The entries that are kept for followers overlap with that log, and fit in the same space.
        let entries_bytes = self.log_bytes.max(2 * state_bytes) + self.tail_bytes();
        // The first and the last segment are only partly used, and the next one is preallocated.
        entries_bytes + 3 * segment_bytes + 2 * state_bytes
    }
}

/// Returns how many bytes of log a member retains before the tail in memory. `snapshot_bytes` is
/// the estimated size of a snapshot.
///
/// For example, a member with a state of 200 MiB keeps 168 MiB. A follower that has missed more
/// gets the state, which is then at most 32 MiB larger than those entries.
pub fn retained_bytes(snapshot_bytes: u64) -> u64 {
    snapshot_bytes.saturating_sub(EXCESS_BYTES_MAX.get())
}

/// Like [`retained_bytes`], for the entries that a reachable follower still needs.
///
/// A follower can catch up only if the write rate is below the bandwidth of its link. In that case,
/// the log grows by less than the size of a snapshot during the transfer. The limit is twice that
/// size, to also cover the time that the follower takes to load the snapshot.
pub fn retained_bytes_max(snapshot_bytes: u64) -> u64 {
    CATCH_UP_BYTES_MIN.max(2 * snapshot_bytes)
}

/// Whether the disk is so full that the next snapshot or segment may not fit. The older snapshots
/// and the log that is retained for followers must then be deleted.
///
/// The WAL may be on a separate volume, whose free space is `wal_free_bytes`.
pub fn is_short_of_space(disk: DiskSpace, wal_free_bytes: u64) -> bool {
    disk.free_bytes.min(wal_free_bytes) < disk.needed_bytes
}

/// An amount of log growth. Totals count from the snapshot that was loaded at startup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Growth {
    pub writes: u64,
    pub bytes: u64,
}

impl Growth {
    /// Estimates the time to replay this much log at startup.
    fn replay_millis(self) -> u64 {
        self.bytes / REPLAY_BYTES_PER_MILLI + self.writes / REPLAY_WRITES_PER_MILLI
    }
}

/// Tracks log growth since the last snapshot.
#[derive(Debug)]
pub struct LogRetention {
    policy: SnapshotPolicy,
    /// Index and file size of the last snapshot. The size is 0 if there is no file.
    index: u64,
    file_bytes: u64,
    /// The log growth that the snapshot covers.
    log: Growth,
    /// The free space on the disk.
    pub free_bytes: u64,
    /// The estimated size of the state, which does not change while a snapshot is written.
    pub state_bytes: u64,
    /// The bytes of the last snapshot that `state_bytes` did not account for, such as stored
    /// results.
    pub unreported_bytes: u64,
}

impl LogRetention {
    /// Continues from the snapshot at `index`.
    pub fn new(policy: SnapshotPolicy, index: u64, file_bytes: u64) -> Self {
        let log = Growth::default();
        LogRetention {
            policy,
            index,
            file_bytes,
            log,
            free_bytes: u64::MAX,
            state_bytes: u64::MAX,
            unreported_bytes: 0,
        }
    }

    pub fn policy(&self) -> &SnapshotPolicy {
        &self.policy
    }

    /// Returns the index of the last snapshot.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the size of the last snapshot, or 0 if it has no file.
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Estimates the size of a snapshot of the current state, which may have grown or shrunk since
    /// the last one. Not every state machine reports its size.
    pub fn snapshot_bytes(&self, usage: &Usage) -> u64 {
        match usage.state_bytes.load(Relaxed) + usage.history_bytes.load(Relaxed) {
            0 => self.file_bytes,
            bytes => bytes,
        }
    }

    /// Whether a snapshot is due. `members_before` counts the members with lower IDs.
    pub fn is_due(&self, log: Growth, members_before: impl FnOnce() -> u64) -> bool {
        let new = Growth { writes: log.writes - self.log.writes, bytes: log.bytes - self.log.bytes };
        let is_due = new.writes >= self.policy.writes || new.bytes >= self.policy.log_bytes;
        // After a bulk deletion, the next snapshot costs less than the last one.
        let size_bytes = self.file_bytes.min(self.state_bytes.saturating_add(self.unreported_bytes));
        is_due && (size_bytes <= SMALL_STATE_BYTES.get() || self.has_grown_enough(size_bytes, new, members_before()))
    }

    /// Whether the log has grown enough for a snapshot of a large state, with `size_bytes`.
    fn has_grown_enough(&self, size_bytes: u64, new: Growth, members_before: u64) -> bool {
        count_reached("snapshot: a large state waits for the log to grow");
        // Stagger the snapshots by scaling the growth down for each member with a lower ID. With
        // two such members, the growth is scaled by 8/10, so this member needs 10/8 as much growth.
        let steps = STAGGER_STEPS + members_before.min(STAGGER_STEPS);
        let staggered = |amount: u64| amount * STAGGER_STEPS / steps;
        let new = Growth { writes: staggered(new.writes), bytes: staggered(new.bytes) };

        let bytes_min = GROWTH_BYTES_MIN.min(self.policy.log_bytes).max(size_bytes);
        let is_long = new.bytes >= GROWTH_FACTOR * size_bytes || new.replay_millis() >= REPLAY_MILLIS_MAX;
        // If the log kept growing, a snapshot might no longer fit.
        let is_scarce = self.free_bytes < 2 * size_bytes + FREE_BYTES_MIN;
        new.bytes >= bytes_min && (is_long || is_scarce)
    }

    /// Records a completed snapshot. `log` is the growth that it covers.
    pub fn on_snapshot(&mut self, index: u64, file_bytes: u64, log: Growth) {
        self.index = index;
        self.file_bytes = file_bytes;
        self.unreported_bytes = 0;
        self.log = log;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn retention(file_bytes: u64) -> LogRetention {
        let policy = SnapshotPolicy { writes: 100, log_bytes: 64 * MIB, ..SnapshotPolicy::default() };
        let mut retention = LogRetention::new(policy, 7, 0);
        retention.on_snapshot(9, file_bytes, Growth { writes: 1000, bytes: 10 * MIB });
        retention
    }

    fn is_due(retention: &LogRetention, writes: u64, mebibytes: u64, turn: u64) -> bool {
        let log = Growth { writes: 1000 + writes, bytes: (10 + mebibytes) * MIB };
        retention.is_due(log, || turn)
    }

    #[test]
    fn snapshot_is_due_by_writes_or_bytes() {
        let small = retention(MIB);
        assert!(!is_due(&small, 99, 63, 0));
        assert!(is_due(&small, 100, 0, 0) && is_due(&small, 0, 64, 0));
    }

    #[test]
    fn large_state_waits_for_fourfold_log_growth() {
        let medium = retention(2 * MIB);
        let large = retention(200 * MIB);
        assert!(!is_due(&medium, 100, 31, 0) && is_due(&medium, 100, 32, 0));
        assert!(!is_due(&large, 100, 799, 0) && is_due(&large, 100, 800, 0));
    }

    #[test]
    fn shrunken_state_makes_snapshot_due_earlier() {
        let mut large = retention(200 * MIB);
        for (state_mib, unreported_mib, mebibytes) in [(300, 0, 800), (50, 0, 200), (1, 49, 200)] {
            (large.state_bytes, large.unreported_bytes) = (state_mib * MIB, unreported_mib * MIB);
            assert!(!is_due(&large, 100, mebibytes - 1, 0) && is_due(&large, 100, mebibytes, 0), "{state_mib}");
        }
        (large.state_bytes, large.unreported_bytes) = (MIB, 0);
        assert!(is_due(&large, 100, 0, 0));
    }

    /// Small writes take longer to replay than the same number of bytes in large ones.
    #[test]
    fn slow_replay_makes_snapshot_due_earlier() {
        let writes_max = REPLAY_MILLIS_MAX * REPLAY_WRITES_PER_MILLI;
        let mebibytes_max = REPLAY_MILLIS_MAX * REPLAY_BYTES_PER_MILLI / MIB;
        let large = retention(600 * MIB);
        assert!(!is_due(&large, 100, mebibytes_max - 1, 0) && is_due(&large, 100, mebibytes_max, 0));
        assert!(is_due(&large, writes_max, 600, 0));
        assert!(!is_due(&large, writes_max, 599, 0), "the state itself takes a start as long");
    }

    /// The log needs the space, and a full disk rejects writes.
    #[test]
    fn snapshot_is_due_earlier_if_disk_space_is_scarce() {
        let mut large = retention(200 * MIB);
        for (free_mebibytes, mebibytes) in [(655, 200), (656, 800)] {
            large.free_bytes = free_mebibytes * MIB;
            assert!(!is_due(&large, 100, mebibytes - 1, 0) && is_due(&large, 100, mebibytes, 0));
        }
    }

    #[test]
    fn large_snapshots_are_staggered() {
        let large = retention(200 * MIB);
        for (turn, mebibytes) in [(0, 800), (1, 900), (2, 1000), (8, 1600), (9, 1600)] {
            assert!(!is_due(&large, 100, mebibytes - 1, turn) && is_due(&large, 100, mebibytes, turn), "{turn}");
        }
    }

    /// After a restart, log growth counts from the snapshot.
    #[test]
    fn restart_continues_the_growth_of_the_log() {
        let policy = |writes| SnapshotPolicy { writes, ..SnapshotPolicy::default() };
        let due = |policy, file_bytes, writes, bytes| {
            let retention = LogRetention::new(policy, 7, file_bytes);
            retention.is_due(Growth { writes, bytes }, || 0)
        };
        assert!(!due(policy(100), 0, 99, 0) && due(policy(100), 0, 100, 0));
        assert!(due(policy(99), 0, 99, 0), "the operator has lowered the limit");
        assert!(!due(policy(100), 200 * MIB, 100, 800 * MIB - 1) && due(policy(100), 200 * MIB, 100, 800 * MIB));
    }

    #[test]
    fn memory_holds_an_eighth_of_the_log_limit() {
        for (log_mib, memory_mib) in [(64, 8), (512, 64), (4096, 64)] {
            let policy = SnapshotPolicy { log_bytes: log_mib * MIB, ..SnapshotPolicy::default() };
            assert_eq!(policy.tail_bytes(), memory_mib * MIB);
        }
    }

    /// With a state of 100 MiB, the disk has two snapshots, 200 MiB of log and a tail of 8 MiB.
    #[test]
    fn disk_holds_two_snapshots_and_the_log_between() {
        let peak_mib = |state_mib| SnapshotPolicy::default().disk_bytes_max(state_mib * MIB, 16 * MIB) / MIB;
        assert_eq!([0, 10, 100].map(peak_mib), [64 + 8 + 48, 20 + 64 + 8 + 48, 200 + 200 + 8 + 48]);
    }

    #[test]
    fn snapshot_has_the_size_of_state_and_history() {
        let usage = Usage { state_bytes: 300.into(), history_bytes: 20.into(), ..Usage::default() };
        assert_eq!((retention(MIB).file_bytes(), retention(MIB).snapshot_bytes(&usage)), (MIB, 320));
        assert_eq!(retention(MIB).snapshot_bytes(&Usage::default()), MIB, "the state machine reports no size");
    }
}
