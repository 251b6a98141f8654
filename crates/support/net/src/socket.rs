//! A TCP socket with a write timeout.
//!
//! The timeout is implemented below TLS, because a write to TLS may only fill a buffer. The socket
//! also reports its traffic to the memory budget, which evicts slow clients.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BufMut;
use raftkv_memory_budget::Account;
use raftkv_memory_budget::socket_buffers::reset;
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};
use tracing::debug;

use super::pause::Heartbeat;

/// Writes block while the kernel holds this many unsent bytes. Unlike the size of the send buffer,
/// this does not limit the bytes in flight, so a link with high latency keeps its throughput.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 256 << 10;

/// Vectored writes up to this size are copied into one buffer, which is cheaper than `writev`.
const COALESCED_BYTES_MAX: usize = 1 << 10;

/// A socket reports its writes to the budget in steps of this size, to limit contention on the
/// shared counter.
const REPORTED_BYTES_MIN: usize = 8 << 10;

/// A socket whose writes time out if the peer stops reading.
#[derive(Debug)]
pub struct Socket {
    pub stream: TcpStream,
    pub write_timeout: Duration,
    /// Measures the peer's transfer rate.
    pub account: Account,
    /// The heartbeat of the accept loop that accepted this socket. It stops if the process is
    /// paused for long. Reads then fail, because the requests in the socket may be stale (see
    /// `pause.rs`).
    pub heartbeat: Option<Heartbeat>,
    /// The timer of the write timeout. It exists only while a write is blocked.
    stalled: Option<Pin<Box<Sleep>>>,
    /// Written bytes that the budget does not know of yet. They may still occupy the send buffer.
    unreported_bytes: usize,
}

impl Socket {
    pub fn new(stream: TcpStream, write_timeout: Duration, account: Account) -> Self {
        if let Err(error) = set_options(&stream) {
            debug!(%error, "cannot set a socket option");
        }
        account.socket_buffers().track(&stream);
        Socket { stream, write_timeout, account, heartbeat: None, stalled: None, unreported_bytes: 0 }
    }

    fn record_write(&mut self, bytes: usize) {
        self.account.record_transfer(bytes);
        self.account.count_sent(bytes);
        self.unreported_bytes += bytes;
        if self.unreported_bytes >= REPORTED_BYTES_MIN {
            self.account.budget().record_unmeasured(std::mem::take(&mut self.unreported_bytes));
        }
    }

    /// Returns the result of a write, or an error if it has been blocked for the write timeout.
    fn apply_write_timeout(
        &mut self,
        written: Poll<io::Result<usize>>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        if let Poll::Ready(result) = &written {
            self.record_write(*result.as_ref().unwrap_or(&0));
            if self.stalled.take().is_some() {
                self.account.set_write_blocked(false);
            }
            return written;
        }
        self.account.set_write_blocked(true);
        let write_timeout = self.write_timeout;
        let stalled = self.stalled.get_or_insert_with(|| Box::pin(sleep(write_timeout)));
        ready!(stalled.as_mut().poll(cx));
        reset(&self.stream);
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if let Err(error) = self.account.socket_buffers().release(&self.stream, self.write_timeout) {
            debug!(%error, "cannot wait for the unsent bytes of a connection");
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let filled = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        // The check follows the read, because a pause of the process could begin between an earlier
        // check and the read.
        let now = Instant::now();
        if self.heartbeat.as_ref().is_some_and(|heartbeat| heartbeat.has_stopped(now)) {
            buffer.set_filled(filled);
            return Poll::Ready(Err(io::Error::other("the connection is from before a long pause of this process")));
        }
        let bytes = buffer.filled().len() - filled;
        if bytes > 0 {
            self.account.record_transfer(bytes);
            self.account.count_received(bytes, now);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.apply_write_timeout(written, cx)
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
            for slice in slices {
                unfilled.put_slice(slice);
            }
            stream.poll_write(cx, &buffer[..len])
        } else {
            stream.poll_write_vectored(cx, slices)
        };
        self.apply_write_timeout(written, cx)
    }

    /// TCP has nothing to flush.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

fn set_options(stream: &TcpStream) -> io::Result<()> {
    // Small messages would otherwise wait for up to a round trip.
    stream.set_nodelay(true)?;
    // Keepalive detects a dead peer after about 2 minutes.
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(60))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(15))?;
    sockopt::set_tcp_keepcnt(stream, 4)?;
    sockopt::set_socket_keepalive(stream, true)?;
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn write_timeout_applies_to_each_stall() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut socket = crate::connection::dial(listener.local_addr().unwrap(), None).await.unwrap();
        for (seconds, times_out) in [(20, false), (20, false), (40, true)] {
            let blocked = poll_fn(|cx| socket.apply_write_timeout(Poll::Pending, cx));
            assert_eq!(timeout(Duration::from_secs(seconds), blocked).await.is_ok(), times_out);
            poll_fn(|cx| socket.apply_write_timeout(Poll::Ready(Ok(1)), cx)).await.unwrap();
        }
    }
}
