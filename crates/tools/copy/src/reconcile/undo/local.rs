//! Undoes a revision that no member can undo, with the checks and the transactions of `revert`.
//!
//! `revert` compares only values. The keys of a revision belong together, so the rules of an undo
//! still decide which keys are written.

use std::collections::BTreeSet;

use raftkv_client::{Client, Error};
use raftkv_store::undo::{ChangedKey, Decision, Difference, Policy, Reason, Rules, TXN_KEYS_MAX, Tally};

use super::plan::{Decisions, Plan, batches};
use super::{UndoOptions, first_key};
use crate::error::{CopyError, Result, suggest_backups};
use crate::observer::Observer;
use crate::reconcile::transactions::{Limits, Writer, find_forbidden, operation};
use crate::source::revision::Revision;
use crate::source::saved::SavedSource;

/// Reads what has happened to the keys, their leases and their permissions, and decides about them.
pub async fn decide(
    client: &Client,
    revision: &mut Revision,
    options: &UndoOptions,
    observer: Observer,
) -> Result<Decisions> {
    revision.refresh(client, observer).await.map_err(suggest_backups)?;
    if options.common.include_leased {
        mark_ended_leases(client, &mut revision.keys).await?;
    }
    let limits = Limits::read(client, &first_key(revision), revision.number).await?;
    let policy = Policy { leased: options.common.leased(), excludes_changed: options.exclude_changed };
    let mut rules = Rules::new(policy, limits.value_bytes_max);
    let keys = Vec::from_iter(batches(revision).into_iter().flat_map(|batch| rules.decide(batch)));
    let mut tally = Tally::default();
    revision.keys.iter().zip(&keys).for_each(|(changed, decision)| tally.add(&changed.inverse(), *decision));
    let is_atomic = tally.is_atomic(TXN_KEYS_MAX.get());
    let mut decisions = Decisions { keys, is_atomic, revision: revision.read_until };

    let writes = Plan::new(revision, &decisions).writes();
    let forbidden = find_forbidden(client, &limits, &writes, Difference::lease_to_attach).await?;
    overrule(&mut decisions, revision, &forbidden, Decision::Blocked(Reason::Forbidden));
    Ok(decisions)
}

/// Writes the pending keys in key order, and returns what has become of each key. `saved` is the
/// file for a revision from the cluster's history.
pub async fn write(
    client: &Client,
    revision: &Revision,
    mut decisions: Decisions,
    saved: Option<&SavedSource>,
    options: &UndoOptions,
    observer: Observer,
) -> Result<Decisions> {
    let plan = Plan::new(revision, &decisions);
    let limits = Limits::read(client, &first_key(revision), revision.number).await?;
    if let Some(saved) = saved
        && !plan.is_atomic
        && plan.tally.counts.history_bytes > limits.history_room_bytes
    {
        saved.save(revision)?;
    }

    let progress = observer.start_writing(plan.transactions.iter().map(Vec::len).sum());
    let restore = |inverse: &Difference<'_>| operation(inverse, inverse.lease_to_attach(), &limits);
    let mut writer = Writer::new(client, progress, plan.revision, &restore).only_if(|inverse| inverse.is_write());
    for (nth, keys) in plan.transactions.iter().enumerate() {
        // An undo that has begun to write finishes.
        if nth > 0 || options.exclude_changed {
            let changed = writer.write_unchanged(keys, &limits).await?;
            overrule(&mut decisions, revision, &changed, Decision::Excluded(Reason::Changed));
        } else if !writer.write_all(keys).await? {
            return Err(CopyError::failed(
                "nothing was written, because another client has changed a key. Run the command again to see which",
            ));
        }
    }
    Ok(Decisions { is_atomic: plan.is_atomic && !writer.is_split, revision: writer.revision, ..decisions })
}

fn overrule(decisions: &mut Decisions, revision: &Revision, keys: &[Difference<'_>], decision: Decision) {
    for key in keys {
        decisions.keys[revision.position(key.key()).expect("the write is of this revision")] = decision;
    }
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

#[cfg(test)]
mod tests {
    use raftkv::{Config, Server};
    use raftkv_client::{ListEntry, Range};

    use super::*;

    /// The key 3000 has been rewritten without a difference, and needs only a condition.
    #[tokio::test]
    async fn change_after_the_check_is_never_overwritten() {
        let server = Server::start(Config::temporary()).await.unwrap();
        let client = Client::new(&server.addresses().client_url).unwrap();
        let options = UndoOptions::default();
        let observer = Observer { on_message: drop, on_lines: drop, on_activity: |_| Box::new(|_| {}) };
        let all = Range::Prefix(Vec::new());
        for (theirs, keys_afterward) in [("1000", 2), ("3001", 2003)] {
            client.delete_all().await.unwrap();
            let entry = |n: usize| Box::new(ListEntry { key: n.to_string().into(), ..ListEntry::default() });
            let deleted = |n| ChangedKey { before: Some(entry(n)), ..ChangedKey::default() };
            let mut keys = Vec::from_iter((1000..3003).map(deleted));
            let number = client.put("3000", "").await.unwrap();
            keys[2000].after = Some(Box::new(ListEntry { mod_revision: number, ..*entry(3000) }));
            client.put("3000", "").await.unwrap();
            let read_until = client.put(theirs, "theirs").await.unwrap();

            let revision = Revision { number, range: all.clone(), keys, read_until };
            let planned = Decisions { keys: vec![Decision::Pending; 2003], is_atomic: false, revision: read_until };
            match write(&client, &revision, planned, None, &options, observer).await {
                Ok(done) => {
                    // Each batch is one revision, even with a changed key.
                    assert_eq!(done.revision, read_until + 2);
                    let skipped = Plan::new(&revision, &done).check_skipped(false).unwrap_err();
                    assert!(skipped.to_string().contains("skipped 2 keys"), "{skipped}");
                }
                Err(error) => assert!(error.to_string().contains("nothing was written"), "{error}"),
            }
            assert_eq!(client.count(&all).await.unwrap(), keys_afterward);
            assert_eq!(client.get(theirs).await.unwrap().unwrap().value, "theirs");
        }
    }
}
