//! The client port, with the HTTP API, the etcd API and the web console.
//!
//! ```text
//!                       ┌─▶ console
//!   port ──▶ dispatch ──┼─▶ rest ──┬─▶ Api::session ──▶ raftkv_store
//!                       └─▶ etcd ──┘
//! ```
//!
//! [`rest`] and [`etcd`] each translate one protocol into calls on a
//! [`Session`](raftkv_store::Session). They never import each other, and share the other files in this
//! directory: `client.rs` is the state of one connection, `request_body.rs` a body as it arrives,
//! and `body.rs` reads it within the limits. [`Api`](raftkv_front_end::Api) is shared with the Redis
//! port.

mod console;
mod dispatch;
pub mod etcd;
mod port;
pub mod rest;
#[cfg(test)]
mod tests;

pub use raftkv_front_end::http::options::Options;

pub use self::etcd::grpc_methods;
pub use self::port::{serve, serve_metrics, serve_while_starting};
