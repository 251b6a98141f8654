//! Serves HTTP/1 on one client connection.
//!
//! hyper itself rejects malformed requests (400) and oversized heads (431). If a request has both
//! Content-Length and Transfer-Encoding, hyper reads it as chunked and then closes the connection,
//! as RFC 9112 §6.3 permits.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use hyper::Request;
use hyper::body::{Body, Incoming};
use hyper::header::CONNECTION;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use raftkv_etcd::gateway;
use raftkv_front_end::http::client::Client;
use raftkv_front_end::http::request_body::RequestBody;
use raftkv_front_end::http::response::CLOSE;
use raftkv_net::Connection;
use tracing::debug;

use super::http1_socket::{READ_BUFFER_BYTES_MAX, SharedConnection, Socket};
use crate::dispatch::{self, HEAD_BYTES_MAX};
use crate::rest::SharedEvents;

pub async fn serve(client: Arc<Client>, events: &Arc<SharedEvents>, connection: Connection) {
    let client = &client;
    // Whether the client may still be sending a request that already has its response.
    let unread = AtomicBool::new(false);
    // Whether the last response was streamed without a length.
    let open_ended = AtomicBool::new(false);
    let is_tls = connection.is_tls();
    let connection = SharedConnection::new(connection);
    let limits = &client.api.limits;

    let service = service_fn(|request: Request<Incoming>| async {
        let request = request.map(|body| RequestBody::new(body, None));
        client.is_waiting.store(false, Ordering::Relaxed);
        let write_timeout =
            if gateway::may_stay_unread(&request) { limits.pause_timeout } else { limits.net.write_timeout };
        connection.lock().set_write_timeout(write_timeout);
        let (mut response, is_unread) = dispatch::http(client, events, request).await;
        if is_unread {
            response.headers_mut().insert(CONNECTION, CLOSE);
        }
        unread.store(is_unread, Ordering::Relaxed);
        open_ended.store(response.body().size_hint().exact().is_none(), Ordering::Relaxed);
        Ok::<_, Infallible>(response)
    });

    let socket = Socket { connection: &connection, is_tls, buffer: client.account().charge(0), request_bytes: 0 };
    let mut served = Builder::new()
        .keep_alive(true)
        // A client that half-closes after its request (`nc`, HTTP/1.0) still gets the response.
        .half_close(true)
        .timer(TokioTimer::new())
        .header_read_timeout(limits.header_timeout)
        .max_header_size(HEAD_BYTES_MAX)
        .max_buf_size(READ_BUFFER_BYTES_MAX)
        // With one flush for all pipelined requests, a response would wait for the next request,
        // and responses would use unbounded memory.
        .pipeline_flush(false)
        .serve_connection(TokioIo::new(socket), service);

    // Completes if the client disconnects during a long wait, for example for a lock. The `select!`
    // polls hyper first, so `is_waiting` is up to date.
    let has_left = poll_fn(|cx| {
        if client.is_waiting.load(Ordering::Relaxed) { connection.lock().poll_closed(cx) } else { Poll::Pending }
    });
    let until_closed = async move {
        tokio::select! {
            biased;
            outcome = &mut served => return outcome,
            () = client.closing.cancelled() => {}
            () = has_left => client.closing.cancel(),
        }
        Pin::new(&mut served).graceful_shutdown();
        served.await
    };
    let outcome = until_closed.await;

    let mut connection = connection.into_inner();
    let should_linger = match outcome {
        Ok(()) => unread.load(Ordering::Relaxed),
        Err(error) if !open_ended.load(Ordering::Relaxed) => {
            debug!(%error, "client connection failed");
            if error.is_timeout() {
                return connection.discard_unsent();
            }
            true
        }
        // An HTTP/1.0 client such as nginx reads until the connection closes. It would mistake a
        // graceful close for a complete response.
        Err(_) => return connection.reset(),
    };
    // Closing a socket with unread input resets the connection, and the client may lose its
    // response. Lingering discards that input first.
    if should_linger {
        connection.linger().await;
    }
}
