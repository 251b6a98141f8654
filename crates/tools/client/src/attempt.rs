//! Sends a request once, to one member.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::{HeaderMap, Method};
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::{CaptureConnection, capture_connection};
use raftkv_json_types::ErrorCode;
use raftkv_tls::HandshakeFailure;
use tokio::time::timeout;

use crate::error::{Error, Reason};
use crate::http::Client;
use crate::request::{ClientRequest, ClientResponse, error_code, to_error};
use crate::retry::AttemptFailure;

/// Timeout for a request whose duration depends on the size of the store.
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_secs(3600);

type HttpRequest = hyper::Request<Full<Bytes>>;

/// A request to one member that has no complete response yet. Dropping it closes its connection.
pub(crate) struct Attempt<'a> {
    pub response: BoxFuture<'a, Result<ClientResponse, AttemptFailure>>,
    client: &'a Client,
    endpoint: usize,
    request: &'a ClientRequest,
    connection: CaptureConnection,
}

impl Attempt<'_> {
    /// Returns whether the member may have received the request.
    pub fn is_sent(&self) -> bool {
        self.connection.connection_metadata().is_some()
    }

    /// Ends the attempt, and returns what is known about its outcome.
    pub fn abandon(self) -> AttemptFailure {
        let endpoint = &self.client.endpoints()[self.endpoint];
        if !self.is_sent() {
            return AttemptFailure::Connection(self.request.not_sent(Reason::at(endpoint, "connection timed out")));
        }
        self.client.record_found_server();
        AttemptFailure::Connection(self.request.lost(Reason::at(endpoint, "request timed out")))
    }
}

impl Client {
    /// Sends a request once, to one member.
    pub(crate) async fn send_to(&self, endpoint: usize, request: ClientRequest) -> Result<ClientResponse, Error> {
        self.send_once(endpoint, &request, self.current_timeout()).await
    }

    /// Sends a slow request once, to the member that responded last.
    pub(crate) async fn send_long(&self, request: ClientRequest) -> Result<ClientResponse, Error> {
        self.send_once(self.liveness.current(), &request, LONG_TIMEOUT).await
    }

    async fn send_once(
        &self,
        endpoint: usize,
        request: &ClientRequest,
        limit: Duration,
    ) -> Result<ClientResponse, Error> {
        let mut attempt = self.attempt(endpoint, request, None)?;
        let outcome = timeout(limit, &mut attempt.response).await;
        Ok(outcome.unwrap_or_else(|_| Err(attempt.abandon()))?)
    }

