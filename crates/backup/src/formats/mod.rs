//! What is in the files.
//!
//! `archive` is the format of archive files, and `encryption` wraps any file in the age format.
//! `bolt` is etcd's database format, and `etcd_snapshot` etcd's state in it. `etcd_directory` finds
//! such files, and `member_directory` puts a store in their place.

pub mod archive;
pub mod bolt;
pub mod encryption;
pub mod etcd_directory;
pub mod etcd_snapshot;
pub mod member_directory;
