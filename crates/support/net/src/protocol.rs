//! The interface between the accept loop and the protocol of a port.

use raftkv_tls::Port;
use tokio_util::sync::CancellationToken;

use super::connection::Connection;

/// What a protocol does with a connection.
pub trait Protocol: Clone + Send + Sync + 'static {
    /// The port that the protocol serves. It determines the certificates.
    const PORT: Port;

    /// Serves a client until it disconnects. After `stopping`, only finishes the request in flight.
    fn serve(self, connection: Connection, stopping: CancellationToken) -> impl Future<Output = ()> + Send;

    /// Tells a client why it is not served.
    fn reject(self, connection: Connection, why: ConnectionRejection) -> impl Future<Output = ()> + Send;

    /// Whether a TLS client that offers both HTTP/1.1 and HTTP/2 currently gets HTTP/1.1.
    fn prefers_http1(&self) -> bool {
        false
    }
}

/// Why a port does not serve a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionRejection {
    TooManyConnections,
    /// The client has sent plain text to a port that requires TLS. Or it has connected to the peer
    /// port with a certificate from the peer CA that is not a member's.
    NeedsTls,
}
