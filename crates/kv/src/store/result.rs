//! Command results. The results of writes with an `Idempotency-Key` are stored, so new variants
//! must be appended, as for commands.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::leases::Expiry;
use super::value::KeyValue;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandResult {
    /// The revision of the store after the command.
    pub revision: u64,
    /// A rejected command changed nothing.
    pub result: Result<Output, ApplyError>,
}

/// The result of a successful command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Output {
    Put,
    Txn(TxnResult),
    Granted {
        lease: u64,
        ttl_millis: u64,
    },
    /// The time to live of each lease, or `None` if it does not exist.
    Renewed(Vec<Option<u64>>),
    Revoked,
    Compacted,
    ClockRead,
    SettingsChanged,
    /// One result for each command up to the first that was deferred. That one and all later ones
    /// have not run.
    Batch(Vec<CommandResult>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnResult {
    /// Whether the compares held.
    pub succeeded: bool,
    /// One for each operation that ran.
    pub results: Vec<OpResult>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpResult {
    Put {
        prev: Option<KeyValue>,
    },
    Deleted {
        count: u64,
        prev: Vec<Entry>,
    },
    Got(Page),
    Added {
        number: i64,
    },
    /// The length of the whole value.
    Appended {
        length: u64,
    },
    /// The result of a nested block.
    Txn(TxnResult),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub key: Bytes,
    pub found: KeyValue,
}

impl Entry {
    /// Two pointers with their lengths, and the revisions.
    pub const OVERHEAD_BYTES: usize = 100;

    /// Returns the approximate memory usage.
    pub fn size_bytes(&self) -> usize {
        Entry::OVERHEAD_BYTES + self.key.len() + self.found.value.len()
    }
}

/// The result of a read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    pub entries: Vec<Entry>,
    /// Whether more keys match.
    pub more: bool,
    /// The number of keys in the range, if the read asks for it.
    pub count: Option<u64>,
    /// When the key expires, as of this read. It is set only by a `keys_only` read of a single key
    /// at the current revision, and is not part of a stored result.
    #[serde(skip)]
    pub expiry: Option<Expiry>,
}

/// The number of keys in a range.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyCount {
    pub keys: usize,
    /// The keys that expire.
    pub with_lease: usize,
}

/// Why the state machine rejected a command. Every member reaches the same decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum ApplyError {
    #[error("there is no lease {0}")]
    LeaseNotFound(u64),
    #[error("lease {0} already exists")]
    LeaseExists(u64),
    #[error("the key does not exist")]
    KeyNotFound,
    #[error("the value is not a whole number from -2^63 to 2^63-1")]
    NotANumber,
    #[error("the number would leave the range from -2^63 to 2^63-1")]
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
    #[error("this Idempotency-Key belongs to another request")]
    OtherCommand,
    #[error("too many results are stored for retries; try again in a minute")]
    TooManyResults,
    #[error(
        "too many large results are stored for retries; try again in a minute, or read the values in a request \
         without Idempotency-Key"
    )]
    TooManyLargeResults,
    #[error("the request would visit more than {max} keys; narrow its ranges, or send a large deletion on its own")]
    TooManyKeys { max: u64 },
    /// The command must be proposed again, as a [`Command::Long`](crate::command::Command::Long).
    /// The service does that, so clients never see this error.
    #[error("the command exceeds the work limit of its log entry")]
    Deferred,
    #[error("not applied: an operator has raised the NOSPACE alarm; clear it with `etcdctl alarm disarm`")]
    NoSpace,
    #[error(transparent)]
    Denied(#[from] Denial),
    #[error(transparent)]
    Auth(#[from] AuthError),
}

/// Why a client may not do something.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Denial {
    #[error("authentication is required: use a password, a token or a client certificate")]
    NoCredentials,
    #[error("the user name or the password is wrong, or the login has ended")]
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
    #[error("the role has no permission for exactly these keys")]
    PermissionNotGranted,
    #[error("there is no user root; add it, and grant it the role root")]
    NoRootUser,
    #[error("the user root does not have the role root; grant it first")]
    NoRootRole,
    #[error("the user root must keep the role root while authentication is on")]
    RootRequired,
    #[error("authentication is off, so there are no logins")]
    NotEnabled,
}

impl ApplyError {
    /// Returns whether a [`WorkLimit`](super::WorkLimit) was used up.
    pub fn exceeds_work_limit(&self) -> bool {
        matches!(self, ApplyError::TooManyKeys { .. } | ApplyError::TooManyBytes { .. })
    }
}
