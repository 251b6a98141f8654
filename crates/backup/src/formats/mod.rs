//! The file formats that this crate reads and writes.
//!
//! `archive` is the format of archive files, and `encryption` wraps any file in the age format.
//! `bolt` is etcd's database format, and `etcd_snapshot` reads and writes etcd's state in that
//! format. `etcd_directory` finds etcd's files in a data directory, and `member_directory` keeps a
//! raftkv store in their place.

pub mod archive;
pub mod bolt;
pub mod encryption;
pub mod etcd_directory;
pub mod etcd_snapshot;
pub mod member_directory;
