//! A TCP connection with a write timeout, for clients and servers.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep, timeout};
use tracing::debug;

use super::Limits;

/// Vectored writes up to this size are copied into one buffer, which is cheaper than `writev`.
const COALESCED_BYTES_MAX: usize = 1 << 10;

/// Bytes that [`Connection::read_ahead`] reads per call. Most first requests are smaller.
const AHEAD_BYTES: usize = 1 << 10;
const AHEAD_BYTES_MAX: usize = 64 << 10;

/// A connection whose writes time out if the peer stops reading.
#[derive(Debug)]
pub struct Connection<S = TcpStream> {
    stream: S,
    /// What [`Connection::read_ahead`] has read.
    ahead: Bytes,
    write_timeout: Duration,
    linger_timeout: Duration,
    /// Runs while a write is blocked.
    stalled: Option<Pin<Box<Sleep>>>,
}

impl Connection {
    /// Connects to a server.
    pub async fn connect(address: SocketAddr) -> io::Result<Self> {
        Ok(Connection::new(TcpStream::connect(address).await?, &Limits::default()))
    }

    pub(crate) fn new(stream: TcpStream, limits: &Limits) -> Self {
        // Small messages would otherwise wait for up to a round trip.
        if let Err(error) = stream.set_nodelay(true).and_then(|()| keep_alive(&stream)) {
            debug!(%error, "cannot set a socket option");
        }
        Connection::over(stream, limits)
    }

    /// Returns the remote address.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.stream.peer_addr().map(canonical)
    }

    /// Returns the local address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.stream.local_addr().map(canonical)
    }

    /// Resets the connection, so that the peer sees an error instead of EOF.
    pub fn reset(self) {
        if let Err(error) = self.stream.set_zero_linger() {
            debug!(%error, "cannot reset a connection");
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    fn over(stream: S, limits: &Limits) -> Self {
        let Limits { write_timeout, linger_timeout, .. } = *limits;
        Connection { stream, ahead: Bytes::new(), write_timeout, linger_timeout, stalled: None }
    }

    /// Replaces the write timeout. A write that is already blocked keeps its deadline.
    pub fn set_write_timeout(&mut self, write_timeout: Duration) {
        self.write_timeout = write_timeout;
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

    /// Returns `Ready` once the peer has closed its side. It reads ahead to find out. A peer
    /// that sends more than 64 KiB meanwhile counts as closed.
    pub fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut chunk = [0; 4 * AHEAD_BYTES];
        let mut chunk = ReadBuf::new(&mut chunk);
        let is_closed =
            ready!(Pin::new(&mut self.stream).poll_read(cx, &mut chunk)).is_err() || chunk.filled().is_empty();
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

    /// Shuts down the write half, then discards input until EOF or the linger timeout.
    pub async fn linger(&mut self) {
        if let Err(error) = self.shutdown().await {
            return debug!(%error, "cannot close a connection");
        }
        let mut dropped = vec![0; 16 << 10];
        let linger_timeout = self.linger_timeout;
        let until_end = async { while matches!(self.read(&mut dropped).await, Ok(1..)) {} };
        if timeout(linger_timeout, until_end).await.is_err() {
            debug!("the peer is still sending after the linger timeout; disconnecting");
        }
    }

    /// Returns the result of a write, or an error if it has been blocked for the write timeout.
    fn or_stalled<T>(&mut self, written: Poll<io::Result<T>>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.stalled = None;
            return written;
        }
        let write_timeout = self.write_timeout;
        let stalled = self.stalled.get_or_insert_with(|| Box::pin(sleep(write_timeout)));
        stalled.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Connection<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.ahead.is_empty() {
            let len = self.ahead.len().min(buffer.remaining());
            buffer.put_slice(&self.ahead.split_to(len));
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Connection<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.or_stalled(written, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let stream = Pin::new(&mut self.stream);
        let len: usize = slices.iter().map(|slice| slice.len()).sum();
        let written = if len <= COALESCED_BYTES_MAX {
            let mut buffer = [0; COALESCED_BYTES_MAX];
            let mut unfilled = &mut buffer[..];
            slices.iter().for_each(|slice| unfilled.put_slice(slice));
            stream.poll_write(cx, &buffer[..len])
        } else {
            stream.poll_write_vectored(cx, slices)
        };
        self.or_stalled(written, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.or_stalled(flushed, cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.or_stalled(closed, cx)
    }
}

/// Enables TCP keepalive, which detects a dead peer after about 2 minutes.
fn keep_alive(stream: &TcpStream) -> io::Result<()> {
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(60))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(15))?;
    sockopt::set_tcp_keepcnt(stream, 4)?;
    Ok(sockopt::set_socket_keepalive(stream, true)?)
}

/// Converts an IPv4-mapped address, such as `::ffff:127.0.0.1`, to IPv4.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    /// The write timeout applies to each stall, not to their sum.
    #[tokio::test(start_paused = true)]
    async fn client_that_reads_slowly_gets_everything() {
        let (stream, mut client) = duplex(100);
        let mut connection = Connection::over(stream, &Limits::default());
        let sending = tokio::spawn(async move { connection.write_all(&[7; 1000]).await });
        for _ in 0..10 {
            // Nothing else happens for 20 s.
            assert!(timeout(Duration::from_secs(20), std::future::pending::<()>()).await.is_err());
            client.read_exact(&mut [0; 100]).await.unwrap();
        }
        sending.await.unwrap().unwrap();
    }

    /// HTTP/1 and HTTP/2 clients may send their first line byte by byte.
    #[tokio::test]
    async fn bytes_that_were_read_ahead_are_read_again() {
        let (stream, mut client) = duplex(100);
        let mut connection = Connection::over(stream, &Limits::default());
        for (next, all) in [("G", "G"), ("ET", "GET")] {
            client.write_all(next.as_bytes()).await.unwrap();
            assert_eq!(connection.read_ahead().await.unwrap(), all.as_bytes());
        }
        client.write_all(b" /").await.unwrap();
        client.shutdown().await.unwrap();
        let (mut one, mut rest) = ([0], String::new());
        connection.read_exact(&mut one).await.unwrap();
        connection.read_to_string(&mut rest).await.unwrap();
        assert_eq!((&one, &*rest), (b"G", "ET /"));
    }
}
