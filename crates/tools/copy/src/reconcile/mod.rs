//! Makes key ranges of the cluster equal to a source. `revert` and `import` use this, and
//! [`undo`] shares its preview and its transactions.
//!
//! Reconciliation compares both sides, writes only the differences, and compares again if another
//! client has written meanwhile. Each write is conditional on its key being unchanged since the
//! comparison, so it never overwrites a value that the user has not seen.
//!
//! A source is *complete* for a range if it provably has all keys of that range. A backup is
//! complete, but a filtered export is not. Keys are deleted only where the source is complete.

mod difference;
pub mod hints;
mod options;
mod report;
mod transactions;
pub mod undo;
mod whole_range;

use raftkv_base::counted;
use raftkv_client::{Client, Error, Op, OpPut, Range};
use raftkv_store::undo::{Counts, Difference, VALUE_PIECES_MAX};

use self::difference::{Comparison, compare};
pub use self::options::ReconcileOptions;
pub use self::report::{Report, Summary};
use self::transactions::{
    Limits, Writer, check_quota, check_reversible, find_forbidden, interrupted, operation, warn_unless_atomic,
};
use crate::error::{CopyError, Result};
use crate::observer::Observer;
use crate::source::Contents;
use crate::source::saved::SavedSource;

// The reasons for which a key is skipped.
const HAS_LEASE: &str = "it has a lease or a TTL; see --include-leased";
const NEEDS_DELETE: &str = "it is not in the source; add --delete";
const UNPROVEN: &str = "it is not in the source, but the source is incomplete or covers other prefixes";
const CHANGED: &str = "another client has changed it meanwhile";
const TOO_LARGE: &str = "the key or the value exceeds the size limit; see --max-value-bytes";
const FORBIDDEN: &str = "the user lacks the permission to write it";
const ABORTED: &str = "another key of the same transaction has changed";

/// What a command promises if other clients read or write while it runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Guarantee {
    /// No write replaces a value that the comparison has not seen.
    EachKey,
    /// The only range, a prefix, becomes equal to the source in one revision, or nothing is written.
    /// With `allows_split`, a change that exceeds one transaction gets the guarantee `EachKey`.
    WholeRange { allows_split: bool },
}

/// What a command wants the cluster to contain.
pub struct Reconcile<'a> {
    pub client: &'a Client,
    /// Disjoint, and in key order.
    pub ranges: &'a [Range],
    /// The keys of the source within the ranges.
    pub source: &'a Contents,
    /// Whether keys that the source lacks are deleted, where it is complete.
    pub deletes: bool,
    pub guarantee: Guarantee,
    /// The file for the source, if that is the cluster's own history.
    pub saved: Option<&'a SavedSource>,
    pub options: &'a ReconcileOptions,
    pub observer: Observer,
}

/// The differences at one revision, by what happens to them.
#[derive(Default)]
struct Differences<'a> {
    writes: Vec<Difference<'a>>,
    /// Keys that are left alone because they have a lease or a TTL.
    leased: Vec<Difference<'a>>,
    /// Keys that a complete source lacks, if they are not deleted.
    extra: Vec<Difference<'a>>,
    /// Keys that would be deleted if the source were known to be complete.
    unproven: Vec<Difference<'a>>,
    /// Keys that `--exclude` names.
    excluded: Vec<Difference<'a>>,
    /// Keys that have their wanted value, each with the revision of its last write.
    equal: Vec<(&'a [u8], u64)>,
    /// The cluster's revision at the comparison.
    revision: u64,
}

/// Differences that the user has seen, and whose sizes the cluster accepts.
pub struct Plan<'a> {
    differences: Differences<'a>,
    limits: Limits,
    /// What the writes would do.
    pub counts: Counts,
    is_atomic: bool,
    /// Whether the writes delete any of the user's keys.
    pub has_deletions: bool,
    /// The cluster's revision before the writes, unless they may push it out of the history.
    pub reversible_to: Option<u64>,
}

