//! The commands that change the store, and their format in the log: one format byte, then bincode.
//!
//! Every front end builds these types, and the store runs them. They own their bytes, or borrow
//! them from the request or from the log entry.
//!
//! A member stops at a command that it does not know, because a newer version wrote it. If it
//! skipped the command, its state would differ from that of the other members. Therefore variants
//! are only appended, never changed or removed.
//!
//! No other file uses bincode, so another codec can replace it here.

mod auth;
mod range;

use std::borrow::Cow;

use bincode::Options;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use raftkv_log::{COMMAND_BYTES_MAX, Space};

pub use self::auth::{
    Access, AuthChange, Bounds, Identity, NAME_BYTES_MAX, PASSWORD_BYTES_MAX, PasswordHash, Proof, ROOT, TokenHash,
    is_valid_name,
};
pub use self::range::{KeyRange, Order, OrderBy, Query};

/// Largest key, in bytes. It is the same on all nodes.
pub const KEY_BYTES_MAX: usize = 4 << 10;

/// Largest value, in bytes. `--max-value-bytes` can only lower it.
pub const VALUE_BYTES_MAX: usize = 4 << 20;

/// Largest number of operations in a transaction. Front ends may accept fewer.
pub const OPS_MAX: usize = 10_000;

/// Largest number of conditions in a transaction: two for each operation, and one for each watched
/// key of a Redis client.
pub const COMPARES_MAX: usize = 3 * OPS_MAX;

/// Largest number of conditions on ranges in a transaction. Each may look at all keys.
pub const RANGE_COMPARES_MAX: usize = 16;

/// Maximum nesting depth of transactions.
pub const DEPTH_MAX: usize = 128;

/// The highest revision that a bump may reach. It leaves room for writes below 2^53, above which
/// many JSON parsers lose precision.
pub const BUMPED_REVISION_MAX: u64 = 1 << 52;

/// The first byte of an encoded command is the format that has introduced it. Lower formats than
/// this one were never released.
const BASE_FORMAT: u8 = 6;

/// The newest format. It adds users and roles.
pub const FORMAT: u8 = 7;

/// The numbers of the commands that may contain a [`Command::Once`] or a [`Command::Batch`].
const LONG_VARIANT: u8 = 11;
const AS_VARIANT: u8 = 14;

/// The start of an encoded [`Command::Put`].
const PUT_PREFIX: [u8; 5] = [BASE_FORMAT, 0, 0, 0, 0];

