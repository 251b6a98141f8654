//! Undoes the changes of one revision.
//!
//! The keys of a revision belong together. Suppose that a transaction takes 10 from an account and
//! creates a voucher, which a client later redeems and deletes. The voucher is then back in its
//! earlier state, but a refund would pay twice. So any later change of a key is a conflict, and
//! nothing is written while any key cannot be undone.
//!
//! A large undo writes its transactions in key order, and stops at the first one that fails. An
//! interruption therefore leaves the first keys restored, and each transaction that restored them
//! was filled to its limit. `--resume` accepts only that pattern.

use std::collections::{BTreeMap, BTreeSet};

use bytesize::ByteSize;
use clap::Args;
use raftkv_base::counted;
use raftkv_client::{Client, Error, ListEntry, Op, Txn};

use super::difference::Difference;
use super::{
    Counts, FORBIDDEN, ReconcileOptions, TOO_LARGE, batches, find_forbidden, read_limits, report, summarize,
    warn_if_source_may_be_compacted, write_progress,
};
use crate::error::{CommandError, Result, warn};
use crate::printer::Printer;
use crate::source::revision::{ChangedKey, Revision};

// The reasons for which a key cannot be undone.
const CHANGED_AGAIN: &str = "it has changed again since that revision";
const RESTORED: &str = "it has changed again, to its earlier state; if an interrupted undo did that, add --resume";
const UNKNOWN: &str = "it may have changed again during a gap in the backups; see `raftkv revert`";
const HAS_LEASE: &str = "it has a lease or a TTL; add --include-leased or --exclude-leased";
const LEASE_ENDED: &str =
    "its earlier lease or TTL has ended; skip it with --exclude-leased, or restore it with `revert --include-leased`";

#[derive(Debug, Args)]
pub struct UndoOptions {
    /// Resume an interrupted undo, and skip the keys that it has already restored
    #[arg(long)]
    resume: bool,

    /// Leave out all keys that had a lease or a TTL just before or after the revision
    #[arg(long, conflicts_with = "include_leased")]
    exclude_leased: bool,

    #[command(flatten)]
    common: ReconcileOptions,
}

/// The keys of a revision, by what happens to them.
#[derive(Default)]
struct UndoPlan<'r> {
    /// In key order. A key that the revision rewrote without a difference gets only a condition.
    pending: Vec<Difference<'r>>,
    /// The keys that cannot be undone, by the reason.
    blocked: BTreeMap<&'static str, Vec<Difference<'r>>>,
    /// The number of keys that `--exclude-leased` leaves out.
    leased: usize,
}

/// Checks all keys, shows the differences, asks, and writes them.
pub async fn run(client: &Client, out: &mut Printer, mut revision: Revision, options: &UndoOptions) -> Result<()> {
    let is_dry_run = options.common.dry_run;
    options.common.check_excludes(revision.keys.iter().map(ChangedKey::key))?;
    revision.refresh(client).await?;
    let limits = read_limits(client, &revision.range, revision.number - 1).await?;
    let mut plan = UndoPlan::new(client, &revision, options, limits.value_bytes_max).await?;

    let writes = writes_of(&plan.pending);
    report::print(out, &writes, None, is_dry_run)?;
    plan.check(out, is_dry_run)?;
    check_quota(client, &writes).await?;
    let history_revision = if revision.is_from_history { Some(revision.number - 1) } else { None };
    warn_if_source_may_be_compacted(history_revision, &writes, &limits);
    if writes.iter().any(Difference::has_lease) {
        warn("warning: this changes keys with a lease or a TTL. If one is a lock, two clients may hold it");
    }
    if is_dry_run || writes.is_empty() {
        let label = if is_dry_run { "dry run: " } else { "" };
        return summarize(out, label, Counts::of(&writes), plan.leased, revision.read_until);
    }

    options.common.confirm(Counts::of(&writes))?;
    plan.block_forbidden(client).await?;
    plan.check(out, is_dry_run)?;
    drop((plan, writes));

    // Check all keys again. The confirmation may have taken minutes, and each transaction checks
    // only its own keys.
    revision.refresh(client).await?;
    let plan = UndoPlan::new(client, &revision, options, limits.value_bytes_max).await?;
    plan.check(out, is_dry_run)?;
    warn(format_args!("to undo this, revert the same keys with --to {}", revision.read_until));
    plan.write(client, out, revision.read_until).await
}

