//! Makes key ranges of the cluster equal to a source. `revert` and `import` use this, and
//! [`undo`] shares its preview and its batches.
//!
//! Reconciliation compares both sides, writes only the differences, and then compares again. Each
//! write is conditional on its key being unchanged since the comparison, so it never overwrites a
//! value that the user has not seen.
//!
//! A source is *complete* for a range if it provably has all keys of that range. A backup is
//! complete, but a filtered export is not. Keys are deleted only where the source is complete.

mod difference;
mod report;
pub mod undo;

use std::collections::VecDeque;

use clap::Args;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use raftkv_base::counted;
use raftkv_base::rare_paths::Threshold;
use raftkv_client::{Client, Error, HistoryPage, Op, Range, Txn};
use serde_json::json;

use self::difference::{Difference, compare};
use crate::confirm::Confirmation;
use crate::error::{CommandError, Result, warn};
use crate::printer::{Printer, escape_line};
use crate::source::Contents;

/// The server's limits on a transaction. A single value may exceed the size.
pub const TXN_KEYS_MAX: Threshold = Threshold { normal: 128, tiny: 3 };
const TXN_BYTES_MAX: Threshold = Threshold { normal: 4_000_000, tiny: 1000 };

// The reasons for which a key is skipped.
const HAS_LEASE: &str = "it has a lease or a TTL; see --include-leased";
const NEEDS_DELETE: &str = "it is not in the source; add --delete";
const UNPROVEN: &str = "it is not in the source, but the source is incomplete or covers other prefixes";
const CHANGED: &str = "another client has changed it meanwhile";
const TOO_LARGE: &str = "the key or the value exceeds the size limit; see --max-value-bytes";
const FORBIDDEN: &str = "the user lacks the permission to write it";
const ABORTED: &str = "another key of the same transaction has changed";

#[derive(Debug, Args)]
pub struct ReconcileOptions {
    /// Show the differences, and change nothing
    #[arg(long)]
    dry_run: bool,

    /// Also change keys that have a lease or a TTL in the source or the cluster. This can break
    /// locks
    ///
    /// With `revert` and `import`, a key from the source keeps the lease that it has in the
    /// cluster. Without one, it never expires. `undo` attaches a key to its earlier lease.
    #[arg(long)]
    include_leased: bool,

    /// Skip this key, spelled as in the --dry-run output. Can be repeated
    #[arg(long, value_name = "KEY")]
    exclude: Vec<String>,

    #[command(flatten)]
    pub confirmation: Confirmation,
}

impl ReconcileOptions {
    fn excludes(&self, key: &[u8]) -> bool {
        self.exclude.contains(&escape_line(key))
    }

    /// Fails if an `--exclude` is not one of `keys`, and looks like a prefix of some.
    fn check_excludes<'k>(&self, keys: impl Iterator<Item = &'k [u8]> + Clone) -> Result<()> {
        for name in self.exclude.iter().filter(|name| name.ends_with(['/', '*'])) {
            let is_key = keys.clone().any(|key| escape_line(key) == *name);
            let is_prefix = keys.clone().any(|key| escape_line(key).starts_with(name.trim_end_matches('*')));
            if is_prefix && !is_key {
                return Err(CommandError::Usage(format!("--exclude {name} cannot be a prefix; list each key")));
            }
        }
        Ok(())
    }

    /// Asks the user to confirm these writes.
    fn confirm(&self, Counts { created, updated, deleted }: Counts) -> Result<()> {
        self.confirmation
            .ask(&format!("creating {created}, updating {updated} and deleting {}", counted(deleted, "key")))
    }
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
    /// The revision of the source, if that is the cluster's own history.
    pub history_revision: Option<u64>,
    pub options: &'a ReconcileOptions,
}

/// The differences at one revision, by what happens to them.
#[derive(Default)]
pub struct Plan<'a> {
    writes: Vec<Difference<'a>>,
    /// Keys that are left alone because they have a lease or a TTL.
    leased: Vec<Difference<'a>>,
    /// Keys that a complete source lacks, if they are not deleted.
    extra: Vec<Difference<'a>>,
    /// Keys that would be deleted if the source were known to be complete.
    unproven: Vec<Difference<'a>>,
    /// Keys that the cluster would reject, in key order.
    oversized: Vec<Difference<'a>>,
    /// Keys that `--exclude` names.
    excluded: Vec<Difference<'a>>,
    /// The cluster's revision at the comparison.
    revision: u64,
}

/// How many keys were created, updated and deleted.
#[derive(Debug, Default, Clone, Copy)]
pub struct Counts {
    created: usize,
    updated: usize,
    deleted: usize,
}

