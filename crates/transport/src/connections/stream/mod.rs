//! Streams carry the messages of one member to another, two streams for each direction.
//!
//! A member opens the *control stream* with `GET /raft/stream/message`, and then the *entry stream*
//! with `GET /raft/stream/entries`. Each response body never ends and carries the responder's
//! messages. Each member therefore connects to all others and reads from them. If either stream
//! ends, both ends close the other one.

pub mod progress;
pub mod receive;
mod reconnect;
pub mod send;
