//! How the files in a target are named and identified.
//!
//! A `name` says what a file holds, and includes its `timeline_id`. With the cluster ID, that forms
//! a `cluster_timeline`. `file` is a file with its markers, one of which is its `checksum`.

pub mod checksum;
pub mod cluster_timeline;
pub mod file;
pub mod name;
pub mod timeline_id;
