//! What each operation of a [`Session`](super::Session) means.
//!
//! ```text
//! writes.rs    put, transact, compact       pipeline.rs     many operations, in order
//! reads.rs     get, list, watch             script/         scripts, as transactions
//! lists.rs     long lists, in parts         history.rs      who changed what, and when
//! leases.rs    keys that expire             members.rs      cluster membership
//! lock/        locks and elections          shared_call.rs  one call for many requests
//! backup.rs    a copy of the store          verdict.rs      cluster health
//! undo/        takes a revision back
//! no_op.rs     writes that change nothing
//! erase.rs     snapshots on request, and deleted data in the files
//! ```

pub mod backup;
mod erase;
pub mod history;
pub mod leases;
pub mod lists;
pub mod lock;
pub mod members;
mod no_op;
pub mod pipeline;
pub mod reads;
pub mod script;
pub mod shared_call;
pub mod undo;
pub(super) mod verdict;
pub mod writes;
