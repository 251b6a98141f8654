//! Keeps the deadlines of requests that wait behind a snapshot in the commit channel.
//!
//! The node enforces a request's deadline until it passes the request's reply channel to the
//! service. The service normally responds right after that, but loading a snapshot can take
//! minutes. So while a snapshot loads, each reply passes through a task with a timer. At other
//! times, a request needs no such task.

use std::time::Duration;

use raftkv_channels as channel;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Returns a channel that passes its response on to `reply`. If none arrives within `time_left`,
/// the client gets `error`.
pub fn with_deadline<T: Send + 'static, E: Send + 'static>(
    mut reply: oneshot::Sender<Result<T, E>>,
    time_left: Duration,
    error: E,
) -> oneshot::Sender<Result<T, E>> {
    let (relay, response) = oneshot::channel();
    tokio::spawn(async move {
        // If either the client or the service drops its end of the channel, the other side must
        // notice.
        tokio::select! {
            biased;
            () = reply.closed() => {}
            response = timeout(time_left, response) => match response {
                Ok(Ok(response)) => channel::respond(reply, response),
                Ok(Err(_dropped)) => drop(reply),
                Err(_elapsed) => channel::respond(reply, Err(error)),
            },
        }
    });
    relay
}
