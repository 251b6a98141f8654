//! The file formats that this crate reads and writes.
//!
//! `archive` is the format of archive files, and `encryption` wraps any file in the age format.
//! `bolt` is etcd's database format, and `etcd_snapshot` reads and writes etcd's state in that
//! format.

pub mod archive;
pub mod bolt;
pub mod encryption;
pub mod etcd_snapshot;
