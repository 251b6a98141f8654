//! Streams carry the messages of one member to another, two streams for each direction.
//!
//! A member opens the *control stream* with `GET /raft/stream/message`, and then the *entry stream*
//! with `GET /raft/stream/entries`. Each response body never ends and carries the responder's
//! messages. Each member therefore connects to all other members and reads from them. If either
//! stream ends, both members close the other stream too.

pub mod progress;
pub mod receive;
mod reconnect;
pub mod send;
