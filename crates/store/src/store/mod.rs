//! The store: the replicated state, and the commands that change it.
//!
//! All members must get the same result from an entry. So a constant that affects a result, the
//! counted work or the size of the history is part of the command format, and cannot be tuned. If
//! the simulation varies such a constant, its type is `ReplicatedThreshold` instead of `Threshold`.
//!
//! ```text
//! apply.rs         applies commands      state.rs   the data      leases.rs          leases
//! txn.rs           transactions          tree/      the key map   deadlines.rs       expiry order
//! range.rs         range reads           key.rs     its keys      stored_results.rs  idempotency
//! cost.rs          limits their work     value.rs   its values    history/           past changes
//! slow_entries.rs  detects slow writes   result.rs  results       deletions.rs       old deletions
//! snapshot.rs      the snapshot format   auth/      users, roles  observer.rs        side effects
//! expiry.rs        the store's clock     steps.rs   test counter  past.rs            who and when
//! journal.rs       unarchived changes    replay.rs  restores them defragment.rs      frees pages
//! builder.rs       another store's data
//! ```

mod apply;
mod auth;
mod builder;
mod cost;
mod deadlines;
mod defragment;
mod deletions;
mod expiry;
#[cfg(any(debug_assertions, feature = "testing"))]
#[path = "../../testing/fuzzing.rs"]
pub mod fuzzing;
mod history;
mod journal;
mod key;
mod leases;
mod observer;
mod past;
mod range;
mod relocation;
mod replay;
mod result;
mod slow_entries;
mod snapshot;
mod state;
mod steps;
mod stored_results;
#[cfg(any(debug_assertions, feature = "testing"))]
#[path = "../../testing/tampering.rs"]
mod tampering;
mod tree;
mod txn;
mod value;

pub use self::auth::authorize::Requirement;
pub use self::auth::role::{Permissions, Role};
pub use self::auth::tokens::{TOKEN_TTL_MILLIS, Token};
pub use self::auth::{Auth, User};
pub use self::builder::StateBuilder;
pub use self::cost::{Cost, WorkLimit};
#[cfg(any(debug_assertions, feature = "testing"))]
pub use self::expiry::EXPIRED_MAX;
pub use self::history::{Author, Change, Origin, Version};
pub(crate) use self::history::{Chunk, FREED_INLINE_CHANGES_MAX};
pub use self::journal::Journal;
pub use self::leases::Lease;
pub(crate) use self::observer::Observer;
pub use self::past::{HistoryCursor, HistoryPage, HistoryQuery, Moment, OldestMoment, PastChange};
pub use self::relocation::Defragmentation;
pub use self::replay::ReplayError;
pub use self::result::{
    ApplyError, AuthError, CommandResult, Denial, KeyCount, KeyEntry, OpResult, Output, Page, Results, TxnResult,
};
pub use self::snapshot::{InvalidSnapshot, read_corrupt, read_revision, read_snapshot, write_snapshot};
pub use self::state::{HISTORY_BYTES_MIN, KEY_OVERHEAD_BYTES, State, added_bytes};
pub use self::stored_results::KEPT_MILLIS;
pub(crate) use self::value::COPIED_VALUE_BYTES_MAX;
pub use self::value::{KeyValue, Revisions};
