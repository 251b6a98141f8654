//! Turns an accepted socket into a connection. On a port with TLS, the first byte tells a handshake
//! from plain text.

use std::io;
use std::net::SocketAddr;

use prometheus_client::metrics::gauge::Gauge;
use raftkv_base::LogThrottle;
use raftkv_tls::Port;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use super::connection::{Connection, Plain, Secured, Stream};
use super::encrypted::{Encrypted, HANDSHAKE_MEMORY_BYTES};
use super::limits::PortLimits;
use super::protocol::{ConnectionRejection, Protocol};
use super::socket::Socket;
use super::tls::Tls;

/// The first byte of a TLS connection: the record type of a handshake message.
pub const TLS_FIRST_BYTE: u8 = 0x16;

/// What the connections of one port share until their protocol takes over.
pub struct Acceptor {
    tls: Tls,
    limits: PortLimits,
    /// Unauthenticated clients must not flood the log.
    log_throttle: LogThrottle,
}

/// Counts a plain connection on a port with TLS, until it is dropped.
pub type Counted = scopeguard::ScopeGuard<Gauge, fn(Gauge)>;

impl Acceptor {
    pub fn new(tls: Tls, limits: PortLimits) -> Self {
        Acceptor { tls, limits, log_throttle: LogThrottle::default() }
    }

    /// Returns the connection for the protocol, or `None` if it was closed.
    pub async fn accept<P: Protocol>(
        &self,
        socket: Socket,
        is_exempt: bool,
        protocol: &P,
        stopping: &CancellationToken,
    ) -> Option<(Connection, Option<Counted>)> {
        let connection = |stream| Connection::new(stream, self.limits.linger_timeout);
        if is_exempt {
            return Some((connection(Plain(socket)).exempt(), None));
        }
        if !self.tls.secures(P::PORT) {
            return Some((connection(Plain(socket)), None));
        }
        // This fails if the client has already disconnected.
        let from = socket.stream.peer_addr().ok()?;
        let negotiated = timeout(self.limits.handshake_timeout, self.negotiate(socket, protocol));
        // Boxed, so that the connection's task does not keep the memory of the handshake.
        let negotiated = Box::pin(stopping.run_until_cancelled(negotiated)).await?;
        match negotiated.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(stream @ Secured(_)) => return Some((connection(stream), None)),
            Ok(plain) if self.tls.allows_plain => return Some((connection(plain), Some(self.count_plain(P::PORT)))),
            Ok(plain) => {
                let why = match P::PORT {
                    Port::Peer => {
                        "it sent plain text; if it is a member, start it with the secret or its certificates, or \
                         start this one with --allow-plain"
                    }
                    Port::Client | Port::Redis => "it sent plain text, and the port requires TLS",
                };
                self.warn(P::PORT, from, why);
                Box::pin(protocol.clone().reject(connection(plain), ConnectionRejection::NeedsTls)).await;
            }
            Err(error) => match raftkv_tls::explain(&error) {
                Some(why) => self.warn(P::PORT, from, &why),
                None => debug!(%from, %error, "a TLS handshake did not complete"),
            },
        }
        None
    }

    async fn negotiate<P: Protocol>(&self, socket: Socket, protocol: &P) -> io::Result<Stream> {
        let mut first = [0];
        if socket.stream.peek(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if first != [TLS_FIRST_BYTE] {
            return Ok(Plain(socket));
        }
        let _charge = socket.account.charge(HANDSHAKE_MEMORY_BYTES);
        // Boxed, so that a silent connection takes little memory.
        let handshake =
            Box::pin(Encrypted::accept(socket, P::PORT, self.tls.credentials.clone(), protocol.prefers_http1()));
        handshake.await.map(Secured)
    }

    fn count_plain(&self, port: Port) -> Counted {
        let labels = [("port", port.name())];
        self.tls.plain.accepted.get_or_create(&labels).inc();
        let open = self.tls.plain.open.get_or_create(&labels).clone();
        open.inc();
        scopeguard::guard(open, |open| _ = open.dec())
    }

    fn warn(&self, port: Port, from: SocketAddr, why: &str) {
        if self.log_throttle.is_due() {
            warn!(%from, "rejected a connection to the {} port: {why}", port.name());
        }
    }
}
