//! TCP listeners and connections for raftkv's client and peer ports.
//!
//! [`bind()`] opens a port. [`serve()`] accepts connections within [`Limits`] and passes each to a
//! [`Protocol`]. A protocol sees only a [`Connection`], not the underlying transport.

mod bind;
mod connection;
mod limits;
mod serve;

pub use self::bind::{RETRY_INTERVAL, RETRY_TIMEOUT, bind, bind_all, bind_when_available, duplicate};
pub use self::connection::Connection;
pub use self::limits::Limits;
pub use self::serve::{Protocol, serve};