impl<'r> UndoPlan<'r> {
    async fn new(
        client: &Client,
        revision: &'r Revision,
        options: &UndoOptions,
        value_bytes_max: usize,
    ) -> Result<Self> {
        // `found` is the key as the revision left it, not as it is now. So the write's condition
        // fails if the key has another version by then.
        let inverse =
            |changed: &'r ChangedKey| Difference { wanted: changed.before.as_deref(), found: changed.after.clone() };
        let differences = Vec::from_iter(revision.keys.iter().map(inverse));
        let ended_leases =
            if options.common.include_leased { ended_leases(client, &differences).await? } else { BTreeSet::new() };
        let is_left_out = |difference: &Difference<'_>| {
            options.common.excludes(difference.key()) || (options.exclude_leased && difference.has_lease())
        };
        let written = written_by_earlier_run(&revision.keys, &differences, is_left_out);

        let mut plan = UndoPlan::default();
        for (position, (changed, difference)) in revision.keys.iter().zip(differences).enumerate() {
            if is_left_out(&difference) {
                if options.exclude_leased && difference.has_lease() {
                    plan.leased += 1;
                }
                continue;
            }
            let is_already_undone = position < written && is_write(&difference) && is_restored(changed);
            if is_already_undone && options.resume {
                continue;
            }

            let obstacle = if is_already_undone {
                Some(RESTORED)
            } else if has_changed_again(changed) {
                Some(CHANGED_AGAIN)
            } else if revision.has_gap && changed.after.is_none() {
                // The revision deleted this key. A client may have created and deleted it again
                // during the gap, which would leave no trace.
                Some(UNKNOWN)
            } else if !is_write(&difference) {
                None
            } else if difference.has_lease() && !options.common.include_leased {
                Some(HAS_LEASE)
            } else if lease_to_attach(&difference).is_some_and(|lease| ended_leases.contains(&lease)) {
                Some(LEASE_ENDED)
            } else if !difference.fits(value_bytes_max) {
                Some(TOO_LARGE)
            } else {
                None
            };
            match obstacle {
                Some(reason) => plan.blocked.entry(reason).or_default().push(difference),
                None => plan.pending.push(difference),
            }
        }
        Ok(plan)
    }

    /// Blocks the keys that the user may not write.
    async fn block_forbidden(&mut self, client: &Client) -> Result<(), Error> {
        let writes = writes_of(&self.pending);
        for batch in batches(&writes) {
            for write in find_forbidden(client, batch, operation).await? {
                self.blocked.entry(FORBIDDEN).or_default().push(write);
            }
        }
        Ok(())
    }

    /// Prints the keys that cannot be undone, and fails if there are any.
    fn check(&self, out: &mut Printer, is_dry_run: bool) -> Result<()> {
        for (reason, differences) in &self.blocked {
            report::print(out, differences, Some(reason), is_dry_run)?;
        }
        if self.blocked.is_empty() {
            return Ok(());
        }
        let mut why = "nothing was written; use --exclude to skip the keys that cannot be undone".to_owned();
        for (reason, differences) in &self.blocked {
            why += &format!("\n  {}: {reason}", counted(differences.len(), "key"));
        }
        Err(CommandError::Failed(why))
    }

    /// Writes the pending keys, and prints the result. The cluster is at `revision`.
    async fn write(&self, client: &Client, out: &mut Printer, mut revision: u64) -> Result<()> {
        let batches = batches(&self.pending);
        if batches.len() > 1 {
            warn("the undo takes several transactions; if it is interrupted, run it again with --resume");
        }
        let mut counts = Counts::default();
        let progress = write_progress(self.pending.len());
        for batch in batches {
            let writes = writes_of(batch);
            let conditions = Vec::from_iter(batch.iter().map(Difference::condition));
            let operations = Vec::from_iter(writes.iter().map(operation));
            let txn = Txn { when: conditions, then: operations, or_else: Vec::new() };
            let response = client.txn(&txn).await.map_err(|error| counts.interrupted(error))?;
            if !response.succeeded {
                return Err(CommandError::Failed(format!(
                    "the undo stopped after {}, because another client has changed a key; to see which, run it \
                     again with --resume",
                    counted(counts.total(), "key")
                )));
            }
            revision = response.revision.unwrap_or(revision);
            counts.add(&writes);
            progress.inc(batch.len() as u64);
        }
        drop(progress);
        summarize(out, "", counts, self.leased, revision)
    }
}

