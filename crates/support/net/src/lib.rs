//! TCP and TLS listeners and connections for raftkv's client and peer ports.
//!
//! [`bind()`] opens a port. [`serve()`] accepts connections within [`PortLimits`], performs the
//! [`Tls`] handshake if the port has one, and passes each connection to a [`Protocol`]. A protocol
//! sees only a [`Connection`], not the underlying transport. Each connection has an account in
//! the port's [memory budget](raftkv_memory_budget).

mod acceptor;
mod bind;
mod connection;
mod encrypted;
mod limits;
mod listener;
mod open_connections;
mod own_addresses;
mod pause;
mod peer_address;
mod protocol;
mod resolve;
mod route;
mod serve;
mod socket;
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests;
mod timeout_scale;
mod tls;

pub use raftkv_memory_budget::Account;
pub use raftkv_tls::{
    Error as TlsError, KeyFiles, PeerFiles, Port, SecretSource, TlsSources, explain, is_other_protocol,
};

pub use self::bind::{RETRY_INTERVAL, RETRY_TIMEOUT, bind, bind_all, bind_when_available};
pub use self::connection::Connection;
pub use self::limits::PortLimits;
pub use self::listener::{Listener, OwnAddresses, duplicate};
pub use self::own_addresses::{BindError, bind_missing};
pub use self::protocol::{ConnectionRejection, Protocol};
pub use self::resolve::resolve;
pub use self::route::{Interface, interfaces, source_address};
pub use self::serve::serve;
pub use self::timeout_scale::TimeoutScale;
pub use self::tls::{DialError, PlainConnections, TLS_FIRST_BYTE, Tls};
