//! Opens connections to a peer.
//!
//! A peer may have several URLs, and each URL several addresses. [`dial`] tries them all for the
//! *stream*, the long-lived connection with the peer's raft messages. Other requests use
//! [`connect`], which takes the route that has worked for the stream.

use std::error::Error;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::time::Duration;

use hyper::body::Body;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use raftkv_cluster::PeerUrl;
use raftkv_net::{Connection, DialError, Tls, resolve};
use tokio::time::timeout;

use crate::state::peer::{Peer, PeerRoute};

/// The timeout for each connection attempt, and for a DNS lookup. A lookup that times out continues
/// in the background, and the next attempt can fall back on its result.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Why connecting to a URL failed.
#[derive(Debug, thiserror::Error)]
#[error("connect to {url}: {cause}{}", self.proxy_advice())]
pub struct ConnectError {
    url: PeerUrl,
    pub cause: DialError,
}

impl ConnectError {
    /// Returns advice to append to the error if a proxy may have caused it.
    ///
    /// A proxy that lacks a route for a server name closes the connection, or passes it to another
    /// server. That server presents a different certificate, so the error looks as if the secret
    /// were wrong.
    fn proxy_advice(&self) -> &'static str {
        let has_server_name = self.url.host().trim_matches(['[', ']']).parse::<IpAddr>().is_err();
        if has_server_name && matches!(self.cause, DialError::Handshake(_)) {
            "; if a proxy is in between, first check its route for this host name (SNI)"
        } else {
            ""
        }
    }
}

/// An HTTP/1 connection: the handle that sends requests, and the future that drives the socket.
pub type Connected<B> = (SendRequest<B>, http1::Connection<TokioIo<Connection>, B>);

/// Returns [`CONNECT_TIMEOUT`], scaled to this member's election timeout.
fn connect_timeout(tls: &Tls) -> Duration {
    tls.timeout_scale.apply(CONNECT_TIMEOUT)
}

/// Opens a connection for a request to the peer.
///
/// While the peer's stream is open, the connection takes the same route. So a member that receives
/// a peer's messages can also send it requests, even if the peer's name no longer resolves.
pub async fn connect(tls: &Tls, peer: &Peer) -> io::Result<Connection> {
    match peer.route() {
        None => dial(tls, peer).await,
        Some(route) => connect_on(tls, peer, route).await,
    }
}

/// Opens another connection on a route that has worked.
pub async fn connect_on(tls: &Tls, peer: &Peer, route: PeerRoute) -> io::Result<Connection> {
    match route {
        PeerRoute::Direct(address) => match dial_address(tls, peer, address).await {
            Ok(connection) => Ok(connection),
            Err(error) => peer.reverse_slot.take().ok_or_else(|| io::Error::other(error)),
        },
        PeerRoute::Reverse => {
            let connection = timeout(connect_timeout(tls), peer.reverse_slot.next()).await;
            connection.map_err(|_| {
                io::Error::other("no connection to or from the peer; check that it is running, and check the firewall")
            })
        }
    }
}

/// Connects to the address at which the peer's stream is open.
pub async fn dial_address(tls: &Tls, peer: &Peer, address: SocketAddr) -> Result<Connection, DialError> {
    tls.connect_member(address, peer.url().as_ref().map(PeerUrl::host), connect_timeout(tls)).await
}

/// Connects to the peer's first reachable URL.
///
/// The error has the kind `ConnectionRefused` only if all URLs refuse the connection: the hosts are
/// up, and no process listens.
pub async fn dial(tls: &Tls, peer: &Peer) -> io::Result<Connection> {
    let mut failure: Option<ConnectError> = None;
    for (index, url) in peer.urls() {
        match dial_url(tls, &url).await {
            Ok(connection) => {
                peer.record_connect(Some(index));
                return Ok(connection);
            }
            Err(error) => {
                if failure.as_ref().is_none_or(|earlier| is_more_telling(&error.cause, &earlier.cause)) {
                    failure = Some(error);
                }
            }
        }
    }
    peer.record_connect(None);
    let failure =
        failure.ok_or_else(|| io::Error::other("no peer URL is known for that member; check `raftkv member list`"))?;
    let (DialError::Connect(cause) | DialError::Handshake(cause)) = &failure.cause;
    Err(io::Error::new(cause.kind(), failure))
}

/// Connects to one URL. The error names the URL.
pub async fn dial_url(tls: &Tls, url: &PeerUrl) -> Result<Connection, ConnectError> {
    open(tls, url).await.map_err(|cause| ConnectError { url: url.clone(), cause })
}

/// Starts HTTP/1 on a connection.
pub async fn handshake<B>(connection: Connection) -> io::Result<Connected<B>>
where
    B: Body + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    http1::handshake(TokioIo::new(connection)).await.map_err(io::Error::other)
}

/// Returns the addresses of the URL's host, with the URL's port.
pub async fn resolve_url(tls: &Tls, url: &PeerUrl) -> io::Result<Vec<SocketAddr>> {
    let resolved = timeout(connect_timeout(tls), resolve(&url.authority())).await;
    resolved.unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, "the DNS lookup timed out")))
}

/// Connects to the first reachable address of the URL's host.
async fn open(tls: &Tls, url: &PeerUrl) -> Result<Connection, DialError> {
    let addresses = resolve_url(tls, url).await.map_err(DialError::Connect)?;
    let mut failure = None;
    for address in addresses {
        match tls.connect_member(address, Some(url.host()), connect_timeout(tls)).await {
            Ok(connection) => return Ok(connection),
            Err(error) => {
                if failure.as_ref().is_none_or(|earlier| is_more_telling(&error, earlier)) {
                    failure = Some(error);
                }
            }
        }
    }
    Err(failure.unwrap_or_else(|| DialError::Connect(io::Error::other("the host name does not resolve to an address"))))
}

/// Returns whether a process has accepted the connection, but the TLS handshake with it failed.
pub fn is_handshake_failure(error: &io::Error) -> bool {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
    matches!(inner, Some(ConnectError { cause: DialError::Handshake(_), .. }))
}

/// Describes a failed request, and explains TLS errors. In TLS 1.3, a client learns only after its
/// first request that the server has rejected its certificate.
pub fn describe_error(error: &hyper::Error) -> String {
    raftkv_net::explain(error).unwrap_or_else(|| error.to_string())
}

/// Returns whether a host refused the connection because no process listens on the port.
pub fn is_connection_refused(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::ConnectionRefused
}

/// Returns whether to report the error of a `later` attempt instead of an `earlier` one.
///
/// Any error replaces `ConnectionRefused`, so `ConnectionRefused` is reported only if all attempts
/// were refused. A failed handshake replaces any other error, because it shows that a process is
/// listening.
fn is_more_telling(later: &DialError, earlier: &DialError) -> bool {
    let was_refused = matches!(earlier, DialError::Connect(error) if is_connection_refused(error));
    was_refused || matches!(later, DialError::Handshake(_))
}

/// Drives a connection until the only exchange on it is complete.
pub async fn drive<T>(connection: impl Future, exchange: impl Future<Output = T>) -> T {
    let mut connection = pin!(connection);
    let mut exchange = pin!(exchange);
    tokio::select! {
        biased;
        result = &mut exchange => return result,
        _ = &mut connection => {}
    }
    // The peer closed the connection, possibly after responding, so the exchange completes now.
    exchange.await
}
