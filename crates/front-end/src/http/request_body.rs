//! The body of a request as it arrives, with memory accounting for HTTP/2.
//!
//! A body is *paused* while it is incomplete and its handler is not waiting for the next frame. h2,
//! the HTTP/2 library, then buffers the frames that arrive. Each body reports what it has read and
//! whether it is paused, so that `port/receive_buffer.rs` can charge those buffers to the memory
//! budget.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use parking_lot::Mutex;
use raftkv_base::WRITE_AGE_MAX;
use raftkv_memory_budget::{Account, Charge};
use tokio::time::Instant;

use crate::metrics::RequestMeasurement;

/// Memory for a frame that h2 buffers, besides its bytes.
pub const FRAME_OVERHEAD_BYTES: usize = 320;

/// What the bodies of one HTTP/2 connection have taken from h2's buffers.
#[derive(Debug)]
pub struct Consumption {
    /// The memory of the frames that handlers have read since `charge` was last updated.
    pub bytes: AtomicUsize,
    /// The number of paused bodies.
    pub paused_bodies: AtomicUsize,
    /// Charges the buffered frames to the memory budget. h2 keeps them until the last body is
    /// dropped, even after the connection has closed.
    pub charge: Mutex<Charge>,
}

impl Consumption {
    pub fn new(account: &Account) -> Arc<Self> {
        Arc::new(Consumption { bytes: 0.into(), paused_bodies: 0.into(), charge: Mutex::new(account.charge(0)) })
    }
}

/// A body that reports its [`Consumption`], if it arrives over HTTP/2. The default body is empty.
#[derive(Default)]
pub struct RequestBody {
    /// `None` in the default body, because only hyper can create an `Incoming`.
    incoming: Option<Incoming>,
    consumption: Option<Arc<Consumption>>,
    is_paused: bool,
    /// How long reading the body has waited for the client, without the current wait.
    pub(super) waited: Duration,
    pub(super) waiting_since: Option<Instant>,
    /// When the write reaches its age limit, if it has one. The body must have arrived by then.
    pub(super) expires_at: Option<Instant>,
}

impl RequestBody {
    pub fn new(incoming: Incoming, consumption: Option<Arc<Consumption>>) -> Self {
        let mut body = RequestBody {
            incoming: Some(incoming),
            consumption,
            is_paused: false,
            waited: Duration::ZERO,
            waiting_since: None,
            expires_at: None,
        };
        body.set_paused(true);
        body
    }

    /// Limits the upload to the age limit of a write with an idempotency key. `received_at` is the
    /// time of the request's head.
    pub fn limit_age(&mut self, received_at: Option<Instant>) {
        self.expires_at = received_at.map(|at| at + WRITE_AGE_MAX);
    }

    fn set_paused(&mut self, is_paused: bool) {
        let Some(consumption) = &self.consumption else { return };
        let is_paused = is_paused && !self.is_end_stream();
        if is_paused == self.is_paused {
            return;
        }
        self.is_paused = is_paused;
        if is_paused {
            consumption.paused_bodies.fetch_add(1, Relaxed);
        } else {
            consumption.paused_bodies.fetch_sub(1, Relaxed);
        }
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        self.set_paused(false);
    }
}

/// A body that is being read. Dropping it subtracts the time spent waiting for the client from the
/// request's latency. So a slow upload does not count as a slow request, even if it is aborted.
pub struct Upload<'a, 'm> {
    pub body: &'a mut RequestBody,
    pub measurement: &'a mut RequestMeasurement<'m>,
}

impl Drop for Upload<'_, '_> {
    #[inline]
    fn drop(&mut self) {
        self.measurement.exclude(self.body.waited);
        if let Some(since) = self.body.waiting_since {
            self.measurement.exclude(since.elapsed());
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let Some(incoming) = &mut self.incoming else { return Poll::Ready(None) };
        let polled = Pin::new(incoming).poll_frame(cx);
        if let (Poll::Ready(Some(Ok(frame))), Some(consumption)) = (&polled, &self.consumption) {
            consumption.bytes.fetch_add(frame.data_ref().map_or(0, |data| data.len() + FRAME_OVERHEAD_BYTES), Relaxed);
        }
        // After a frame, the handler may do other work before it polls again.
        self.set_paused(matches!(polled, Poll::Ready(Some(Ok(_)))));
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.as_ref().map_or(SizeHint::with_exact(0), Incoming::size_hint)
    }
}
