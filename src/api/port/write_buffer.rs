//! Collects what an HTTP/2 connection writes, so that many frames share a system call.
//!
//! h2 flushes after each DATA frame of more than 256 bytes. A gRPC response then takes two writes,
//! because its trailers follow the data. So this buffer ignores h2's flushes, and the connection's
//! task calls [`WriteBuffer::poll_drain`] once, when h2 has nothing more to write.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use raftkv_net::Connection;
use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

/// A full buffer is written to the connection. A frame of this size bypasses it.
pub const BUFFER_BYTES: usize = 16 << 10;

/// A buffered connection. Clones share it within one task, so the lock is never contended.
#[derive(Clone)]
pub struct WriteBuffer(Arc<Mutex<BufWriter<Connection>>>);

impl WriteBuffer {
    pub fn new(connection: Connection) -> Self {
        WriteBuffer(Arc::new(Mutex::new(BufWriter::with_capacity(BUFFER_BYTES, connection))))
    }

    /// Writes the buffered bytes to the connection.
    pub fn poll_drain(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_flush(cx)
    }
}

impl AsyncRead for WriteBuffer {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_read(cx, buffer)
    }
}

impl AsyncWrite for WriteBuffer {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Does nothing. The connection's task must drain the buffer before it waits.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Drains the buffer first.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_shutdown(cx)
    }
}