/// A change of the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command<'a> {
    /// Sets a key. This is the most common write, so its encoding is compact.
    Put {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        #[serde(with = "serde_bytes")]
        value: &'a [u8],
    },
    /// Runs the first block. The others run where an operation refers to them.
    #[serde(borrow)]
    Txn(Vec<Block<'a>>),
    /// Discards the history before a revision.
    Compact {
        revision: u64,
    },
    /// Creates a lease. The state chooses the ID if it is 0.
    Grant {
        lease: u64,
        ttl_millis: u64,
    },
    /// Ends a lease and deletes its keys.
    Revoke {
        lease: u64,
    },
    /// Restarts the time to live of these leases.
    Renew {
        leases: Vec<u64>,
    },
    /// Advances the replicated clock. The leader of `term` proposes it, and had applied the entries
    /// up to `applied` when it read its own clock. After an unplanned election, `grace_millis`
    /// extends the leases that were last renewed in an earlier term.
    Clock {
        term: u64,
        applied: u64,
        now_millis: u64,
        grace_millis: u32,
    },
    /// Runs a command once. For 60 seconds, a retry with the same ID gets the original result, and
    /// another command with that ID is rejected.
    Once {
        #[serde(with = "serde_bytes")]
        id: &'a [u8],
        #[serde(with = "serde_bytes")]
        command: &'a [u8],
    },
    /// Limits the size of the history.
    Settings {
        history_bytes_max: u64,
    },
    /// Runs these encoded commands one after the other. Each succeeds or fails alone, at a revision
    /// of its own.
    ///
    /// This lets a client pipeline commands without a retry reordering them.
    Batch(Vec<&'a serde_bytes::Bytes>),
    /// Raises the store's revision to at least this one, and discards the history before it.
    Bump {
        revision: u64,
    },
    /// Runs an encoded command with the largest work limit, [`Cost::LONG`](crate::store::Cost::LONG).
    ///
    /// A member proposes only one at a time, so that ordinary commands never wait behind many.
    Long(#[serde(with = "serde_bytes")] &'a [u8]),
    /// Asks the leader for a timestamp. A member that was down or cut off needs one to set its clock.
    RequestClock,
    /// Raises the `NOSPACE` alarm in the name of a member, or clears it. While it is raised, commands
    /// that take space are rejected.
    Alarm {
        member: Option<u64>,
    },
    /// Runs an encoded command in the name of a client. The store checks the client's permissions when
    /// it applies the command, so a revocation takes effect at one position in the log.
    As {
        #[serde(borrow)]
        identity: Identity<'a>,
        #[serde(with = "serde_bytes")]
        command: &'a [u8],
    },
    Auth(AuthChange),
    /// Stores a new token for the user in whose name the command runs.
    IssueToken(TokenHash),
    /// Restarts the time to live of these tokens.
    RenewTokens(Vec<TokenHash>),
}

/// Runs `then` if all compares hold, and `or_else` otherwise.
///
/// A nested transaction is a later block that [`Op::Txn`] refers to. So a decoder needs no
/// recursion, which a hostile command could use to overflow the stack of all members.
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
    pub then: Vec<Op<'a>>,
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
    #[serde(borrow)]
    pub keys: KeyRange<'a>,
    pub relation: Relation,
    pub operand: Operand<'a>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relation {
    Equal,
    NotEqual,
    Less,
    Greater,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operand<'a> {
    Value(#[serde(borrow, with = "serde_bytes")] Cow<'a, [u8]>),
    CreateRevision(u64),
    ModRevision(u64),
    Version(u64),
    Lease(u64),
}

/// One operation of a transaction. It sees the effects of the operations before it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op<'a> {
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
    Delete {
        #[serde(borrow)]
        keys: KeyRange<'a>,
        /// Return the deleted keys and values.
        prev: bool,
    },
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

impl Op<'_> {
    /// Returns the block that this operation runs.
    pub fn block(&self) -> Option<usize> {
        match self {
            Op::Txn(later) | Op::Step(later) => Some(*later as usize),
            _ => None,
        }
    }
}

/// The lease of a key that is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseOption {
    /// Detaches the key from its lease.
    None,
    /// Keeps the lease that the key has. With `must_exist`, a missing key is rejected.
    Keep {
        must_exist: bool,
    },
    Lease(u64),
    /// A lease of this key alone, which ends when the key is written again.
    TtlMillis(u64),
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
    let compares: usize = blocks.iter().map(|block| block.when.len()).sum();
    let ops = blocks.iter().flat_map(Block::ops).filter(|op| op.block().is_none());
    let ranges =
        blocks.iter().flat_map(|block| &block.when).filter(|compare| !matches!(compare.keys, KeyRange::One(_)));
    if ranges.count() > RANGE_COMPARES_MAX {
        return false;
    }
    // Each operation may have a block of its own, beside the first one.
    if !(1..=OPS_MAX + 1).contains(&blocks.len()) || compares > COMPARES_MAX || ops.count() > OPS_MAX {
        return false;
    }
    // How deep each block is nested. 0 if no operation refers to it.
    let mut depths = vec![0; blocks.len()];
    depths[0] = 1;
    for (nth, block) in blocks.iter().enumerate() {
        for later in block.ops().filter_map(Op::block) {
            if later <= nth || later >= blocks.len() || depths[later] > 0 || depths[nth] > DEPTH_MAX {
                return false;
            }
            depths[later] = depths[nth] + 1;
        }
    }
    !depths.contains(&0)
}

