//! A plain or encrypted connection, for clients and servers.

use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use raftkv_memory_budget::{Account, Budget, socket_buffers};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpSocket;
use tokio::time::{Sleep, sleep, timeout};
pub(crate) use tokio_util::either::Either::{self, Left as Plain, Right as Secured};
use tracing::debug;

use super::encrypted::{self, Encrypted};
use super::limits::PortLimits;
use super::socket::Socket;

/// Bytes that [`Connection::read_ahead`] reads per call. Most first requests are smaller.
const AHEAD_BYTES: usize = 1 << 10;
/// The most that [`Connection::poll_closed`] buffers.
const AHEAD_BYTES_MAX: usize = 64 << 10;

/// How often a connection that the budget has paused checks whether it may read again.
const PAUSE_INTERVAL: Duration = Duration::from_millis(50);

/// A connection whose writes time out if the peer stops reading.
///
/// With TLS, written bytes may stay in a buffer until the connection is flushed.
pub struct Connection {
    stream: Stream,
    /// Bytes that were read ahead. The next read returns them first.
    ahead: Bytes,
    /// The timer that runs while the memory budget keeps this connection from reading.
    pause: Option<Pin<Box<Sleep>>>,
    linger_timeout: Duration,
    is_exempt: bool,
}

/// A stream that is either [`Plain`] or [`Secured`]. These are the two variants of tokio-util's
/// `Either`, which forwards reads and writes.
pub(crate) type Stream = Either<Socket, Box<Encrypted>>;

impl Connection {
    /// Wraps a stream that belongs to no served port, and so gets the default linger timeout.
    pub(crate) fn dialed(stream: Stream) -> Self {
        Connection::new(stream, PortLimits::default().linger_timeout)
    }

    pub(crate) fn new(stream: Stream, linger_timeout: Duration) -> Self {
        Connection { stream, is_exempt: false, ahead: Bytes::new(), pause: None, linger_timeout }
    }

