//! Makes key ranges of the cluster equal to a source. `revert` and `import` both use this.
//!
//! It compares both sides, writes only the differences, and then compares again. Each write has the
//! condition that its key is unchanged since the comparison, so it never overwrites a value that
//! the user has not seen.

mod difference;
mod report;

use clap::Args;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use raftkv_client::{Client, Entry, Error, Range};
use raftkv_kv::KEY_BYTES_MAX;
use serde_json::{Value, json};

use self::difference::{Difference, compare};
use super::confirm::Confirmation;
use super::error::{CommandError, warn};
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
    confirmation: Confirmation,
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
pub struct Counts([usize; 3]);

impl<'a> Reconcile<'a> {
    /// Compares the cluster with the source, and shows the differences. Returns `None` after a dry
    /// run.
    pub async fn plan(&self, out: &mut Printer) -> Result<Option<Plan<'a>>, CommandError> {
        let plan = self.compare().await?;
        if let Some(key) = plan.writes.iter().map(Difference::key).find(|key| !(1..=KEY_BYTES_MAX).contains(&key.len()))
        {
            let (start, len) = (escape_line(&key[..key.len().min(64)]), key.len());
            let why = format!("the key \"{start}\" has {len} bytes; keys have 1 to {KEY_BYTES_MAX}");
            return Err(Error::Rejected(why).into());
        }
        let is_dry_run = self.options.dry_run;
        report::print(out, &plan.writes, None, is_dry_run)?;
        report::print(out, &plan.leased, Some(HAS_LEASE), is_dry_run)?;
        if let leased @ 1.. = plan.writes.iter().filter(|write| write.has_lease()).count() {
            warn(format_args!(
                "warning: {leased} of these keys have a lease or a TTL. If one is a lock, two clients may hold it. \
                 Those without a lease in the cluster will never expire"
            ));
        }
        if is_dry_run {
            report::print(out, &plan.extra, Some(NEEDS_DELETE), is_dry_run)?;
            summarize(out, "dry run: ", Counts::default().add(&plan.writes), &plan)?;
        }
        Ok(Some(plan).filter(|_| !is_dry_run))
    }

    async fn compare(&self) -> Result<Plan<'a>, Error> {
        let (differences, revision) = compare(self.client, self.ranges, self.wanted).await?;
        let (leased, others): (Vec<_>, Vec<_>) =
            differences.into_iter().partition(|one| one.has_lease() && !self.options.include_leased);
        let (writes, extra) = others.into_iter().partition(|one| self.deletes || one.wanted.is_some());
        Ok(Plan { writes, leased, extra, revision })
    }

    /// Asks the user to confirm the writes of a plan.
    pub fn confirm(&self, plan: &Plan<'_>) -> Result<(), CommandError> {
        let Counts([created, updated, deleted]) = Counts::default().add(&plan.writes);
        self.options.confirmation.ask(&format!("creating {created}, updating {updated} and deleting {deleted} keys"))
    }

    /// Writes the differences. If they fit into one transaction, it writes all or none. Otherwise
    /// it leaves out the keys that other clients have changed.
    pub async fn write(&self, plan: &Plan<'_>) -> Result<Counts, CommandError> {
        let mut batches = batches(&plan.writes);
        let (is_atomic, mut counts) = (batches.len() == 1, Counts::default());
        let style =
            ProgressStyle::with_template("writing {bar:40} {pos} of {len} keys").expect("the template is valid");
        let progress =
            ProgressBar::new(plan.writes.len() as u64).with_style(style).with_finish(ProgressFinish::AndClear);
        batches.reverse();
        while let Some(batch) = batches.pop() {
            let [when, then] =
                [Difference::condition, Difference::operation].map(|of| Value::from_iter(batch.iter().map(of)));
            let response = self.client.txn(&json!({ "if": when, "then": then })).await;
            if response.map_err(|error| counts.interrupted(name_largest(error, batch)))?["succeeded"] == true {
                counts = counts.add(batch);
            } else if !is_atomic && batch.len() > 1 {
                // Halving the batch finds the changed keys.
                batches.extend(batch.chunks(batch.len().div_ceil(2)).rev());
                continue;
            }
            progress.inc(batch.len() as u64);
        }
        Ok(counts)
    }

    /// Compares again, and prints the result. Fails if a key still differs, except for the skipped
    /// keys with a lease.
    pub async fn verify(&self, out: &mut Printer, plan: &Plan<'_>, counts: Counts) -> Result<(), CommandError> {
        let mut rest = self.compare().await.map_err(|error| counts.interrupted(error))?;
        let planned = |left: &Difference<'_>| {
            plan.writes.binary_search_by(|planned| planned.key().cmp(left.key())).ok().map(|nth| &plan.writes[nth])
        };
        // Another client may have given a lease to a key that was to be written.
        rest.writes.extend(rest.leased.extract_if(.., |left| planned(left).is_some()));
        let differing = rest.writes.len() + rest.extra.len();
        // If nothing was written and a key is unchanged, another key has failed the transaction.
        let was_aborted = |left: &Difference<'_>| {
            counts.total() == 0 && planned(left).is_some_and(|write| write.found_revision() == left.found_revision())
        };
        let (aborted, changed): (Vec<_>, Vec<_>) = rest.writes.drain(..).partition(was_aborted);
        for (differences, why) in [(&changed, CHANGED), (&aborted, ABORTED), (&rest.extra, NEEDS_DELETE)] {
            report::print(out, differences, Some(why), false)?;
        }
        summarize(out, "", counts, &rest)?;
        match differing {
            0 => Ok(()),
            keys if keys == rest.extra.len() => {
                Err(CommandError::Differs { keys, advice: "add --delete to delete them" })
            }
            keys => Err(CommandError::Differs { keys, advice: "check them, and run the command again" }),
        }
    }
}

