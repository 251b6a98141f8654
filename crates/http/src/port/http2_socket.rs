//! An HTTP/2 connection as hyper sees it. It reads in batches, and collects writes so that many
//! frames share a system call.
//!
//! h2 flushes after each DATA frame of more than 256 bytes. A gRPC response then takes two writes,
//! because its trailers follow the data. So this socket ignores h2's flushes, and the connection's
//! task calls [`Http2Socket::poll_drain`] once, when h2 has nothing more to write.
//!
//! A *batch* is as many incoming frames as the memory budget has room for. See `receive_buffer.rs`.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use raftkv_front_end::http::request_body::Consumption;
use raftkv_memory_budget::Charge;
use raftkv_net::Connection;
use tokio::io::{AsyncRead, AsyncWrite, Join, ReadBuf};

use super::authority::AuthorityFilter;
use super::receive_buffer::ReceiveBuffer;

/// The size of the write buffer. A write of at least this size goes directly to the connection.
const UNSENT_BYTES_MAX: usize = 16 << 10;

/// Clones share the connection within one task, so the lock is never contended.
#[derive(Clone)]
pub struct Http2Socket(Arc<Mutex<SharedSocket>>);

struct SharedSocket {
    connection: Connection,
    received: ReceiveBuffer,
    /// The collected writes. The buffer is freed after each drain, so an idle connection has none.
    unsent: BytesMut,
    /// Covers `unsent` and the responses to the current batch while the client does not read.
    blocked: Charge,
    progress: DrainProgress,
}

/// What has happened since the last [`Http2Socket::poll_drain`].
#[derive(Default)]
struct DrainProgress {
    has_written: bool,
    is_write_blocked: bool,
    is_batch_full: bool,
}

impl DrainProgress {
    fn record_write(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.has_written |= written.is_ready();
        self.is_write_blocked = written.is_pending();
        written
    }
}

impl Http2Socket {
    pub fn new(connection: Connection) -> Self {
        let received = ReceiveBuffer::new(connection.account());
        let blocked = connection.account().charge(0);
        let shared =
            SharedSocket { connection, received, unsent: BytesMut::new(), blocked, progress: DrainProgress::default() };
        Http2Socket(Arc::new(Mutex::new(shared)))
    }

    /// Returns the counters in which the request bodies record what they have read.
    pub fn consumption(&self) -> Arc<Consumption> {
        self.0.lock().received.consumption.clone()
    }

    /// See [`Connection::discard_unsent`].
    pub fn discard_unsent(&self) {
        self.0.lock().connection.discard_unsent();
    }

    /// Returns the stream for hyper.
    pub fn io(&self) -> TokioIo<Join<AuthorityFilter<Http2Socket>, Http2Socket>> {
        TokioIo::new(tokio::io::join(AuthorityFilter::new(self.clone()), self.clone()))
    }

    /// Charges what h2 has received, writes the buffered bytes, and starts the next batch.
    pub fn poll_drain(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let shared = &mut *self.0.lock();
        shared.received.update();
        let written = shared.poll_write_unsent(cx);
        let DrainProgress { has_written, is_write_blocked, is_batch_full } = std::mem::take(&mut shared.progress);

        // The next batch starts only if the client reads its responses. Otherwise h2 would queue
        // any number of them.
        if has_written || !is_write_blocked {
            shared.received.batch_bytes = 0;
            if is_batch_full {
                cx.waker().wake_by_ref();
            }
        }
        shared.blocked.resize(if is_write_blocked { UNSENT_BYTES_MAX + shared.received.batch_bytes } else { 0 });

        ready!(written)?;
        shared.unsent = BytesMut::new();
        Pin::new(&mut shared.connection).poll_flush(cx)
    }
}

impl SharedSocket {
    fn poll_write_unsent(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            let polled = Pin::new(&mut self.connection).poll_write(cx, &self.unsent);
            match ready!(self.progress.record_write(polled))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.unsent.advance(written),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Http2Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let SharedSocket { connection, received, progress, .. } = &mut *self.0.lock();
        let room_bytes = connection.account().room_bytes();
        if received.is_batch_full(room_bytes) {
            // No waker is registered here: `poll_drain` wakes the task when the next batch starts.
            progress.is_batch_full = true;
            return Poll::Pending;
        }

        let start = buffer.filled().len();
        ready!(Pin::new(&mut *connection).poll_read(cx, buffer))?;
        let end = start + received.receive(&buffer.filled()[start..], room_bytes);
        if end < buffer.filled().len() {
            // These bytes belong to the next batch.
            connection.unread(&buffer.filled()[end..]);
            buffer.set_filled(end);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Http2Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut shared = self.0.lock();
        let len = slices.iter().map(|slice| slice.len()).sum::<usize>();
        if shared.unsent.len() + len > UNSENT_BYTES_MAX {
            ready!(shared.poll_write_unsent(cx))?;
        }
        if len >= UNSENT_BYTES_MAX {
            let written = Pin::new(&mut shared.connection).poll_write_vectored(cx, slices);
            return shared.progress.record_write(written);
        }

        if shared.unsent.is_empty() {
            shared.unsent.reserve(UNSENT_BYTES_MAX);
        }
        for slice in slices {
            shared.unsent.extend_from_slice(slice);
        }
        Poll::Ready(Ok(len))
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
        ready!(self.poll_drain(cx))?;
        Pin::new(&mut self.0.lock().connection).poll_shutdown(cx)
    }
}
