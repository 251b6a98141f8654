//! TCP and TLS listeners and connections for raftkv's client and peer ports.
//!
//! [`bind()`] opens a port. [`serve()`] accepts connections within [`PortLimits`], performs the
//! [`Tls`] handshake if the port has one, and passes each connection to a [`Protocol`]. A protocol
//! sees only a [`Connection`], not the underlying transport. Each connection has an [`Account`] in
//! the port's memory [`Budget`].
//!
//! The crate also has the tools that all network code shares: [`Backoff`], [`KeyedLocks`],
//! [`LogThrottle`] and [`blocking`]. The simulation controls the latter, and [`rare_paths`].

mod acceptor;
mod authority;
mod backoff;
mod bind;
pub mod blocking;
mod budget;
mod connection;
mod encrypted;
pub mod http2;
mod keyed_locks;
mod limits;
mod log_throttle;
mod open_connections;
mod protocol;
pub mod rare_paths;
mod route;
mod serve;
mod socket;
mod socket_buffers;
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests;
mod tls;

pub use raftkv_tls::{
    Error as TlsError, KeyFiles, PeerFiles, Port, SecretSource, Sources as TlsSources, explain, is_other_protocol,
};

pub use self::acceptor::TLS_FIRST_BYTE;
pub use self::authority::AuthorityFilter;
pub use self::backoff::Backoff;
pub use self::bind::{RETRY_INTERVAL, RETRY_TIMEOUT, bind, bind_all, bind_when_available, duplicate};
pub use self::budget::{
    Account, Budget, Cache, Charge, FairSemaphore, OverBudget, SMALL_BYTES_MAX, UNRESERVED_BYTES_MAX,
};
pub use self::connection::Connection;
pub use self::keyed_locks::KeyedLocks;
pub use self::limits::PortLimits;
pub use self::log_throttle::LogThrottle;
pub use self::protocol::{ConnectionRejection, Protocol};
pub use self::route::source_address;
pub use self::serve::{Listener, serve};
pub use self::tls::{DialError, PlainConnections, Tls};
