//! Copies keys between a cluster, its history, backups, exports and directories of files.
//!
//! | Command | Reads the keys with | Writes them with |
//! |---|---|---|
//! | `import` | [`import`], or [`files::push`] | [`reconcile`] |
//! | `revert` | [`revert`] | [`reconcile`] |
//! | `undo` | [`source::revision`] | [`reconcile::undo`] |
//! | `export` | [`export`] | [`source::json_lines`], or [`export::write_directory`] |
//! | `watch --files` | A watch | [`files::watcher`] |
//!
//! This crate neither prints nor asks. An [`Observer`] gets its progress and its warnings, and a
//! [`Report`](reconcile::Report) gets the keys that differ. A change to the cluster takes two calls,
//! `plan` and `apply`, so that the caller can ask for confirmation between them.
//!
//! The messages are for the users of `raftkv`, so their advice names its flags.

mod error;
pub mod export;
pub mod files;
pub mod import;
mod observer;
pub mod reconcile;
pub mod revert;
pub mod source;

pub use self::error::{CopyError, suggest_backups};
pub use self::observer::{Activity, Observer, Progress, ShowProgress};