/// Why this version cannot apply a command from the log. The member stops before the command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("a command has format {0}, which another version of raftkv wrote: upgrade this node")]
    OtherFormat(u8),
    #[error("an unknown command: a newer version of raftkv may have written it, so upgrade this node")]
    Unknown,
}

fn codec() -> impl Options {
    bincode::DefaultOptions::new().with_fixint_encoding().with_limit(COMMAND_BYTES_MAX as u64).reject_trailing_bytes()
}

impl<'a> Command<'a> {
    /// Encodes the command for the log. Returns `None` if it is too large.
    pub fn encode(&self) -> Option<Bytes> {
        let size = codec().serialized_size(self).ok()?;
        let mut bytes = Vec::with_capacity(1 + size as usize);
        bytes.push(self.own_format());
        codec().serialize_into(&mut bytes, self).ok()?;
        (bytes.len() <= COMMAND_BYTES_MAX).then(|| bytes.into())
    }

    fn own_format(&self) -> u8 {
        match self {
            Command::As { .. } | Command::Auth(_) | Command::IssueToken(_) | Command::RenewTokens(_) => FORMAT,
            _ => BASE_FORMAT,
        }
    }

    /// Decodes a command that this or another node encoded.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let command = Command::decode_outer(bytes)?;
        match &command {
            Command::Once { command: inner, .. } => Command::check_inner(inner).map(|()| command),
            Command::Batch(commands) => {
                commands.iter().try_for_each(|inner| Command::check_inner(inner)).map(|()| command)
            }
            Command::Long([FORMAT, ..] | [_, LONG_VARIANT, ..]) | Command::As { command: [_, AS_VARIANT, ..], .. } => {
                Err(DecodeError::Unknown)
            }
            Command::Long(inner) | Command::As { command: inner, .. } => Command::decode(inner).map(|_| command),
            _ => Ok(command),
        }
    }

    /// Validates a nested command, which must not contain further commands, or hide a newer format.
    fn check_inner(bytes: &[u8]) -> Result<(), DecodeError> {
        match Command::decode_outer(bytes)? {
            Command::Once { .. } | Command::Batch(_) | Command::Long(_) => Err(DecodeError::Unknown),
            inner if inner.own_format() != BASE_FORMAT => Err(DecodeError::Unknown),
            _ => Ok(()),
        }
    }

    fn decode_outer(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        match bytes.split_first() {
            Some((&format @ BASE_FORMAT..=FORMAT, body)) => match codec().deserialize::<Self>(body) {
                Ok(command) if command.own_format() != format => Err(DecodeError::Unknown),
                Ok(Command::Txn(blocks)) if !is_valid_txn(&blocks) => Err(DecodeError::Unknown),
                Ok(Command::Bump { revision }) if revision > BUMPED_REVISION_MAX => Err(DecodeError::Unknown),
                decoded => decoded.map_err(|_| DecodeError::Unknown),
            },
            Some((&format, _)) => Err(DecodeError::OtherFormat(format)),
            None => Err(DecodeError::Unknown),
        }
    }

    /// Returns what the command does to the size of the store.
    pub fn space(&self) -> Space {
        match self {
            Command::Put { .. } | Command::Grant { .. } => Space::Takes,
            Command::Txn(blocks) => {
                let has = |kind: fn(&Op<'_>) -> bool| blocks.iter().flat_map(Block::ops).any(kind);
                if has(|op| matches!(op, Op::Put { .. } | Op::Add { .. } | Op::Append { .. })) {
                    Space::Takes
                } else if has(|op| matches!(op, Op::Delete { .. })) {
                    Space::Frees
                } else {
                    Space::Keeps
                }
            }
            Command::Compact { .. } | Command::Bump { .. } | Command::Revoke { .. } => Space::Frees,
            // `Clock` can free space, because it ends leases. But it must not pass where `Renew` is
            // rejected: clients could not keep their leases.
            Command::Clock { .. } | Command::Renew { .. } => Space::Keeps,
            Command::Settings { .. } | Command::RequestClock | Command::Alarm { .. } => Space::Keeps,
            // An operator must be able to log in to free space, and to lock out the user that has taken it.
            Command::Auth(_) | Command::IssueToken(_) | Command::RenewTokens(_) => Space::Frees,
            Command::Once { command, .. } | Command::Long(command) | Command::As { command, .. } => {
                Command::decode_outer(command).map_or(Space::Takes, |inner| inner.space())
            }
            Command::Batch(commands) => {
                let spaces = commands.iter().map(|inner| Command::decode_outer(inner).map(|inner| inner.space()));
                let is = |space| spaces.clone().any(|found| found == Ok(space));
                match (is(Space::Takes), is(Space::Frees)) {
                    (true, _) => Space::Takes,
                    (false, true) => Space::Frees,
                    (false, false) => Space::Keeps,
                }
            }
        }
    }

    /// Returns the most bytes of keys and values that the command can write.
    pub fn added_bytes(&self) -> u64 {
        let of_op = |op: &Op<'_>| match op {
            Op::Put { key, value: Some(value), .. } | Op::Append { key, value } => key.len() + value.len(),
            Op::Add { key, .. } => key.len(),
            Op::Put { value: None, .. } | Op::Delete { .. } | Op::Get(_) | Op::Txn(_) | Op::Step(_) => 0,
        };
        let of_ops = |ops: &[Op<'_>]| ops.iter().map(of_op).sum::<usize>();
        let bytes = match self {
            Command::Put { key, value } => key.len() + value.len(),
            Command::Txn(blocks) => blocks.iter().map(|block| of_ops(&block.then).max(of_ops(&block.or_else))).sum(),
            _ => 0,
        };
        bytes as u64
    }

    /// Returns the format of an encoded command, or `None` if this version cannot read it.
    ///
    /// The leader calls this for each write. For a plain put, it only checks the lengths.
    pub fn format(bytes: &[u8]) -> Option<u32> {
        let Some(parts) = bytes.strip_prefix(&PUT_PREFIX) else {
            return Command::decode(bytes).ok().map(|command| command.own_format().into());
        };
        let (_, rest) = first_part(first_part(parts)?.1)?;
        rest.is_empty().then_some(BASE_FORMAT.into())
    }

    /// Returns the number of conditions and operations that may run.
    pub fn operations(&self) -> usize {
        let nested = |command: &[u8]| match Command::is_put(command) {
            true => 1,
            false => Command::decode_outer(command).map_or(1, |inner| inner.operations()),
        };
        match self {
            Command::Txn(blocks) => {
                blocks.iter().map(|block| block.when.len() + block.then.len().max(block.or_else.len())).sum()
            }
            Command::Renew { leases } => leases.len(),
            Command::Batch(commands) => commands.iter().map(|command| nested(command)).sum(),
            Command::RenewTokens(tokens) => tokens.len(),
            Command::Once { command, .. } | Command::Long(command) | Command::As { command, .. } => nested(command),
            _ => 1,
        }
    }

    /// Returns whether an encoded command is a plain put. It reads two bytes.
    pub fn is_put(bytes: &[u8]) -> bool {
        matches!(bytes, [BASE_FORMAT, 0, ..])
    }

    /// Returns the key of a plain put, or the keys of the plain puts in a batch.
    pub fn put_keys(&self) -> impl Iterator<Item = &'a [u8]> {
        let key_of = |command: &'a [u8]| first_part(command.strip_prefix(&PUT_PREFIX)?).map(|(key, _)| key);
        let (own, batch) = match self {
            Command::Put { key, .. } => (Some(*key), &[][..]),
            Command::As { command, .. } => (key_of(command), &[][..]),
            Command::Batch(commands) => (None, &commands[..]),
            _ => (None, &[][..]),
        };
        own.into_iter().chain(batch.iter().filter_map(move |command| key_of(command)))
    }
}

