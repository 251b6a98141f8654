//! Makes key ranges of the cluster equal to a source. `revert` and `import` both use this.
//!
//! It compares both sides, writes only the differences, and then compares again. Each write has the
//! condition that its key is unchanged since the comparison, so it never overwrites a value that
//! the user has not seen.

mod difference;
mod report;

use std::collections::VecDeque;

use clap::Args;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use raftkv_client::{Client, Entry, Error, Range};
use raftkv_kv::KEY_BYTES_MAX;
use serde_json::{Value, json};

use self::difference::{Difference, compare};
use super::confirm::Confirmation;
use super::error::{CommandError, Result, warn};
use super::printer::{Printer, escape_line};

/// The server's limits on a transaction. A single value may exceed the size.
const TXN_KEYS_MAX: usize = 128;
const TXN_BYTES_MAX: usize = 4_000_000;

const HAS_LEASE: &str = "it has a lease or a TTL; see --include-leased";
const NEEDS_DELETE: &str = "the source lacks it; add --delete";
const CHANGED: &str = "another client has changed it meanwhile";
const ABORTED: &str = "another key of the same transaction has changed";

#[derive(Debug, Args)]
pub struct Options {
    /// Show the differences, and change nothing
    #[arg(long)]
    dry_run: bool,

    /// Also change keys that have a lease or a TTL on either side. This can break locks
    ///
    /// A key from the source keeps the lease that it has in the cluster. Without one, it never
    /// expires.
    #[arg(long)]
    include_leased: bool,

    #[command(flatten)]
    pub confirmation: Confirmation,
}

/// What a command wants the cluster to contain.
pub struct Reconcile<'a> {
    pub client: &'a Client,
    /// Disjoint, and in key order.
    pub ranges: &'a [Range],
    /// The keys of the source within the ranges, in order.
    pub wanted: &'a [Entry],
    /// Whether keys that the source lacks are deleted.
    pub deletes: bool,
    pub options: &'a Options,
}

/// The differences at one revision, by what happens to them.
pub struct Plan<'a> {
    writes: Vec<Difference<'a>>,
    leased: Vec<Difference<'a>>,
    /// Keys that only the cluster has, if they are not deleted.
    extra: Vec<Difference<'a>>,
    pub revision: u64,
}

/// How many keys were created, updated and deleted.
#[derive(Debug, Default, Clone, Copy)]
pub struct Counts {
    created: usize,
    updated: usize,
    deleted: usize,
}

