//! The sending end of a stream: the response body from which a peer reads this member's messages.
//!
//! The response never ends. Whenever the connection can take more bytes, hyper polls the body,
//! which takes the next messages from the peer's *outbox*, the queue that the node fills.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use hyper::body::{Body, Frame};
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::sync::CancellationToken;

use crate::connections::ping;
use crate::protocol::codec::FrameEncoder;
use crate::protocol::frame::PeerFrame;
use crate::protocol::stream_kind::StreamKind;
use crate::protocol::version_8::Timing;
use crate::state::outbox::{StreamId, TakenMessages};
use crate::state::peer::Peer;
use crate::state::shared::Shared;

/// An idle stream sends a keep-alive at this interval. The reader times out after at least 5 s, so
/// it tolerates two late keep-alives.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(1500);
/// Once this time has passed since the last timing frame, a busy control stream sends another one
/// ahead of its next messages.
const TIMING_INTERVAL: Duration = Duration::from_secs(1);
/// Frames are sent in chunks of at most this size, so that the outbox can distinguish a slow
/// connection from a stalled one.
const BLOCK_BYTES: usize = 64 << 10;

/// The body of the response. Messages are encoded on the connection's task, just before they are
/// sent.
pub struct MessageStream {
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    id: StreamId,
    encoder: FrameEncoder,
    /// Encoded frames that are not sent yet.
    buffer: BytesMut,
    last_write: Instant,
    last_timing: Instant,
    keep_alive: Pin<Box<Sleep>>,
}

impl MessageStream {
    /// Creates a stream for a peer's messages. A control stream closes the peer's earlier streams.
    ///
    /// Cancelling `connection` closes the connection that carries the stream.
    pub fn attach(shared: Arc<Shared>, peer: Arc<Peer>, kind: StreamKind, connection: CancellationToken) -> Self {
        let id = peer.outbox.attach(kind, connection, shared.io_timeout());
        let buffer = BytesMut::with_capacity(BLOCK_BYTES);
        let keep_alive = Box::pin(sleep(KEEP_ALIVE_INTERVAL));
        let encoder = FrameEncoder::default();
        let now = Instant::now();
        MessageStream { shared, peer, id, encoder, buffer, last_write: now, last_timing: now, keep_alive }
    }

    /// Returns the next bytes to send, or `None` if the outbox no longer serves this stream.
    fn poll_chunk(&mut self, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        if self.buffer.is_empty() {
            match self.peer.outbox.take(self.id, context.waker()) {
                TakenMessages::Detached => return Poll::Ready(None),
                TakenMessages::Nothing => {
                    ready!(self.poll_keep_alive(context));
                    self.encode_timing();
                }
                TakenMessages::Messages { sequence, other_sequence, messages } => {
                    if self.id.kind == StreamKind::Control && self.last_timing.elapsed() >= TIMING_INTERVAL {
                        self.encode_timing();
                    }
                    let boot = self.shared.identity.boot();
                    for (sequence, packet) in (sequence..).zip(messages) {
                        self.encoder.encode(&mut self.buffer, PeerFrame { boot, sequence, other_sequence, packet });
                    }
                }
            }
        } else {
            let is_attached = self.peer.outbox.record_progress(self.id);
            if !is_attached {
                return Poll::Ready(None);
            }
        }
        let len = self.buffer.len().min(BLOCK_BYTES);
        Poll::Ready(Some(self.buffer.split_to(len).freeze()))
    }

    fn encode_timing(&mut self) {
        self.last_timing = Instant::now();
        let timing = match self.id.kind {
            StreamKind::Control => self.peer.timings.lock().next(self.shared.uptime(), ping::digest(&self.shared)),
            // On the entry stream, the frame serves only as a keep-alive. A round trip measured
            // here would include the time that the frame waits behind entries.
            StreamKind::Entries => Timing::default(),
        };
        self.encoder.encode_timing(&mut self.buffer, timing);
    }

    /// Waits until the stream has been idle for [`KEEP_ALIVE_INTERVAL`].
    fn poll_keep_alive(&mut self, context: &mut Context<'_>) -> Poll<()> {
        // The timer is reset only when it fires, which is cheaper than resetting it for each
        // message.
        loop {
            ready!(self.keep_alive.as_mut().poll(context));
            let due = self.last_write + KEEP_ALIVE_INTERVAL;
            if due <= Instant::now() {
                return Poll::Ready(());
            }
            self.keep_alive.as_mut().reset(due);
        }
    }
}

impl Body for MessageStream {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let this = self.get_mut();
        let Some(bytes) = ready!(this.poll_chunk(context)) else { return Poll::Ready(None) };
        this.last_write = Instant::now();
        this.peer.sent_bytes.inc_by(bytes.len() as u64);
        Poll::Ready(Some(Ok(Frame::data(bytes))))
    }
}

impl Drop for MessageStream {
    fn drop(&mut self) {
        if let Some(dropped) = self.peer.outbox.detach(self.id) {
            self.shared.record_dropped(&self.peer, dropped);
            // Messages that had already left the outbox may have been lost with the connection. So
            // report the peer as unreachable even if the outbox dropped no message.
            self.shared.events.report_unreachable(self.peer.id);
        }
    }
}
