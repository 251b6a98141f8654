//! TCP and TLS listeners and connections for raftkv's client and peer ports.
//!
//! [`bind()`] opens a port. [`serve()`] accepts connections within [`Limits`], performs the [`Tls`]
//! handshake if the port has one, and passes each connection to a [`Protocol`]. A protocol sees only
//! a [`Connection`], not the underlying transport.

mod acceptor;
mod bind;
mod connection;
mod encrypted;
mod limits;
mod protocol;
mod serve;
mod socket;
mod tls;
mod unauthenticated;

pub use raftkv_tls::{Port, explain};

pub use self::acceptor::TLS_FIRST_BYTE;
pub use self::bind::{RETRY_INTERVAL, RETRY_TIMEOUT, bind, bind_all, bind_when_available, duplicate};
pub use self::connection::Connection;
pub use self::limits::Limits;
pub use self::protocol::{Protocol, Refusal};
pub use self::serve::serve;
pub use self::tls::{DialError, PlainConnections, Tls};