impl<'a> Reconcile<'a> {
    /// Compares the cluster with the source, and shows the differences. Returns `None` after a dry
    /// run.
    pub async fn plan(&self, out: &mut Printer) -> Result<Option<Plan<'a>>> {
        let plan = self.compare().await?;
        for write in &plan.writes {
            check_key(write.key())?;
        }
        let is_dry_run = self.options.dry_run;
        report::print(out, &plan.writes, None, is_dry_run)?;
        report::print(out, &plan.leased, Some(HAS_LEASE), is_dry_run)?;
        let leased = plan.writes.iter().filter(|write| write.has_lease()).count();
        if leased > 0 {
            warn(format_args!(
                "warning: {leased} of these keys have a lease or a TTL. If one is a lock, two clients may hold it. \
                 Those without a lease in the cluster will never expire"
            ));
        }
        if is_dry_run {
            report::print(out, &plan.extra, Some(NEEDS_DELETE), is_dry_run)?;
            summarize(out, "dry run: ", Counts::of(&plan.writes), &plan)?;
            return Ok(None);
        }
        Ok(Some(plan))
    }

    async fn compare(&self) -> Result<Plan<'a>, Error> {
        let (differences, revision) = compare(self.client, self.ranges, self.wanted).await?;
        let mut plan = Plan { writes: Vec::new(), leased: Vec::new(), extra: Vec::new(), revision };
        for difference in differences {
            if difference.has_lease() && !self.options.include_leased {
                plan.leased.push(difference);
            } else if difference.is_deletion() && !self.deletes {
                plan.extra.push(difference);
            } else {
                plan.writes.push(difference);
            }
        }
        Ok(plan)
    }

    /// Asks the user to confirm the writes of a plan.
    pub fn confirm(&self, plan: &Plan<'_>) -> Result<()> {
        let Counts { created, updated, deleted } = Counts::of(&plan.writes);
        self.options.confirmation.ask(&format!("creating {created}, updating {updated} and deleting {deleted} keys"))
    }

    /// Writes the differences. If they fit into one transaction, it writes all or none. Otherwise
    /// it leaves out the keys that other clients have changed.
    pub async fn write(&self, plan: &Plan<'_>) -> Result<Counts> {
        let mut batches = batches(&plan.writes);
        let is_atomic = batches.len() == 1;
        let mut counts = Counts::default();
        let style =
            ProgressStyle::with_template("writing {bar:40} {pos} of {len} keys").expect("the template is valid");
        let progress =
            ProgressBar::new(plan.writes.len() as u64).with_style(style).with_finish(ProgressFinish::AndClear);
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
            progress.inc(batch.len() as u64);
        }
        Ok(counts)
    }

    /// Sends one transaction. Returns `false` if one of its keys has changed, so it wrote nothing.
    async fn write_batch(&self, batch: &[Difference<'_>]) -> Result<bool, Error> {
        let conditions = Value::from_iter(batch.iter().map(Difference::condition));
        let operations = Value::from_iter(batch.iter().map(Difference::operation));
        let txn = json!({ "if": conditions, "then": operations });
        let response = self.client.txn(&txn).await.map_err(|error| name_largest(error, batch))?;
        Ok(response["succeeded"] == true)
    }

    /// Compares again, and prints the result. Fails if a key still differs, except for the skipped
    /// keys with a lease.
    pub async fn verify(&self, out: &mut Printer, plan: &Plan<'_>, counts: Counts) -> Result<()> {
        let mut rest = self.compare().await.map_err(|error| counts.interrupted(error))?;
        // Another client may have given a lease to a key that was to be written.
        let newly_leased = rest.leased.extract_if(.., |left| plan.find_write(left.key()).is_some());
        rest.writes.extend(newly_leased);
        let differing = rest.writes.len() + rest.extra.len();
        // If nothing was written and a key is unchanged, another key has failed the transaction.
        let was_aborted = |left: &Difference<'_>| {
            let planned = plan.find_write(left.key());
            let is_unchanged = planned.is_some_and(|write| write.found_revision() == left.found_revision());
            counts.total() == 0 && is_unchanged
        };
        let (aborted, changed): (Vec<_>, Vec<_>) = rest.writes.drain(..).partition(was_aborted);
        report::print(out, &changed, Some(CHANGED), false)?;
        report::print(out, &aborted, Some(ABORTED), false)?;
        report::print(out, &rest.extra, Some(NEEDS_DELETE), false)?;
        summarize(out, "", counts, &rest)?;
        let has_only_extra = differing == rest.extra.len();
        let advice =
            if has_only_extra { "add --delete to delete them" } else { "check them, and run the command again" };
        if differing == 0 { Ok(()) } else { Err(CommandError::Differs { keys: differing, advice }) }
    }
}

impl Plan<'_> {
    pub fn has_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    pub fn has_deletions(&self) -> bool {
        self.writes.iter().any(Difference::is_deletion)
    }

    fn find_write(&self, key: &[u8]) -> Option<&Difference<'_>> {
        let position = self.writes.binary_search_by(|write| write.key().cmp(key)).ok()?;
        Some(&self.writes[position])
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

    pub fn total(self) -> usize {
        self.created + self.updated + self.deleted
    }

    /// Returns the failure for an error that follows these writes.
    pub fn interrupted(self, error: Error) -> CommandError {
        match self.total() {
            0 => error.into(),
            keys => CommandError::Partial { done: format!("{keys} keys were written"), error },
        }
    }
}

fn check_key(key: &[u8]) -> Result<(), Error> {
    let len = key.len();
    if (1..=KEY_BYTES_MAX).contains(&len) {
        return Ok(());
    }
    let start = escape_line(&key[..len.min(64)]);
    Err(Error::Rejected(format!("the key \"{start}\" has {len} bytes; keys have 1 to {KEY_BYTES_MAX}")))
}

fn summarize(out: &mut Printer, label: &str, counts: Counts, plan: &Plan<'_>) -> Result<()> {
    let Counts { created, updated, deleted } = counts;
    let leased = plan.leased.len();
    let json = json!({
        "created": created,
        "updated": updated,
        "deleted": deleted,
        "leased": leased,
        "revision": plan.revision,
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
        if count == TXN_KEYS_MAX || bytes > TXN_BYTES_MAX {
            return count.max(1);
        }
    }
    writes.len()
}

/// The server does not say which value exceeds its limit.
fn name_largest(error: Error, batch: &[Difference<'_>]) -> Error {
    let Error::Rejected(why) = error else { return error };
    let value_bytes = |write: &&Difference<'_>| write.wanted.map(|wanted| wanted.value.len());
    let largest = batch.iter().max_by_key(value_bytes).expect("a batch is not empty");
    Error::Rejected(format!("{why} (the largest value is that of \"{}\")", escape_line(largest.key())))
}
