//! Opens connections to a peer.

use std::error::Error;
use std::future::Future;
use std::io;
use std::pin::pin;
use std::time::Duration;

use hyper::body::Body;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use raftkv_net::{Connection, DialError, Port, Tls};
use tokio::net::lookup_host;
use tokio::time::timeout;

use super::peer::Peer;
use crate::cluster::PeerUrl;

/// The timeout for a DNS lookup, and for each connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The kind of error for a failed TLS handshake. No lookup or TCP connection attempt returns it.
const HANDSHAKE_FAILED: io::ErrorKind = io::ErrorKind::InvalidData;

/// An HTTP/1 connection: the end that sends requests, and the future that drives the socket.
pub type Connected<B> = (SendRequest<B>, http1::Connection<TokioIo<Connection>, B>);

/// Connects to the peer's first reachable URL.
///
/// The error has the kind `ConnectionRefused` only if all URLs refuse the connection: the hosts are
/// up, and no process listens.
pub async fn connect<B>(tls: &Tls, peer: &Peer) -> io::Result<Connected<B>>
where
    B: Body + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let mut failure: Option<io::Error> = None;
    for (index, url) in peer.urls() {
        match connect_to(tls, &url).await {
            Ok(connected) => {
                peer.record_connect(Some(index));
                return Ok(connected);
            }
            Err(error) => failure = Some(merge_errors(failure, error)),
        }
    }
    peer.record_connect(None);
    Err(failure.unwrap_or_else(|| io::Error::other("the peer has no URL")))
}

/// Connects to one URL. The error names the URL.
pub async fn connect_to<B>(tls: &Tls, url: &PeerUrl) -> io::Result<Connected<B>>
where
    B: Body + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    match open(tls, url).await {
        Ok(connection) => http1::handshake(TokioIo::new(connection)).await.map_err(io::Error::other),
        Err(error) => {
            let url = url.with_https(tls.secures(Port::Peer));
            Err(io::Error::new(error.kind(), format!("connect to {url}: {error}")))
        }
    }
}

/// Connects to the first reachable address of the URL's host.
async fn open(tls: &Tls, url: &PeerUrl) -> io::Result<Connection> {
    let addresses = timeout(CONNECT_TIMEOUT, lookup_host(url.authority())).await;
    let mut failure = None;
    for address in addresses.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))? {
        let error = match tls.connect_member(address, CONNECT_TIMEOUT).await {
            Ok(connection) => return Ok(connection),
            Err(DialError::Connect(error)) => error,
            Err(error @ DialError::Handshake(_)) => io::Error::new(HANDSHAKE_FAILED, error),
        };
        failure = Some(merge_errors(failure, error));
    }
    Err(failure.unwrap_or_else(|| io::Error::other("the host name has no address")))
}

/// Returns whether a process has accepted the connection, but the TLS handshake with it failed.
pub fn is_handshake_failure(error: &io::Error) -> bool {
    error.kind() == HANDSHAKE_FAILED
}

/// Describes a failed request. In TLS 1.3, that is when a peer's rejection of this member's
/// certificate arrives.
pub fn describe_error(error: &hyper::Error) -> String {
    raftkv_net::explain(error).unwrap_or_else(|| error.to_string())
}

/// Returns whether a host refused the connection because no process listens on the port.
pub fn is_connection_refused(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::ConnectionRefused
}

/// Merges the errors of several attempts.
///
/// The result is `ConnectionRefused` only if every attempt was. A failed handshake takes
/// precedence, because it shows that a process listens.
fn merge_errors(earlier: Option<io::Error>, error: io::Error) -> io::Error {
    earlier.filter(|earlier| !is_connection_refused(earlier) && !is_handshake_failure(&error)).unwrap_or(error)
}

/// Drives a connection until the only exchange on it is complete.
pub async fn drive<T>(connection: impl Future, exchange: impl Future<Output = T>) -> T {
    let (mut connection, mut exchange) = (pin!(connection), pin!(exchange));
    tokio::select! {
        biased;
        result = &mut exchange => return result,
        _ = &mut connection => {}
    }
    // The peer closed the connection, possibly after responding, so the exchange completes now.
    exchange.await
}
