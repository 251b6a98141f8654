//! The metrics port. It serves probes and metrics in plain HTTP/1, and has no route to the keys.
//!
//! It has its own connection limit and does not use the clients' memory budget, so client load
//! cannot make a probe fail.

use std::convert::Infallible;
use std::sync::Arc;

use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use raftkv_front_end::Api;
use raftkv_front_end::http::error::ApiError;
use raftkv_net::{Connection, ConnectionRejection, Listener, Port, PortLimits, Protocol, Tls};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::rest;

/// At this limit, a new connection replaces the oldest one.
const CONNECTIONS_MAX: usize = 64;
const BUFFER_BYTES_MAX: usize = 16 << 10;

/// Serves `/metrics`, `/health`, `/livez`, `/readyz` and `/version` until `stop` is cancelled.
pub async fn serve_metrics(api: Arc<Api>, listeners: Vec<Listener>, stop: CancellationToken) {
    let limits = PortLimits { connections_max: CONNECTIONS_MAX, ..PortLimits::default() };
    raftkv_net::serve(listeners, Tls::default(), MetricsPort(api), limits, Default::default(), stop).await;
}

#[derive(Clone)]
struct MetricsPort(Arc<Api>);

impl Protocol for MetricsPort {
    const PORT: Port = Port::Client;

    async fn serve(self, connection: Connection, stopping: CancellationToken) {
        let api = &*self.0;
        let service = service_fn(|request: Request<Incoming>| async move {
            Ok::<_, Infallible>(rest::respond_at_metrics_port(api, request.into_parts().0).await)
        });
        let served = Builder::new()
            .half_close(true)
            .title_case_headers(true)
            .timer(TokioTimer::new())
            .header_read_timeout(api.limits.header_timeout)
            .max_buf_size(BUFFER_BYTES_MAX)
            .serve_connection(TokioIo::new(connection), service);
        if let Some(Err(error)) = stopping.run_until_cancelled(served).await {
            debug!(%error, "metrics connection failed");
        }
    }

    async fn reject(self, connection: Connection, why: ConnectionRejection) {
        connection.finish(ApiError::connection_rejected(why).raw().as_bytes()).await;
    }
}
