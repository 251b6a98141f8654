//! Serves HTTP/1 on one client connection.
//!
//! hyper itself rejects malformed requests (400) and oversized heads (431). If a request has both
//! Content-Length and Transfer-Encoding, hyper reads it as chunked and then closes the connection,
//! as RFC 9112 §6.3 permits.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use hyper::Request;
use hyper::body::{Body, Incoming};
use hyper::header::CONNECTION;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use raftkv_front_end::http::client::ConnectedClient;
use raftkv_front_end::http::request_body::RequestBody;
use raftkv_front_end::http::response::{CLOSE, HttpResponse};
use raftkv_net::Connection;
use tracing::debug;

use super::http1_socket::{Http1Socket, READ_BUFFER_BYTES_MAX, SharedConnection};
use crate::dispatch::{self, HEAD_BYTES_MAX, Route};
use crate::rest::SharedEvents;

/// Serves the requests of a connection, and then closes it.
pub async fn serve(client: Arc<ConnectedClient>, events: &Arc<SharedEvents>, connection: Connection) {
    let connection = SharedConnection::new(connection);
    let server = Http1Server { client: &client, events, connection: &connection, last_response: Mutex::default() };
    let outcome = server.serve_requests().await;
    let last_response = server.last_response.into_inner();

    let mut connection = connection.into_inner();
    match outcome {
        // Closing a socket with unread input resets the connection, and the client may lose its
        // response. Lingering discards that input first.
        Ok(()) if last_response.is_request_unread => connection.linger().await,
        Ok(()) => {}
        // An HTTP/1.0 client such as nginx reads a response without a length until the connection
        // closes. After a graceful close, it would take the truncated response for a complete one.
        // So reset the connection.
        Err(_) if last_response.has_unknown_length => connection.reset(),
        Err(error) => {
            debug!(%error, "client connection failed");
            if error.is_timeout() {
                connection.discard_unsent();
            } else {
                // hyper may have rejected a request that the client is still sending.
                connection.linger().await;
            }
        }
    }
}

/// The server side of one connection.
struct Http1Server<'a> {
    client: &'a Arc<ConnectedClient>,
    events: &'a Arc<SharedEvents>,
    connection: &'a SharedConnection,
    /// hyper runs one request at a time, so the lock is never contended.
    last_response: Mutex<LastResponse>,
}

/// The facts about the last response that decide how to close the connection.
#[derive(Default)]
struct LastResponse {
    /// Whether the client may still be sending the body of the request.
    is_request_unread: bool,
    /// Whether the response is a stream without `Content-Length`.
    has_unknown_length: bool,
}

impl Http1Server<'_> {
    /// Serves requests until the client leaves, the connection fails or the member stops.
    async fn serve_requests(&self) -> hyper::Result<()> {
        let client = self.client;
        let buffer = client.account().charge(0);
        let socket = Http1Socket { connection: self.connection, is_tls: client.is_tls, buffer, request_bytes: 0 };
        let service = service_fn(|request| self.respond(request));
        let mut serving =
            pin!(hyper_settings(client.api.limits.header_timeout).serve_connection(TokioIo::new(socket), service));

        tokio::select! {
            // Poll `serving` first. It runs the handler, which sets the flag `is_waiting` that the
            // last branch reads.
            biased;
            outcome = &mut serving => return outcome,
            () = client.closing.cancelled() => {}
            () = self.until_waiting_client_leaves() => client.closing.cancel(),
        }
        // Finish the current response, but accept no further request.
        serving.as_mut().graceful_shutdown();
        serving.await
    }

    async fn respond(&self, request: Request<Incoming>) -> Result<HttpResponse, Infallible> {
        let request = request.map(|body| RequestBody::new(body, None));
        self.client.is_waiting.store(false, Ordering::Relaxed);
        let route = Route::find(&request);
        let limits = &self.client.api.limits;
        let write_timeout = if route.may_stay_unread() { limits.pause_timeout } else { limits.net.write_timeout };
        self.connection.lock().set_write_timeout(write_timeout);

        let (mut response, is_request_unread) = dispatch::http(self.client, self.events, route, request).await;
        if is_request_unread || self.client.is_over_limit {
            response.headers_mut().insert(CONNECTION, CLOSE);
        }
        let has_unknown_length = response.body().size_hint().exact().is_none();
        *self.last_response.lock() = LastResponse { is_request_unread, has_unknown_length };
        Ok(response)
    }

    /// Completes if the client disconnects during [`ConnectedClient::wait`], for example while it
    /// waits for a lock.
    fn until_waiting_client_leaves(&self) -> impl Future<Output = ()> {
        poll_fn(|cx| {
            let is_waiting = self.client.is_waiting.load(Ordering::Relaxed);
            if is_waiting { self.connection.lock().poll_closed(cx) } else { Poll::Pending }
        })
    }
}

fn hyper_settings(header_timeout: Duration) -> Builder {
    let mut builder = Builder::new();
    builder
        .keep_alive(true)
        // A client that half-closes after its request (`nc`, HTTP/1.0) still gets the response.
        .half_close(true)
        // Some clients of etcd recognize `Content-Length` only in this spelling.
        .title_case_headers(true)
        .timer(TokioTimer::new())
        .header_read_timeout(header_timeout)
        .max_header_size(HEAD_BYTES_MAX)
        .max_buf_size(READ_BUFFER_BYTES_MAX)
        // With one flush for all pipelined requests, a response would wait for the next request,
        // and responses would use unbounded memory.
        .pipeline_flush(false);
    builder
}
