//! The client port. It detects each connection's protocol from its first bytes.
//!
//! `http1.rs` and `http2.rs` then run hyper on the connection, and pass each request to
//! `dispatch.rs`. `starting.rs` serves the port until the member has started, and `metrics.rs`
//! serves the separate metrics port.

mod authority;
mod http1;
mod http1_socket;
mod http2;
mod http2_frame;
mod http2_socket;
mod metrics;
mod receive_buffer;
mod starting;

use std::sync::Arc;
use std::time::Duration;

use raftkv_front_end::Api;
use raftkv_front_end::http::client::ConnectedClient;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::options::Options;
use raftkv_net::{Connection, ConnectionRejection, Listener, Protocol, TLS_FIRST_BYTE, Tls};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;

pub use self::metrics::serve_metrics;
pub use self::starting::Starting;
use super::rest::SharedEvents;

/// Memory for an HTTP/1 connection: its task and hyper's initial buffers.
const HTTP1_CONNECTION_BYTES: usize = 22 << 10;

/// Memory for a connection before its first bytes.
const SILENT_BYTES: usize = 4 << 10;

/// How long the requests of a connection beyond the limit may take. A verdict needs up to 4 s.
const OVER_LIMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The protocol that a client speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WireProtocol {
    Http1,
    /// HTTP/2 with prior knowledge, as gRPC uses it.
    Http2,
    /// A client that expects encryption.
    Tls,
}

impl WireProtocol {
    /// Returns the protocol, or `None` if more bytes are needed. Unknown bytes count as HTTP/1.
    fn of(first: &[u8]) -> Option<Self> {
        /// Start of the HTTP/2 preface. No HTTP/1 method has this name.
        const HTTP2: &[u8] = b"PRI ";
        match first {
            [TLS_FIRST_BYTE, ..] => Some(WireProtocol::Tls),
            _ if first.starts_with(HTTP2) => Some(WireProtocol::Http2),
            _ if HTTP2.starts_with(first) => None,
            _ => Some(WireProtocol::Http1),
        }
    }
}

/// Serves clients until `stop` is cancelled. Returns when the requests in flight have finished.
pub async fn serve(
    api: Arc<Api>,
    options: Options,
    listeners: Vec<impl Into<Listener>>,
    tls: Tls,
    stop: CancellationToken,
) {
    let limits = api.limits.net.clone();
    let open = api.metrics.client_connections.clone();
    let port = HttpProtocol { api, options: Arc::new(options), events: Arc::default() };
    raftkv_net::serve(listeners, tls, port, limits, open, stop).await;
}

#[derive(Clone)]
struct HttpProtocol {
    api: Arc<Api>,
    options: Arc<Options>,
    /// The recently encoded watch events, which all connections share.
    events: Arc<SharedEvents>,
}

impl HttpProtocol {
    /// Serves a connection until it ends. After `stopping`, only finishes the requests in flight.
    async fn run(self, mut connection: Connection, stopping: CancellationToken, is_over_limit: bool) {
        let Ok(client) = ConnectedClient::new(self.api, self.options, &connection, stopping) else { return };
        let client = ConnectedClient { is_over_limit, ..client };
        let mut charge = client.account().charge(SILENT_BYTES);
        let protocol = {
            let Api { availability, limits, .. } = &*client.api;
            let detected = async {
                let protocol = detect_protocol(&mut connection, limits.header_timeout).await?;
                // Without an HTTP/2 handshake, the load balancer of a gRPC client uses the other
                // members. So a full member refuses the handshake, and a starting one delays it.
                if protocol == WireProtocol::Http2 {
                    if is_over_limit {
                        return None;
                    }
                    timeout(limits.header_timeout, availability.until_started()).await.ok()?;
                }
                Some(protocol)
            };
            client.closing.run_until_cancelled(detected).await.flatten()
        };

        // If the client needs no password, its user is already known. Assigning the connection
        // removes the limits that apply before login.
        client.api.session(&client.caller).assign_connection_to_user();
        charge.resize(HTTP1_CONNECTION_BYTES);
        // Boxed, so that a connection takes only the memory of its own protocol.
        match protocol {
            Some(WireProtocol::Http1) => Box::pin(http1::serve(Arc::new(client), &self.events, connection)).await,
            Some(WireProtocol::Http2) => {
                charge.resize(http2::CONNECTION_BYTES);
                Box::pin(http2::serve(Arc::new(client.over_http2()), self.events, connection)).await;
            }
            Some(WireProtocol::Tls) => {
                debug!("client started a TLS handshake on a plaintext port");
                // Go clients recognize a plaintext response. Others at least report a TLS error.
                let error = ApiError::bad_request("this port speaks HTTP without TLS; use http:// instead of https://");
                connection.finish(error.raw().as_bytes()).await;
            }
            None => {}
        }
    }

    /// Briefly serves a connection beyond the limit, so that probes and operators still get in over
    /// HTTP/1. `dispatch` rejects all other requests.
    async fn serve_over_limit(self, connection: Connection) {
        let closing = CancellationToken::new();
        let linger_timeout = self.api.limits.net.linger_timeout;
        let close = async {
            sleep(linger_timeout).await;
            closing.cancel();
            sleep(OVER_LIMIT_TIMEOUT).await;
        };
        tokio::select! {
            () = self.run(connection, closing.clone(), true) => {}
            () = close => {}
        }
    }
}

impl Protocol for HttpProtocol {
    const PORT: raftkv_net::Port = raftkv_net::Port::Client;

    fn serve(self, connection: Connection, stopping: CancellationToken) -> impl Future<Output = ()> + Send {
        self.run(connection, stopping, false)
    }

    async fn reject(self, mut connection: Connection, why: ConnectionRejection) {
        if why == ConnectionRejection::TooManyConnections {
            return self.serve_over_limit(connection).await;
        }
        match detect_protocol(&mut connection, self.api.limits.net.linger_timeout).await {
            Some(WireProtocol::Http2) => http2::reject(self.api, connection, why).await,
            Some(WireProtocol::Http1 | WireProtocol::Tls) => {
                connection.finish(ApiError::connection_rejected(why).raw().as_bytes()).await
            }
            None => {}
        }
    }

    /// A starting member delays HTTP/2, so a TLS client that offers both versions gets HTTP/1.
    fn prefers_http1(&self) -> bool {
        self.api.availability.is_starting()
    }
}

/// Waits for the first bytes. Returns `None` if the client sends nothing in time, or closes the
/// connection.
async fn detect_protocol(connection: &mut Connection, time: Duration) -> Option<WireProtocol> {
    let first = async {
        let mut previous_length = 0;
        loop {
            let first = connection.read_ahead().await.ok()?;
            match WireProtocol::of(first) {
                None if first.is_empty() => return None,
                // The client half-closed in the middle of the prefix.
                None if first.len() == previous_length => return Some(WireProtocol::Http1),
                None => previous_length = first.len(),
                protocol => return protocol,
            }
        }
    };
    timeout(time, first).await.ok().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protocol_is_known_from_few_bytes() {
        for (first, protocol) in [
            ("", None),
            ("P", None),
            ("PRI", None),
            ("PRI * HTTP/2.0", Some(WireProtocol::Http2)),
            ("PU", Some(WireProtocol::Http1)),
            ("G", Some(WireProtocol::Http1)),
            ("\u{16}\u{3}", Some(WireProtocol::Tls)),
            ("\r\n", Some(WireProtocol::Http1)),
        ] {
            assert_eq!(WireProtocol::of(first.as_bytes()), protocol, "{first:?}");
        }
    }
}
