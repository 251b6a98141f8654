//! The numbers of the disk writes that the core waits for.
//!
//! A *disk write* is one append to the write-ahead log. It has the number of the `Ready` that asked
//! for it, so the numbers increase, but have gaps. The disk completes the writes in order.

/// The disk writes that messages and decisions depend on, each by its number.
///
/// All numbers start at 0, which counts as durable, and never decrease. They are ordered like this:
///
/// ```text
/// durable, vote, replacing, membership  <=  last
/// ```
///
/// The four numbers on the left are not ordered among themselves. The writes `vote`, `replacing`
/// and `membership` are each in flight while their number is above `durable`.
#[derive(Debug, Default)]
pub(super) struct DiskWrites {
    /// The newest write.
    pub last: u64,
    /// The newest write that was reported to raft as durable. All earlier writes are durable too,
    /// because the disk completes them in order.
    pub durable: u64,
    /// The newest write that changes the term or the vote.
    pub vote: u64,
    /// The newest write that overwrites existing entries, with other entries or with a snapshot.
    ///
    /// `durable` does not advance until this write is durable too. Otherwise raft could count an
    /// entry as durable that a write in flight is about to remove. See `Core::persisted`.
    pub replacing: u64,
    /// The write whose commit index covers the last applied membership change.
    pub membership: u64,
}

impl DiskWrites {
    pub fn is_durable(&self, number: u64) -> bool {
        number <= self.durable
    }

    /// Panics unless the numbers are in order.
    pub fn check_invariants(&self) {
        let DiskWrites { last, durable, vote, replacing, membership } = *self;
        for number in [durable, vote, replacing, membership] {
            assert!(number <= last, "disk write {number} was never issued: {self:?}");
        }
    }
}
