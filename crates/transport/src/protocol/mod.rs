//! The formats of the peer protocol, without I/O.
//!
//! A `frame` carries a message with its `header`. The `codec` of a stream writes and reads them in
//! `version_8` of the protocol. A connection begins with a `handshake`, or ends in a `rejection`.
//! `stream_kind` says which stream carries a message. `versioned_report` encodes a discovery report.

pub mod codec;
pub mod frame;
pub mod handshake;
pub mod header;
pub mod rejection;
pub mod stream_kind;
pub mod version_8;
pub mod versioned_report;
