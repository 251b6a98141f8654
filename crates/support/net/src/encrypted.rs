//! A TLS stream over a socket.
//!
//! It adds three things to rustls: a limit on the size of a handshake, larger reads, and
//! revocation. If a reload removes the CA of the remote party's certificate, the open connection
//! fails.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use raftkv_tls::{MemberCredentials, Port, ROOT, Remote, annotate};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::Acceptor;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector, TlsStream};
use tokio_util::io::poll_read_buf;

use super::socket::Socket;

/// The bytes that an unauthenticated client may send to complete a handshake. They include the
/// first record of a request, up to 16 KiB, which rustls may read along with it.
const HANDSHAKE_BYTES_MAX: usize = 32 << 10;

/// Memory for a handshake in progress.
pub const HANDSHAKE_MEMORY_BYTES: usize = HANDSHAKE_BYTES_MAX + (16 << 10);

/// Encrypted bytes that may wait for the socket.
const UNSENT_BYTES_MAX: usize = 32 << 10;

/// The size of a read while much data arrives. rustls alone reads 4 KiB per system call.
const BULK_READ_BYTES: usize = 32 << 10;

/// Memory for an established connection: the keys, the certificates and the buffer of one record.
/// Larger buffers exist only during the transfer of a large message, and that message is charged to
/// the memory budget separately.
pub const MEMORY_BYTES: usize = 24 << 10;

/// An established TLS connection.
pub struct Encrypted {
    stream: TlsStream<Records>,
    pub client_name: Option<String>,
    trust: Trust,
    remote: Remote,
}

/// Whether the remote party's CA is still trusted.
enum Trust {
    /// The remote party has no certificate, or the trusted CAs never change.
    Constant,
    /// The future completes when a reload removes the CA.
    Until(Pin<Box<dyn Future<Output = ()> + Send + Sync>>),
    Lost,
}

impl Encrypted {
    /// Performs the client's side of the handshake with another member.
    pub async fn connect(
        socket: Socket,
        name: ServerName<'static>,
        config: Arc<ClientConfig>,
    ) -> io::Result<Box<Self>> {
        let handshake = Box::pin(TlsConnector::from(config).connect(name, Records::new(socket, usize::MAX)));
        let stream = handshake.await.map_err(|error| annotate(error, Remote::Member))?;
        Ok(Encrypted::new(stream.into(), Remote::Member))
    }

    /// Performs the server's side of the handshake. At the peer port, [`Encrypted::check_hosts`]
    /// must follow.
    pub async fn accept(
        socket: Socket,
        port: Port,
        mut credentials: watch::Receiver<Arc<MemberCredentials>>,
        prefers_http1: bool,
    ) -> io::Result<Box<Self>> {
        let hello = LazyConfigAcceptor::new(Acceptor::default(), Records::new(socket, HANDSHAKE_BYTES_MAX));
        let expected = if port == Port::Peer { Remote::Member } else { Remote::Client };
        let hello = hello.await.map_err(|error| annotate(error, expected))?;

        // The ClientHello selects the configuration, because members also use the client port.
        let accepted = credentials.borrow_and_update().accept(port, &hello.client_hello());
        let (mut config, remote) = accepted.ok_or_else(|| io::Error::other("the port has no TLS"))?;
        if prefers_http1 {
            // Move HTTP/1.1 to the front of the list.
            Arc::make_mut(&mut config).alpn_protocols.sort_by_key(|name| name != b"http/1.1");
        }
        let stream = hello.into_stream(config).await.map_err(|error| annotate(error, remote))?;

        let mut encrypted = Encrypted::new(stream.into(), remote);
        let certificate = encrypted.remote_chain().and_then(|chain| chain.first());
        encrypted.client_name = certificate.map(|certificate| match remote {
            Remote::Client => raftkv_tls::common_name(certificate).unwrap_or_default(),
            Remote::Member => ROOT.to_owned(),
        });
        encrypted.watch_trust(credentials, remote);
        Ok(encrypted)
    }

    fn new(mut stream: TlsStream<Records>, remote: Remote) -> Box<Self> {
        match &mut stream {
            TlsStream::Client(stream) => stream.get_mut().1.set_buffer_limit(Some(UNSENT_BYTES_MAX)),
            TlsStream::Server(stream) => stream.get_mut().1.set_buffer_limit(Some(UNSENT_BYTES_MAX)),
        }
        // The handshake is over, so its size limit ends.
        let (records, _) = stream.get_mut();
        records.allowed_bytes = usize::MAX;
        Box::new(Encrypted { stream, client_name: None, trust: Trust::Constant, remote })
    }

