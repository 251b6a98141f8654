//! The formats of the peer protocol, without I/O.
//!
//! A `frame` carries a message with its `header`. The `codec` writes and reads the frames of a
//! stream, in the encoding that `version_8` defines. A connection begins with a `handshake`, which
//! may fail with a `rejection`. `stream_kind` says which stream carries a message.
//! `versioned_report` encodes a discovery report.

pub mod codec;
pub mod frame;
pub mod handshake;
pub mod header;
pub mod rejection;
pub mod stream_kind;
pub mod version_8;
pub mod versioned_report;
