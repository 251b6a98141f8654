//! Serves HTTP/1 on one client connection.
//!
//! hyper itself rejects malformed requests (400) and oversized heads (431). If a request has both
//! Content-Length and Transfer-Encoding, hyper reads it as chunked and then closes the connection,
//! as RFC 9112 §6.3 permits.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hyper::Request;
use hyper::body::{Body, Incoming};
use hyper::header::CONNECTION;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use raftkv_net::Connection;
use tracing::debug;

use crate::api::client::Client;
use crate::api::dispatch::{self, HEAD_BYTES_MAX};
use crate::api::http::SharedEvents;
use crate::api::response::CLOSE;

/// Larger values arrive in several chunks.
const READ_BUFFER_BYTES_MAX: usize = 64 << 10;

pub async fn serve(client: &Client, events: &Arc<SharedEvents>, connection: Connection) {
    // Whether the client may still be sending a request that already has its response.
    let unread = AtomicBool::new(false);
    // Whether the last response was streamed without a length.
    let open_ended = AtomicBool::new(false);
    let service = service_fn(|request: Request<Incoming>| async {
        let (mut response, is_unread) = dispatch::http(client, events, request).await;
        if is_unread {
            response.headers_mut().insert(CONNECTION, CLOSE);
        }
        unread.store(is_unread, Ordering::Relaxed);
        open_ended.store(response.body().size_hint().exact().is_none(), Ordering::Relaxed);
        Ok::<_, Infallible>(response)
    });
    let mut served = Builder::new()
        .keep_alive(true)
        // A client that half-closes after its request (`nc`, HTTP/1.0) still gets the response.
        .half_close(true)
        .timer(TokioTimer::new())
        .header_read_timeout(client.api.limits.header_timeout)
        .max_header_size(HEAD_BYTES_MAX)
        .max_buf_size(READ_BUFFER_BYTES_MAX)
        // With one flush for all pipelined requests, a response would wait for the next request,
        // and responses would use unbounded memory.
        .pipeline_flush(false)
        .serve_connection(TokioIo::new(connection), service);
    let outcome = tokio::select! {
        biased;
        outcome = &mut served => Some(outcome),
        () = client.stopping.cancelled() => None,
    };
    let outcome = match outcome {
        Some(outcome) => outcome,
        None => {
            Pin::new(&mut served).graceful_shutdown();
            (&mut served).await
        }
    };
    let should_linger = match &outcome {
        Ok(()) => unread.load(Ordering::Relaxed),
        // An HTTP/1.0 client such as nginx reads until the connection closes. It would mistake a
        // graceful close for a complete response.
        Err(_) if open_ended.load(Ordering::Relaxed) => return served.into_parts().io.into_inner().reset(),
        Err(error) => {
            debug!(%error, "client connection failed");
            !error.is_timeout()
        }
    };
    if should_linger {
        served.into_parts().io.into_inner().linger().await;
    }
}