impl<'a> Reconcile<'a> {
    /// Shows the differences, asks, writes them, and checks the result.
    pub async fn run(&self, out: &mut Printer) -> Result<()> {
        let Some(plan) = self.plan(out).await? else { return Ok(()) };
        if !plan.writes.is_empty() {
            self.check_permissions(out, &plan).await?;
            self.confirm(&plan)?;
            warn(format_args!("to undo this, revert the same keys with --to {}", plan.revision));
        }
        let counts = self.write(&plan).await?;
        self.verify(out, &plan, counts).await
    }

    /// Compares the cluster with the source, and shows the differences. Returns `None` after a dry
    /// run.
    pub async fn plan(&self, out: &mut Printer) -> Result<Option<Plan<'a>>> {
        let mut plan = self.compare().await?;
        let limits = read_limits(self.client, &self.ranges[0], self.history_revision.unwrap_or(plan.revision)).await?;
        self.options.check_excludes(plan.writes.iter().chain(&plan.excluded).map(Difference::key))?;
        plan.oversized = plan.writes.extract_if(.., |write| !write.fits(limits.value_bytes_max)).collect();

        let is_dry_run = self.options.dry_run;
        report::print(out, &plan.writes, None, is_dry_run)?;
        report::print(out, &plan.leased, Some(HAS_LEASE), is_dry_run)?;
        report::print(out, &plan.oversized, Some(TOO_LARGE), is_dry_run)?;
        report::print(out, &plan.unproven, Some(UNPROVEN), is_dry_run)?;
        warn_if_source_may_be_compacted(self.history_revision, &plan.writes, &limits);
        let leased = plan.writes.iter().filter(|write| write.has_lease()).count();
        if leased > 0 {
            warn(format_args!(
                "warning: this changes {} with a lease or a TTL. If one is a lock, two clients may hold it. \
                 Those without a lease in the cluster will never expire",
                counted(leased, "key")
            ));
        }

