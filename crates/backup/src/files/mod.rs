//! How the files in a target are named and identified.
//!
//! A `name` says what a file holds, and includes its `timeline_id`. With the cluster ID, that forms
//! a `history_id`. `file` is a file with its markers, one of which is its `checksum`.

pub mod checksum;
pub mod file;
pub mod history_id;
pub mod name;
pub mod timeline_id;
