//! The commands that change the store. An [`Envelope`] carries them through the log.
//!
//! Every front end builds these types, and the store runs them. They own their bytes, or borrow
//! them from the request or from the log entry.
//!
//! A member stops at a command that it does not know, because a newer version wrote it. If it
//! skipped the command, its state would differ from that of the other members. Therefore variants
//! are only appended, never changed or removed. The compiler then asks for the new variant's
//! properties in `properties.rs`, and for its format in `format.rs`.

mod auth;
mod codec;
mod envelope;
mod format;
mod journal;
mod properties;
mod range;

use std::borrow::Cow;

use raftkv_cluster::{MemberId, Timestamp};
use serde::{Deserialize, Serialize};

pub use self::auth::{
    Access, AuthChange, Bounds, Identity, NAME_BYTES_MAX, PASSWORD_BYTES_MAX, PasswordHash, Proof, ROOT, TokenHash,
    is_valid_name,
};
pub use self::codec::{append, from_bytes, hash, size_bytes, to_bytes};
pub(crate) use self::codec::{append_compact, take_compact};
pub use self::envelope::{DecodeError, Envelope};
pub use self::format::{FORMAT, NEWEST_FORMAT, OPEN_LEASES_FORMAT, TTL_FORMAT, depends_on_format};
pub use self::journal::{JournalChange, JournalPosition};
pub use self::range::{KeyRange, Order, OrderBy, Query, quote_key};
use crate::clocks::ClusterInstant;

/// Largest key, in bytes. It is the same on all members.
pub const KEY_BYTES_MAX: usize = 4 << 10;

/// Largest value, in bytes. `--max-value-bytes` can only lower it.
pub const VALUE_BYTES_MAX: usize = 4 << 20;

/// Largest number of operations in a transaction. Front ends may accept fewer.
pub const OPS_MAX: usize = 10_000;

/// Largest number of conditions in a transaction. It allows two conditions per operation, and one
/// per key that a Redis client has passed to `WATCH`.
pub const COMPARES_MAX: usize = 3 * OPS_MAX;

/// Largest number of conditions on ranges in a transaction. Each may look at all keys.
pub const RANGE_COMPARES_MAX: usize = 16;

/// Maximum nesting depth of transactions.
pub const DEPTH_MAX: usize = 128;

/// A change of the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant's comment covers its fields")]
pub enum Command<'a> {
    /// Sets a key. This is the most common write, so its encoding is compact.
    Put {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        #[serde(with = "serde_bytes")]
        value: &'a [u8],
    },
    /// Runs a transaction, starting with its first [`Block`]. The other blocks are nested
    /// transactions.
    #[serde(borrow)]
    Txn(Vec<Block<'a>>),
    /// Discards the history before a revision.
    Compact { revision: u64 },
    /// Creates a lease. The state chooses the ID if it is 0.
    Grant { lease: u64, ttl_millis: u64 },
    /// Ends a lease and deletes its keys.
    Revoke { lease: u64 },
    /// Restarts the time to live of these leases. A lease that `OpenLeases` has opened stays open.
    Renew { leases: Vec<u64> },
    /// Commits what a script has done. If this command fails, the rest of its envelope does not
    /// run, because the later scripts there have seen this script's writes.
    #[serde(borrow)]
    Script(Box<Script<'a>>),
    /// Limits the size of the history.
    Settings { history_bytes_max: u64 },
    /// Raises the `NOSPACE` alarm in the name of a member, or clears it. During the alarm, commands
    /// that take space are rejected.
    Alarm { member: Option<MemberId> },
    /// Changes users or roles. It is boxed, because it is twice as large as the frequent commands.
    Auth(Box<AuthChange>),
    /// Stores a new token for the user in whose name the command runs.
    IssueToken(TokenHash),
    /// Restarts the time to live of these tokens.
    RenewTokens(Vec<TokenHash>),
    /// Replaces the backup scheduler's replicated state, the `record`, and changes the journal of
    /// changes that are not archived yet.
    ///
    /// The command is ignored unless its entry has the proposer's `term`, so that a deposed leader
    /// cannot interfere with its successor.
    RecordBackup { term: u64, record: &'a str, journal: Box<JournalChange> },
    /// Ends a token.
    RevokeToken(TokenHash),
    /// Like `Renew`, but also *opens* the leases. The leader renews an open lease in its memory,
    /// without log entries, and the lease does not expire until it is closed.
    ///
    /// The lease that implements the TTL of a single key is renewed, but not opened.
    OpenLeases { leases: Vec<u64> },
    /// Closes open leases. Each gets its deadline from the leader's memory, and can expire again.
    CloseLeases(Vec<Closing>),
}

/// Closes one open lease: the leader stops renewing it in memory, and replicates its deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Closing {
    /// The ID of the lease.
    pub lease: u64,
    /// The index of the entry that has opened the lease. If a later entry has opened the lease
    /// again, this closing has no effect.
    pub opening: u64,
    /// When the lease expires.
    pub deadline: ClusterInstant,
}

/// The effects of a script that a member has run on a copy of the state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Script<'a> {
    /// The cluster's time when the script began. The TTLs that the script sets count from this
    /// time.
    pub log_time: Timestamp,
    /// The script's writes, on the condition that the keys that it has read are unchanged.
    #[serde(borrow)]
    pub block: Block<'a>,
    /// The keys that the members reserve for the script's next attempt if a condition fails.
    pub claim: Claim,
}

