//! Reads the keys that `raftkv revert` restores.

use raftkv_client::{Client, Error, Range};
use raftkv_store::Moment;

use crate::error::{CopyError, Result};
use crate::source::saved::SavedSource;
use crate::source::{Contents, MomentArg, Source};

/// Reads the keys at the target moment. If an interrupted revert has pushed that revision out of the
/// history, they come from its file.
pub async fn read_keys(client: &Client, source: &Source, to: Option<&MomentArg>, ranges: &[Range]) -> Result<Contents> {
    let read = source.read(client, to, ranges).await;
    if let Err(CopyError::Client(Error::Compacted(_))) = read
        && let Some(&MomentArg { moment: Moment::Revision(revision), .. }) = to
        && let Some(entries) =
            SavedSource::locate(client, "revert", revision, ranges, source.access.observer).await?.load()?
    {
        return Ok(Contents::whole(entries, revision));
    }
    read
}

/// Returns the ranges that have no keys in the source or in the cluster, and so are probably typos.
pub async fn empty_ranges(client: &Client, source: &Contents, ranges: &[Range]) -> Result<Vec<Range>> {
    let mut empty = Vec::new();
    for range in ranges {
        let is_in_source = source.entries.iter().any(|entry| range.contains(&entry.key));
        if !is_in_source && client.count(range).await? == 0 {
            empty.push(range.clone());
        }
    }
    Ok(empty)
}
