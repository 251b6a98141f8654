//! Everything that the backups use of the store.
//!
//! - **Scheduled backups** see a running member through a [`BackupSource`]. It provides snapshots,
//!   and the [`Journal`] with the changes between them.
//! - **A restore** needs no running member. It loads a [`State`] with [`read_snapshot`], applies
//!   archived changes with [`State::replay`], and finishes with [`State::begin_new_cluster`].
//! - **An inspection** reads what it can with [`read_revision`] and [`read_corrupt`].

pub use crate::command::{BUMPED_REVISION_MAX, JournalChange, JournalPosition};
pub use crate::service::Error as ServiceError;
pub use crate::service::backup_source::BackupSource;
pub use crate::state_machine::Store;
pub use crate::store::{InvalidSnapshot, Journal, PastChange, State, read_corrupt, read_revision, read_snapshot};
