//! A TLS stream over a socket.

use std::io::{self, IoSlice};
use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use raftkv_tls::{MemberCredentials, Port, ROOT, Remote, annotate};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::{ServerName, UnixTime};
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

/// Memory for the keys, the certificates and the buffer of one record. The larger buffers exist
/// only while a large message passes, which has its own charge.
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
    /// The future completes when the CA is gone.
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
        Ok(Encrypted::new(handshake.await.map_err(|error| annotate(error, Remote::Member))?.into(), Remote::Member))
    }

    /// Performs the server's side of the handshake.
    pub async fn accept(
        socket: Socket,
        port: Port,
        mut credentials: watch::Receiver<Arc<MemberCredentials>>,
        prefers_http1: bool,
    ) -> io::Result<Box<Self>> {
        let hello = LazyConfigAcceptor::new(Acceptor::default(), Records::new(socket, HANDSHAKE_BYTES_MAX));
        let expected = if port == Port::Peer { Remote::Member } else { Remote::Client };
        let hello = hello.await.map_err(|error| annotate(error, expected))?;
        let accepted = credentials.borrow_and_update().accept(port, &hello.client_hello());
        let (mut config, remote) = accepted.ok_or_else(|| io::Error::other("the port has no TLS"))?;
        if prefers_http1 {
            Arc::make_mut(&mut config).alpn_protocols.sort_by_key(|name| name != b"http/1.1");
        }
        let stream = hello.into_stream(config).await.map_err(|error| annotate(error, remote))?;
        let mut encrypted = Encrypted::new(stream.into(), remote);
        let certificate = encrypted.stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        encrypted.client_name = certificate.map(|certificate| match remote {
            Remote::Client => raftkv_tls::common_name(certificate).unwrap_or_default(),
            Remote::Member => ROOT.to_owned(),
        });
        encrypted.follow(credentials, remote);
        Ok(encrypted)
    }

    fn new(mut stream: TlsStream<Records>, remote: Remote) -> Box<Self> {
        match &mut stream {
            TlsStream::Client(stream) => stream.get_mut().1.set_buffer_limit(Some(UNSENT_BYTES_MAX)),
            TlsStream::Server(stream) => stream.get_mut().1.set_buffer_limit(Some(UNSENT_BYTES_MAX)),
        }
        stream.get_mut().0.allowed_bytes = usize::MAX;
        Box::new(Encrypted { stream, client_name: None, trust: Trust::Constant, remote })
    }

    /// Makes the connection fail once new `credentials` lack the CA of the remote party.
    pub fn follow(&mut self, mut credentials: watch::Receiver<Arc<MemberCredentials>>, remote: Remote) {
        let Some(chain) = self.stream.get_ref().1.peer_certificates().map(<[_]>::to_vec) else { return };
        let then = UnixTime::now();
        self.trust = Trust::Until(Box::pin(async move {
            while credentials.changed().await.is_ok() {
                let current = credentials.borrow_and_update().clone();
                if !current.still_trusts(remote, &chain, then) {
                    return;
                }
            }
            std::future::pending().await
        }));
    }

    pub fn socket(&self) -> &Socket {
        &self.stream.get_ref().0.socket
    }

    pub fn socket_mut(&mut self) -> &mut Socket {
        &mut self.stream.get_mut().0.socket
    }

    /// Returns the stream if its CA is still trusted. Wakes the task when that ends.
    fn trusted(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut TlsStream<Records>>> {
        if let Trust::Until(lost) = &mut self.trust
            && lost.as_mut().poll(cx).is_ready()
        {
            self.trust = Trust::Lost;
        }
        match self.trust {
            Trust::Lost => Err(io::Error::other("the CA of the remote certificate is no longer trusted")),
            _ => Ok(Pin::new(&mut self.stream)),
        }
    }
}

impl AsyncRead for Encrypted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(match ready!(self.trusted(cx)?.poll_read(cx, buffer)) {
            // Many clients close without `close_notify`. HTTP and RESP detect truncation themselves.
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

/// The socket as rustls sees it.
struct Records {
    socket: Socket,
    /// The bytes that may still be read.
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
        if self.ahead.is_empty() && mem::take(&mut self.is_busy) {
            let mut bulk = BytesMut::with_capacity(BULK_READ_BYTES);
            self.is_busy = ready!(poll_read_buf(Pin::new(&mut self.socket), cx, &mut bulk))? == BULK_READ_BYTES;
            self.ahead = bulk.freeze();
        }
        if self.ahead.is_empty() {
            ready!(Pin::new(&mut self.socket).poll_read(cx, buffer))?;
            self.is_busy = buffer.remaining() == 0 && self.allowed_bytes > HANDSHAKE_BYTES_MAX;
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
