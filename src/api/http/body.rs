//! Reads the body of a request. Limits its size, its time, and the memory of all bodies together.

use std::error::Error;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use bytes::{Bytes, BytesMut};
use hyper::StatusCode;
use hyper::body::{Body, Frame, Incoming};
use tokio::time::{Instant, Sleep, sleep_until};

use super::reply::ApiError;
use super::{Api, Limits};
use crate::api::budget::{Charge, SMALL_BYTES_MAX};
use raftkv_kv as kv;

/// A whole body. It counts for the budget until it is dropped.
#[derive(Debug)]
pub struct Whole<'a> {
    pub bytes: Bytes,
    _charge: Charge<'a>,
}

/// Reads a body that will become a value.
pub async fn value<'a>(api: &'a Api, body: &mut Incoming) -> Result<Whole<'a>, ApiError> {
    let max = api.service.value_bytes_max();
    read(api, body, max, || ApiError::unwritten(kv::Error::ValueTooLarge { max })).await
}

/// Reads a body of up to `max` bytes.
///
/// If the declared length is too large, the body is refused before the client sends it.
pub async fn read<'a>(
    api: &'a Api,
    body: &mut Incoming,
    max: usize,
    too_large: impl Fn() -> ApiError,
) -> Result<Whole<'a>, ApiError> {
    // Chunked bodies and those of gRPC have no length before their end. They are charged as they
    // arrive.
    let expected = match body.size_hint().exact() {
        Some(length) => usize::try_from(length).ok().filter(|&length| length <= max).ok_or_else(&too_large)?,
        None => max.min(SMALL_BYTES_MAX),
    };
    let mut charge = api.bodies.take(expected).ok_or_else(busy)?;
    let mut timeout = BodyTimeout::new(&api.limits);
    let mut whole = Bytes::new();
    let mut pieces = BytesMut::new();
    while let Some(frame) = timeout.next(body).await? {
        // Trailers have no meaning here.
        let Ok(piece) = frame.into_data() else { continue };
        let length = whole.len().max(pieces.len()) + piece.len();
        if length > max {
            return Err(too_large());
        }
        if length > charge.bytes() {
            // The buffer doubles, too.
            charge = charge.raise(max.min(2 * length)).ok_or_else(busy)?;
        }
        // What came in one piece is not copied.
        if whole.is_empty() && pieces.is_empty() {
            whole = piece;
        } else {
            if pieces.is_empty() {
                pieces.reserve(body.size_hint().exact().map_or(2 * whole.len(), |_| expected));
                pieces.extend_from_slice(&std::mem::take(&mut whole));
            }
            pieces.extend_from_slice(&piece);
        }
    }
    charge.lower(whole.len().max(pieces.capacity()));
    let bytes = if pieces.is_empty() { whole } else { pieces.freeze() };
    Ok(Whole { bytes, _charge: charge })
}

/// Limits the time for one body. The timer is created with the first wait.
struct BodyTimeout<'a> {
    limits: &'a Limits,
    timer: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl<'a> BodyTimeout<'a> {
    fn new(limits: &'a Limits) -> Self {
        BodyTimeout { limits, timer: None }
    }

    async fn next(&mut self, body: &mut Incoming) -> Result<Option<Frame<Bytes>>, ApiError> {
        if body.is_end_stream() {
            return Ok(None);
        }
        let mut waiting = false;
        poll_fn(|cx| {
            match Pin::new(&mut *body).poll_frame(cx) {
                Poll::Ready(Some(Ok(frame))) => return Poll::Ready(Ok(Some(frame))),
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Err(broken(&error))),
                Poll::Ready(None) => return Poll::Ready(Ok(None)),
                Poll::Pending => {}
            }
            if !waiting {
                waiting = true;
                self.wait();
            }
            let (_, sleep) = self.timer.as_mut().expect("waiting sets the timer");
            sleep.as_mut().poll(cx).map(|()| Err(stalled()))
        })
        .await
    }

    /// Sets the timer for the next piece.
    fn wait(&mut self) {
        let now = Instant::now();
        let gap_end = now + self.limits.body_idle_timeout;
        let (end, sleep) =
            self.timer.get_or_insert_with(|| (now + self.limits.body_timeout, Box::pin(sleep_until(gap_end))));
        sleep.as_mut().reset(gap_end.min(*end));
    }
}

fn busy() -> ApiError {
    let reason = "not applied: too many bytes of request bodies in flight; try again";
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, reason).retry()
}

fn stalled() -> ApiError {
    ApiError::new(StatusCode::REQUEST_TIMEOUT, "not applied: the body did not come in time")
}

fn broken(error: &hyper::Error) -> ApiError {
    let cause = error.source().map_or_else(|| error.to_string(), ToString::to_string);
    ApiError::bad_request(format!("not applied: the body is broken: {}", cause.escape_debug())).close()
}
