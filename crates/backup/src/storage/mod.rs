//! Reads and writes a `target`, which is a `directory` or an S3 `bucket`.
//!
//! `location` parses its URL, and `content` has the streams that both kinds of target return. In a
//! directory, `partial_file` publishes a file durably, `presence` notices an unmounted share, and
//! `room` reserves the disk space that the raft log needs. For S3, `connect` has the settings,
//! `http_client` the timeouts, `responses` the failures, and `retry` the retries.

pub mod bucket;
pub mod connect;
pub mod content;
pub mod directory;
pub mod http_client;
pub mod location;
pub mod partial_file;
pub mod presence;
pub mod responses;
pub mod retry;
pub mod room;
pub mod target;