/// Fails if the store would reach its quota before the last transaction.
async fn check_quota(client: &Client, writes: &[Difference<'_>]) -> Result<()> {
    let growth_bytes = writes.iter().map(Difference::growth_bytes).sum::<i64>().max(0).unsigned_abs();
    let room_bytes = client.status().await?.quota_room_bytes;
    if growth_bytes > room_bytes {
        return Err(CommandError::Failed(format!(
            "nothing was written; the keys need {}, but the store has room for {}. Delete other keys, or raise \
             the quota",
            ByteSize(growth_bytes),
            ByteSize(room_bytes)
        )));
    }
    Ok(())
}

/// Returns how many of the first keys an interrupted undo can have written. Each of its
/// transactions has changed consecutive keys in one revision, and had no room for the next key.
///
/// For example, 300 small keys take transactions of 128, 128 and 44 keys. If the first 128 changed
/// in one later revision, the result is 128. If only the first 100 did, another client wrote them,
/// and the result is 0.
fn written_by_earlier_run(
    keys: &[ChangedKey],
    differences: &[Difference<'_>],
    is_left_out: impl Fn(&Difference<'_>) -> bool,
) -> usize {
    let needs_write = |position: &usize| is_write(&differences[*position]) && !is_left_out(&differences[*position]);
    let writes = Vec::from_iter((0..keys.len()).filter(needs_write));
    // Consecutive keys whose next change has the same revision were written by one transaction.
    let next_change = |position: usize| (has_changed_again(&keys[position]), keys[position].next_revision);
    let mut transactions = writes.chunk_by(|one, other| next_change(*one) == next_change(*other)).peekable();

    let mut written = 0;
    while let Some(transaction) = transactions.next() {
        let was_full = match transactions.peek() {
            // The next key would have needed a second batch.
            Some(next) => batches(&differences[written..=next[0]]).len() > 1,
            None => true,
        };
        if !was_full || !has_changed_again(&keys[transaction[0]]) {
            break;
        }
        written = transaction[transaction.len() - 1] + 1;
    }
    written
}

/// Returns what an undo restores of a key: its value and its lease ID. Each TTL has its own lease.
fn state(entry: Option<&ListEntry>) -> Option<(&[u8], u64)> {
    entry.map(|entry| (&entry.value[..], entry.lease))
}

fn is_write(difference: &Difference<'_>) -> bool {
    state(difference.wanted) != state(difference.found.as_deref())
}

fn writes_of<'r>(differences: &[Difference<'r>]) -> Vec<Difference<'r>> {
    differences.iter().filter(|difference| is_write(difference)).cloned().collect()
}

fn has_changed_again(changed: &ChangedKey) -> bool {
    changed.next_revision != 0
        || changed.current_revision != changed.after.as_ref().map_or(0, |after| after.mod_revision)
}

/// Whether a key is back in its earlier state, and no other change of it is known.
fn is_restored(changed: &ChangedKey) -> bool {
    changed.is_as_before && !changed.has_more_changes
}

/// Returns the key's earlier lease, if the revision has detached the key from it.
fn lease_to_attach(difference: &Difference<'_>) -> Option<u64> {
    let lease = difference.wanted?.lease;
    let is_attached = difference.found.as_ref().is_some_and(|found| found.lease == lease);
    if lease == 0 || is_attached { None } else { Some(lease) }
}

/// Returns the leases that the keys need, but that no longer exist. A TTL ends with the write that
/// replaces it.
async fn ended_leases(client: &Client, differences: &[Difference<'_>]) -> Result<BTreeSet<u64>, Error> {
    let mut ended = BTreeSet::new();
    for lease in BTreeSet::from_iter(differences.iter().filter_map(lease_to_attach)) {
        match client.time_left(lease).await {
            Ok(_) => {}
            Err(Error::NotFound(_)) => {
                ended.insert(lease);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(ended)
}

/// Returns the operation that restores a key with its earlier lease, for `/v1/txn`.
fn operation(write: &Difference<'_>) -> Op {
    write.operation(lease_to_attach(write))
}

#[cfg(test)]
mod tests {
    use std::io;

    use raftkv::{Config, Server};
    use raftkv_client::Range;

    use super::*;
    use crate::printer::OutputFormat;

    #[tokio::test]
    async fn change_after_the_check_stops_the_writes() {
        let server = Server::start(Config::temporary()).await.unwrap();
        let client = Client::new(&server.addresses().client_url).unwrap();
        let entries =
            Vec::from_iter((100..400).map(|n| ListEntry { key: n.to_string().into(), ..ListEntry::default() }));
        let mut pending = Vec::from_iter(entries.iter().map(|entry| Difference { wanted: Some(entry), found: None }));
        // Even a key that needs no write must be unchanged.
        let mod_revision = client.put("300", "").await.unwrap();
        pending[200].found = Some(Box::new(ListEntry { mod_revision, ..entries[200].clone() }));
        let revision = client.put("300", "").await.unwrap();

        let mut out = Printer::with_writer(OutputFormat::Plain, io::sink());
        let error = UndoPlan { pending, ..UndoPlan::default() }.write(&client, &mut out, revision).await.unwrap_err();
        assert!(error.to_string().contains("stopped after 128 keys"), "{error}");
        assert_eq!(client.count(&Range::Prefix(Vec::new())).await.unwrap(), 129);
    }
}
