//! Accepts connections for any protocol: limits, graceful close.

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

use super::Connection;

/// Connections over the limit that are refused with an answer at the same time. Further ones are
/// closed at once.
const REFUSED_MAX: usize = 128;

/// How long to wait for a file descriptor when none is left to accept with.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// What the clients of a port may take.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Connections open at once. A client beyond that is refused: in the listen queue, it would
    /// wait without a reason.
    pub connections_max: usize,
    /// A client that takes no byte of its answer for this long is disconnected.
    pub write_timeout: Duration,
    /// How long a client may go on sending after the server has closed. Closing earlier would reset
    /// the connection, and the reset can overtake the answer.
    pub linger_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            connections_max: 10_000,
            write_timeout: Duration::from_secs(30),
            linger_timeout: Duration::from_secs(1),
        }
    }
}

/// What a protocol does with a connection.
pub trait Protocol: Clone + Send + 'static {
    /// Serves a client until it leaves, or until `stopping` and the end of the request in flight.
    fn serve(self, connection: Connection, stopping: CancellationToken) -> impl Future<Output = ()> + Send;

    /// Tells a client that there are too many connections.
    fn reject(self, connection: Connection) -> impl Future<Output = ()> + Send;
}

/// Accepts connections until `shutdown`. Then it closes the listeners, lets requests in flight
/// finish, and returns when the last connection has ended. Dropping the future ends all connections
/// at once.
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
        // The next listener gets the first turn.
        listeners.rotate_left(1);
        match accepted {
            Ok(connection) => {
                if !accepting {
                    info!("accepting connections again");
                    accepting = true;
                }
                if connections.len() < limits.connections_max {
                    connections.spawn(protocol.clone().serve(connection, shutdown.child_token()));
                } else if connections.len() < limits.connections_max + REFUSED_MAX {
                    connections.spawn(protocol.clone().reject(connection));
                }
            }
            // The client left before it was accepted.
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