impl<'a> Reconcile<'a> {
    /// Compares the cluster with the source, reports the differences, and checks their sizes. Returns
    /// `None` after a dry run.
    pub async fn plan(&self, report: &mut dyn Report) -> Result<Option<Plan<'a>>> {
        let is_selected = |name: &&String| self.ranges.iter().any(|range| range.contains(name.as_bytes()));
        // A name with a backslash may be escaped.
        if let Some(name) = self.options.exclude.iter().find(|name| !is_selected(name) && !name.contains('\\')) {
            let why = format!("--exclude {name:?} is not among the selected keys; give the key's full name");
            return Err(CopyError::Usage(why));
        }
        let mut found = self.compare().await?;
        let needed_revision = self.saved.map_or(found.revision, |saved| saved.revision);
        let limits = Limits::read(self.client, &self.ranges[0], needed_revision).await?;
        let unread = self.source.tree.excluded.iter().map(Vec::as_slice);
        let differing = found.writes.iter().chain(&found.excluded).map(Difference::key);
        self.options.check_excludes(differing.chain(unread), self.observer)?;
        self.check_empty_directories(&found.writes)?;
        let pieces_max = if self.saved.is_some() { VALUE_PIECES_MAX } else { 1 };
        let fits = |write: &Difference<'_>| write.fits(pieces_max * limits.value_bytes_max);
        let oversized = Vec::from_iter(found.writes.extract_if(.., |write| !fits(write)));

        report.writes(&found.writes)?;
        report.skipped(&found.leased, HAS_LEASE)?;
        report.skipped(&oversized, TOO_LARGE)?;
        report.skipped(&found.unproven, UNPROVEN)?;
        if !oversized.is_empty() {
            return Err(CopyError::Failed(format!(
                "nothing was written, because the size limit rules out {}; see --max-value-bytes, or use --exclude",
                counted(oversized.len(), "key")
            )));
        }
        let counts = Counts::of(&found.writes);
        check_quota(self.client, counts).await?;

        let transactions = limits.batches(&found.writes).len();
        let is_atomic = transactions <= 1;
        if !is_atomic && self.guarantee == (Guarantee::WholeRange { allows_split: false }) {
            return Err(CopyError::Failed(format!(
                "nothing was written, because the change needs {transactions} revisions; one holds up to {} keys and \
                 4 MB. Import smaller changes, or add --allow-non-atomic if readers may see a part of this one",
                limits.keys_max
            )));
        }
        if self.guarantee != Guarantee::EachKey {
            self.check_whole_range(report, &found, is_atomic)?;
        }
        warn_unless_atomic(transactions, false, self.observer);
        let is_reversible =
            check_reversible(self.client, &self.ranges[0], found.revision, counts, self.observer).await?;
        let reversible_to = is_reversible.then_some(found.revision);
        let leased = found.writes.iter().filter(|write| write.has_lease()).count();
        if leased > 0 {
            self.observer.warn(format_args!(
                "warning: this changes {} with a lease or a TTL. If one is a lock, two clients may hold it. \
                 Those without a lease in the cluster will never expire",
                counted(leased, "key")
            ));
        }

