//! The parts of the store that the backup crate uses.
//!
//! - **Scheduled backups** see a running member through a [`BackupSource`]. It provides snapshots,
//!   and the [`Journal`] with the changes between them.
//! - **A restore** needs no running member. It loads a [`State`] with [`read_snapshot`], applies
//!   archived changes with [`State::replay`], and finishes with [`State::begin_new_cluster`].
//! - **An inspection** reads what it can with [`read_revision`] and [`read_corrupt`].
//! - **A migration** fills a [`StateBuilder`], or reads [`SnapshotCopy::visit_versions`].

pub use crate::command::{
    Access, Bounds, Identity, JournalChange, JournalPosition, KEY_BYTES_MAX, KeyRange, NAME_BYTES_MAX, PasswordHash,
    Proof, ROOT, VALUE_BYTES_MAX, is_valid_name,
};
pub use crate::service::Error as ServiceError;
pub use crate::service::backups::BackupSource;
pub use crate::state::{
    Auth, InvalidSnapshot, Journal, JournalCopy, JournalExtent, KeyValue, Lease, PastChange, Permissions, Requirement,
    Revisions, SnapshotCopy, State, StateBuilder, read_corrupt, read_key_count, read_revision, read_snapshot,
};
pub use crate::state_machine::Store;