    /// Makes the connection fail once new `credentials` lack the CA of the remote party.
    pub fn watch_trust(&mut self, mut credentials: watch::Receiver<Arc<MemberCredentials>>, remote: Remote) {
        let Some(chain) = self.remote_chain() else { return };
        let chain = chain.to_vec();
        let accepted_at = UnixTime::now();
        self.trust = Trust::Until(Box::pin(async move {
            while credentials.changed().await.is_ok() {
                let current = credentials.borrow_and_update().clone();
                if !current.still_trusts(remote, &chain, accepted_at) {
                    return;
                }
            }
            // The credentials will never change again.
            std::future::pending().await
        }));
    }

    /// Fails unless the remote party's certificate names a member's host.
    pub fn check_hosts(&self, credentials: &MemberCredentials) -> io::Result<()> {
        let checked = credentials.check_hosts(self.remote_chain().unwrap_or_default());
        checked.map_err(|error| annotate(io::Error::new(io::ErrorKind::InvalidData, error), Remote::Member))
    }

    /// Returns the hosts in the remote party's certificate.
    pub fn remote_hosts(&self) -> Vec<String> {
        self.remote_chain().and_then(<[_]>::first).map(raftkv_tls::host_names).unwrap_or_default()
    }

    /// Returns the certificate chain that the remote party has presented.
    fn remote_chain(&self) -> Option<&[CertificateDer<'static>]> {
        let (_, session) = self.stream.get_ref();
        session.peer_certificates()
    }

    pub fn socket(&self) -> &Socket {
        &self.stream.get_ref().0.socket
    }

    pub fn socket_mut(&mut self) -> &mut Socket {
        &mut self.stream.get_mut().0.socket
    }

    /// Returns the stream if its CA is still trusted. Wakes the task when the CA is removed.
    fn trusted(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut TlsStream<Records>>> {
        if let Trust::Until(lost) = &mut self.trust
            && lost.as_mut().poll(cx).is_ready()
        {
            self.trust = Trust::Lost;
        }
        match self.trust {
            Trust::Lost => Err(io::Error::other("the CA of the remote certificate is no longer trusted")),
            Trust::Constant | Trust::Until(_) => Ok(Pin::new(&mut self.stream)),
        }
    }
}

impl AsyncRead for Encrypted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(match ready!(self.trusted(cx)?.poll_read(cx, buffer)) {
            // Many clients close without `close_notify`. HTTP and RESP detect truncation
            // themselves.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            read => read.map_err(|error| annotate(error, self.remote)),
        })
    }
}

impl AsyncWrite for Encrypted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.trusted(cx)?.poll_write(cx, bytes)
    }

    /// rustls joins the slices, so a response takes one record and one system call.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.trusted(cx)?.poll_write_vectored(cx, slices)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// The socket from which rustls reads TLS records, with a read limit and a read buffer.
struct Records {
    socket: Socket,
    /// The bytes that may still be read. Only an incoming handshake has a limit.
    allowed_bytes: usize,
    /// Whether the last read filled its buffer, so that more is probably waiting.
    is_busy: bool,
    /// The rest of a bulk read.
    ahead: Bytes,
}

impl Records {
    fn new(socket: Socket, allowed_bytes: usize) -> Self {
        Records { socket, allowed_bytes, is_busy: false, ahead: Bytes::new() }
    }
}

impl AsyncRead for Records {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let space = buffer.remaining();
        if self.ahead.is_empty() && self.is_busy {
            // Clear the flag first. If the socket has no data, `ready!` returns early, and the next
            // poll then does not allocate another bulk buffer.
            self.is_busy = false;
            let mut bulk = BytesMut::with_capacity(BULK_READ_BYTES);
            let read_bytes = ready!(poll_read_buf(Pin::new(&mut self.socket), cx, &mut bulk))?;
            self.is_busy = read_bytes == BULK_READ_BYTES;
            self.ahead = bulk.freeze();
        }
        if self.ahead.is_empty() {
            ready!(Pin::new(&mut self.socket).poll_read(cx, buffer))?;
            // A handshake gets no bulk reads, which could read past its limit. Without a limit,
            // `allowed_bytes` counts down from `usize::MAX`.
            let is_limited = self.allowed_bytes <= HANDSHAKE_BYTES_MAX;
            self.is_busy = buffer.remaining() == 0 && !is_limited;
        } else {
            let len = self.ahead.len().min(space);
            buffer.put_slice(&self.ahead.split_to(len));
        }
        let allowed_bytes = self.allowed_bytes.checked_sub(space - buffer.remaining());
        self.allowed_bytes = allowed_bytes.ok_or_else(|| io::Error::other("the TLS handshake exceeds 32 KiB"))?;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Records {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, slices)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
