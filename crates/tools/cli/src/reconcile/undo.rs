//! Undoes the changes of one revision from the client, by the rules in [`raftkv_store::undo`].

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use raftkv_base::counted;
use raftkv_client::{Client, Error, Range};
use raftkv_store::undo::{ChangedKey, Decision, Difference, Policy, Reason, Rules, Tally, batches};

use super::ReconcileOptions;
use super::report::{self, Preview, Summary};
use super::transactions::{
    Limits, Writer, check_quota, check_reversible, find_forbidden, operation, warn_unless_atomic,
};
use crate::error::{CommandError, Result, warn};
use crate::printer::Printer;
use crate::source::revision::Revision;
use crate::source::saved::SavedSource;

#[derive(Debug, Args)]
pub struct UndoOptions {
    /// Leave out the keys that have changed again since the revision, and undo the rest
    #[arg(long)]
    exclude_changed: bool,

    /// Has no effect, because a repeated undo always resumes
    #[arg(long, hide = true)]
    resume: bool,

    #[command(flatten)]
    common: ReconcileOptions,
}

/// The keys of a revision, by what happens to them. Each list is in key order.
#[derive(Default)]
struct UndoPlan<'r> {
    /// The keys of each transaction.
    transactions: Vec<Vec<Difference<'r>>>,
    /// The keys that `--exclude-changed` leaves out.
    changed: Vec<Difference<'r>>,
    blocked: BTreeMap<Reason, Vec<Difference<'r>>>,
    tally: Tally,
}

/// Checks all keys, shows the differences, asks, and writes them. `saved` is the file for a revision
/// from the cluster's history.
pub async fn run(
    client: &Client,
    out: &mut Printer,
    mut revision: Revision,
    saved: Option<&SavedSource>,
    options: &UndoOptions,
) -> Result<()> {
    let preview = options.common.preview(out);
    options.common.check_excludes(revision.keys.iter().map(ChangedKey::key))?;
    for changed in &mut revision.keys {
        changed.is_excluded = options.common.excludes(changed.key());
    }
    let limits = refresh(client, &mut revision, options).await?;
    let writes = UndoPlan::new(&revision, options, &limits).writes();
    let forbidden = find_forbidden(client, &limits, &writes, Difference::lease_to_attach).await?;
    for key in Vec::from_iter(forbidden.iter().map(|write| write.key().to_vec())) {
        revision.find(&key).expect("the write is of this revision").is_forbidden = true;
    }

    let plan = UndoPlan::new(&revision, options, &limits);
    let writes = plan.writes();
    report::print(out, &writes, None, preview)?;
    plan.check(out, preview)?;
    check_quota(client, plan.tally.counts).await?;
    warn_unless_atomic(plan.transactions.len());
    let is_reversible = plan.transactions.len() <= 1
        || check_reversible(client, &first_key(&revision), revision.read_until, plan.tally.counts).await?;
    if writes.iter().any(Difference::has_lease) {
        warn("warning: this changes keys with a lease or a TTL. If one is a lock, two clients may hold it");
    }
    if preview.is_dry_run {
        return plan.finish(out, plan.summary(revision.read_until), preview);
    }

    if !writes.is_empty() {
        options.common.confirm(plan.tally.counts)?;
    }

    // Check all keys again. The confirmation may have taken minutes, and each transaction checks
    // only its own keys.
    let limits = refresh(client, &mut revision, options).await?;
    let mut plan = UndoPlan::new(&revision, options, &limits);
    plan.check(out, preview)?;
    if let Some(saved) = saved
        && plan.transactions.len() > 1
        && plan.tally.counts.history_bytes > limits.history_room_bytes
    {
        saved.save(&revision)?;
    }
    if is_reversible && !plan.transactions.is_empty() {
        warn(format_args!("to undo this, revert the same keys with --to {}", revision.read_until));
    }
    let summary = plan.write(client, &limits, revision.read_until, options.exclude_changed).await?;
    saved.inspect(|saved| saved.remove());
    plan.finish(out, summary, preview)
}

