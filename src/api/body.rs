//! Reads request bodies, subject to a size limit, timeouts and the shared request budget.

use std::error::Error;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming};
use hyper::{Method, StatusCode};
use raftkv_kv as kv;
use tokio::time::{Instant, Sleep, sleep_until, timeout};

use super::budget::{Charge, SMALL_BYTES_MAX};
use super::error::ApiError;
use super::{Api, Limits};

/// A complete body. It counts against the budget until it is dropped.
#[derive(Debug)]
pub struct BufferedBody<'a> {
    pub bytes: Bytes,
    _charge: Charge<'a>,
}

/// Reads a body that will become a value.
pub async fn value<'a>(api: &'a Api, body: &mut Incoming) -> Result<BufferedBody<'a>, ApiError> {
    let max = api.service.value_bytes_max();
    read(api, body, max, || ApiError::write_failed(kv::Error::ValueTooLarge { max })).await
}

/// Reads a body of up to `max` bytes.
///
/// If the declared length is too large, the body is rejected before the client sends it.
pub async fn read<'a>(
    api: &'a Api,
    body: &mut Incoming,
    max: usize,
    too_large: impl Fn() -> ApiError,
) -> Result<BufferedBody<'a>, ApiError> {
    // Chunked and gRPC bodies declare no length, so they are charged as they arrive.
    let expected = match body.size_hint().exact() {
        Some(length) => usize::try_from(length).ok().filter(|&length| length <= max).ok_or_else(&too_large)?,
        None => max.min(SMALL_BYTES_MAX),
    };
    let mut charge = api.requests.take(expected).ok_or_else(busy)?;
    let mut timeout = BodyTimeout::new(&api.limits);
    let mut whole = Bytes::new();
    let mut chunks = BytesMut::new();
    while let Some(frame) = timeout.next(body).await? {
        // Trailers have no meaning here.
        let Ok(chunk) = frame.into_data() else { continue };
        let length = whole.len().max(chunks.len()) + chunk.len();
        if length > max {
            return Err(too_large());
        }
        if length > charge.bytes() {
            // The buffer doubles, too.
            charge = charge.raise(max.min(2 * length)).ok_or_else(busy)?;
        }
        // A body that arrives in one chunk is not copied.
        if whole.is_empty() && chunks.is_empty() {
            whole = chunk;
        } else {
            if chunks.is_empty() {
                chunks.reserve(body.size_hint().exact().map_or(2 * whole.len(), |_| expected));
                chunks.extend_from_slice(&std::mem::take(&mut whole));
            }
            chunks.extend_from_slice(&chunk);
        }
    }
    charge.lower(whole.len().max(chunks.capacity()));
    let bytes = if chunks.is_empty() { whole } else { chunks.freeze() };
    Ok(BufferedBody { bytes, _charge: charge })
}

/// Lets an HTTP/2 client finish its request, because curl 7 loses a response that ends the stream
/// early.
///
/// Reads return immediately: they have no body, but some clients end their stream late.
pub async fn read_rest(api: &Api, method: &Method, body: &mut Incoming) {
    if !matches!(*method, Method::GET | Method::HEAD) && !body.is_end_stream() {
        let rest = async { while let Some(Ok(_)) = body.frame().await {} };
        timeout(api.limits.net.linger_timeout, rest).await.ok();
    }
}

/// Discards the buffered rest of a body, so that the connection can be reused. Returns false if
/// more is to come.
pub async fn drain(body: &mut Incoming) -> bool {
    poll_fn(|cx| {
        while !body.is_end_stream() {
            match Pin::new(&mut *body).poll_frame(cx) {
                Poll::Ready(Some(Ok(_))) => {}
                Poll::Ready(None) => return Poll::Ready(true),
                Poll::Ready(Some(Err(_))) | Poll::Pending => return Poll::Ready(false),
            }
        }
        Poll::Ready(true)
    })
    .await
}

/// The timeouts for one body. The timer is created on the first wait.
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

    /// Sets the timer for the next chunk.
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
    ApiError::new(StatusCode::REQUEST_TIMEOUT, "not applied: timed out reading the request body")
}

fn broken(error: &hyper::Error) -> ApiError {
    let cause = error.source().map_or_else(|| error.to_string(), ToString::to_string);
    ApiError::bad_request(format!("not applied: malformed request body: {}", cause.escape_debug())).close()
}
