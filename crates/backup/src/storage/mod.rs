//! Reads and writes a `target`, which is a `directory` or an S3 `bucket`.
//!
//! `location` parses its URL, and `content` has the streams that both kinds return. In a directory,
//! `partial_file` publishes a file durably, and `room` keeps the space that the log needs.
//! `connect` has the settings for S3.

pub mod bucket;
pub mod connect;
pub mod content;
pub mod directory;
pub mod location;
pub mod partial_file;
pub mod room;
pub mod target;
