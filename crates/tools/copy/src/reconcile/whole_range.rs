//! The further steps of `import --files`, which has the guarantee
//! [`WholeRange`](super::Guarantee::WholeRange).

use raftkv_base::counted;
use raftkv_base::message::{escape_line, flag_with_value};
use raftkv_store::undo::Difference;

use super::hints::Selection;
use super::report::Report;
use super::transactions::last_change;
use super::{Differences, NEEDS_DELETE, Reconcile};
use crate::error::{CopyError, Result};
use crate::observer::Observer;

/// The most keys that the store reads for one transaction.
const SCANNED_KEYS_MAX: usize = 100_000;

impl Reconcile<'_> {
    /// Fails if `writes` would delete the keys of an empty directory. Git leaves one in the place of
    /// a submodule that is not checked out.
    pub(super) fn check_empty_directories(&self, writes: &[Difference<'_>]) -> Result<()> {
        for prefix in &self.source.tree.empty_directories {
            let first = writes.partition_point(|write| write.key() < prefix.as_slice());
            if writes.get(first).is_some_and(|write| write.key().starts_with(prefix)) {
                return refuse(&format!(
                    "the directory for {} is empty. If it is a Git submodule, check it out. To delete its keys, remove \
                     the directory",
                    escape_line(prefix)
                ));
            }
        }
        Ok(())
    }

    /// Fails unless the writes can make the whole range equal to the source.
    pub(super) fn check_whole_range(
        &self,
        report: &mut dyn Report,
        found: &Differences<'_>,
        is_atomic: bool,
    ) -> Result<()> {
        // The transaction checks each key of the prefix, and visits a changed key twice more.
        let Differences { writes, equal, leased, extra, excluded, .. } = found;
        let unchanged = equal.len() + leased.len() + extra.len() + excluded.len();
        let keys = unchanged + writes.iter().filter(|write| write.found.is_some()).count();
        if is_atomic && !writes.is_empty() && keys + 2 * writes.len() > SCANNED_KEYS_MAX {
            return refuse(&format!(
                "the prefix has {keys} keys, and a push can check only about {SCANNED_KEYS_MAX} for concurrent \
                 changes. Divide the tree among several prefixes"
            ));
        }
        // A dry run reports the skipped keys after its summary.
        if self.options.dry_run {
            return Ok(());
        }
        if !leased.is_empty() && !self.options.exclude_leased {
            return refuse(&format!(
                "the push would skip {} with a lease or a TTL. Add --exclude-leased to accept that, or \
                 --include-leased to change them",
                counted(leased.len(), "key")
            ));
        }
        if !extra.is_empty() {
            report.skipped(extra, NEEDS_DELETE)?;
            return refuse(&format!(
                "the prefix has {} without a file; add --delete to delete them, or keep them with --exclude",
                counted(extra.len(), "key")
            ));
        }
        Ok(())
    }

    /// Returns the revision of the last change in the range. Its watchers report that revision, and
    /// never the later ones of other keys, so a script must not wait for those.
    pub(super) async fn range_revision(&self, found: &Differences<'_>) -> Result<u64> {
        let changed = last_change(self.client, &self.ranges[0], found.revision).await?;
        let newest_key = found.equal.iter().map(|(_, revision)| *revision).max();
        Ok(changed.or(newest_key).unwrap_or(found.revision))
    }
}

fn refuse(why: &str) -> Result<()> {
    Err(CopyError::Failed(format!("nothing was written, because {why}")))
}

/// Suggests the command that takes a push back. `revision` is that of an atomic push.
pub fn suggest_undo(
    prefix: &[u8],
    revision: Option<u64>,
    reversible_to: Option<u64>,
    flags: &[String],
    observer: Observer,
) {
    let prefix = &*String::from_utf8_lossy(prefix);
    match (revision, reversible_to) {
        (Some(revision), _) => {
            // Without the prefix, `undo` needs the permission to read all keys.
            let undo = format!("raftkv undo {revision} {}", flag_with_value("--prefix", prefix));
            let undo = [&[undo], flags].concat().join(" ");
            observer.warn(format_args!("wrote revision {revision}; to take it back, run `{undo}`"));
        }
        (None, Some(before)) => {
            let revert = Selection::prefix(prefix).revert(before, flags);
            observer.warn(format_args!("wrote several revisions; to take them back, run `{revert}`"));
        }
        (None, None) => {}
    }
}