        if is_dry_run {
            report::print(out, &plan.extra, Some(NEEDS_DELETE), is_dry_run)?;
            summarize(out, "dry run: ", Counts::of(&plan.writes), plan.leased.len(), plan.revision)?;
            plan.check_proven()?;
            check_equal(plan.oversized.len(), "they are too large to write; see --max-value-bytes")?;
            return Ok(None);
        }
        Ok(Some(plan))
    }

    async fn compare(&self) -> Result<Plan<'a>, Error> {
        let (differences, revision) = compare(self.client, self.ranges, &self.source.entries).await?;
        let mut plan = Plan { revision, ..Plan::default() };
        for difference in differences {
            if self.options.excludes(difference.key()) {
                plan.excluded.push(difference);
            } else if difference.has_lease() && !self.options.include_leased {
                // The report names a key only if `--include-leased` would change it.
                let may_delete = self.deletes && self.source.scope.contains(difference.key());
                if may_delete || !difference.is_deletion() {
                    plan.leased.push(difference);
                }
            } else if difference.is_deletion() && !self.source.scope.contains(difference.key()) {
                // The source says nothing about this key. That matters only if the command deletes
                // keys.
                if self.deletes {
                    plan.unproven.push(difference);
                }
            } else if difference.is_deletion() && !self.deletes {
                plan.extra.push(difference);
            } else {
                plan.writes.push(difference);
            }
        }
        Ok(plan)
    }

    /// Fails at the first batch with keys that the user may not write, and prints those keys.
    async fn check_permissions(&self, out: &mut Printer, plan: &Plan<'_>) -> Result<()> {
        for batch in batches(&plan.writes) {
            // A deletion needs the same permission as a put, and does not send the value.
            let forbidden = find_forbidden(self.client, batch, Difference::deletion).await?;
            if !forbidden.is_empty() {
                report::print(out, &forbidden, Some(FORBIDDEN), false)?;
                let keys = counted(forbidden.len(), "key");
                let why = format!(
                    "nothing was written; the user lacks the permission to write at least {keys}. Select fewer keys, \
                     or use --exclude"
                );
                return Err(Error::Forbidden(why.into()).into());
            }
        }
        Ok(())
    }

    /// Asks the user to confirm the writes of a plan.
    pub fn confirm(&self, plan: &Plan<'_>) -> Result<()> {
        self.options.confirm(Counts::of(&plan.writes))
    }

    /// Writes the differences. If they fit into one transaction, it writes all or none. Otherwise
    /// it leaves out the keys that other clients have changed.
    pub async fn write(&self, plan: &Plan<'_>) -> Result<Counts> {
        let mut batches = batches(&plan.writes);
        let is_atomic = batches.len() == 1;
        let mut counts = Counts::default();
        let progress = write_progress(plan.writes.len());
        while let Some(batch) = batches.pop_front() {
            let is_written = self.write_batch(batch).await.map_err(|error| counts.interrupted(error))?;
            if is_written {
                counts.add(batch);
            } else if !is_atomic && batch.len() > 1 {
                // Halving the batch finds the changed keys.
                let (first, second) = batch.split_at(batch.len().div_ceil(2));
                batches.push_front(second);
                batches.push_front(first);
                continue;
            }
            // A batch that was not written is skipped here. `verify` reports its keys.
            progress.inc(batch.len() as u64);
        }
        Ok(counts)
    }

    /// Sends one transaction. Returns `false` if one of its keys has changed, so it wrote nothing.
    async fn write_batch(&self, batch: &[Difference<'_>]) -> Result<bool, Error> {
        let conditions = Vec::from_iter(batch.iter().map(Difference::condition));
        let operations = Vec::from_iter(batch.iter().map(|write| write.operation(None)));
        let txn = Txn { when: conditions, then: operations, or_else: Vec::new() };
        Ok(self.client.txn(&txn).await?.succeeded)
    }

    /// Compares again, and prints the result. Fails if a key still differs, except for the skipped
    /// keys with a lease.
    pub async fn verify(&self, out: &mut Printer, plan: &Plan<'_>, counts: Counts) -> Result<()> {
        let mut rest = self.compare().await.map_err(|error| counts.interrupted(error))?;
        // Another client may have given a lease to a key that was to be written.
        let newly_leased = rest.leased.extract_if(.., |left| find(&plan.writes, left.key()).is_some());
        rest.writes.extend(newly_leased);
        let differing = rest.writes.len() + rest.extra.len();
        // The preview has already listed the oversized keys.
        rest.writes.retain(|left| find(&plan.oversized, left.key()).is_none());

        // If nothing was written and this key is unchanged, a change to another key has made the
        // transaction fail.
        let was_aborted = |left: &Difference<'_>| {
            let planned = find(&plan.writes, left.key());
            let is_unchanged = planned.is_some_and(|write| write.found_revision() == left.found_revision());
            counts.total() == 0 && is_unchanged
        };
        let (aborted, changed): (Vec<_>, Vec<_>) = rest.writes.drain(..).partition(was_aborted);
        report::print(out, &changed, Some(CHANGED), false)?;
        report::print(out, &aborted, Some(ABORTED), false)?;
        report::print(out, &rest.extra, Some(NEEDS_DELETE), false)?;
        summarize(out, "", counts, rest.leased.len(), rest.revision)?;

        rest.check_proven()?;
        let has_only_extra = differing == rest.extra.len();
        let advice =
            if has_only_extra { "add --delete to delete them" } else { "try again, or leave keys out with --exclude" };
        check_equal(differing, advice)
    }
}

impl Plan<'_> {
    pub fn has_deletions(&self) -> bool {
        self.writes.iter().any(Difference::is_deletion)
    }

    /// Fails if the source is not complete for a key that the command should delete.
    fn check_proven(&self) -> Result<()> {
        let advice = "they were not deleted, because the source is not a complete export of their range. Select fewer \
                      keys, or use `raftkv del` if they are obsolete";
        check_equal(self.unproven.len(), advice)
    }
}

