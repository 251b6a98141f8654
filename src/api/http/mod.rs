//! The HTTP front end of the client port. It translates between HTTP and [`kv::Service`].
//!
//! ```text
//! http1.rs        HTTP/1 on one connection     target.rs       a request target as a key or a service
//! http2.rs        HTTP/2 on one connection     body.rs         a request body, limited in size and time
//! router.rs       one request                  reply.rs        answers, and which error has which status
//! headers.rs      the conditions of a request  v1/             everything under /v1
//! raftexample.rs  PUT, GET /{key}              v3.rs           etcd's JSON gateway
//! ops.rs          /metrics, /readyz, …         grpc.rs          calls of gRPC
//! ```
//!
//! hyper itself answers bytes that are not HTTP (400) and heads that are too large (431). It drops
//! a Content-Length beside a Transfer-Encoding, serves the request as chunked and closes the
//! connection after it, as RFC 9112 §6.3 permits.

mod body;
#[cfg(any(test, fuzzing))]
#[path = "../../../fuzz/properties/api.rs"]
pub mod fuzzing;
mod grpc;
mod headers;
pub mod http1;
pub mod http2;
mod ops;
mod raftexample;
mod reply;
mod router;
mod target;
#[cfg(test)]
mod tests;
mod v1;
mod v3;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use raftkv_net::Connection;
use tokio_util::sync::CancellationToken;

use crate::api::budget::Budget;
use crate::api::large_responses::ResponsePermits;
use crate::metrics::Metrics;
use crate::origin::OriginPolicy;
use raftkv_kv::{self as kv, Caller, KEY_BYTES_MAX, Session};

/// Number of the headers of a request, which hyper limits for HTTP/1.
const HEADERS_MAX: usize = 100;

/// Bytes of all headers of a request.
const HEADER_BYTES_MAX: usize = 16 << 10;

/// Bytes of a request line: the longest key with each byte escaped, and a host name.
const REQUEST_LINE_BYTES_MAX: usize = 3 * KEY_BYTES_MAX + 1024;

const HEAD_BYTES_MAX: usize = HEADER_BYTES_MAX + REQUEST_LINE_BYTES_MAX;

/// Bytes that a connection reads at once. Larger values arrive in pieces.
const READ_BUFFER_BYTES_MAX: usize = 64 << 10;

/// Limits for one client, and for all together.
#[derive(Debug, Clone)]
pub struct Limits {
    pub net: raftkv_net::Limits,
    /// Bytes of request bodies in memory, over all connections. Beyond that, requests get 503.
    pub bodies_bytes_max: usize,
    /// From the end of one request to the end of the next one's headers. Then the connection is
    /// closed.
    pub header_timeout: Duration,
    /// From one piece of a body to the next. Beyond that, requests get 408.
    pub body_idle_timeout: Duration,
    /// From the first to the last piece of a body. Beyond that, requests get 408.
    pub body_timeout: Duration,
    /// How long `/readyz` and `/status` wait for the node.
    pub probe_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            net: raftkv_net::Limits::default(),
            bodies_bytes_max: 256 << 20,
            header_timeout: Duration::from_secs(75),
            body_idle_timeout: Duration::from_secs(10),
            body_timeout: Duration::from_secs(60),
            probe_timeout: Duration::from_secs(1),
        }
    }
}

/// What a handler works with.
#[derive(Clone, Copy)]
struct Context<'a> {
    api: &'a Api,
    client: &'a Client,
    /// The service, as this client may use it.
    kv: Session<'a>,
    /// Ends the watches.
    stopping: &'a CancellationToken,
}

/// The client of a connection.
#[derive(Debug, Clone)]
struct Client {
    caller: Caller,
    /// Whether it has connected to an address that only this machine has.
    is_local: bool,
    permits: ResponsePermits,
}

impl Client {
    fn of(connection: &Connection, protocol: &'static str) -> io::Result<Self> {
        Ok(Client {
            caller: Caller { protocol, address: connection.peer_addr()? },
            is_local: connection.local_addr()?.ip().is_loopback(),
            permits: ResponsePermits::new(),
        })
    }
}

/// The HTTP front end.
#[derive(Debug)]
pub struct Api {
    service: kv::Service,
    metrics: Arc<Metrics>,
    origins: OriginPolicy,
    limits: Limits,
    bodies: Budget,
    http1: conn::http1::Builder,
    http2: conn::http2::Builder<TokioExecutor>,
    events: Arc<v1::SharedEvents>,
}

impl Api {
    pub fn new(service: kv::Service, metrics: Arc<Metrics>, origins: OriginPolicy, limits: Limits) -> Self {
        let mut http1 = conn::http1::Builder::new();
        http1
            .keep_alive(true)
            // A client that closes its sending side after a request (`nc`, HTTP/1.0) gets its
            // answer.
            .half_close(true)
            .timer(TokioTimer::new())
            .header_read_timeout(limits.header_timeout)
            .max_header_size(HEAD_BYTES_MAX)
            .max_buf_size(READ_BUFFER_BYTES_MAX)
            // With one flush for all pipelined requests, an answer would wait for the next request,
            // and answers would use memory without a bound.
            .pipeline_flush(false);
        let bodies = Budget::new(limits.bodies_bytes_max);
        Api { bodies, service, metrics, origins, limits, http1, http2: http2::builder(), events: Arc::default() }
    }

    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }
}
