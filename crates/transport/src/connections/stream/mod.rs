//! Streams carry the messages of one member to another, one stream for each direction.
//!
//! A member opens a stream with `GET /raft/stream/message`. The response body never ends and
//! carries the responder's messages. Each member therefore connects to all others and reads from
//! them.

pub mod receive;
mod reconnect;
pub mod send;
