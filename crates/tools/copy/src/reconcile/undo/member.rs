//! Lets a member run an undo, through `POST /v1/undo`.

use raftkv_client::{Client, Error, Undo, UndoProgress, UndoResult};
use raftkv_store::undo::{ALREADY_UNDONE, Decision, REQUESTED};

use super::UndoOptions;
use super::plan::Decisions;
use crate::error::{CopyError, Result};
use crate::observer::Observer;
use crate::source::revision::Revision;

/// Returns what the member would do, or `None` if it refuses.
pub async fn preview(client: &Client, revision: &Revision, options: &UndoOptions) -> Result<Option<Decisions>> {
    read_outcome(revision, client.preview_undo(&request(revision, options)).await)
}

/// Returns what the member has done, or `None` if it has refused and written nothing.
pub async fn write(
    client: &Client,
    revision: &Revision,
    options: &UndoOptions,
    observer: Observer,
) -> Result<Option<Decisions>> {
    let mut progress = observer.start_writing(0);
    let show = |UndoProgress { done, total }| progress.set(done, total);
    match client.undo(&request(revision, options), show).await {
        // Without a code, the error is not the member's, and so lacks its advice.
        Err(ref error @ Error::Unknown(ref why)) if error.code().is_none() => {
            let advice = "The undo may be incomplete, or still running. Run the command again. If the history no \
                          longer has the revision, add --from with the URL of the backups";
            Err(Error::Unknown(format!("{}. {advice}", why.without_outcome()).into()).into())
        }
        outcome => read_outcome(revision, outcome),
    }
}

fn request(revision: &Revision, options: &UndoOptions) -> Undo {
    let excluded = revision.keys.iter().filter(|changed| changed.is_excluded);
    Undo {
        revision: revision.number,
        range: revision.range.clone(),
        exclude: excluded.map(|changed| changed.key().to_vec()).collect(),
        exclude_changed: options.exclude_changed,
        exclude_leased: options.common.exclude_leased,
        include_leased: options.common.include_leased,
    }
}

fn read_outcome(revision: &Revision, outcome: Result<UndoResult, Error>) -> Result<Option<Decisions>> {
    let result = match outcome {
        Ok(result) => result,
        // For example, the history is too small or has just been compacted, or the member is too
        // old. The command then checks the keys itself, and so also names any obstacle.
        Err(Error::Rejected(_) | Error::NotApplied(_) | Error::Compacted(_)) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let mut keys = vec![Decision::Pending; revision.keys.len()];
    for named in &result.keys {
        let Some(name) = named.reason.as_deref() else { continue };
        let unexpected = || CopyError::Client(Error::Unknown(format!("unexpected reason {name:?} for a key").into()));
        keys[revision.position(&named.key).ok_or_else(unexpected)?] = match name {
            REQUESTED => Decision::Ignored,
            ALREADY_UNDONE => Decision::AlreadyUndone,
            _ if result.blocked.contains_key(name) => Decision::Blocked(name.parse().map_err(|_| unexpected())?),
            _ => Decision::Excluded(name.parse().map_err(|_| unexpected())?),
        };
    }
    Ok(Some(Decisions { keys, is_atomic: result.atomic, revision: result.revision }))
}

#[cfg(test)]
mod tests {
    use raftkv_client::Range;

    use super::*;

    /// After a refusal, the command writes the keys itself. But this undo may still be running.
    #[test]
    fn unknown_outcome_is_no_refusal() {
        let revision = Revision { number: 2, range: Range::Prefix(Vec::new()), keys: Vec::new(), read_until: 2 };
        assert!(read_outcome(&revision, Err(Error::Unknown("the undo has stopped".into()))).is_err());
    }
}
