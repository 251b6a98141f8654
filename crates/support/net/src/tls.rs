//! The TLS settings of a member: its current credentials, and whether it tolerates plain
//! connections.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use raftkv_memory_budget::Budget;
use raftkv_tls::{Keyring, MemberCredentials, PeerNames, Port, Remote, TlsSources, server_name};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

use super::connection::{Connection, Plain, Secured, dial};
use super::encrypted::Encrypted;
use super::socket::Socket;
use super::timeout_scale::TimeoutScale;

/// The first byte of a TLS connection: the record type of a handshake message.
pub const TLS_FIRST_BYTE: u8 = 0x16;

/// The timeout for the handshake with another member, whose host is known to be up.
const MEMBER_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// How a member secures its connections. The default is plain text on all ports.
#[derive(Debug, Clone)]
pub struct Tls {
    /// New connections use the latest value. An open connection fails if its CA is removed.
    pub credentials: watch::Receiver<Arc<MemberCredentials>>,
    /// Whether ports with TLS also accept plain text, and whether this member connects to members
    /// that have no TLS.
    pub allows_plain: bool,
    /// The hosts that the credentials accept in a peer's certificate.
    pub peer_names: Arc<PeerNames>,
    /// Whether a peer's certificate must also name the address that it connects from.
    pub verifies_peer_address: bool,
    /// The address from which this member connects to its peers. `None` leaves it to the system.
    pub peer_source: Option<IpAddr>,
    /// Lengthens the timeouts for peers. The replicated log derives it from its election timeout.
    pub timeout_scale: TimeoutScale,
    pub plain: PlainConnections,
}

/// Counts the plain connections that ports with TLS have served, by port.
#[derive(Debug, Clone, Default)]
pub struct PlainConnections {
    pub open: Family<[(&'static str, &'static str); 1], Gauge>,
    pub accepted: Family<[(&'static str, &'static str); 1], Counter>,
}

impl Default for Tls {
    fn default() -> Self {
        let credentials = watch::channel(Arc::default()).1;
        Tls {
            credentials,
            allows_plain: false,
            peer_names: Arc::default(),
            verifies_peer_address: false,
            peer_source: None,
            timeout_scale: TimeoutScale::default(),
            plain: PlainConnections::default(),
        }
    }
}

impl Tls {
    /// Reads a secret or certificate files once, and returns the TLS for the peer port.
    ///
    /// Certificates that are derived from a secret never expire. Those from files must name the
    /// host of the member's URL, and a renewal takes a restart.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable or invalid.
    pub fn load(sources: TlsSources) -> Result<Self, raftkv_tls::Error> {
        let tls = Tls::default();
        let credentials = Keyring::load(sources, tls.peer_names.clone())?.credentials(&BTreeSet::new())?;
        Ok(Tls { credentials: watch::channel(Arc::new(credentials)).1, ..tls })
    }

    /// Returns whether the port has TLS.
    pub fn secures(&self, port: Port) -> bool {
        self.credentials.borrow().secures(port)
    }

    /// Returns whether the port serves connections without TLS.
    pub fn accepts_plaintext(&self, port: Port) -> bool {
        self.allows_plain || !self.secures(port)
    }

    /// Returns the fingerprints of the secrets, starting with the one that signs.
    pub fn fingerprints(&self) -> Vec<String> {
        self.credentials.borrow().fingerprints.clone()
    }

    /// Connects to another member. Each TCP connection attempt gets `connect_timeout`.
    ///
    /// The handshake names `host` if that is a valid DNS name, so that a proxy can route it. The
    /// name has no effect on what the certificate must prove.
    ///
    /// It falls back to plain text only if that is allowed, and the peer has answered the
    /// handshake in plain text. A bad certificate or a timeout never causes a fallback.
    pub async fn connect_member(
        &self,
        address: SocketAddr,
        host: Option<&str>,
        connect_timeout: Duration,
    ) -> Result<Connection, DialError> {
        let connect =
            async || within(connect_timeout, dial(address, self.peer_source)).await.map_err(DialError::Connect);
        let mut credentials = self.credentials.clone();
        let config = credentials.borrow_and_update().dial();
        if let Some(config) = config {
            let name = host.and_then(|host| server_name(host).ok()).unwrap_or_else(|| address.ip().into());
            let handshake = Encrypted::connect(connect().await?, name, config);
            match within(self.timeout_scale.apply(MEMBER_HANDSHAKE_TIMEOUT), handshake).await {
                Ok(mut encrypted) => {
                    encrypted.watch_trust(credentials, Remote::Member);
                    return Ok(Connection::dialed(Secured(encrypted)));
                }
                // The kernel accepts connections for a frozen process. So a timeout is reported as
                // a connection error, not as a TLS error.
                Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                    let why = "the port is open, but no response arrives; the process may be frozen, or the link \
                               may lose large packets";
                    return Err(DialError::Connect(io::Error::new(error.kind(), why)));
                }
                Err(error) if !raftkv_tls::is_plain_server(&error) => return Err(DialError::Handshake(error)),
                Err(_) if self.allows_plain => {}
                Err(_) => {
                    let why = "the other member speaks plain text, not TLS; start it with the secret or its \
                               certificates (while you migrate to TLS, start this member with --allow-plain)";
                    return Err(DialError::Handshake(io::Error::new(io::ErrorKind::InvalidData, why)));
                }
            }
        }
        Ok(Connection::dialed(Plain(connect().await?)))
    }

    /// Accepts another member's connection, with or without TLS, for a command that only listens.
    /// Unlike [`serve`](crate::serve()), it returns the error of a failed handshake.
    pub async fn accept_member(&self, stream: TcpStream) -> io::Result<Connection> {
        let mut first = [0];
        let is_tls = stream.peek(&mut first).await.is_ok() && first == [TLS_FIRST_BYTE];
        let socket = Socket::new(stream, MEMBER_HANDSHAKE_TIMEOUT, Budget::unlimited().open());
        let stream = if is_tls {
            let prefers_http1 = false;
            let encrypted = Encrypted::accept(socket, Port::Peer, self.credentials.clone(), prefers_http1).await?;
            encrypted.check_hosts(&self.credentials.borrow())?;
            Secured(encrypted)
        } else {
            Plain(socket)
        };
        Ok(Connection::dialed(stream))
    }
}

/// Why there is no connection to another member.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The TCP connection failed, or nothing arrived on it.
    #[error(transparent)]
    Connect(io::Error),
    /// A process listens at the address, but has not proved to be a member.
    #[error("the TLS handshake failed: {0}")]
    Handshake(io::Error),
}

async fn within<T>(time: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(time, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}