/// Reads what has happened to the keys and their leases, and returns the current limits.
async fn refresh(client: &Client, revision: &mut Revision, options: &UndoOptions) -> Result<Limits, Error> {
    revision.refresh(client).await?;
    if options.common.include_leased {
        mark_ended_leases(client, &mut revision.keys).await?;
    }
    Limits::read(client, &first_key(revision), revision.number).await
}

/// Returns a small range that the user may read.
fn first_key(revision: &Revision) -> Range {
    Range::Key(revision.keys[0].key().to_vec())
}

/// Marks the keys whose earlier lease no longer exists. A TTL ends with the write that replaces it.
async fn mark_ended_leases(client: &Client, keys: &mut [ChangedKey]) -> Result<(), Error> {
    let mut ended = BTreeSet::new();
    for lease in BTreeSet::from_iter(keys.iter().filter_map(|changed| changed.inverse().lease_to_attach())) {
        match client.time_left(lease).await {
            Ok(_) => {}
            Err(Error::NotFound(_)) => {
                ended.insert(lease);
            }
            Err(error) => return Err(error),
        }
    }
    for changed in keys {
        changed.has_lease_ended = changed.inverse().lease_to_attach().is_some_and(|lease| ended.contains(&lease));
    }
    Ok(())
}

impl<'r> UndoPlan<'r> {
    fn new(revision: &'r Revision, options: &UndoOptions, limits: &Limits) -> Self {
        let policy = Policy { leased: options.common.leased(), excludes_changed: options.exclude_changed };
        let mut rules = Rules::new(policy, limits.value_bytes_max);
        let mut plan = UndoPlan::default();
        for batch in batches(&revision.keys, limits.keys_max, |size, changed| size.with(&changed.inverse())) {
            let mut pending = Vec::new();
            for (changed, decision) in batch.iter().zip(rules.decide(batch)) {
                let inverse = changed.inverse();
                plan.tally.add(&inverse, decision);
                match decision {
                    Decision::Pending => pending.push(inverse),
                    Decision::Blocked(reason) => plan.blocked.entry(reason).or_default().push(inverse),
                    Decision::Excluded(Reason::Changed) => plan.changed.push(inverse),
                    Decision::Excluded(_) | Decision::AlreadyUndone | Decision::Ignored => {}
                }
            }
            plan.transactions.push(pending);
        }
        if plan.tally.is_atomic(limits.keys_max) {
            plan.transactions = vec![plan.transactions.concat()];
        }
        plan.transactions.retain(|keys| keys.iter().any(Difference::is_write));
        plan
    }