impl Plan<'_> {
    pub fn has_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    pub fn has_deletions(&self) -> bool {
        self.writes.iter().any(|write| write.wanted.is_none())
    }
}

impl Counts {
    fn add(mut self, written: &[Difference<'_>]) -> Self {
        for (count, action) in self.0.iter_mut().zip(["create", "update", "delete"]) {
            *count += written.iter().filter(|one| one.action() == action).count();
        }
        self
    }

    pub fn total(self) -> usize {
        self.0.iter().sum()
    }

    /// Returns the failure for an error that follows these writes.
    pub fn interrupted(self, error: Error) -> CommandError {
        match self.total() {
            0 => error.into(),
            keys => CommandError::Partial { done: format!("{keys} keys were written"), error },
        }
    }
}

fn summarize(
    out: &mut Printer,
    label: &str,
    Counts([created, updated, deleted]): Counts,
    plan: &Plan<'_>,
) -> Result<(), CommandError> {
    let leased = plan.leased.len();
    let json = json!({ "created": created, "updated": updated, "deleted": deleted, "leased": leased, "revision": plan.revision });
    let leased = if leased == 0 { String::new() } else { format!(", {leased} with a lease left alone") };
    out.result(&json, &format!("{label}{created} created, {updated} updated, {deleted} deleted{leased}"))
}

/// Groups writes into transactions.
fn batches<'p, 's>(mut writes: &'p [Difference<'s>]) -> Vec<&'p [Difference<'s>]> {
    let mut batches = Vec::new();
    while !writes.is_empty() {
        let mut bytes = 0;
        let fits = |write: &&Difference<'_>| {
            bytes += write.size_bytes();
            bytes <= TXN_BYTES_MAX
        };
        let (batch, rest) = writes.split_at(writes.iter().take(TXN_KEYS_MAX).take_while(fits).count().max(1));
        batches.push(batch);
        writes = rest;
    }
    batches
}

/// The server does not say which value exceeds its limit.
fn name_largest(error: Error, batch: &[Difference<'_>]) -> Error {
    match (error, batch.iter().max_by_key(|write| write.wanted.map(|wanted| wanted.value.len()))) {
        (Error::Rejected(why), Some(largest)) => {
            Error::Rejected(format!("{why} (the largest value is that of \"{}\")", escape_line(largest.key())))
        }
        (error, _) => error,
    }
}
