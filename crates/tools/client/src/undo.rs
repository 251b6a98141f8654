//! Takes back the changes of one revision.

use http_body_util::BodyExt;
use hyper::Method;
use hyper::header::ACCEPT;
use raftkv_json_types::{ExcludedKey, Problem, Range, UndoBody, UndoLine, UndoProgress, UndoResult};
use tokio::time::sleep;

use crate::error::{Error, Reason};
use crate::http::Client;
use crate::request::ClientRequest;

/// Which changes an undo takes back.
#[derive(Debug, Clone)]
pub struct Undo {
    /// The revision that has made the changes.
    pub revision: u64,
    /// The changes of other keys stay.
    pub range: Range,
    /// The changes of these keys stay, too. The revision must have changed each of them.
    pub exclude: Vec<Vec<u8>>,
    /// Whether to leave out the keys that have changed again since the revision.
    pub exclude_changed: bool,
    /// Whether to leave out the keys with a lease or a TTL.
    pub exclude_leased: bool,
    /// Whether to undo the keys with a lease or a TTL. This can break locks.
    pub include_leased: bool,
}

impl Undo {
    fn request(&self) -> ClientRequest {
        let flag = |is_set: bool| is_set.then_some("true");
        let exclude = self.exclude.iter().map(|key| ExcludedKey { key: key.clone() }).collect();
        ClientRequest::new(Method::POST, "/v1/undo")
            .parameter("revision", &self.revision.to_string())
            .range(&self.range)
            .parameter("list_skipped", "true")
            .optional("exclude_changed", flag(self.exclude_changed))
            .optional("exclude_leased", flag(self.exclude_leased))
            .optional("include_leased", flag(self.include_leased))
            .json(&UndoBody { exclude })
    }
}

impl Client {
    /// Returns what [`Client::undo`] would do, and which keys block it.
    ///
    /// # Errors
    ///
    /// As for [`Client::undo`], except that blocked keys are part of the result.
    pub async fn preview_undo(&self, undo: &Undo) -> Result<UndoResult, Error> {
        let request = undo.request().parameter("dry_run", "true").reads();
        tokio::select! {
            biased;
            response = self.send_long(request) => response?.json(),
            error = self.until_down(|| self.liveness.current()) => Err(error),
        }
    }

    /// Undoes a revision at the member that responded last, and reports the progress. The result
    /// names every key that was not written.
    ///
    /// The request is sent only once. It has no timeout while the member responds, and the member
    /// finishes the undo even if the client leaves.
    ///
    /// # Errors
    ///
    /// - [`Error::Rejected`] if a key cannot be undone (code `undo_blocked` or `conflict`), if the
    ///   history lacks the room (`history_too_small`), or if the member runs version 0.8.
    /// - [`Error::NotFound`] if the revision has changed none of the keys.
    /// - [`Error::Compacted`] if the history no longer has the revision.
    /// - [`Error::Unknown`] if the undo may be incomplete.
    pub async fn undo(&self, undo: &Undo, mut on_progress: impl FnMut(UndoProgress)) -> Result<UndoResult, Error> {
        let request = undo.request().header(ACCEPT, "application/x-ndjson").without_idempotency_key();
        let member = self.liveness.current();
        let lost = |why: &str| request.lost(Reason::at(&self.endpoints()[member], why));
        let follow = async {
            let (_, mut body) = self.open(member, &request).await?;
            let mut line = Vec::new();
            while let Some(frame) = body.frame().await {
                let Ok(data) = frame.map_err(|error| lost(&error.to_string()))?.into_data() else { continue };
                for piece in data.split_inclusive(|byte| *byte == b'\n') {
                    line.extend_from_slice(piece);
                    if !line.ends_with(b"\n") {
                        continue;
                    }
                    match serde_json::from_slice(&line).map_err(|error| Error::unexpected(&error.to_string()))? {
                        UndoLine::Progress(progress) => on_progress(progress),
                        UndoLine::Result(result) => return Ok(result),
                        UndoLine::Error(problem) => return Err(stopped(problem)),
                    }
                    line.clear();
                }
            }
            Err(lost("the response has ended early"))
        };
        tokio::select! {
            biased;
            result = follow => result,
            _ = self.until_down(|| member) => Err(lost("the member no longer responds")),
        }
    }

    /// Returns an error once a member no longer responds within the request timeout.
    ///
    /// The loss of a race is not enough, because an undo cannot move, and a slow member finishes it.
    async fn until_down(&self, member: impl Fn() -> usize) -> Error {
        loop {
            sleep(self.current_timeout()).await;
            // Any response will do, because a proxy may hide this path.
            if let Err(error @ Error::NotApplied(_)) =
                self.send_to(member(), ClientRequest::new(Method::GET, "/livez")).await
            {
                return error;
            }
        }
    }
}

/// Converts the last line of an undo that has passed its checks.
fn stopped(Problem { code, detail, outcome, status, .. }: Problem) -> Error {
    let reason = Reason::new(detail, Some(&code));
    match (outcome.as_deref(), status) {
        (Some("not_applied"), ..500) => Error::Rejected(reason),
        (Some("not_applied"), _) => Error::NotApplied(reason),
        _ => Error::Unknown(reason),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After `NotApplied`, `raftkv undo` would write the keys itself.
    #[test]
    fn incomplete_undo_has_an_unknown_outcome() {
        let line = r#"{"code": "undo_incomplete", "detail": "", "outcome": "unknown", "retryable": true,
                       "status": 503, "title": "", "type": ""}"#;
        assert!(matches!(stopped(serde_json::from_str(line).unwrap()), Error::Unknown(_)));
    }
}
