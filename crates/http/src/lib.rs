//! The HTTP front end: the client port, the HTTP API and the web console.
//!
//! ```text
//!                       ┌─▶ console
//!   port ──▶ dispatch ──┼─▶ rest ─────────┬─▶ Api::session ──▶ raftkv_store
//!                       └─▶ raftkv_etcd ──┘
//! ```
//!
//! `rest` translates HTTP requests into calls on a [`Session`](raftkv_store::Session). etcd's
//! clients use the same port, so `dispatch` passes their calls to [`raftkv_etcd`].
//! [`raftkv_front_end`] has what the front ends share.

mod console;
mod dispatch;
mod port;
mod rest;
#[cfg(any(debug_assertions, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

pub use self::port::{Starting, serve, serve_metrics};