    fn writes(&self) -> Vec<Difference<'r>> {
        self.transactions.iter().flatten().filter(|inverse| inverse.is_write()).cloned().collect()
    }

    /// Prints the keys that cannot be undone, and fails if there are any.
    fn check(&self, out: &mut Printer, preview: Preview) -> Result<()> {
        if self.blocked.is_empty() {
            return Ok(());
        }
        let mut why = "nothing was written, because some keys cannot be undone".to_owned();
        for (reason, keys) in &self.blocked {
            report::print(out, keys, Some(&reason.to_string()), preview)?;
            why += &format!("\n  {}: {reason}; {}", counted(keys.len(), "key"), advice(*reason));
        }
        Err(CommandError::Failed(why))
    }

    /// Writes the transactions in key order. The cluster is at `revision`.
    async fn write(
        &mut self,
        client: &Client,
        limits: &Limits,
        revision: u64,
        excludes_changed: bool,
    ) -> Result<Summary> {
        let keys = self.transactions.iter().map(Vec::len).sum();
        let restore = |inverse: &Difference<'_>| operation(inverse, inverse.lease_to_attach(), limits);
        let mut writer = Writer::new(client, keys, revision, &restore).only_if(|inverse| inverse.is_write());
        for keys in &self.transactions {
            if excludes_changed {
                self.changed.extend(writer.write_unchanged(keys, limits).await?);
            } else if !writer.write_all(keys).await? {
                return Err(CommandError::Failed(format!(
                    "the undo stopped after {}, because another client has changed a key. Run it again to see \
                     which, or add --exclude-changed",
                    counted(writer.counts.total(), "key")
                )));
            }
        }
        let planned = self.summary(writer.revision);
        Ok(Summary { counts: writer.counts, is_atomic: planned.is_atomic && !writer.is_split, ..planned })
    }

    fn summary(&self, revision: u64) -> Summary {
        Summary {
            counts: self.tally.counts,
            leased: self.tally.excluded.get(&Reason::Leased).copied().unwrap_or(0),
            changed: self.changed.len(),
            is_atomic: self.transactions.len() <= 1,
            revision,
        }
    }

    /// Prints what the undo has left out, and its totals.
    fn finish(&self, out: &mut Printer, summary: Summary, preview: Preview) -> Result<()> {
        report::print(out, &self.changed, Some(&Reason::Changed.to_string()), preview)?;
        if self.tally.already_undone > 0 {
            warn(format_args!("already undone: {}", counted(self.tally.already_undone, "key")));
        }
        summary.print(out, preview.is_dry_run)
    }
}

fn advice(reason: Reason) -> &'static str {
    match reason {
        Reason::Changed => "add --exclude-changed to keep the newer writes, and undo the rest",
        Reason::Unknown => "use `raftkv revert`, or skip it with --exclude",
        Reason::Leased => "add --include-leased or --exclude-leased",
        Reason::LeaseEnded => "skip it with --exclude-leased, or restore its value with `revert --include-leased`",
        Reason::TooLarge => "see --max-value-bytes, or skip it with --exclude",
        Reason::Forbidden => "narrow the undo with --prefix, or skip it with --exclude",
    }
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use raftkv::{Config, Server};
    use raftkv_client::ListEntry;

    use super::*;

    #[tokio::test]
    async fn change_after_the_check_is_never_overwritten() {
        let server = Server::start(Config::temporary()).await.unwrap();
        let client = Client::new(&server.addresses().client_url).unwrap();
        let entries =
            Vec::from_iter((100..400).map(|n| ListEntry { key: n.to_string().into(), ..ListEntry::default() }));
        let limits = Limits { value_bytes_max: 1, keys_max: 100, ops_max: 200, history_room_bytes: 0 };
        for (excludes_changed, keys_afterward) in [(false, 102), (true, 300)] {
            client.delete_all().await.unwrap();
            let mut pending =
                Vec::from_iter(entries.iter().map(|entry| Difference { wanted: Some(entry), found: None }));
            // Even a key that needs no write must be unchanged.
            let mod_revision = client.put("200", "").await.unwrap();
            pending[100].found = Some(Cow::Owned(ListEntry { mod_revision, ..entries[100].clone() }));
            client.put("200", "").await.unwrap();
            let revision = client.put("399", "theirs").await.unwrap();

            let mut plan =
                UndoPlan { transactions: pending.chunks(100).map(Vec::from).collect(), ..UndoPlan::default() };
            match plan.write(&client, &limits, revision, excludes_changed).await {
                Ok(summary) => {
                    // Each batch is one revision, even with a changed key.
                    assert_eq!((summary.counts.created, summary.changed, summary.revision), (298, 2, revision + 3));
                }
                Err(error) => assert!(error.to_string().contains("stopped after 100 keys"), "{error}"),
            }
            assert_eq!(client.count(&Range::Prefix(Vec::new())).await.unwrap(), keys_afterward);
            assert_eq!(client.get("399").await.unwrap().unwrap().value, "theirs");
        }
    }
}
