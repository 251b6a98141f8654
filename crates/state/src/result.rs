//! The results of commands.
//!
//! The results of writes with an `Idempotency-Key` are stored in the state, which encodes variants
//! by position. So new variants must be appended, as for commands.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::leases::Expiry;
use super::map::value::KeyValue;

/// The results of an *envelope*, the commands that a member proposes together, in order.
///
/// The list ends early after a script that has failed, or before a command that has exceeded the
/// work limit. In the second case, the member proposes the rest again in a *long* envelope, which
/// has a higher limit.
pub type Results = SmallVec<[CommandResult; 1]>;

/// The result of one command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandResult {
    /// The revision of the store after the command.
    pub revision: u64,
    /// A rejected command changed nothing.
    pub result: Result<Output, ApplyError>,
    /// Whether the command did not run, because it is a retry and this is its stored result.
    #[serde(skip)]
    pub is_retry: bool,
}

impl CommandResult {
    /// Returns the result of a command that is not a retry.
    pub fn new(revision: u64, result: Result<Output, ApplyError>) -> Self {
        CommandResult { revision, result, is_retry: false }
    }

    /// Returns whether this is the result of a transaction or a script whose conditions held.
    pub fn has_succeeded(&self) -> bool {
        matches!(self.result, Ok(Output::Txn(TxnResult { succeeded: true, .. })))
    }
}

/// The result of a successful command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant's comment covers its fields")]
pub enum Output {
    /// A [`Command::Put`](crate::command::Command::Put) has set its key.
    Put,
    /// A transaction has run one of its branches.
    Txn(TxnResult),
    /// The new lease.
    Granted { lease: u64, ttl_millis: u64 },
    /// The time to live of each lease, or `None` if it does not exist.
    Renewed(Vec<Option<u64>>),
    /// The lease is revoked, and `keys` keys were deleted with it. A stored result has 0 here,
    /// because a retry deletes no keys.
    Revoked {
        #[serde(skip)]
        keys: u64,
    },
    /// A compaction has succeeded.
    Compacted,
    /// A command without a result of its own has succeeded: one for settings, users, tokens, the
    /// alarm or the backup record.
    Done,
}

/// The result of a block of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnResult {
    /// Whether the compares held.
    pub succeeded: bool,
    /// One for each operation that ran.
    pub results: Vec<OpResult>,
}

/// The result of one operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant's comment covers its fields")]
pub enum OpResult {
    /// `prev` is the replaced version, if it was requested.
    Put { prev: Option<KeyValue> },
    /// `prev` has the deleted keys, if they were requested.
    Deleted { count: u64, prev: Vec<KeyEntry> },
    /// The keys that were read.
    Got(Page),
    /// The sum.
    Added { number: i64 },
    /// The length of the whole value.
    Appended { length: u64 },
    /// The result of a nested block.
    Txn(TxnResult),
}

/// A key with its value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyEntry {
    /// 1 to 4096 arbitrary bytes.
    pub key: Bytes,
    /// The value and its revisions.
    pub found: KeyValue,
}

impl KeyEntry {
    /// The memory of an entry besides the bytes of its key and its value.
    pub const OVERHEAD_BYTES: usize = 100;

    /// Returns the approximate memory usage.
    pub fn size_bytes(&self) -> usize {
        KeyEntry::OVERHEAD_BYTES + self.key.len() + self.found.value.len()
    }
}

/// The result of a read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The matching keys, in the order of the query.
    pub entries: Vec<KeyEntry>,
    /// Whether more keys match.
    pub more: bool,
    /// The number of keys in the range, if the read asks for it.
    pub count: Option<u64>,
    /// When the key expires. It is set only by a `keys_only` read of a single key at the current
    /// revision, and is not part of a stored result.
    #[serde(skip)]
    pub expiry: Option<Expiry>,
}

