//! Serves HTTP/1 on one client connection.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};

use hyper::Request;
use hyper::body::{Body, Incoming};
use hyper::header::CONNECTION;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use raftkv_net::Connection;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::reply::{ApiError, CLOSE};
use super::{Api, Client, router};

pub async fn serve(api: &Api, connection: Connection, stopping: CancellationToken) {
    let Ok(client) = Client::of(&connection, "HTTP/1") else { return };
    // Whether the client may still be sending a request that was answered already.
    let unread = AtomicBool::new(false);
    // Whether the length of the last answer was unknown when it began.
    let open_ended = AtomicBool::new(false);
    let service = service_fn(|request: Request<Incoming>| async {
        let (mut answer, is_unread) = router::answer(api, &client, &stopping, request).await;
        if is_unread {
            answer.headers_mut().insert(CONNECTION, CLOSE);
        }
        unread.store(is_unread, Ordering::Relaxed);
        open_ended.store(answer.body().size_hint().exact().is_none(), Ordering::Relaxed);
        Ok::<_, Infallible>(answer)
    });
    let mut served = api.http1.serve_connection(TokioIo::new(connection), service);
    let outcome = tokio::select! {
        biased;
        outcome = &mut served => Some(outcome),
        () = stopping.cancelled() => None,
    };
    let outcome = match outcome {
        Some(outcome) => outcome,
        None => {
            Pin::new(&mut served).graceful_shutdown();
            (&mut served).await
        }
    };
    let refused = match &outcome {
        Ok(()) => unread.load(Ordering::Relaxed),
        // For a client of HTTP/1.0, such as nginx, the answer lasts until the connection ends. It
        // would take an orderly end for the end of the answer.
        Err(_) if open_ended.load(Ordering::Relaxed) => return served.into_parts().io.into_inner().reset(),
        Err(error) => {
            debug!(%error, "a client's connection ended");
            !error.is_timeout()
        }
    };
    if refused {
        served.into_parts().io.into_inner().linger().await;
    }
}

/// Returns the answer for a client that is one too many.
pub fn busy() -> String {
    ApiError::too_many_connections().raw()
}

/// Returns the answer for a client that began with TLS.
///
/// It cannot be encrypted. But Go names the reason when it sees plain HTTP, and the others say at least
/// that this is not TLS.
pub fn no_tls() -> String {
    ApiError::bad_request("this port speaks HTTP without TLS; use http:// instead of https://").raw()
}
