//! The formats of the peer protocol, without I/O.
//!
//! A `frame` carries a message with its `header`. A connection begins with a `handshake`, or ends
//! in a `rejection`. `versioned_report` encodes a discovery report.

pub mod frame;
pub mod handshake;
pub mod header;
pub mod rejection;
pub mod versioned_report;
