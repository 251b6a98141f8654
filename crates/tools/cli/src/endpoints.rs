//! Asks all endpoints at once, without a long wait for a frozen member.
//!
//! A silent endpoint may be frozen, or only distant. The verdicts of the other endpoints tell the
//! two apart: if all members have reported there, the endpoint gets the whole timeout.

use std::time::Duration;

use futures_util::future::join_all;
use raftkv_client::{Client, Error};
use raftkv_store::verdict::Verdict;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

/// How long an endpoint may stay silent while a member is silent to its peers, too.
pub const SILENCE_MAX: Duration = Duration::from_secs(2);

/// Returns the response to `ask` and the verdict for each endpoint. `ask` must not wait for other
/// members. If the user `has_set_timeout`, each endpoint gets all of that time.
pub async fn ask_all<T>(
    client: &Client,
    has_set_timeout: bool,
    ask: impl AsyncFn(usize) -> Result<T, Error>,
) -> Vec<Result<(T, Verdict), Error>> {
    let deadline = Instant::now() + SILENCE_MAX;
    let member_is_silent = CancellationToken::new();
    let give_up = async || tokio::join!(member_is_silent.cancelled(), sleep_until(deadline));
    let response = async |index| {
        tokio::select! {
            biased;
            response = ask(index) => response,
            _ = give_up(), if !has_set_timeout => {
                Err(Error::NotApplied(format!("no response within {SILENCE_MAX:?}; to wait longer, set --timeout").into()))
            }
        }
    };
    let verdict = async |index| {
        let verdict = client.verdict_at(index).await?;
        if verdict.members.iter().any(|member| member.role.is_none()) {
            member_is_silent.cancel();
        }
        Ok(verdict)
    };
    let both = async |index| tokio::try_join!(response(index), verdict(index));
    join_all((0..client.endpoints().len()).map(both)).await
}
