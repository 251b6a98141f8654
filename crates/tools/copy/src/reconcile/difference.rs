//! Compares the keys of a source, such as an export or a backup, with those of the cluster.

use std::borrow::Cow;

use raftkv_client::{Client, Error, ListEntry, Range};
use raftkv_store::undo::Difference;

use crate::observer::Observer;
use crate::source::{self, Contents};

/// The cluster at one revision, compared with a source.
pub struct Comparison<'s> {
    /// In key order.
    pub differences: Vec<Difference<'s>>,
    /// The keys that have their wanted value, each with the revision of its last write.
    pub equal: Vec<(&'s [u8], u64)>,
    pub revision: u64,
}

pub async fn compare<'s>(
    client: &Client,
    ranges: &[Range],
    source: &'s Contents,
    observer: Observer,
) -> Result<Comparison<'s>, Error> {
    let mut wanted = source.entries.iter().peekable();
    let mut differences = Vec::new();
    let mut equal = Vec::new();
    let missing = |entry| Difference { wanted: Some(entry), found: None };
    let mut progress = observer.start_reading();
    let compare_page = |page: Vec<ListEntry>| {
        progress.add(page.len());
        for found in page {
            while let Some(entry) = wanted.next_if(|entry| entry.key < found.key) {
                differences.push(missing(entry));
            }
            let same_key = wanted.next_if(|entry| entry.key == found.key);
            if let Some(entry) = same_key.filter(|entry| is_equal(source, entry, &found)) {
                equal.push((&entry.key[..], found.mod_revision));
            } else {
                differences.push(Difference { wanted: same_key, found: Some(Cow::Owned(found)) });
            }
        }
        Ok::<_, Error>(())
    };
    let revision = source::list(client, None, ranges, compare_page).await?;
    differences.extend(wanted.map(missing));
    Ok(Comparison { differences, equal, revision })
}

/// Returns whether a key has the wanted value, and expires if and only if it should. Lease IDs and
/// deadlines are not compared, because they cannot be copied.
fn is_equal(source: &Contents, wanted: &ListEntry, found: &ListEntry) -> bool {
    let should_expire = wanted.lease != 0 || source.ttls.contains_key(&wanted.key);
    wanted.value == found.value && should_expire == (found.lease != 0)
}
