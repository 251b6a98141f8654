//! How the files in a backup target (a directory or an S3 prefix) are named and identified.
//!
//! A `name` says what a file holds, and includes its `timeline_id`. The timeline ID and the cluster
//! ID form a `cluster_timeline`. `file` describes a file together with its markers, which are empty
//! files beside it. One kind of marker has the file's `checksum` in its name.

pub mod checksum;
pub mod cluster_timeline;
pub mod file;
pub mod name;
pub mod timeline_id;
