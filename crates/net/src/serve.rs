//! The accept loop for all protocols, with a connection limit and graceful shutdown.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinError, JoinSet, yield_now};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info, warn};

use super::entrance::Entrance;
use super::limits::Limits;
use super::protocol::{Protocol, Refusal};
use super::standing::{Standing, Strangers};
use super::tls::Tls;

/// How many connections over the limit can be sent a rejection concurrently. Any more are closed
/// immediately.
const REJECTIONS_MAX: usize = 128;

/// The delay after a failed accept, usually because file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Accepts connections until `shutdown`. Then it closes the listeners, lets requests in flight
/// finish, and returns when the last connection has ended. Dropping the future ends all connections
/// immediately.
pub async fn serve<P: Protocol>(
    mut listeners: Vec<TcpListener>,
    tls: Tls,
    protocol: P,
    limits: Limits,
    open: Gauge,
    shutdown: CancellationToken,
) {
    let (connections_max, has_tls) = (limits.connections_max, tls.secures(P::PORT));
    let entrance = Arc::new(Entrance::new(tls, limits));
    let (mut connections, mut strangers, mut count) = (JoinSet::new(), Strangers::default(), 0);
    let mut accepting = true;
    loop {
        open.set(connections.len() as i64);
        let accepted = tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
            Some(ended) = connections.join_next() => {
                forget(ended, &mut strangers);
                continue;
            }
            accepted = accept(&listeners) => accepted,
        };
        // Rotate, so that a busy listener cannot starve the others.
        listeners.rotate_left(1);
        match accepted {
            Ok(stream) => {
                if !accepting {
                    info!("accepting connections again");
                    accepting = true;
                }
                count += 1;
                let (entrance, protocol, number) = (entrance.clone(), protocol.clone(), count);
                let (standing, stopping) = (Standing::default(), shutdown.child_token());
                let is_full = connections.len() >= connections_max;
                if !is_full || strangers.close_oldest() {
                    let own = standing.clone();
                    let task = connections.spawn(async move {
                        if let Some((connection, _counted)) = entrance.enter(stream, own, &protocol, &stopping).await {
                            protocol.serve(connection, stopping).await;
                        }
                        number
                    });
                    if has_tls {
                        strangers.insert(number, standing, task);
                    }
                } else if connections.len() < connections_max + REJECTIONS_MAX {
                    connections.spawn(async move {
                        if let Some((connection, _counted)) =
                            entrance.enter(stream, standing, &protocol, &stopping).await
                        {
                            protocol.reject(connection, Refusal::TooManyConnections).await;
                        }
                        number
                    });
                }
                if is_full {
                    // A closed connection frees its file descriptor only when its task runs.
                    yield_now().await;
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
        forget(ended, &mut strangers);
        open.set(connections.len() as i64);
    }
}

/// Returns a connection from whichever listener has one.
async fn accept(listeners: &[TcpListener]) -> io::Result<TcpStream> {
    poll_fn(|cx| {
        for listener in listeners {
            if let Poll::Ready(accepted) = listener.poll_accept(cx) {
                return Poll::Ready(accepted.map(|(stream, _)| stream));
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

fn forget(ended: Result<u64, JoinError>, strangers: &mut Strangers) {
    match ended {
        Ok(number) => strangers.remove(number),
        Err(error) if error.is_cancelled() => debug!("closed a stranger's connection at the connection limit"),
        Err(error) => error!(%error, "a connection's task failed"),
    }
}
