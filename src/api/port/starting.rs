//! Serves the client port while a member waits to bootstrap or join a cluster.

use std::time::Duration;

use hyper::StatusCode;
use raftkv_net::{Connection, Limits, Port, Protocol, Refusal, Tls};
use tokio::net::TcpListener;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::api::error::ApiError;

const REQUEST_LINE_TIMEOUT: Duration = Duration::from_secs(1);

/// Rejects every request except `/livez`, until `started`.
pub async fn serve_while_starting(listeners: Vec<TcpListener>, tls: Tls, started: CancellationToken) {
    raftkv_net::serve(listeners, tls, Starting, Limits::default(), Default::default(), started).await;
}

#[derive(Clone)]
struct Starting;

impl Protocol for Starting {
    const PORT: Port = Port::Client;

    async fn serve(self, mut connection: Connection, _: CancellationToken) {
        match timeout(REQUEST_LINE_TIMEOUT, connection.read_ahead()).await {
            // A supervisor must not restart a member that is only waiting.
            Ok(Ok(request)) if request.starts_with(b"GET /livez") => {
                connection.finish(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 3\r\n\r\nok\n").await;
            }
            _ => {
                let reason = "not applied: this member is waiting to bootstrap or join a cluster; its log says why";
                let error = ApiError::new(StatusCode::SERVICE_UNAVAILABLE, reason).retry();
                connection.finish(error.raw().as_bytes()).await;
            }
        }
    }

    async fn reject(self, connection: Connection, why: Refusal) {
        connection.finish(ApiError::refused(why).raw().as_bytes()).await;
    }
}
