//! Reads request bodies, subject to a size limit, timeouts and the memory budget. Also discards the
//! rest of a body whose request already has its response.

use std::error::Error;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Method;
use hyper::body::{Body, Frame};
use raftkv_base::WRITE_AGE_MAX;
use raftkv_json_types::ErrorCode;
use raftkv_memory_budget::Charge;
use raftkv_store as store;
use tokio::time::{Instant, Sleep, sleep_until, timeout};

use super::client::ConnectedClient;
use super::error::ApiError;
use super::request_body::RequestBody;
use crate::{Api, Limits};

/// A body is in memory this many times: as it arrived, and in the command for the log.
pub const BODY_COPIES: usize = 2;

/// [`read_rest`] keeps discarding a rejected upload as long as the client sends this much per
/// timeout period. With flow control, a large upload takes many round trips.
const UPLOAD_BYTES_MIN: usize = 128 << 10;
/// `read_rest` gives up after this many timeout periods, however fast the client sends.
const LINGER_PERIODS_MAX: usize = 10;

/// A complete body. It counts against the budget until it is dropped.
#[derive(Debug)]
pub struct BufferedBody {
    pub bytes: Bytes,
    /// The reserved memory. A handler grows this charge before it decodes the body.
    pub charge: Charge,
}

/// Reads a body that will become a value.
pub async fn value(client: &ConnectedClient, body: &mut RequestBody) -> Result<BufferedBody, ApiError> {
    let max = client.api.service.value_bytes_max();
    read(client, body, max, || ApiError::write_failed(store::Error::ValueTooLarge { max })).await
}

/// Reads a body of up to `max` bytes.
///
/// If the declared length is too large, the body is rejected before the client sends it.
pub async fn read(
    client: &ConnectedClient,
    body: &mut RequestBody,
    max: usize,
    too_large: impl Fn() -> ApiError,
) -> Result<BufferedBody, ApiError> {
    read_framed(client, body, max, too_large, |_| None).await
}

/// Like [`read`], for a body whose first chunk may declare its length, as in gRPC.
pub async fn read_framed(
    client: &ConnectedClient,
    body: &mut RequestBody,
    max: usize,
    too_large: impl Fn() -> ApiError,
    declared_length: fn(&[u8]) -> Option<usize>,
) -> Result<BufferedBody, ApiError> {
    let mut charge = client.account().charge_request();
    let mut capacity = usize::try_from(body.size_hint().exact().unwrap_or(0)).unwrap_or(usize::MAX);
    if capacity > max {
        return Err(too_large());
    }
    reserve(&mut charge, capacity).await?;

    let mut timeout = BodyTimeout { limits: &client.api.limits, timer: None };
    let mut first_chunk = Bytes::new();
    let mut joined = Vec::new();
    while let Some(frame) = timeout.next(body).await? {
        // Trailers have no meaning here.
        let Ok(chunk) = frame.into_data() else { continue };
        let length = first_chunk.len() + joined.len() + chunk.len();
        let is_first = length == chunk.len();
        if length > capacity {
            // Without a declared length, the capacity doubles.
            let expected = if is_first { declared_length(&chunk).unwrap_or(0) } else { max.min(2 * length) };
            capacity = expected.max(length);
            if capacity > max {
                return Err(too_large());
            }
            // Charge the chunk now, because it is already in memory while `reserve` waits.
            charge.resize(charge.bytes() + chunk.len());
            reserve(&mut charge, capacity).await?;
        }

        // A body that arrives in one chunk is not copied.
        if is_first {
            first_chunk = chunk;
        } else {
            joined.reserve_exact(capacity - joined.len());
            joined.extend_from_slice(&std::mem::take(&mut first_chunk));
            joined.extend_from_slice(&chunk);
        }
    }
    charge.set_in_transfer(false);
    Ok(BufferedBody { bytes: if joined.is_empty() { first_chunk } else { joined.into() }, charge })
}

