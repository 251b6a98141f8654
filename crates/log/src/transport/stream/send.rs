//! The sending end of a stream: the response body from which a peer reads this member's messages.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use hyper::body::{Body, Frame};
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::sync::CancellationToken;

use crate::transport::frame::{KEEP_ALIVE, encode};
use crate::transport::outbox::Taken;
use crate::transport::peer::Peer;
use crate::transport::shared::Shared;

/// An idle stream sends a keep-alive at this interval. The reader times out after 5 s, so it
/// tolerates two late ones.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(1500);
/// Frames are sent in chunks of at most this size, so that the outbox can distinguish a slow
/// connection from a stalled one.
const BLOCK_BYTES: usize = 64 << 10;

/// The body of the response. It encodes messages on the connection's task, when they are sent.
pub struct MessageStream {
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    /// The stream's number in the outbox, which serves only the newest.
    generation: u64,
    buffer: BytesMut,
    last_write: Instant,
    keep_alive: Pin<Box<Sleep>>,
}

impl MessageStream {
    /// Creates the stream for a peer's messages, and closes the peer's earlier stream.
    ///
    /// Cancelling `connection` closes the connection that carries the stream.
    pub fn attach(shared: Arc<Shared>, peer: Arc<Peer>, connection: CancellationToken) -> Self {
        let generation = peer.outbox.attach(connection);
        let buffer = BytesMut::with_capacity(BLOCK_BYTES);
        let keep_alive = Box::pin(sleep(KEEP_ALIVE_INTERVAL));
        MessageStream { shared, peer, generation, buffer, last_write: Instant::now(), keep_alive }
    }
}

impl Body for MessageStream {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let this = self.get_mut();
        let taken = match this.buffer.is_empty() {
            true => this.peer.outbox.take(this.generation, context.waker()),
            false => this.peer.outbox.record_progress(this.generation),
        };
        let bytes = match taken {
            Taken::Detached => return Poll::Ready(None),
            Taken::Messages { sequence, messages } => {
                for (sequence, message) in (sequence..).zip(&messages) {
                    encode(&mut this.buffer, this.shared.identity.boot(), sequence, message);
                }
                this.buffer.split_to(this.buffer.len().min(BLOCK_BYTES)).freeze()
            }
            Taken::Nothing => {
                // The timer is reset only when it fires. A reset with each message would cost more.
                loop {
                    ready!(this.keep_alive.as_mut().poll(context));
                    let due = this.last_write + KEEP_ALIVE_INTERVAL;
                    if due <= Instant::now() {
                        break;
                    }
                    this.keep_alive.as_mut().reset(due);
                }
                Bytes::from_static(&KEEP_ALIVE)
            }
        };
        this.last_write = Instant::now();
        this.peer.sent_bytes.inc_by(bytes.len() as u64);
        Poll::Ready(Some(Ok(Frame::data(bytes))))
    }
}

impl Drop for MessageStream {
    fn drop(&mut self) {
        if let Some(dropped) = self.peer.outbox.detach(self.generation) {
            self.shared.record_dropped(&self.peer, dropped);
            // Messages that left the outbox may be lost in the connection. Report that even if none
            // was dropped here.
            self.shared.events.report_unreachable(self.peer.id);
        }
    }
}
