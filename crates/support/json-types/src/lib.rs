//! The request and response bodies of the HTTP API, which the server, the client and the command
//! line share.
//!
//! - The names of serialized fields are part of the API, and must not change.
//! - A request rejects unknown fields, and a response ignores them. A new field of a response needs
//!   a default, because clients also read the responses of older members.
//! - A response with keys or values is generic over [`FieldBytes`], so that the server can borrow
//!   them from the store.
//! - The schemas in `crates/http/src/rest/v1/openapi.json` are derived from these types and their
//!   comments. After a change, run `scripts/check --fix`.

#![warn(missing_docs, unnameable_types, clippy::missing_errors_doc)]

mod auth;
mod clients;
mod cluster;
mod field;
mod history;
mod keys;
mod leases;
mod problem;
mod range;
mod status;
#[cfg(test)]
mod tests;
mod txn;
mod undo;
mod watch;

pub use raftkv_cluster::MemberId;
pub use raftkv_cluster::health::{ClusterProblem, Severity};
pub use raftkv_cluster::settings::{MemberSettings, Setting};
pub use raftkv_cluster::status::{
    Erasure, Finding, FindingKind, MemberHealth, MemberStatus, NodeStatus, PeerStatus, Position, Positions, Progress,
    ProgressState, Queues, RaftRole, SnapshotProgress, SnapshotStatus, Verification, WalStatus,
};
pub use raftkv_cluster::{ClientUrl, LogPosition, PeerUrl, Profile};

pub use self::auth::{
    Access, AddRoleRequest, AddUserRequest, AuthSetting, GrantPermissionRequest, LoginRequest, Permission, Role,
    RoleList, SetAuthRequest, SetPasswordRequest, Token, User, UserList, Whoami,
};
pub use self::clients::{ClientList, ClientLoad};
pub use self::cluster::{AddedMember, Member, MemberList, MemberVerdict, PositionList, Verdict};
pub use self::field::{Borrowed, Field, FieldBytes, FieldError};
pub use self::history::{Change, HistoryPage, KeyVersion, OldestMoment};
pub use self::keys::{DeleteResult, Directory, DirectoryEntry, Group, ListEntry, Page, Preview};
pub use self::leases::{Lease, LeaseList, LeaseTtl, LeasedKey, ListedLock, Lock, LockList};
pub use self::problem::{ErrorCode, Problem, StatedOutcome};
pub use self::range::Range;
pub use self::status::{Hashes, Health, MemoryStatus, SettingStatus, Status, Versions};
pub use self::txn::{Compare, Keys, Op, OpAdd, OpAppend, OpPut, OpResult, PrevValue, Relation, Txn, TxnResult};
pub use self::undo::{ExcludedKey, UndoBody, UndoKey, UndoLine, UndoProgress, UndoResult};
pub use self::watch::{Event, NewValue, Poll, PollEvent, WatchError, WatchMark, WatchMessage};