/// Waits for the memory for a body of this length.
async fn reserve(charge: &mut Charge, length: usize) -> Result<(), ApiError> {
    // The memory budget may evict a client that sends too slowly. The client is not to blame while
    // the server waits for memory, so that time does not count.
    charge.set_in_transfer(false);
    charge.grow(BODY_COPIES * length).await.map_err(|error| ApiError::write_failed(error.into()))?;
    charge.set_in_transfer(true);
    Ok(())
}

/// Discards the rest of an HTTP/2 request before its response is sent, because curl 7 loses a
/// response that ends the stream early.
///
/// For GET and HEAD, this returns immediately: they have no body, but some clients end their stream
/// late.
pub async fn read_rest(api: &Api, method: &Method, body: &mut RequestBody) {
    if matches!(*method, Method::GET | Method::HEAD) || body.is_end_stream() {
        return;
    }

    // A rejected upload may pause for as long as an accepted upload. A body without a length gets
    // less time, because it may be a stream that waits for the response.
    let is_upload = body.size_hint().exact().is_some();
    let period = if is_upload { api.limits.body_idle_timeout } else { api.limits.net.linger_timeout };
    for _ in 0..LINGER_PERIODS_MAX {
        let mut bytes = 0;
        let rest = async {
            while let Some(Ok(frame)) = body.frame().await {
                bytes += frame.data_ref().map_or(0, Bytes::len);
            }
        };
        let has_ended = timeout(period, rest).await.is_ok();
        if has_ended || bytes < UPLOAD_BYTES_MIN {
            return;
        }
    }
}

/// Discards the part of a body that has already arrived, so that the connection can be reused.
/// Returns false if the body has not ended.
pub async fn drain(body: &mut RequestBody) -> bool {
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
    timer: Option<BodyTimer>,
}

struct BodyTimer {
    /// When the whole body must have arrived.
    body_deadline: Instant,
    sleep: Pin<Box<Sleep>>,
}

impl BodyTimeout<'_> {
    async fn next(&mut self, body: &mut RequestBody) -> Result<Option<Frame<Bytes>>, ApiError> {
        if body.is_end_stream() {
            return Ok(None);
        }
        let mut waiting = false;
        poll_fn(|cx| {
            if let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(cx) {
                if let Some(since) = body.waiting_since.take() {
                    body.waited += since.elapsed();
                }
                return Poll::Ready(frame.transpose().map_err(|error| broken(&error)));
            }
            if !waiting {
                waiting = true;
                let now = Instant::now();
                body.waiting_since = Some(now);
                self.reset_timer(now, body.expires_at);
            }
            let timer = self.timer.as_mut().expect("waiting sets the timer");
            timer.sleep.as_mut().poll(cx).map(|()| Err(too_slow(body)))
        })
        .await
    }

    /// Sets the timer for the next chunk.
    fn reset_timer(&mut self, now: Instant, expires_at: Option<Instant>) {
        let chunk_deadline = now + self.limits.body_idle_timeout;
        let timer = self.timer.get_or_insert_with(|| BodyTimer {
            body_deadline: now + self.limits.body_timeout,
            sleep: Box::pin(sleep_until(chunk_deadline)),
        });
        let deadline = chunk_deadline.min(timer.body_deadline);
        timer.sleep.as_mut().reset(expires_at.map_or(deadline, |expires_at| expires_at.min(deadline)));
    }
}

fn too_slow(body: &RequestBody) -> ApiError {
    let mut message = "timed out reading the request body".to_owned();
    if body.expires_at.is_some_and(|expires_at| expires_at <= Instant::now()) {
        message += &format!("; with an Idempotency-Key, it must arrive within {} s", WRITE_AGE_MAX.as_secs());
    }
    ApiError::new(ErrorCode::RequestTimeout, message).not_applied()
}

fn broken(error: &hyper::Error) -> ApiError {
    let cause = error.source().map_or_else(|| error.to_string(), ToString::to_string);
    let mut rejection =
        ApiError::bad_request(format!("malformed request body: {}", cause.escape_debug())).not_applied();
    // The rest of the request cannot be read.
    rejection.closes = true;
    rejection
}
