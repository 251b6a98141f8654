//! Sends a request to all endpoints concurrently, without waiting long for a frozen member.
//!
//! An endpoint that does not respond may be frozen, or merely distant. The verdicts of the other
//! endpoints tell the two cases apart, because they list the members that do not respond to their
//! peers either. The wait ends early only if there are at least as many such members as endpoints
//! that have failed or are still pending. For example, one dead member accounts for one refused
//! connection. So if a second endpoint is also pending, it gets the whole timeout.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::join_all;
use raftkv_client::{Client, Error};
use raftkv_diagnosis::Verdict;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

/// How long to wait for an endpoint if a member does not respond to its peers either.
pub const SILENCE_MAX: Duration = Duration::from_secs(2);

/// An endpoint's response, and its verdict. The verdict waits for other members, so it may fail
/// even if the request succeeds.
type Response<T> = (T, Result<Verdict, Error>);

/// Returns the response to `ask` and the verdict for each endpoint. `ask` must not wait for other
/// members. If `has_set_timeout` is true, the user has chosen a timeout, and the wait never ends
/// early.
pub async fn ask_all<T>(
    client: &Client,
    has_set_timeout: bool,
    ask: impl AsyncFn(usize) -> Result<T, Error>,
) -> Vec<Result<Response<T>, Error>> {
    let deadline = Instant::now() + SILENCE_MAX;
    let unanswered_endpoints = AtomicUsize::new(client.endpoints().len());
    let silent_members = AtomicUsize::new(0);
    let explained = CancellationToken::new();
    let compare_counts = || {
        if unanswered_endpoints.load(Relaxed) <= silent_members.load(Relaxed) {
            explained.cancel();
        }
    };
    let give_up = async || tokio::join!(explained.cancelled(), sleep_until(deadline));
    let response = async |index| {
        let response = tokio::select! {
            biased;
            response = ask(index) => response,
            _ = give_up(), if !has_set_timeout => {
                Err(Error::NotApplied(format!("no response within {SILENCE_MAX:?}; to wait longer, set --timeout").into()))
            }
        };
        if response.is_ok() {
            unanswered_endpoints.fetch_sub(1, Relaxed);
            compare_counts();
        }
        response
    };
    let verdict = async |index| {
        let verdict = client.verdict_at(index).await;
        if let Ok(verdict) = &verdict {
            silent_members.fetch_max(verdict.members.iter().filter(|member| member.role.is_none()).count(), Relaxed);
            compare_counts();
        }
        Ok(verdict)
    };
    let both = async |index| tokio::try_join!(response(index), verdict(index));
    join_all((0..client.endpoints().len()).map(both)).await
}