    /// Returns the remote address.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.socket().stream.peer_addr().map(canonical)
    }

    /// Returns the local address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket().stream.local_addr().map(canonical)
    }

    /// Returns whether the connection is encrypted.
    pub fn is_tls(&self) -> bool {
        matches!(self.stream, Secured(_))
    }

    pub(crate) fn exempt(mut self) -> Self {
        self.is_exempt = true;
        self
    }

    /// Returns whether the client has connected to an address that is exempt from TLS.
    pub fn is_exempt(&self) -> bool {
        self.is_exempt
    }

    /// Returns the common name in the client's verified certificate, or `None` if it presented no
    /// certificate. The name is empty if the certificate has none. For the certificate of another
    /// member, the name is `root`.
    pub fn client_name(&self) -> Option<&str> {
        match &self.stream {
            Plain(_) => None,
            Secured(encrypted) => encrypted.client_name.as_deref(),
        }
    }

    /// Returns the account of this connection's memory. If the server evicts the connection to make
    /// room for others, that cancels the protocol's future.
    pub fn account(&self) -> &Account {
        &self.socket().account
    }

    /// Returns the memory that TLS needs for this connection, or 0 if it is plain.
    pub(crate) fn tls_bytes(&self) -> usize {
        if self.is_tls() { encrypted::MEMORY_BYTES } else { 0 }
    }

    /// Makes the peer see an error instead of EOF when the connection is dropped.
    pub fn reset(&self) {
        socket_buffers::reset(&self.socket().stream);
    }

    /// Resets the connection if the peer has left bytes unread. Call it after a timeout. A peer
    /// that was only idle still sees EOF.
    pub fn discard_unsent(&self) {
        if self.account().socket_buffers().has_unsent() {
            self.reset();
        }
    }

    fn socket(&self) -> &Socket {
        match &self.stream {
            Plain(socket) => socket,
            Secured(encrypted) => encrypted.socket(),
        }
    }

    /// Replaces the write timeout. A write that is already blocked keeps its deadline.
    pub fn set_write_timeout(&mut self, write_timeout: Duration) {
        match &mut self.stream {
            Plain(socket) => socket.write_timeout = write_timeout,
            Secured(encrypted) => encrypted.socket_mut().write_timeout = write_timeout,
        }
    }

    /// Waits for more bytes, and returns all that have arrived. Later reads return them again.
    ///
    /// At EOF, it returns the same bytes as before.
    pub async fn read_ahead(&mut self) -> io::Result<&[u8]> {
        let mut ahead = BytesMut::with_capacity(self.ahead.len() + AHEAD_BYTES);
        ahead.extend_from_slice(&self.ahead);
        self.stream.read_buf(&mut ahead).await?;
        self.ahead = ahead.freeze();
        Ok(&self.ahead)
    }

    /// Makes later reads return `bytes` first. This puts back bytes that the caller has read too
    /// early, for example during a protocol upgrade.
    pub fn unread(&mut self, bytes: &[u8]) {
        self.ahead = [bytes, &self.ahead].concat().into();
    }

    /// Returns `Ready` once the peer has closed its side. It reads ahead to find out. A peer
    /// that sends more than 64 KiB meanwhile counts as closed.
    pub fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut chunk = [0; 4 * AHEAD_BYTES];
        let mut chunk = ReadBuf::new(&mut chunk);
        let read = ready!(Pin::new(&mut self.stream).poll_read(cx, &mut chunk));
        let is_closed = read.is_err() || chunk.filled().is_empty();
        self.ahead = [&self.ahead, chunk.filled()].concat().into();
        if is_closed || self.ahead.len() > AHEAD_BYTES_MAX {
            return Poll::Ready(());
        }
        // The protocol may be waiting for these bytes, and more may follow.
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Sends a final response and closes the connection.
    pub async fn finish(mut self, response: &[u8]) {
        match self.write_all(response).await {
            Ok(()) => self.linger().await,
            Err(error) => debug!(%error, "cannot send a final response"),
        }
    }

    /// Shuts down the write half, then discards input until EOF or the linger timeout. Closing with
    /// unread input would reset the connection, and the peer could lose the last response.
    pub async fn linger(&mut self) {
        if let Err(error) = self.shutdown().await {
            debug!(%error, "cannot close a connection");
            return;
        }
        let mut dropped = vec![0; 16 << 10];
        let linger_timeout = self.linger_timeout;
        let until_end = async { while matches!(self.read(&mut dropped).await, Ok(1..)) {} };
        if timeout(linger_timeout, until_end).await.is_err() {
            debug!("the peer is still sending after the linger timeout; disconnecting");
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        while self.account().is_paused() {
            let pause = self.pause.get_or_insert_with(|| Box::pin(sleep(PAUSE_INTERVAL)));
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }
        if !self.ahead.is_empty() {
            let len = self.ahead.len().min(buffer.remaining());
            buffer.put_slice(&self.ahead.split_to(len));
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Opens a TCP connection, from `source` if that can reach `address`. Outgoing connections have no
/// memory limit.
pub(crate) async fn dial(address: SocketAddr, source: Option<IpAddr>) -> io::Result<Socket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    if let Some(source) = source
        && source.is_ipv4() == address.is_ipv4()
        && source.is_loopback() == address.ip().is_loopback()
    {
        socket.bind((source, 0).into())?;
    }
    let stream = socket.connect(address).await?;
    Ok(Socket::new(stream, PortLimits::default().write_timeout, Budget::unlimited().open()))
}

/// Converts an IPv4-mapped address, such as `::ffff:127.0.0.1`, to IPv4.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// HTTP/1 and HTTP/2 clients may send their first line byte by byte.
    #[tokio::test]
    async fn bytes_that_were_read_ahead_are_read_again() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut connection = Connection::dialed(Plain(dial(listener.local_addr().unwrap(), None).await.unwrap()));
        let (mut client, _) = listener.accept().await.unwrap();
        for (next, all) in [("G", "G"), ("ET", "GET")] {
            client.write_all(next.as_bytes()).await.unwrap();
            assert_eq!(connection.read_ahead().await.unwrap(), all.as_bytes());
        }
        client.write_all(b" /").await.unwrap();
        client.shutdown().await.unwrap();
        let mut one = [0];
        let mut rest = String::new();
        connection.read_exact(&mut one).await.unwrap();
        connection.read_to_string(&mut rest).await.unwrap();
        assert_eq!((&one, &*rest), (b"G", "ET /"));
    }
}