        if self.options.dry_run {
            report.skipped(&found.extra, NEEDS_DELETE)?;
            report.summary(found.summary(counts, is_atomic))?;
            self.check_skipped(&found)?;
            return Ok(None);
        }
        let has_deletions = found.writes.iter().any(|write| write.is_deletion() && !self.is_own_key(write));
        Ok(Some(Plan { differences: found, limits, counts, is_atomic, has_deletions, reversible_to }))
    }

    /// Returns whether the key describes a tree of files, and so needs no `--delete`.
    fn is_own_key(&self, difference: &Difference<'_>) -> bool {
        self.source.tree.executables_key.as_deref() == Some(difference.key())
    }

    async fn compare(&self) -> Result<Differences<'a>, Error> {
        let Comparison { differences, equal, revision } =
            compare(self.client, self.ranges, self.source, self.observer).await?;
        let mut sorted = Differences { equal, revision, ..Differences::default() };
        for difference in differences {
            if self.options.excludes(difference.key()) {
                sorted.excluded.push(difference);
            } else if self.options.include_leased && lacks_only_lease(&difference) {
                // No write could remove this difference.
            } else if difference.has_lease() && !self.options.include_leased {
                // The report names a key only if `--include-leased` would change it.
                let may_delete = self.deletes && self.source.scope.contains(difference.key());
                if may_delete || !difference.is_deletion() {
                    sorted.leased.push(difference);
                }
            } else if difference.is_deletion() && !self.source.scope.contains(difference.key()) {
                // The source says nothing about this key. That matters only if the command deletes
                // keys.
                if self.deletes {
                    sorted.unproven.push(difference);
                }
            } else if difference.is_deletion() && !self.deletes && !self.is_own_key(&difference) {
                sorted.extra.push(difference);
            } else {
                sorted.writes.push(difference);
            }
        }
        Ok(sorted)
    }

    /// Fails if the user may not write some of the keys, and reports those keys.
    pub async fn check_permissions(&self, report: &mut dyn Report, plan: &Plan<'_>) -> Result<()> {
        let forbidden = find_forbidden(self.client, &plan.limits, &plan.differences.writes, |_| None).await?;
        if forbidden.is_empty() {
            return Ok(());
        }
        report.skipped(&forbidden, FORBIDDEN)?;
        let keys = counted(forbidden.len(), "key");
        let why = format!(
            "nothing was written; the user lacks the permission to write at least {keys}. Select fewer keys, or use \
             --exclude"
        );
        Err(Error::Forbidden(why.into()).into())
    }

    /// Writes the differences, and checks the result. If they fit into one transaction, it writes
    /// all or none. Otherwise it leaves out the keys that other clients have changed.
    pub async fn apply(&self, report: &mut dyn Report, plan: Plan<'a>) -> Result<()> {
        let Plan { differences: mut planned, limits, counts, is_atomic, reversible_to, .. } = plan;
        if let Some(saved) = self.saved.filter(|_| !is_atomic) {
            // Other clients may have filled the history during the confirmation.
            let room_bytes = Limits::read(self.client, &self.ranges[0], saved.revision).await?.history_room_bytes;
            if counts.history_bytes > room_bytes {
                saved.save(&self.source.entries)?;
            }
        }

        let writes = std::mem::take(&mut planned.writes);
        let operation = |write: &Difference<'_>| match (write.wanted, self.source.ttls.get(write.key())) {
            (Some(wanted), Some(ttl)) => Op::Put(OpPut::new(&wanted.key, &wanted.value).ttl(*ttl)),
            _ => operation(write, None, &limits),
        };
        let guards = match (self.guarantee, self.ranges) {
            (Guarantee::WholeRange { .. }, [Range::Prefix(prefix)]) if is_atomic => {
                limits.guards(prefix, planned.revision, &writes, &planned.equal)
            }
            _ => Vec::new(),
        };
        let is_fully_guarded = guards.len() > planned.equal.len();
        let progress = self.observer.start_writing(writes.len());
        let mut writer = Writer::new(self.client, progress, planned.revision, &operation).guarded_by(guards);
        // `verify` reports the keys that are not written.
        for batch in limits.batches(&writes) {
            if is_atomic {
                writer.write_all(batch).await?;
            } else {
                writer.write_unchanged(batch, &limits).await?;
            }
        }
        let (counts, revision, is_undisturbed) = (writer.counts, writer.revision, writer.is_undisturbed);
        // This ends the activity, before any message.
        drop(writer);

        let is_written = counts.total() > 0;
        if let (true, Guarantee::WholeRange { .. }, [Range::Prefix(prefix)]) = (is_written, self.guarantee, self.ranges)
        {
            let flags = &self.options.connection_flags;
            whole_range::suggest_undo(prefix, is_atomic.then_some(revision), reversible_to, flags, self.observer);
        }

        // A later write of another client does not make a fully guarded change fail.
        let rest = if is_undisturbed || (is_fully_guarded && is_written) {
            Differences { revision, ..planned }
        } else {
            self.compare().await.map_err(|error| interrupted(counts, error))?
        };
        let mut summary = rest.summary(counts, is_atomic);
        if self.guarantee != Guarantee::EachKey && writes.is_empty() {
            summary.revision = self.range_revision(&rest).await?;
        }
        self.verify(report, &writes, rest, summary)?;
        self.saved.inspect(|saved| saved.remove());
        Ok(())
    }

    /// Reports the result of the `planned` writes. Fails if a key still differs, unless the user has
    /// excluded it.
    fn verify(
        &self,
        report: &mut dyn Report,
        planned: &[Difference<'_>],
        mut rest: Differences<'_>,
        summary: Summary,
    ) -> Result<()> {
        // Another client may have given a lease to a key that was to be written.
        let newly_leased = rest.leased.extract_if(.., |left| find(planned, left.key()).is_some());
        rest.writes.extend(newly_leased);
        let unwritten = rest.writes.len();

        // If nothing was written and this key is unchanged, a change to another key has made the
        // transaction fail.
        let was_aborted = |left: &Difference<'_>| {
            let planned = find(planned, left.key());
            let is_unchanged = planned.is_some_and(|write| write.found_revision() == left.found_revision());
            summary.counts.total() == 0 && is_unchanged
        };
        let (aborted, changed): (Vec<_>, Vec<_>) = rest.writes.drain(..).partition(was_aborted);
        report.skipped(&changed, CHANGED)?;
        report.skipped(&aborted, ABORTED)?;
        report.skipped(&rest.extra, NEEDS_DELETE)?;
        report.summary(Summary { leased: rest.leased.len(), ..summary })?;

        check_equal(unwritten, "try again, or leave keys out with --exclude")?;
        self.check_skipped(&rest)?;
        check_equal(rest.extra.len(), "add --delete to delete them")
    }

    /// Fails if the command leaves keys alone that the user has asked it to change.
    fn check_skipped(&self, differences: &Differences<'_>) -> Result<()> {
        let advice = "they were not deleted, because the source is not a complete export of their range. Select fewer \
                      keys, or use `raftkv del` if they are obsolete";
        check_equal(differences.unproven.len(), advice)?;
        if self.options.exclude_leased {
            return Ok(());
        }
        let advice = "keys with a lease or a TTL are skipped. Add --exclude-leased to accept that, or --include-leased \
                      to change them";
        check_equal(differences.leased.len(), advice)
    }
}

impl Differences<'_> {
    fn summary(&self, counts: Counts, is_atomic: bool) -> Summary {
        Summary { counts, leased: self.leased.len(), changed: 0, is_atomic, revision: self.revision }
    }
}

/// Returns whether a key has its wanted value, but has lost its lease, which cannot be copied.
fn lacks_only_lease(difference: &Difference<'_>) -> bool {
    let sides = difference.wanted.zip(difference.found.as_deref());
    sides.is_some_and(|(wanted, found)| wanted.lease != 0 && wanted.value == found.value)
}

fn find<'p, 's>(sorted: &'p [Difference<'s>], key: &[u8]) -> Option<&'p Difference<'s>> {
    let position = sorted.binary_search_by(|difference| difference.key().cmp(key)).ok()?;
    Some(&sorted[position])
}

/// Fails with `advice` unless the number of `differing` keys is 0.
fn check_equal(differing: usize, advice: &str) -> Result<()> {
    if differing == 0 {
        return Ok(());
    }
    let keys = counted(differing, "key");
    Err(CopyError::Failed(format!("the cluster and the source still differ in {keys}; {advice}")))
}