/// Asks all members to hold back writes to the keys that scripts have read, until those scripts
/// have run again. A claim is not part of the replicated state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// Identifies the queue that runs the scripts. That queue's next successful commit releases the
    /// claim.
    pub id: u64,
    /// The claim covers the keys of this many conditions, from the start of the script's block.
    pub conditions: u32,
    /// The claim ends after this time, because the member that holds it may crash.
    pub timeout_millis: u32,
}

/// Runs `then` if all compares hold, and `or_else` otherwise.
///
/// A nested transaction is a later block that [`Op::Txn`] refers to. The list of blocks is flat, so
/// a decoder needs no recursion. Otherwise a hostile command could overflow the stack of every
/// member.
///
/// ```text
/// if A { x; if B { y } } else { z }
///
/// block 0: when A, then [x, Txn(1)], or_else [z]
/// block 1: when B, then [y]
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Block<'a> {
    /// The compares see the state before the whole transaction, even in a nested block, unless
    /// [`Op::Step`] runs the block.
    #[serde(borrow)]
    pub when: Vec<Compare<'a>>,
    /// The operations to run if all compares hold.
    pub then: Vec<Op<'a>>,
    /// The operations to run if any compare fails.
    pub or_else: Vec<Op<'a>>,
}

/// A condition, which must hold for each key of the range.
///
/// A missing key differs from every value, and its revisions, version and lease are 0. A range
/// without keys counts as one missing key.
///
/// In etcd, no compare of values holds for a missing key, not even `!=`. To get the same result,
/// add the compare `Version > 0`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare<'a> {
    /// The keys to compare.
    #[serde(borrow)]
    pub keys: KeyRange<'a>,
    /// The relation of each key's field to the operand.
    pub relation: Relation,
    /// The field to compare, and its expected value.
    pub operand: Operand<'a>,
}

/// How a key's field relates to an [`Operand`]. Values compare in byte order.
///
/// The log uses the positions of the variants.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names describe the variants")]
pub enum Relation {
    #[default]
    Equal,
    NotEqual,
    Less,
    Greater,
}

/// The field of a key that a [`Compare`] reads, with the value on the right side.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names describe the variants")]
pub enum Operand<'a> {
    Value(#[serde(borrow, with = "serde_bytes")] Cow<'a, [u8]>),
    CreateRevision(u64),
    ModRevision(u64),
    Version(u64),
    Lease(u64),
}

