//! An HTTP/1 connection as hyper sees it. The server keeps access to the socket, to notice that a
//! waiting client has left.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use raftkv_memory_budget::Charge;
use raftkv_net::Connection;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// hyper's read buffer is limited to this size, so larger values arrive in several chunks.
pub const READ_BUFFER_BYTES_MAX: usize = 64 << 10;

/// A connection that both hyper and the server use. They run in the same task, so the lock is never
/// contended.
pub type SharedConnection = Mutex<Connection>;

pub struct Http1Socket<'a> {
    pub connection: &'a SharedConnection,
    pub is_tls: bool,
    /// Charges hyper's read buffer to the memory budget. That buffer grows with the largest request
    /// and never shrinks.
    pub buffer: Charge,
    /// The bytes that were read since the last write.
    pub request_bytes: usize,
}

impl AsyncRead for Http1Socket<'_> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let filled = buffer.filled().len();
        ready!(Pin::new(&mut *self.connection.lock()).poll_read(cx, buffer))?;
        self.request_bytes = READ_BUFFER_BYTES_MAX.min(self.request_bytes + buffer.filled().len() - filled);
        if self.request_bytes > self.buffer.bytes() {
            let bytes = self.request_bytes.next_power_of_two();
            self.buffer.resize(bytes);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Http1Socket<'_> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.request_bytes = 0;
        Pin::new(&mut *self.connection.lock()).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// hyper calls this on every poll, and only TLS has anything to flush.
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_tls { Pin::new(&mut *self.connection.lock()).poll_flush(cx) } else { Poll::Ready(Ok(())) }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.connection.lock()).poll_shutdown(cx)
    }
}
