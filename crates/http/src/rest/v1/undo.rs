//! `POST /v1/undo`: takes back the changes of one revision.

use std::collections::BTreeSet;

use async_stream::stream;
use bytes::Bytes;
use futures_util::Stream;
use raftkv_base::text::decode_body;
use raftkv_front_end::http::body;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::response::{ResponseBody, StreamAborted};
use raftkv_json_types::{ErrorCode, StatedOutcome, UndoBody, UndoLine};
use raftkv_memory_budget::Charge;
use raftkv_store::undo::{Leased, Policy, Reason};
use raftkv_store::{Error, KeyRange, Repeat, RunningUndo, Undo, UndoError};

use super::{ApiRequest, HandlerResult, Success, fields, list};
use crate::rest::body_rule::BodyRule;

const BODY_BYTES_MAX: usize = 1 << 20;
/// A set of short keys takes this many times the size of its JSON.
const BODY_EXPANSION: usize = 8;

/// Ignores the idempotency key, because a repeated undo writes no key twice.
pub async fn post(request: &mut ApiRequest<'_>) -> HandlerResult {
    let (excluded, charge) = read_exclusions(request).await?;
    let parameters = &mut request.parameters;
    let revision = parameters.number("revision")?;
    let keys = parameters.range()?.unwrap_or(KeyRange::ALL);
    let is_dry_run = parameters.flag("dry_run")?;
    let lists_skipped = parameters.flag("list_skipped")?;
    let excludes_changed = parameters.flag("exclude_changed")?;
    let leased = match (parameters.flag("include_leased")?, parameters.flag("exclude_leased")?) {
        (false, false) => Leased::Refuse,
        (true, false) => Leased::Include,
        (false, true) => Leased::Exclude,
        (true, true) => return Err(ApiError::bad_request("use either include_leased= or exclude_leased=")),
    };
    let Some(revision @ 1..) = revision else {
        return Err(ApiError::bad_request("revision= must be the revision to undo, as /v1/history shows it"));
    };

    let undo = Undo { revision, keys, excluded, policy: Policy { leased, excludes_changed }, lists_skipped };
    let service = &request.api.service;
    let result = if is_dry_run {
        request.kv.preview_undo(&undo).await
    } else {
        let running = request.kv.start_undo(undo).await.map_err(|error| explain(error, revision))?;
        // Many undos can wait for their turn, but only one runs.
        drop(charge);
        if request.headers.accepts("ndjson") {
            let body = ResponseBody::stream(lines(running, revision));
            return Ok(Success::stream(service.position(), list::LINES, body));
        }
        running.result().await
    };
    let result = result.map_err(|error| explain(error, revision))?;
    Success::large_json(service.position(), &result, request.client)
}

/// Returns the keys that the body excludes, and the charge for their memory. Any other field is an
/// error unless the URL has it too, because `dry_run` in the body would have no effect.
async fn read_exclusions(request: &mut ApiRequest<'_>) -> Result<(BTreeSet<Vec<u8>>, Charge), ApiError> {
    let too_large = || ApiError::too_large("the body is larger than 1 MiB; exclude fewer keys, or use prefix=");
    let mut body = body::read(request.client, request.body, BODY_BYTES_MAX, too_large).await?;
    body.charge
        .grow(BODY_EXPANSION * body.bytes.len())
        .await
        .map_err(|over| ApiError::write_failed(Error::from(over)))?;
    let error = match serde_json::from_slice::<UndoBody>(&decode_body(&body.bytes)) {
        Ok(UndoBody { exclude }) => {
            return Ok((exclude.into_iter().map(|excluded| excluded.key).collect(), body.charge));
        }
        Err(error) => error,
    };
    if BodyRule::Unused.is_harmless(request, &body.bytes) {
        return Ok((BTreeSet::new(), body.charge));
    }
    let advice =
        r#"; put parameters into the URL's query, and only exclusions into the body: {"exclude":[{"key":"a"}]}"#;
    Err(ApiError::bad_request(format!("the body is invalid: {error}")).not_applied().advise(advice))
}