/// One operation of a transaction. It sees the effects of the operations before it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant's comment covers its fields")]
pub enum Op<'a> {
    /// Sets a key.
    Put {
        #[serde(borrow, with = "serde_bytes")]
        key: Cow<'a, [u8]>,
        /// `None` keeps the value, which must exist.
        #[serde(borrow, with = "serde_bytes")]
        value: Option<Cow<'a, [u8]>>,
        lease: LeaseOption,
        /// Return the previous version.
        prev: bool,
    },
    /// Deletes all keys of a range.
    Delete {
        #[serde(borrow)]
        keys: KeyRange<'a>,
        /// Return the deleted keys and values.
        prev: bool,
    },
    /// Reads a range.
    Get(#[serde(borrow)] Query<'a>),
    /// Adds to a value that is a decimal number. A missing key counts as 0.
    Add {
        #[serde(borrow, with = "serde_bytes")]
        key: Cow<'a, [u8]>,
        by: i64,
    },
    /// Adds to the end of a value. A missing key counts as empty.
    Append {
        #[serde(borrow, with = "serde_bytes")]
        key: Cow<'a, [u8]>,
        #[serde(borrow, with = "serde_bytes")]
        value: Cow<'a, [u8]>,
    },
    /// Runs a later block of the transaction. No other operation refers to the same block.
    Txn(u32),
    /// Like `Txn`, but the conditions of that block see the effects of the operations before it.
    Step(u32),
}

/// The lease of a key that is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant's comment covers its fields")]
pub enum LeaseOption {
    /// Detaches the key from its lease.
    None,
    /// Keeps the lease that the key has. With `must_exist`, a missing key is rejected.
    Keep { must_exist: bool },
    /// Attaches the key to this lease, which must exist.
    Lease(u64),
    /// Gives the key a lease of its own with this TTL. The lease ends when the key is written
    /// again.
    TtlMillis(u64),
    /// Like `TtlMillis`, but the key expires at this Unix time of the cluster. If that time has
    /// passed, the key is deleted. Before [`TTL_FORMAT`], the store converts the time to a TTL.
    UnixMillis(u64),
}

impl<'a> Block<'a> {
    /// Returns the operations to run, depending on whether the compares hold.
    pub fn branch(&self, succeeded: bool) -> &[Op<'a>] {
        if succeeded { &self.then } else { &self.or_else }
    }

    /// Returns the operations of both branches.
    pub fn ops(&self) -> impl Iterator<Item = &Op<'a>> {
        self.then.iter().chain(&self.or_else)
    }
}

/// Returns whether these blocks are a valid transaction: it is within the limits, and each block
/// except the first is referenced exactly once, by an earlier one. So each runs at most once.
pub fn is_valid_txn(blocks: &[Block<'_>]) -> bool {
    is_within_limits(blocks) && is_well_nested(blocks)
}

fn is_within_limits(blocks: &[Block<'_>]) -> bool {
    let mut compares = 0;
    let mut range_compares = 0;
    let mut ops = 0;
    for block in blocks {
        compares += block.when.len();
        range_compares += block.when.iter().filter(|compare| !matches!(compare.keys, KeyRange::One(_))).count();
        ops += block.ops().filter(|op| op.block().is_none()).count();
    }
    // Each operation may have a block of its own, in addition to the first block.
    (1..=OPS_MAX + 1).contains(&blocks.len())
        && compares <= COMPARES_MAX
        && range_compares <= RANGE_COMPARES_MAX
        && ops <= OPS_MAX
}

/// Returns whether the blocks form a tree of limited depth. There must be at least one block.
fn is_well_nested(blocks: &[Block<'_>]) -> bool {
    // The depth of each block, or 0 if no operation refers to it. The first block has depth 1 but
    // is not nested, so the deepest block may have `DEPTH_MAX + 1`.
    let mut depths = vec![0; blocks.len()];
    depths[0] = 1;
    for (parent, block) in blocks.iter().enumerate() {
        for child in block.ops().filter_map(Op::block) {
            if child <= parent || child >= blocks.len() {
                return false;
            }
            let has_other_parent = depths[child] > 0;
            if has_other_parent || depths[parent] > DEPTH_MAX {
                return false;
            }
            depths[child] = depths[parent] + 1;
        }
    }
    !depths.contains(&0)
}

#[cfg(test)]
mod tests;