impl Counts {
    fn of(writes: &[Difference<'_>]) -> Self {
        let mut counts = Counts::default();
        counts.add(writes);
        counts
    }

    fn add(&mut self, writes: &[Difference<'_>]) {
        for write in writes {
            match (write.wanted, &write.found) {
                (Some(_), None) => self.created += 1,
                (Some(_), Some(_)) => self.updated += 1,
                (None, _) => self.deleted += 1,
            }
        }
    }

    fn total(self) -> usize {
        self.created + self.updated + self.deleted
    }

    /// Converts an error that occurred after these writes. If any key was written, the result says
    /// how many.
    fn interrupted(self, error: Error) -> CommandError {
        match self.total() {
            0 => error.into(),
            keys => CommandError::Partial { done: format!("the command wrote {}", counted(keys, "key")), error },
        }
    }
}

/// Returns the writes of a batch whose `operation` the user may not run. This changes no key.
///
/// The operations go into the `else` branch of a transaction without conditions. That branch never
/// runs, but the server still checks its permissions and its limits.
async fn find_forbidden<'s>(
    client: &Client,
    batch: &[Difference<'s>],
    operation: impl Fn(&Difference<'s>) -> Op,
) -> Result<Vec<Difference<'s>>, Error> {
    let mut forbidden = Vec::new();
    let mut unchecked = VecDeque::from([batch]);
    while let Some(writes) = unchecked.pop_front() {
        let operations = Vec::from_iter(writes.iter().map(&operation));
        match client.txn(&Txn { or_else: operations, ..Txn::new() }).await {
            Ok(_) => {}
            // Check each key on its own.
            Err(Error::Forbidden(_)) if writes.len() > 1 => unchecked.extend(writes.chunks(1)),
            Err(Error::Forbidden(_)) => forbidden.extend_from_slice(writes),
            Err(error) => return Err(error),
        }
    }
    Ok(forbidden)
}

/// Reads a history page for the limits that it reports. They include how much the history can grow
/// before the revision `since` is compacted.
async fn read_limits(client: &Client, range: &Range, since: u64) -> Result<HistoryPage, Error> {
    match client.history(range, Some(&since.to_string()), 1, None).await {
        // The source was compacted after it was read, so this process has its only copy.
        Err(Error::Compacted(_)) => client.history(range, None, 1, None).await,
        limits => limits,
    }
}

/// Warns if the writes may make the history compact the revision that they restore.
fn warn_if_source_may_be_compacted(source_revision: Option<u64>, writes: &[Difference<'_>], limits: &HistoryPage) {
    let added_bytes: u64 = writes.iter().map(Difference::history_bytes).sum();
    if let Some(revision) = source_revision
        && added_bytes > limits.room_bytes
    {
        warn(format_args!(
            "warning: these writes may cause revision {revision} to be compacted, so an interrupted revert could \
             not be resumed. First save that revision with `raftkv export --at {revision} > FILE`, which `revert \
             --from FILE` can read"
        ));
    }
}

fn write_progress(keys: usize) -> ProgressBar {
    let style = ProgressStyle::with_template("writing {bar:40} {pos} of {len} keys").expect("the template is valid");
    ProgressBar::new(keys as u64).with_style(style).with_finish(ProgressFinish::AndClear)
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
    Err(CommandError::Failed(format!("the cluster and the source still differ in {keys}; {advice}")))
}

fn summarize(out: &mut Printer, label: &str, counts: Counts, leased: usize, revision: u64) -> Result<()> {
    let Counts { created, updated, deleted } = counts;
    let json = json!({
        "created": created,
        "updated": updated,
        "deleted": deleted,
        "leased": leased,
        "revision": revision,
    });
    let leased = if leased == 0 { String::new() } else { format!(", {leased} with a lease left alone") };
    out.result(&json, &format!("{label}{created} created, {updated} updated, {deleted} deleted{leased}"))
}

/// Groups writes into transactions.
fn batches<'p, 's>(mut writes: &'p [Difference<'s>]) -> VecDeque<&'p [Difference<'s>]> {
    let mut batches = VecDeque::new();
    while !writes.is_empty() {
        let (batch, rest) = writes.split_at(batch_len(writes));
        batches.push_back(batch);
        writes = rest;
    }
    batches
}

/// Returns how many of the first writes fit into one transaction. That is at least one.
fn batch_len(writes: &[Difference<'_>]) -> usize {
    let mut bytes = 0;
    for (count, write) in writes.iter().enumerate() {
        bytes += write.size_bytes();
        if count == TXN_KEYS_MAX.get() || bytes > TXN_BYTES_MAX.get() {
            return count.max(1);
        }
    }
    writes.len()
}

#[cfg(test)]
mod tests {
    use raftkv_client::ListEntry;

    use super::*;

    #[test]
    fn interruption_says_how_many_keys_were_written() {
        let describe = |counts: Counts| counts.interrupted(Error::Rejected("full".into())).to_string();
        assert!(describe(Counts { created: 2, updated: 3, deleted: 4 }).contains("wrote 9 keys"));
        assert!(!describe(Counts::default()).contains("wrote"));
    }

    #[test]
    fn batches_fill_a_transaction_exactly() {
        let lengths = |count, size_bytes: usize| {
            let entry = ListEntry { key: b"key".into(), value: vec![0; size_bytes - 6], ..ListEntry::default() };
            let writes = Vec::from_iter((0..count).map(|_| Difference { wanted: Some(&entry), found: None }));
            Vec::from_iter(batches(&writes).iter().map(|batch| batch.len()))
        };
        assert_eq!(lengths(TXN_KEYS_MAX.normal + 1, 10), [TXN_KEYS_MAX.normal, 1]);
        assert_eq!(lengths(3, TXN_BYTES_MAX.normal / 2), [2, 1]);
        assert_eq!(lengths(2, TXN_BYTES_MAX.normal / 2 + 1), [1, 1]);
        assert_eq!(lengths(2, TXN_BYTES_MAX.normal + 1), [1, 1]);
    }
}
