//! The layout of a data directory: where the store is, and where etcd's files are.
//!
//! [`member_directory`] finds, creates and converts the directory of the store. [`etcd_directory`]
//! finds the files that etcd has left. The files within a store belong to `raftkv-wal`.

pub mod etcd_directory;
pub mod member_directory;
