//! A TCP socket with a write timeout. It lies below TLS, where it sees whether bytes really leave.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BufMut;
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};
use tracing::debug;

use crate::Account;

/// Vectored writes up to this size are copied into one buffer, which is cheaper than `writev`.
const COALESCED_BYTES_MAX: usize = 1 << 10;

/// A socket whose writes time out if the peer stops reading.
#[derive(Debug)]
pub struct Socket<S = TcpStream> {
    pub stream: S,
    pub write_timeout: Duration,
    /// Measures the peer's transfer rate.
    pub account: Account,
    /// Runs while a write is blocked.
    stalled: Option<Pin<Box<Sleep>>>,
}

impl Socket {
    pub fn new(stream: TcpStream, write_timeout: Duration, account: Account) -> Self {
        // Small messages would otherwise wait for up to a round trip.
        if let Err(error) = stream.set_nodelay(true).and_then(|()| keep_alive(&stream)) {
            debug!(%error, "cannot set a socket option");
        }
        Socket { stream, write_timeout, account, stalled: None }
    }
}

impl<S> Socket<S> {
    /// Returns the result of a write, or an error if it has been blocked for the write timeout.
    fn or_stalled(&mut self, written: Poll<io::Result<usize>>, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(result) = &written {
            self.account.record_transfer(*result.as_ref().unwrap_or(&0));
            self.stalled = None;
            return written;
        }
        let write_timeout = self.write_timeout;
        let stalled = self.stalled.get_or_insert_with(|| Box::pin(sleep(write_timeout)));
        stalled.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Socket<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let filled = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        self.account.record_transfer(buffer.filled().len() - filled);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Socket<S> {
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
        let written = if let [slice] = slices {
            stream.poll_write(cx, slice)
        } else if len <= COALESCED_BYTES_MAX {
            let mut buffer = [0; COALESCED_BYTES_MAX];
            let mut unfilled = &mut buffer[..];
            slices.iter().for_each(|slice| unfilled.put_slice(slice));
            stream.poll_write(cx, &buffer[..len])
        } else {
            stream.poll_write_vectored(cx, slices)
        };
        self.or_stalled(written, cx)
    }

    /// TCP has nothing to flush.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Enables TCP keepalive, which detects a dead peer after about 2 minutes.
fn keep_alive(stream: &TcpStream) -> io::Result<()> {
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(60))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(15))?;
    sockopt::set_tcp_keepcnt(stream, 4)?;
    Ok(sockopt::set_socket_keepalive(stream, true)?)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio::time::timeout;

    use super::*;

    /// The write timeout applies to each stall, not to their sum.
    #[tokio::test(start_paused = true)]
    async fn client_that_reads_slowly_gets_everything() {
        let (stream, mut client) = duplex(100);
        let account = crate::Budget::unlimited().open();
        let mut socket = Socket { stream, write_timeout: Duration::from_secs(30), account, stalled: None };
        let sending = tokio::spawn(async move { socket.write_all(&[7; 1000]).await });
        for _ in 0..10 {
            // Nothing else happens for 20 s.
            assert!(timeout(Duration::from_secs(20), std::future::pending::<()>()).await.is_err());
            client.read_exact(&mut [0; 100]).await.unwrap();
        }
        sending.await.unwrap().unwrap();
    }
}
