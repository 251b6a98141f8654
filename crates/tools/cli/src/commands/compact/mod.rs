//! `raftkv compact`.
//!
//! This file discards the history. `erase` has the steps of `--erase` that involve each member.

mod erase;

use std::time::Duration;

use clap::Args;
use raftkv_client::{Client, Condition, Error, Range};
use raftkv_copy::source::MomentArg;
use raftkv_store::moment;
use serde_json::json;

use self::erase::Erasure;
use super::{ClientCommand, CommandError, Printer, Result};

const EXAMPLES: &str = "\
This frees the space of replaced and deleted values. Older revisions can then be read or reverted only from backups.

With --erase, the command first checks that all members respond and have no copy of older data, and otherwise changes
nothing. It may take a minute, and exits with 1 if anything may remain in the members' own files. Backups and
copies that you have made keep the data.

Examples:
  Discard the history before a revision:
    raftkv compact 4711
  Discard the whole history:
    raftkv compact 0s
  Also erase the deleted keys and values from the files of all members, which frees their disk space:
    raftkv compact 0s --erase";

/// The key that an erasure writes if it needs a new revision. The key has a TTL, so that an
/// interrupted command leaves nothing behind.
const MARKER_KEY: &str = "_raftkv/erase";
const MARKER_TTL: Duration = Duration::from_secs(1);

/// The maximum number of attempts to compact at the oldest revision of the history. That revision
/// keeps advancing while the history is at its size limit.
const ATTEMPTS_MAX: usize = 10;

/// Discard the history before a revision or a time
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Compact {
    /// A revision, an RFC 3339 time, or a duration ago such as 10m. 0s is the current revision
    #[arg(value_parser = MomentArg::parse)]
    moment: MomentArg,
    /// Also erase the discarded keys and values from the files of all members, but not from backups
    #[arg(long)]
    erase: bool,
}

impl ClientCommand for Compact {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let revision = revision_at(client, &self.moment).await;
        let revision =
            revision.map_err(|error| CommandError::advise_if_forbidden(error, "; compacting needs the role root"))?;
        if !self.erase {
            return print(compact(client, revision).await?, out);
        }

        let mut erasure = Erasure::check(client).await?;
        let mut compacted = compact(client, revision).await?;
        if let Err(error) = discard_names(client, revision, &mut compacted).await {
            // Continue anyway. The values can still be erased, and the cluster may need the disk
            // space that they occupy.
            erasure.failures.push(format!("the names of deleted keys remain: {error}"));
        }
        if !moment::is_now(&self.moment.text) {
            erasure.caveats += "; later deletions are not erased";
        }
        print(compacted, out)?;
        erasure.run(client, &moment::describe(revision.map_or(self.moment.moment, moment::Moment::Revision))).await
    }
}

/// Returns the revision of a moment, or `None` if the history begins later.
async fn revision_at(client: &Client, moment: &MomentArg) -> Result<Option<u64>> {
    // Any read returns the revision of the moment, so the key is arbitrary.
    let keys_only = true;
    let limit = 1;
    let page = client.list(&Range::Key(vec![0]), keys_only, Some(&moment.text), limit, None).await;
    Ok(unless_compacted(page)?.map(|page| page.revision))
}

/// Discards the history before a revision. Returns that revision, unless there was nothing to do.
async fn compact(client: &Client, revision: Option<u64>) -> Result<Option<u64>> {
    let Some(revision) = revision else { return Ok(None) };
    Ok(unless_compacted(client.compact(revision).await)?.map(|()| revision))
}

/// Discards the names of deleted keys that remain in the store after a compaction at `revision`.
/// This may need another compaction, whose revision is then stored in `compacted`.
pub(super) async fn discard_names(client: &Client, revision: Option<u64>, compacted: &mut Option<u64>) -> Result<()> {
    // A compaction keeps the changes of its own revision, because a watcher may start at that
    // revision. So if the revision deleted a key, compact at the next revision.
    if let Some(revision) = revision
        && unless_compacted(client.has_deletion(revision).await)? == Some(true)
    {
        let is_last = async || Ok::<_, Error>(client.status().await?.revision <= revision);
        // The next erasure would have to wait for a stored result of this write.
        let write_marker = client.put(MARKER_KEY, "").when(Condition::Absent).ttl(MARKER_TTL).without_idempotency_key();
        // The next revision may not exist yet, so write the marker key to create it. That write may
        // fail because a concurrent erasure has just written the marker.
        if is_last().await?
            && let Err(error) = write_marker.await
            && is_last().await?
        {
            let why = format!("erasing them requires a later write, but writing {MARKER_KEY} failed: {error}");
            return Err(CommandError::Failed(why));
        }
        *compacted = compact(client, Some(revision + 1)).await?.or(*compacted);
    }

    // When the history exceeds its size limit, the store drops the oldest changes, but keeps the
    // names of their deleted keys in a summary. Only a compaction at a revision that is still in
    // the history clears that summary.
    let mut cleared = *compacted;
    for _ in 0..ATTEMPTS_MAX {
        let oldest = Some(client.status().await?.compacted);
        if oldest == cleared {
            return Ok(());
        }
        *compacted = compact(client, oldest).await?.or(*compacted);
        cleared = oldest;
    }
    Err(CommandError::failed("the history no longer reaches back to that moment; choose a later one, such as 0s"))
}

/// Turns the error about a revision before the history into `None`.
fn unless_compacted<T>(result: Result<T, Error>) -> Result<Option<T>> {
    match result {
        Err(Error::Compacted(_)) => Ok(None),
        result => Ok(Some(result?)),
    }
}

fn print(compacted: Option<u64>, out: &mut Printer) -> Result<()> {
    let text = match compacted {
        Some(revision) => format!("compacted to revision {revision}"),
        None => "nothing to compact: there is no earlier history".to_owned(),
    };
    out.result(&json!({ "revision": compacted }), &text)?;
    out.flush()
}