/// The number of keys in a range.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyCount {
    /// All keys.
    pub keys: usize,
    /// The keys that expire.
    pub with_lease: usize,
}

/// Why the state machine rejected a command. Every member reaches the same decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum ApplyError {
    #[error("there is no lease {0}")]
    LeaseNotFound(u64),
    #[error("lease {0} already exists")]
    LeaseExists(u64),
    #[error("the key does not exist")]
    KeyNotFound,
    #[error("the value is not a whole number from -2^63 to 2^63-1")]
    NotANumber,
    #[error("the result would overflow a signed 64-bit integer")]
    Overflow,
    #[error("the value would be larger than 4 MiB")]
    ValueTooLarge,
    #[error("the result would be larger than 4 MiB, the limit with an Idempotency-Key; read less per request")]
    ResultTooLarge,
    #[error("the request would return or copy more than {max} bytes of stored data; split it, or read in pages")]
    TooManyBytes { max: u64 },
    #[error("revision {revision} is compacted; the oldest one is {oldest}")]
    Compacted { revision: u64, oldest: u64 },
    #[error("revision {revision} is in the future; the newest one is {newest}")]
    FutureRevision { revision: u64, newest: u64 },
    #[error("this Idempotency-Key was already used for a different request; use a new key for a new request")]
    OtherCommand,
    #[error("too many recent requests have an Idempotency-Key; try again in a minute")]
    TooManyResults,
    #[error(
        "too many recent requests with an Idempotency-Key have large results; try again in a minute, or read the \
         values without that header"
    )]
    TooManyLargeResults,
    #[error("the request would scan more than {max} keys; narrow its ranges, or send a large deletion on its own")]
    TooManyKeys { max: u64 },
    #[error("an operator has raised the NOSPACE alarm; clear it with `etcdctl alarm disarm`")]
    NoSpace,
    #[error(transparent)]
    Denied(#[from] Denial),
    #[error(transparent)]
    Auth(#[from] AuthError),
}

/// Why a client may not do something.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Denial {
    #[error("authentication is required: use a password, a token or a client certificate")]
    NoCredentials,
    #[error("the user name or the password is wrong, or the token has expired or was revoked")]
    InvalidCredentials,
    #[error("a client certificate is required, because authentication is off")]
    NoCertificate,
    #[error("permission denied: there is no user with the common name of the client certificate")]
    UnknownUser,
    #[error("permission denied: the user's roles do not permit this request")]
    Forbidden,
}

/// Why a request about users or roles was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum AuthError {
    #[error("the user already exists")]
    UserExists,
    #[error("there is no such user")]
    UserNotFound,
    #[error("the role already exists")]
    RoleExists,
    #[error("there is no such role")]
    RoleNotFound,
    #[error("the user does not have this role")]
    RoleNotGranted,
    #[error("the role has no permission for exactly these keys; give the key, prefix or range as it was granted")]
    PermissionNotGranted,
    #[error("there is no user root; add it, and grant it the role root")]
    NoRootUser,
    #[error("the user root does not have the role root; grant it first")]
    NoRootRole,
    #[error("the user root must keep the role root while authentication is on")]
    RootRequired,
    #[error("cannot log in, because authentication is off; connect without a user name and password")]
    NotEnabled,
    #[error("the user has too many tokens in use; reuse a token, or retry in a few seconds")]
    TooManyTokens,
}

impl ApplyError {
    /// Returns whether a [`WorkLimit`](super::WorkLimit) was used up.
    pub fn exceeds_work_limit(&self) -> bool {
        matches!(self, ApplyError::TooManyKeys { .. } | ApplyError::TooManyBytes { .. })
    }

    /// Returns whether a later attempt may have the space or the work limit that this one lacked.
    pub(super) fn is_temporary(&self) -> bool {
        self.exceeds_work_limit()
            || matches!(self, ApplyError::NoSpace | ApplyError::TooManyResults | ApplyError::TooManyLargeResults)
    }
}
