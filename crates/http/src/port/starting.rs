//! Serves the client port while a member loads its data, or waits to bootstrap or join a cluster.

use std::time::Duration;

use raftkv_front_end::http::error::{ApiError, PROBLEM};
use raftkv_front_end::http::response::RECONNECT;
use raftkv_json_types::ErrorCode;
use raftkv_net::{Connection, ConnectionRejection, Listener, Port, PortLimits, Protocol, Tls};
use raftkv_store::command::ROOT;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::WireProtocol;
use crate::rest::v1;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// A gRPC client gives up on a connection attempt after this time.
const HTTP2_WAIT_MAX: Duration = Duration::from_secs(20);

/// Bounds the memory usage of connections, because the memory budget does not exist yet.
const CONNECTIONS_MAX: usize = 1024;

const WAITING: &str = "this member is loading its data, or waiting to bootstrap or join a cluster; its log says why";

/// The client port of a member that is starting.
#[derive(Clone)]
pub struct Starting {
    /// The reason why the member is waiting to start, or `None` if it is not waiting.
    pub wait_reason: watch::Receiver<Option<String>>,
    /// Whether the client port has TLS.
    pub has_tls: bool,
    /// Whether a client certificate identifies a user.
    pub allows_certificate_login: bool,
}

impl Default for Starting {
    /// Returns a port without TLS that never reports a wait reason.
    fn default() -> Self {
        Starting { wait_reason: watch::channel(None).1, has_tls: false, allows_certificate_login: false }
    }
}

impl Starting {
    /// Rejects every request except `/livez`, until `started`.
    pub async fn serve_until(self, listeners: Vec<impl Into<Listener>>, tls: Tls, started: CancellationToken) {
        let limits = PortLimits { connections_max: CONNECTIONS_MAX, ..PortLimits::default() };
        raftkv_net::serve(listeners, tls, self, limits, Default::default(), started).await;
    }

    /// Returns why this member is waiting, if the client is allowed to know. The reason is
    /// sensitive, because it names peers and files. The users are not loaded yet, so on a port with
    /// TLS, a client can prove that it is `root` only with a certificate.
    fn reason_for(&self, connection: &Connection) -> Option<String> {
        let is_root = self.allows_certificate_login && connection.client_name() == Some(ROOT);
        if is_root || !self.has_tls || connection.is_exempt() { self.wait_reason.borrow().clone() } else { None }
    }
}

impl Protocol for Starting {
    const PORT: Port = Port::Client;

    async fn serve(self, mut connection: Connection, started: CancellationToken) {
        match timeout(REQUEST_TIMEOUT, connection.read_ahead()).await {
            // A supervisor must not restart a member that is only waiting.
            Ok(Ok(request)) if request.starts_with(b"GET /livez") => {
                connection.finish(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 3\r\n\r\nok\n").await;
            }
            // Leave the HTTP/2 handshake unanswered, so that a gRPC load balancer skips this
            // member.
            Ok(Ok(first)) if WireProtocol::of(first) == Some(WireProtocol::Http2) => {
                timeout(HTTP2_WAIT_MAX, started.cancelled()).await.ok();
            }
            // A browser's `EventSource` would never reconnect after a 503.
            Ok(Ok(request)) if String::from_utf8_lossy(request).contains(": text/event-stream\r\n") => {
                let head =
                    "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Type: text/event-stream; charset=utf-8\r\n\r\n";
                connection.finish([head, RECONNECT].concat().as_bytes()).await;
            }
            request => {
                let request =
                    String::from_utf8_lossy(request.ok().and_then(Result::ok).unwrap_or_default()).into_owned();
                let response = unavailable(&request, self.reason_for(&connection));
                connection.finish(response.as_bytes()).await;
            }
        }
    }

    async fn reject(self, connection: Connection, why: ConnectionRejection) {
        connection.finish(ApiError::connection_rejected(why).raw().as_bytes()).await;
    }

    /// A starting member responds only to HTTP/1, so a TLS client that offers both versions gets
    /// HTTP/1.
    fn prefers_http1(&self) -> bool {
        true
    }
}

/// Returns the 503 response for a request, given its first bytes. The error is JSON if the path is
/// under `/v1`, or if the client accepts a problem.
fn unavailable(request: &str, wait_reason: Option<String>) -> String {
    // Discovery requests do not get the reason, because a joining member quotes this response in
    // its own wait reason. Two members that wait for each other would otherwise nest their reasons,
    // and log a new reason after each attempt.
    let message = match wait_reason.filter(|_| !request.starts_with("GET /v1/discovery")) {
        Some(reason) => format!("this member is waiting to start: {reason}"),
        None => WAITING.to_owned(),
    };
    let error = ApiError::new(ErrorCode::Unavailable, message).not_applied().retry();
    match request.split_once(' ') {
        Some((method, target)) if target.starts_with(v1::PREFIX) || request.contains(PROBLEM) => {
            let writes = !matches!(method, "GET" | "HEAD");
            error.raw_with(PROBLEM, &error.problem(writes, false))
        }
        _ => error.raw(),
    }
}
