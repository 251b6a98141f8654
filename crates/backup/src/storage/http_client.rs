//! The HTTP client for S3. A request times out only when it stops advancing, however long it takes.
//!
//! The default client of `object_store` limits the time until the response begins. That includes
//! the whole upload, so on a slow link a large request would fail at every attempt.
//!
//! A download advances with each chunk that arrives, and an upload with each chunk that the socket
//! takes. But the buffers of the kernel and of proxies can hold megabytes, and the client cannot
//! see them drain. So an upload's timeout is extended by the time that its body would take at half
//! the speed of the previous upload.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{TryStreamExt, stream};
use http_body_util::{BodyExt, StreamBody};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpResponseBody,
    HttpService,
};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// How long a transfer may make no progress.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// This includes the DNS lookup, in which each of two dead name servers costs 5 s.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// An upload reports its progress in steps of this size.
const CHUNK_BYTES: usize = 8 << 10;

/// The bounds for the speed at which buffers are assumed to drain, in bytes per second.
const DRAIN_RATE_MIN: u64 = 1 << 10;
const DRAIN_RATE_MAX: u64 = 32 << 10;

/// The duration of a smaller upload says more about the latency than about the speed.
const MEASURED_BYTES_MIN: u64 = 64 << 10;

#[derive(Debug, Clone)]
pub struct S3HttpClient {
    client: reqwest::Client,
    drain_rate: Arc<AtomicU64>,
}

impl S3HttpClient {
    /// Without `uses_tls`, the client also works on a machine that has no CA certificates.
    pub fn new(uses_tls: bool, uses_proxies: bool) -> reqwest::Result<Self> {
        let mut builder = reqwest::Client::builder().user_agent("raftkv").http1_only().connect_timeout(CONNECT_TIMEOUT);
        if !uses_tls {
            builder = builder.tls_certs_only([]);
        }
        if !uses_proxies {
            builder = builder.no_proxy();
        }
        Ok(S3HttpClient { client: builder.build()?, drain_rate: Arc::new(DRAIN_RATE_MAX.into()) })
    }

    /// Waits for the response to a request of `body_bytes`, as long as `progress` is notified.
    async fn while_advancing<T>(
        &self,
        body_bytes: u64,
        progress: &Notify,
        response: impl Future<Output = T>,
    ) -> Result<T, HttpError> {
        let began = Instant::now();
        let limit = IDLE_TIMEOUT + Duration::from_secs(body_bytes / self.drain_rate.load(Ordering::Relaxed));
        let stall = async { while timeout(limit, progress.notified()).await.is_ok() {} };
        let outcome = tokio::select! {
            biased;
            response = response => Ok(response),
            () = stall => Err(timed_out(limit)),
        };

        // A timeout counts, too. So the next attempt gets at least twice the time.
        if body_bytes >= MEASURED_BYTES_MIN {
            let rate = body_bytes / began.elapsed().as_secs().max(1);
            self.drain_rate.store((rate / 2).clamp(DRAIN_RATE_MIN, DRAIN_RATE_MAX), Ordering::Relaxed);
        }
        outcome
    }
}

impl HttpConnector for S3HttpClient {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for S3HttpClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let body_bytes = request.body().content_length() as u64;
        let progress = Arc::new(Notify::new());
        let request = request.map(|body| report_progress(body, Arc::clone(&progress)));
        let response = self.client.execute(request.try_into().map_err(failed)?);
        let response = self.while_advancing(body_bytes, &progress, response).await?.map_err(failed)?;
        Ok(hyper::Response::from(response).map(limit_pauses))
    }
}

/// Returns the same body, and notifies `progress` whenever the connection takes a chunk of it.
fn report_progress(body: HttpRequestBody, progress: Arc<Notify>) -> reqwest::Body {
    // Only an object upload has several frames and a `Content-Length` header. Any other body is
    // sent as it is.
    if let Some(bytes) = body.as_bytes() {
        return bytes.clone().into();
    }
    let chunks: BoxStream<'_, Result<_, HttpError>> = Box::pin(async_stream::try_stream! {
        let mut frames = body.into_data_stream();
        while let Some(frame) = frames.try_next().await? {
            for chunk in frame.chunks(CHUNK_BYTES) {
                progress.notify_one();
                yield frame.slice_ref(chunk);
            }
        }
    });
    reqwest::Body::wrap_stream(chunks)
}

/// Returns the same body, which fails if its reader waits too long for the next frame.
fn limit_pauses(body: reqwest::Body) -> HttpResponseBody {
    let frames = stream::try_unfold(body, async |mut body| {
        let frame = timeout(IDLE_TIMEOUT, body.frame()).await.map_err(|_| timed_out(IDLE_TIMEOUT))?;
        Ok(frame.transpose().map_err(failed)?.map(|frame| (frame, body)))
    });
    HttpResponseBody::new(StreamBody::new(frames))
}

fn timed_out(limit: Duration) -> HttpError {
    HttpError::new(HttpErrorKind::Timeout, io::Error::other(format!("timed out after {limit:?} without progress")))
}

/// The kind matters only for the library's own retries, which are off.
fn failed(error: reqwest::Error) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, error.without_url())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::StreamExt;
    use object_store::PutPayload;
    use tokio::time::sleep;

    use super::*;

    fn client() -> S3HttpClient {
        crate::storage::connect::install_crypto_provider();
        S3HttpClient::new(false, false).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn upload_times_out_only_without_progress() {
        for (pause_seconds, succeeds) in [(61, true), (63, false)] {
            let progress = Arc::new(Notify::new());
            let mut body = report_progress(PutPayload::from(vec![0; 1 << 20]).into(), progress.clone());
            let link = async {
                while let Some(frame) = body.frame().await {
                    let chunks = frame.unwrap().into_data().unwrap().len() / CHUNK_BYTES;
                    sleep(Duration::from_secs(pause_seconds * chunks as u64)).await;
                }
            };
            assert_eq!(client().while_advancing(1 << 20, &progress, link).await.is_ok(), succeeds);
        }
    }

    /// A proxy takes the whole body at once, and forwards it at 10 kB/s.
    #[tokio::test(start_paused = true)]
    async fn upload_through_a_large_buffer_gets_more_time() {
        let client = client();
        for (seconds, succeeds) in [(100, false), (100, true), (100, true), (1, true), (100, false)] {
            let outcome = client.while_advancing(1 << 20, &Notify::new(), sleep(Duration::from_secs(seconds))).await;
            assert_eq!(outcome.is_ok(), succeeds);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn download_times_out_only_without_progress() {
        for (pause_seconds, succeeds) in [(29, true), (31, false)] {
            let chunks = stream::iter(0..100).then(move |_| async move {
                sleep(Duration::from_secs(pause_seconds)).await;
                io::Result::Ok(Bytes::from("chunk"))
            });
            assert_eq!(limit_pauses(reqwest::Body::wrap_stream(chunks)).bytes().await.is_ok(), succeeds);
        }
    }
}