/// Splits off a key or a value, which begins with its length.
fn first_part(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(usize::try_from(u64::from_le_bytes(*len)).ok()?)
}

/// Encodes a part of the state that is stored in the format of the commands.
pub fn to_bytes(value: &impl Serialize) -> Bytes {
    bincode::DefaultOptions::new().with_fixint_encoding().serialize(value).expect("plain data can be encoded").into()
}

/// Returns the length of what [`to_bytes`] returns.
pub fn size_bytes(value: &impl Serialize) -> u64 {
    let codec = bincode::DefaultOptions::new().with_fixint_encoding();
    codec.serialized_size(value).expect("plain data can be encoded")
}

pub fn from_bytes<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    bincode::DefaultOptions::new().with_fixint_encoding().reject_trailing_bytes().deserialize(bytes).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn text(text: &str) -> Cow<'_, [u8]> {
        text.as_bytes().into()
    }

    /// Logs on disks contain these bytes, so they must never change.
    #[test]
    fn put_keeps_its_format() {
        let put = Command::Put { key: b"k", value: b"hi" };
        let bytes = put.encode().unwrap();
        assert_eq!(
            bytes[..],
            [6, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, b'k', 2, 0, 0, 0, 0, 0, 0, 0, b'h', b'i'],
            "format, variant u32, key length u64, key, value length u64, value"
        );
        assert_eq!(Command::decode(&bytes), Ok(put));
    }

    #[test]
    fn identity_keeps_its_format() {
        let identity = Identity { user: "u", proof: Proof::Login { auth_version: 9 }, has_open_access: true };
        let bytes = Command::As { identity, command: b"c" }.encode().unwrap();
        let text = |byte| [1, 0, 0, 0, 0, 0, 0, 0, byte];
        let parts = [&[7, 14, 0, 0, 0][..], &text(b'u'), &[3, 0, 0, 0], &9_u64.to_le_bytes(), &[1], &text(b'c')];
        assert_eq!(bytes[..], parts.concat(), "format, variant, user, proof, version, open access, command");
    }

    #[test]
    fn parts_of_commands_keep_their_numbers() {
        fn numbers<T: Serialize, const N: usize>(parts: [T; N]) -> Vec<u8> {
            parts.iter().map(|part| to_bytes(part)[0]).collect()
        }
        let lease = 7;
        assert_eq!(numbers([Relation::Equal, Relation::NotEqual, Relation::Less, Relation::Greater]), [0, 1, 2, 3]);
        let operands = [
            Operand::Value(text("")),
            Operand::CreateRevision(1),
            Operand::ModRevision(1),
            Operand::Version(1),
            Operand::Lease(lease),
        ];
        assert_eq!(numbers(operands), [0, 1, 2, 3, 4]);
        let leases = [
            LeaseOption::None,
            LeaseOption::Keep { must_exist: true },
            LeaseOption::Lease(lease),
            LeaseOption::TtlMillis(5),
        ];
        assert_eq!(numbers(leases), [0, 1, 2, 3]);
        let ranges = [KeyRange::One(text("a")), KeyRange::ALL, KeyRange::Span { start: text("a"), end: None }];
        assert_eq!(numbers(ranges), [0, 1, 2]);
        let orders = [OrderBy::Key, OrderBy::Value, OrderBy::CreateRevision, OrderBy::ModRevision, OrderBy::Version];
        assert_eq!(numbers(orders), [0, 1, 2, 3, 4]);
        let ops = [
            Op::Put { key: text("k"), value: None, lease: LeaseOption::None, prev: true },
            Op::Delete { keys: KeyRange::ALL, prev: false },
            Op::Get(Query::new(KeyRange::ALL)),
            Op::Add { key: text("n"), by: -1 },
            Op::Append { key: text("k"), value: text("v") },
            Op::Txn(1),
            Op::Step(1),
        ];
        assert_eq!(numbers(ops), [0, 1, 2, 3, 4, 5, 6]);
        let proofs = [Proof::None, Proof::Invalid, Proof::Certificate, Proof::Login { auth_version: 1 }];
        assert_eq!(numbers(proofs), [0, 1, 2, 3]);
        assert_eq!(numbers([Access::Read, Access::Write, Access::ReadWrite]), [0, 1, 2]);
        let (name, keys) = (String::new, || Bounds::of(&KeyRange::ALL));
        let changes = [
            AuthChange::Bootstrap,
            AuthChange::Enable,
            AuthChange::Disable,
            AuthChange::AddUser { user: name(), password: None },
            AuthChange::DeleteUser { user: name() },
            AuthChange::SetPassword { user: name(), password: None },
            AuthChange::GrantRole { user: name(), role: name() },
            AuthChange::RevokeRole { user: name(), role: name() },
            AuthChange::AddRole { role: name() },
            AuthChange::DeleteRole { role: name() },
            AuthChange::GrantPermission { role: name(), keys: keys(), access: Access::Read },
            AuthChange::RevokePermission { role: name(), keys: keys() },
        ];
        assert_eq!(numbers(changes), Vec::from_iter(0..12));
    }

    #[test]
    fn every_command_keeps_its_number() {
        let span = KeyRange::Span { start: text("a"), end: Some(text("b")) };
        let compare = Compare { keys: span.clone(), relation: Relation::Less, operand: Operand::Value(text("v")) };
        let block = Block {
            when: vec![compare],
            then: vec![Op::Delete { keys: span, prev: false }],
            or_else: vec![Op::Get(Query { revision: Some(3), ..Query::new(KeyRange::ALL) })],
        };
        let put = Command::Put { key: b"k", value: b"v" }.encode().unwrap();
        let commands = [
            Command::Put { key: b"k", value: b"v" },
            Command::Txn(vec![block]),
            Command::Compact { revision: 1 },
            Command::Grant { lease: 1, ttl_millis: 2 },
            Command::Revoke { lease: 1 },
            Command::Renew { leases: vec![1, 2] },
            Command::Clock { term: 1, applied: 2, now_millis: 3, grace_millis: 0 },
            Command::Once { id: b"i", command: &put },
            Command::Settings { history_bytes_max: 1 },
            Command::Batch(vec![serde_bytes::Bytes::new(&put)]),
            Command::Bump { revision: 1 },
            Command::Long(&put),
            Command::RequestClock,
            Command::Alarm { member: Some(1) },
            Command::As { identity: Identity::ANONYMOUS, command: &put },
            Command::Auth(AuthChange::Enable),
            Command::IssueToken([7; 32]),
            Command::RenewTokens(vec![[7; 32]]),
        ];
        for (number, command) in (0..).zip(commands) {
            let bytes = command.encode().unwrap();
            let format = if number < AS_VARIANT { 6 } else { 7 };
            assert_eq!((&bytes[..2], Command::is_put(&bytes)), (&[format, number][..], number == 0));
            assert_eq!(Command::format(&bytes), Some(format.into()));
            assert_eq!(Command::decode(&bytes), Ok(command));
        }
    }

    /// Each level would take a frame of the stack.
    #[test]
    fn long_command_cannot_be_nested() {
        let long = Command::Long(&Command::Revoke { lease: 7 }.encode().unwrap()).encode().unwrap();
        let batch = Command::Batch(vec![serde_bytes::Bytes::new(&long)]);
        for outer in [Command::Long(&long), Command::Once { id: b"i", command: &long }, batch] {
            assert_eq!(Command::decode(&outer.encode().unwrap()), Err(DecodeError::Unknown));
        }
    }

    /// A client could otherwise choose its identity, or an old member get a command that it cannot apply.
    #[test]
    fn newer_command_cannot_be_nested() {
        let identity = Identity::ANONYMOUS;
        let enable = Command::Auth(AuthChange::Enable).encode().unwrap();
        let signed = Command::As { identity, command: &enable }.encode().unwrap();
        let mut disguised = enable.to_vec();
        disguised[0] = BASE_FORMAT;
        assert_eq!(Command::decode(&disguised), Err(DecodeError::Unknown));
        for outer in [
            Command::As { identity, command: &signed },
            Command::Long(&signed),
            Command::Once { id: b"i", command: &enable },
            Command::Batch(vec![serde_bytes::Bytes::new(&signed)]),
        ] {
            assert_eq!(Command::decode(&outer.encode().unwrap()), Err(DecodeError::Unknown));
        }
    }

    #[test]
    fn unknown_command_is_not_skipped() {
        assert_eq!(Command::decode(&[FORMAT + 1, 0]), Err(DecodeError::OtherFormat(FORMAT + 1)));
        for unknown in [&[][..], &[FORMAT], &[FORMAT, 99, 0, 0, 0]] {
            assert_eq!(Command::decode(unknown), Err(DecodeError::Unknown));
        }
        let mut trailing = Command::Put { key: b"k", value: b"v" }.encode().unwrap().to_vec();
        trailing.push(0);
        assert_eq!(Command::decode(&trailing), Err(DecodeError::Unknown));
    }

    /// Otherwise a small command could run forever, or overflow the stack.
    #[test]
    fn txn_runs_each_block_once_at_most() {
        let block = |named: &[u32]| Block { then: named.iter().map(|n| Op::Txn(*n)).collect(), ..Block::default() };
        let is_accepted = |blocks: Vec<Block<'static>>| {
            let bytes = Command::Txn(blocks).encode().unwrap();
            Command::decode(&bytes).is_ok()
        };
        assert!(is_accepted(vec![block(&[1, 3]), block(&[2]), block(&[]), block(&[])]));
        let chain = |len: u32| (1..=len).map(|n| block(if n < len { std::slice::from_ref(&n) } else { &[] })).collect();
        assert!(is_accepted(chain(DEPTH_MAX as u32 + 1)));
        for rejected in [
            vec![],
            vec![block(&[0])],
            vec![block(&[1])],
            vec![block(&[]), block(&[])],
            vec![block(&[1, 1]), block(&[])],
            vec![block(&[1]), block(&[1])],
            chain(DEPTH_MAX as u32 + 2),
            vec![Block { then: vec![Op::Add { key: text("n"), by: 1 }; OPS_MAX + 1], ..Block::default() }],
        ] {
            assert!(!is_accepted(rejected));
        }
    }

    #[test]
    fn largest_put_fits_into_log_entry() {
        let (key, value) = (vec![7; KEY_BYTES_MAX], vec![7; VALUE_BYTES_MAX]);
        let put = Command::Put { key: &key, value: &value };
        let once = Command::Once { id: &[7; 255], command: &put.encode().unwrap() }.encode().unwrap();
        assert!(Command::decode(&once).is_ok());
        assert_eq!(Command::Put { key: &key, value: &vec![0; COMMAND_BYTES_MAX] }.encode(), None);
    }

    proptest! {
        #[test]
        fn random_bytes_decode_without_panic(mut bytes in prop::collection::vec(any::<u8>(), 0..64), plausible: bool) {
            if plausible && bytes.len() > 5 {
                bytes[0] = BASE_FORMAT + bytes[0] % 2;
                bytes[1] %= 18;
                bytes[2..5].fill(0);
            }
            assert_eq!(Command::format(&bytes).is_some(), Command::decode(&bytes).is_ok());
        }

        #[test]
        fn put_of_any_length_is_checked(key in 0..9u8, value in 0..9u8, len in 0..40usize) {
            let mut bytes = vec![0; len.max(22)];
            (bytes[0], bytes[5]) = (BASE_FORMAT, key);
            bytes[13 + usize::from(key)] = value;
            assert_eq!(Command::format(&bytes).is_some(), Command::decode(&bytes).is_ok());
        }
    }
}