    /// Prepares an attempt, which begins when its response is polled. A member without a leader
    /// rejects it after `leader_timeout`.
    pub(crate) fn attempt<'a>(
        &'a self,
        endpoint: usize,
        request: &'a ClientRequest,
        leader_timeout: Option<Duration>,
    ) -> Result<Attempt<'a>, Error> {
        let mut sent = self.to_authorized(endpoint, request)?;
        if let Some(time) = leader_timeout {
            let value = HeaderValue::try_from(format!("{}ms", time.as_millis())).expect("the value is plain text");
            sent.headers_mut().insert("x-leader-timeout", value);
        }
        let connection = capture_connection(&mut sent);
        let response = Box::pin(async move {
            let (headers, body) = self.exchange(endpoint, request, sent).await?;
            Ok(ClientResponse { headers, body: read_body(request, body).await? })
        });
        Ok(Attempt { response, client: self, endpoint, request, connection })
    }

    /// Sends a request, and returns a successful response before its body arrives.
    pub(crate) async fn open(&self, endpoint: usize, request: &ClientRequest) -> Result<(HeaderMap, Incoming), Error> {
        Ok(self.exchange(endpoint, request, self.to_authorized(endpoint, request)?).await?)
    }

    /// Returns whether a member passes a probe.
    ///
    /// Any status below 500 passes. A proxy that hides `/readyz` then makes no member look hung.
    pub(crate) async fn probe(&self, endpoint: usize) -> bool {
        let Ok(sent) = self.to_http(endpoint, &ClientRequest::new(Method::GET, "/readyz")) else { return false };
        let Ok(response) = self.pool.request(sent).await else { return false };
        self.record_found_server();
        let status = response.status();
        // The connection is only reused once the body has been read.
        response.into_body().collect().await.is_ok() && !status.is_server_error()
    }

    fn to_http(&self, endpoint: usize, request: &ClientRequest) -> Result<HttpRequest, Error> {
        let url = format!("{}{}", self.endpoints()[endpoint], request.target);
        let mut sent = hyper::Request::new(Full::new(request.body.clone()));
        *sent.method_mut() = request.method.clone();
        *sent.uri_mut() = url.parse().map_err(|_| Error::Rejected(format!("{url:?} is not a valid URL").into()))?;
        *sent.headers_mut() = request.headers.clone();
        Ok(sent)
    }

    fn to_authorized(&self, endpoint: usize, request: &ClientRequest) -> Result<HttpRequest, Error> {
        let mut sent = self.to_http(endpoint, request)?;
        if let Some(credentials) = &self.credentials {
            sent.headers_mut().insert(AUTHORIZATION, sensitive(&credentials.authorization())?);
        }
        Ok(sent)
    }

    /// Sends a request, and waits for the head of a successful response or for a whole error.
    async fn exchange(
        &self,
        endpoint: usize,
        request: &ClientRequest,
        sent: HttpRequest,
    ) -> Result<(HeaderMap, Incoming), AttemptFailure> {
        let endpoint = &self.endpoints()[endpoint];
        self.record_try();
        let response = self.pool.request(sent).await;
        let response =
            response.map_err(|error| AttemptFailure::Connection(self.connection_error(endpoint, request, &error)))?;
        self.record_found_server();
        let (head, body) = response.into_parts();
        if head.status.is_success() {
            return Ok((head.headers, body));
        }

        let body = read_body(request, body).await?;
        let code = error_code(&head.headers);
        if code == Some(ErrorCode::UnknownPath.as_str()) {
            // During a rolling upgrade, another member may know the request.
            let why = format!("{endpoint} does not support this request; upgrade that member");
            return Err(AttemptFailure::Unsupported(request.not_sent(Reason::new(why, code))));
        }
        Err(AttemptFailure::Rejection(to_error(request, head.status, code, &body)))
    }

    /// Converts hyper's error into an error that says whether the request may have been applied.
    fn connection_error(&self, endpoint: &str, request: &ClientRequest, error: &legacy::Error) -> Error {
        if let Some(why) = raftkv_tls::explain(error) {
            let why = Reason::at(endpoint, why);
            // In TLS 1.3, the server rejects a certificate after the client has sent its request.
            if error.is_connect() || raftkv_tls::is_rejection(error) {
                self.record_found_server();
                return Error::Handshake(HandshakeFailure::of(error), why);
            }
            return request.lost(why);
        }
        let why = Reason::at(endpoint, root_cause(error));
        if error.is_connect() { request.not_sent(why) } else { request.lost(why) }
    }
}

/// Reads the whole body of the response to `request`.
async fn read_body(request: &ClientRequest, body: Incoming) -> Result<Bytes, AttemptFailure> {
    let collected =
        body.collect().await.map_err(|error| AttemptFailure::Connection(request.lost(error.to_string())))?;
    Ok(collected.to_bytes())
}

/// Returns a header value that debug output hides.
pub(crate) fn sensitive(text: &str) -> Result<HeaderValue, Error> {
    let invalid = |_| Error::Unauthenticated("the token has invalid characters".into());
    let mut value = HeaderValue::from_str(text).map_err(invalid)?;
    value.set_sensitive(true);
    Ok(value)
}

/// Returns the message of the innermost error, which is the most specific.
fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.last().unwrap_or(error).to_string()
}
