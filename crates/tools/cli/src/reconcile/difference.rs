//! Compares the keys of a source, such as an export or a backup, with those of the cluster.

use std::borrow::Cow;

use raftkv_client::{Client, Error, ListEntry, Range};
use raftkv_store::undo::Difference;

use crate::source::{self, Contents};

/// Returns the differences in key order, and the cluster's revision.
pub async fn compare<'s>(
    client: &Client,
    ranges: &[Range],
    source: &'s Contents,
) -> Result<(Vec<Difference<'s>>, u64), Error> {
    let mut wanted = source.entries.iter().peekable();
    let mut differences = Vec::new();
    let missing = |entry| Difference { wanted: Some(entry), found: None };
    let progress = source::read_progress();
    let compare_page = |page: Vec<ListEntry>| {
        progress.inc(page.len() as u64);
        for found in page {
            while let Some(entry) = wanted.next_if(|entry| entry.key < found.key) {
                differences.push(missing(entry));
            }
            let same_key = wanted.next_if(|entry| entry.key == found.key);
            if !same_key.is_some_and(|entry| is_equal(source, entry, &found)) {
                differences.push(Difference { wanted: same_key, found: Some(Cow::Owned(found)) });
            }
        }
        Ok::<_, Error>(())
    };
    let revision = source::list(client, None, ranges, compare_page).await?;
    differences.extend(wanted.map(missing));
    Ok((differences, revision))
}

/// Returns whether a key has the wanted value, and expires if and only if it should. Lease IDs and
/// deadlines are not compared, because they cannot be copied.
fn is_equal(source: &Contents, wanted: &ListEntry, found: &ListEntry) -> bool {
    let should_expire = wanted.lease != 0 || source.ttls.contains_key(&wanted.key);
    wanted.value == found.value && should_expire == (found.lease != 0)
}
