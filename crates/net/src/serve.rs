//! The accept loop for all protocols, with a connection limit and graceful shutdown.

use std::future::poll_fn;
use std::io;
use std::task::Poll;
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use tokio::net::TcpListener;
use tokio::task::{JoinError, JoinSet};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use super::{Connection, Limits};

/// How many connections over the limit can be sent a rejection concurrently. Any more are closed
/// immediately.
const REJECTIONS_MAX: usize = 128;

/// The delay after a failed accept, usually because file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// What a protocol does with a connection.
pub trait Protocol: Clone + Send + 'static {
    /// Serves a client until it disconnects. After `stopping`, only finishes the request in flight.
    fn serve(self, connection: Connection, stopping: CancellationToken) -> impl Future<Output = ()> + Send;

    /// Tells a client that there are too many connections.
    fn reject(self, connection: Connection) -> impl Future<Output = ()> + Send;
}

/// Accepts connections until `shutdown`. Then it closes the listeners, lets requests in flight
/// finish, and returns when the last connection has ended. Dropping the future ends all connections
/// immediately.
pub async fn serve(
    mut listeners: Vec<TcpListener>,
    protocol: impl Protocol,
    limits: Limits,
    open: Gauge,
    shutdown: CancellationToken,
) {
    let mut connections = JoinSet::new();
    let mut accepting = true;
    loop {
        open.set(connections.len() as i64);
        let accepted = tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
            Some(ended) = connections.join_next() => {
                log_panic(ended);
                continue;
            }
            accepted = accept(&listeners, &limits) => accepted,
        };
        // Rotate, so that a busy listener cannot starve the others.
        listeners.rotate_left(1);
        match accepted {
            Ok(connection) => {
                if !accepting {
                    info!("accepting connections again");
                    accepting = true;
                }
                if connections.len() < limits.connections_max {
                    connections.spawn(protocol.clone().serve(connection, shutdown.child_token()));
                } else if connections.len() < limits.connections_max + REJECTIONS_MAX {
                    connections.spawn(protocol.clone().reject(connection));
                }
            }
            // The client disconnected before it was accepted.
            Err(error) if is_client_error(&error) => {}
            Err(error) => {
                if accepting {
                    warn!(%error, "cannot accept connections; retrying");
                    accepting = false;
                }
                tokio::select! {
                    () = shutdown.cancelled() => break,
                    () = sleep(ACCEPT_PAUSE) => {}
                }
            }
        }
    }
    drop(listeners);
    while let Some(ended) = connections.join_next().await {
        log_panic(ended);
        open.set(connections.len() as i64);
    }
}

/// Returns a connection from whichever listener has one.
async fn accept(listeners: &[TcpListener], limits: &Limits) -> io::Result<Connection> {
    poll_fn(|cx| {
        for listener in listeners {
            if let Poll::Ready(accepted) = listener.poll_accept(cx) {
                return Poll::Ready(accepted.map(|(stream, _)| Connection::new(stream, limits)));
            }
        }
        Poll::Pending
    })
    .await
}

fn is_client_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionReset, Interrupted};
    matches!(error.kind(), ConnectionAborted | ConnectionReset | Interrupted)
}

fn log_panic(ended: Result<(), JoinError>) {
    if let Err(error) = ended {
        error!(%error, "a connection's task failed");
    }
}
