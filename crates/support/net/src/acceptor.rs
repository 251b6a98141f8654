//! Turns an accepted socket into a connection. On a port with TLS, the first byte distinguishes a
//! handshake from plain text.

use std::io;
use std::net::SocketAddr;

use prometheus_client::metrics::gauge::Gauge;
use raftkv_base::LogThrottle;
use raftkv_tls::Port;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use super::connection::{Connection, Plain, Secured, canonical};
use super::encrypted::{Encrypted, HANDSHAKE_MEMORY_BYTES};
use super::limits::PortLimits;
use super::peer_address;
use super::protocol::{ConnectionRejection, Protocol};
use super::socket::Socket;
use super::tls::{TLS_FIRST_BYTE, Tls};

/// What the connections of one port share until their protocol takes over.
pub struct Acceptor {
    tls: Tls,
    limits: PortLimits,
    /// Unauthenticated clients must not flood the log.
    log_throttle: LogThrottle,
}

/// Counts a plain connection on a port with TLS, until it is dropped.
pub struct Counted(Gauge);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// What a client has turned out to be, on a port with TLS.
enum Negotiated {
    Plain(Socket),
    Trusted(Box<Encrypted>),
    /// The peer CA has signed the client's certificate, but the certificate does not belong to a
    /// member. The error says why.
    NotAMember(Box<Encrypted>, io::Error),
}

impl Acceptor {
    pub fn new(tls: Tls, limits: PortLimits) -> Self {
        Acceptor { tls, limits, log_throttle: LogThrottle::default() }
    }

    /// Returns the connection for the protocol, or `None` if it was closed. `is_exempt` means
    /// that the operator has turned TLS off for the listening address. The caller keeps the
    /// `Counted` until the connection ends.
    pub async fn accept<P: Protocol>(
        &self,
        socket: Socket,
        is_exempt: bool,
        prefers_http1: bool,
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
        let from = canonical(socket.stream.peer_addr().ok()?);
        let negotiated = timeout(self.limits.handshake_timeout, self.negotiate::<P>(socket, from, prefers_http1));
        // Boxed, so that the connection's task does not keep the memory of the handshake.
        let negotiated = Box::pin(stopping.run_until_cancelled(negotiated)).await?;
        let (stream, why) = match negotiated.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(Negotiated::Trusted(encrypted)) => return Some((connection(Secured(encrypted)), None)),
            Ok(Negotiated::Plain(socket)) if self.tls.allows_plain => {
                return Some((connection(Plain(socket)), Some(self.count_plain(P::PORT))));
            }
            Ok(Negotiated::Plain(socket)) => (Plain(socket), why_plain_is_rejected(P::PORT).to_owned()),
            Ok(Negotiated::NotAMember(encrypted, why)) => (Secured(encrypted), why.to_string()),
            Err(error) => {
                match raftkv_tls::explain(&error) {
                    Some(why) => self.warn(P::PORT, from, &why),
                    None => debug!(%from, %error, "a TLS handshake did not complete"),
                }
                return None;
            }
        };
        self.warn(P::PORT, from, &why);
        Box::pin(protocol.clone().reject(connection(stream), ConnectionRejection::NeedsTls)).await;
        None
    }

    /// Waits for the client's first byte, and performs the TLS handshake if that byte starts one.
    async fn negotiate<P: Protocol>(
        &self,
        socket: Socket,
        from: SocketAddr,
        prefers_http1: bool,
    ) -> io::Result<Negotiated> {
        let mut first = [0];
        if socket.stream.peek(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if first != [TLS_FIRST_BYTE] {
            return Ok(Negotiated::Plain(socket));
        }
        let _charge = socket.account.charge(HANDSHAKE_MEMORY_BYTES);
        // Boxed, so that a silent connection takes little memory.
        let handshake = Box::pin(Encrypted::accept(socket, P::PORT, self.tls.credentials.clone(), prefers_http1));
        let encrypted = handshake.await?;
        if P::PORT == Port::Peer
            && let Err(why) = Box::pin(self.check_member(&encrypted, from)).await
        {
            return Ok(Negotiated::NotAMember(encrypted, why));
        }
        Ok(Negotiated::Trusted(encrypted))
    }

    /// Checks that a certificate from the peer CA is a member's.
    async fn check_member(&self, encrypted: &Encrypted, from: SocketAddr) -> io::Result<()> {
        encrypted.check_hosts(&self.tls.credentials.borrow())?;
        if self.tls.verifies_peer_address {
            peer_address::verify(encrypted.remote_hosts(), from.ip(), &self.tls.peer_names).await?;
        }
        Ok(())
    }

    fn count_plain(&self, port: Port) -> Counted {
        let labels = [("port", port.name())];
        self.tls.plain.accepted.get_or_create(&labels).inc();
        let open = self.tls.plain.open.get_or_create(&labels).clone();
        open.inc();
        Counted(open)
    }

    fn warn(&self, port: Port, from: SocketAddr, why: &str) {
        if self.log_throttle.is_due() {
            warn!(%from, "rejected a connection to the {} port: {why}", port.name());
        }
    }
}

fn why_plain_is_rejected(port: Port) -> &'static str {
    match port {
        Port::Peer => {
            "it sent plain text; if it is a member, start it with the secret or its certificates (while you migrate to \
             TLS, start this member with --allow-plain)"
        }
        Port::Client | Port::Redis => "the client sent plain text, and the port requires TLS; enable TLS in the client",
    }
}
