//! Serves the client port while a member waits to bootstrap or join a cluster.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use raftkv_net::{Connection, Limits, Port, Protocol, Refusal, Tls};
use tokio::net::TcpListener;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::WireProtocol;
use crate::api::error::ApiError;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Bounds the memory of connections, which have no budget yet.
const CONNECTIONS_MAX: usize = 1024;

const WAITING: &str = "not applied: this member is waiting to bootstrap or join a cluster; its log says why";

/// Rejects every request except `/livez`, until `started`.
pub async fn serve_while_starting(listeners: Vec<TcpListener>, tls: Tls, started: CancellationToken) {
    let limits = Limits { connections_max: CONNECTIONS_MAX, ..Limits::default() };
    raftkv_net::serve(listeners, tls, Starting, limits, Default::default(), started).await;
}

#[derive(Clone)]
struct Starting;

impl Protocol for Starting {
    const PORT: Port = Port::Client;

    async fn serve(self, mut connection: Connection, _: CancellationToken) {
        match timeout(REQUEST_TIMEOUT, connection.read_ahead()).await {
            // A supervisor must not restart a member that is only waiting.
            Ok(Ok(request)) if request.starts_with(b"GET /livez") => {
                connection.finish(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 3\r\n\r\nok\n").await;
            }
            Ok(Ok(first)) if WireProtocol::of(first) == Some(WireProtocol::Http2) => {
                Box::pin(serve_http2(connection)).await;
            }
            _ => {
                let error = ApiError::new(StatusCode::SERVICE_UNAVAILABLE, WAITING).retry();
                connection.finish(error.raw().as_bytes()).await;
            }
        }
    }

    async fn reject(self, connection: Connection, why: Refusal) {
        connection.finish(ApiError::refused(why).raw().as_bytes()).await;
    }
}

/// Gives the same responses over HTTP/2, which curl and Go choose when they use TLS.
async fn serve_http2(connection: Connection) {
    let service = service_fn(async |request: Request<Incoming>| {
        let is_probe = request.uri().path() == "/livez";
        let mut response =
            Response::new(Full::new(Bytes::from(format!("{}\n", if is_probe { "ok" } else { WAITING }))));
        *response.status_mut() = if is_probe { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        Ok::<_, Infallible>(response)
    });
    let served = http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(connection), service);
    if let Ok(Err(error)) = timeout(REQUEST_TIMEOUT, served).await {
        debug!(%error, "client connection failed");
    }
}
