//! The client port: chooses the protocol of each connection by its first bytes.

use std::sync::Arc;
use std::time::Duration;

use raftkv_net::{Connection, Protocol};
use tokio::net::TcpListener;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::http::{self, Api};

/// The protocol that a client speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WireProtocol {
    Http1,
    /// HTTP/2 from the first byte on, as gRPC does it.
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
            [0x16, ..] => Some(WireProtocol::Tls),
            _ if first.starts_with(HTTP2) => Some(WireProtocol::Http2),
            _ if HTTP2.starts_with(first) => None,
            _ => Some(WireProtocol::Http1),
        }
    }
}

/// Serves clients until `stop` is cancelled. Returns when the requests in flight have finished.
pub async fn serve(http: Api, listeners: Vec<TcpListener>, stop: CancellationToken) {
    let (limits, open) = (http.limits().net.clone(), http.metrics().client_connections.clone());
    raftkv_net::serve(listeners, Port { http: Arc::new(http) }, limits, open, stop).await;
}

/// All protocols of the port.
#[derive(Clone)]
struct Port {
    http: Arc<Api>,
}

impl Protocol for Port {
    async fn serve(self, mut connection: Connection, stopping: CancellationToken) {
        let protocol = tokio::select! {
            biased;
            protocol = recognize(&mut connection, self.http.limits().header_timeout) => protocol,
            () = stopping.cancelled() => return,
        };
        match protocol {
            Some(WireProtocol::Http1) => http::http1::serve(&self.http, connection, stopping).await,
            Some(WireProtocol::Http2) => http::http2::serve(self.http, connection, stopping).await,
            Some(WireProtocol::Tls) => {
                debug!("a client began with TLS, which this port does not speak");
                connection.finish(http::http1::no_tls().as_bytes()).await;
            }
            None => {}
        }
    }

    async fn reject(self, mut connection: Connection) {
        match recognize(&mut connection, self.http.limits().net.linger_timeout).await {
            Some(WireProtocol::Http1 | WireProtocol::Tls) => connection.finish(http::http1::busy().as_bytes()).await,
            Some(WireProtocol::Http2) => http::http2::reject(self.http, connection).await,
            None => {}
        }
    }
}

/// Waits for the first bytes. Returns `None` if the client sends nothing in time, or closes the
/// connection.
async fn recognize(connection: &mut Connection, time: Duration) -> Option<WireProtocol> {
    let first = async {
        let mut known = 0;
        loop {
            let first = connection.read_ahead().await.ok()?;
            match WireProtocol::of(first) {
                None if first.is_empty() => return None,
                // The client has sent a part of a word, and closed its side.
                None if first.len() == known => return Some(WireProtocol::Http1),
                None => known = first.len(),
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