/// Returns a line for each step of the undo, and a last one with its outcome.
fn lines(mut running: RunningUndo, revision: u64) -> impl Stream<Item = Result<Bytes, StreamAborted>> {
    stream! {
        running.progress.mark_changed();
        while running.progress.changed().await.is_ok() {
            let progress = *running.progress.borrow_and_update();
            yield Ok(fields::line(&UndoLine::Progress(progress)).into());
        }
        let last = match running.result().await {
            Ok(result) => UndoLine::Result(result),
            Err(error) => {
                let problem = explain(error, revision).problem(true, false);
                UndoLine::Error(serde_json::from_str(&problem).expect("it was encoded from a problem"))
            }
        };
        yield Ok(fields::line(&last).into());
    }
}

fn explain(error: UndoError, revision: u64) -> ApiError {
    let rejected = |code, advice: &str| ApiError::new(code, error.to_string()).not_applied().advise(advice);
    let mut explained = match &error {
        UndoError::NoKeys => rejected(ErrorCode::NotFound, "; see /v1/history"),
        UndoError::Blocked(blocked) => {
            let advice = String::from_iter(blocked.keys().map(|reason| match reason {
                Reason::Changed => "; exclude_changed=true leaves out the changed keys",
                Reason::Leased | Reason::LeaseEnded => "; exclude_leased=true leaves out the keys with a lease",
                Reason::Unknown | Reason::TooLarge | Reason::Forbidden => "",
            }));
            rejected(ErrorCode::UndoBlocked, &format!("{advice}; dry_run=true names the keys"))
        }
        UndoError::HistoryTooSmall => {
            let advice = format!("; run `raftkv undo {revision}`, which saves the revision to a file first");
            rejected(ErrorCode::HistoryTooSmall, &advice)
        }
        UndoError::UnusedExclusion(_) => rejected(ErrorCode::InvalidRequest, "; dry_run=true names the keys"),
        UndoError::Conflict => rejected(ErrorCode::Conflict, "; exclude_changed=true leaves out such keys"),
        UndoError::Store(failed) if failed.error == Error::Unknown => {
            ApiError::new(ErrorCode::OutcomeUnknown, failed.error.reason())
                .stating(StatedOutcome::Unknown)
                .advise(&repeat_advice(Repeat::Possible, revision))
        }
        UndoError::Store(failed) => failed.clone().into(),
        UndoError::Incomplete { repeat, .. } => ApiError::new(ErrorCode::UndoIncomplete, error.to_string())
            .with_outcome(StatedOutcome::Unknown)
            .advise(&repeat_advice(*repeat, revision)),
    };
    explained.is_repeatable = Some(!matches!(error, UndoError::Incomplete { repeat: Repeat::Impossible, .. }));
    explained
}

/// Says how to finish an undo. A member that is cut off may not know of a compaction, so the advice
/// always names the backups.
fn repeat_advice(repeat: Repeat, revision: u64) -> String {
    let first = match repeat {
        Repeat::Possible => "Repeat the undo to finish it. If the history no longer has the revision,",
        Repeat::ExcludingChanged => {
            "Repeat the undo to finish it, and exclude the changed keys. If the history no longer has the revision,"
        }
        Repeat::Impossible => "A repeat cannot work, because the history no longer has the revision;",
    };
    format!(". {first} finish it from the backups with `raftkv undo {revision} --from LOCATION`")
}

#[cfg(test)]
mod tests {
    use raftkv_json_types::Problem;

    use super::*;

    #[test]
    fn retryable_ignores_the_idempotency_key() {
        for (repeat, is_retryable) in [(Repeat::Possible, true), (Repeat::Impossible, false)] {
            let error = explain(UndoError::Incomplete { written: 2000, cause: Error::Unknown, repeat }, 7);
            for has_key in [false, true] {
                let problem: Problem = serde_json::from_str(&error.problem(true, has_key)).unwrap();
                assert_eq!(problem.retryable, is_retryable, "{problem:?}");
            }
        }
    }
}
