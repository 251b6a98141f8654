//! Reads the keys for `raftkv export`, and writes the directory of `export --files`.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{fs, io};

use raftkv_client::{Client, ListEntry, Range};
use tokio_util::sync::CancellationToken;

use crate::error::{CopyError, Result, suggest_backups};
use crate::files::adopt::is_ignored;
use crate::files::mirror::{Counts, Mirror, Origin, Outcome, Snapshot};
use crate::files::mode::Mode;
use crate::files::{self, Keys, Value};
use crate::observer::Observer;
use crate::source::{self, MomentArg, Source};

/// Visits the keys of one revision page by page. Returns the ranges that they cover completely.
pub async fn visit_pages(
    client: &Client,
    source: &Source,
    at: Option<&MomentArg>,
    ranges: &[Range],
    mut visit: impl FnMut(Vec<ListEntry>) -> io::Result<()>,
) -> Result<Vec<Range>> {
    if source.from.is_some() {
        let contents = source.read(client, at, ranges).await?.reject_incomplete()?;
        visit(contents.entries)?;
        return Ok(intersect(ranges, contents.scope.ranges()));
    }
    match source::list(client, at, ranges, |page| visit(page).map_err(CopyError::Output)).await {
        Ok(_) => Ok(ranges.to_vec()),
        Err(CopyError::Client(error)) => Err(suggest_backups(error).into()),
        Err(error) => Err(error),
    }
}

/// Reads all keys of one prefix, as the files for a `directory` that is new or empty.
pub async fn read_snapshot(
    client: &Client,
    source: &Source,
    at: Option<&MomentArg>,
    ranges: &[Range],
    directory: &Path,
) -> Result<Snapshot> {
    let prefix = files::prefix(ranges)?;
    let name = directory.display();
    let has_content = |entries: fs::ReadDir| entries.flatten().any(|entry| !is_ignored(entry.file_name().as_bytes()));
    if fs::read_dir(directory).is_ok_and(has_content) {
        return Err(CopyError::File(format!("{name} exists; choose a new or empty directory")));
    }
    let source = source.read(client, at, ranges).await?.reject_incomplete()?;
    // An import of the directory with --delete would delete the keys that the source lacks.
    if !source.scope.ranges().iter().any(|covered| includes(covered, &ranges[0])) {
        return Err(CopyError::failed("the source does not cover the whole prefix; select a longer one"));
    }

    let mut keys = Keys::new();
    for ListEntry { key, value, create_revision, .. } in source.entries {
        keys.insert(key[prefix.len()..].to_vec(), Value { bytes: value.into(), create_revision });
    }
    let origin = Origin { prefix: prefix.to_vec(), ..Origin::default() };
    Ok(Snapshot { origin, revision: source.revision, keys })
}

/// Fills a directory. If it fails or is stopped, it deletes the unfinished files.
pub fn write_directory(
    directory: &Path,
    snapshot: &Snapshot,
    mode: Mode,
    stop: &CancellationToken,
    observer: Observer,
) -> Result<Counts, files::Error> {
    let mut mirror = Mirror::open(directory, mode)?;
    let outcome = mirror.apply(snapshot, stop);
    mirror.report_notices(observer);
    let committed = mirror.commit().or_else(|error| mirror.roll_back().and(Err(error)));
    let removed = mirror.remove_state();
    let counts = match outcome? {
        Outcome::Applied { counts, .. } => counts,
        Outcome::EmptyOtherOrigin => Counts { files: 0, skipped: snapshot.keys.len() },
    };
    committed.and(removed)?;
    Ok(counts)
}

/// Returns the keys and the prefixes that both lists cover.
fn intersect(ones: &[Range], others: &[Range]) -> Vec<Range> {
    let mut common = Vec::new();
    for one in ones {
        for other in others {
            if includes(other, one) {
                common.push(one.clone());
            } else if includes(one, other) {
                common.push(other.clone());
            }
        }
    }
    common
}

/// Returns whether `outer` has all keys of `inner`. An export selects only keys and prefixes.
fn includes(outer: &Range, inner: &Range) -> bool {
    match inner {
        Range::Key(key) => outer.contains(key),
        Range::Prefix(prefix) => matches!(outer, Range::Prefix(_)) && outer.contains(prefix),
        Range::Between { .. } => false,
    }
}
