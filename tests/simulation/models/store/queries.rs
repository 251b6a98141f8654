//! Evaluates queries and conditions on a set of keys.

use raftkv_store::command::{Block, Compare, KeyRange, Operand, OrderBy, Query, Relation};
use raftkv_store::state::{CommandResult, KeyEntry, KeyValue, OpResult, Output, Page, TxnResult};

use super::Keyspace;

/// Returns the keys in a range.
pub(super) fn entries(keys: impl IntoIterator<Item = (Vec<u8>, KeyValue)>, range: &KeyRange<'_>) -> Vec<KeyEntry> {
    let found = keys.into_iter().filter(|(key, _)| range.contains(key));
    found.map(|(key, found)| KeyEntry { key: key.into(), found }).collect()
}

/// Runs a query on these keys: filters, sorts, then applies the limit.
pub fn read(keys: impl IntoIterator<Item = (Vec<u8>, KeyValue)>, query: &Query<'_>) -> Page {
    let mut entries = entries(keys, &query.keys);
    let count = query.count.then_some(entries.len() as u64);
    entries.retain(|KeyEntry { found, .. }| {
        query.created.contains(&found.revisions.create) && query.modified.contains(&found.revisions.modify)
    });
    entries.sort_by(|one, other| {
        let (first, second) = (one.found.revisions, other.found.revisions);
        let ordering = match query.order.by {
            OrderBy::Key => one.key.cmp(&other.key),
            OrderBy::Value => one.found.value.cmp(&other.found.value),
            OrderBy::CreateRevision => first.create.cmp(&second.create),
            OrderBy::ModRevision => first.modify.cmp(&second.modify),
            OrderBy::Version => first.version.cmp(&second.version),
        };
        if query.order.descending { ordering.reverse() } else { ordering }
    });
    let more = entries.len() as u64 > query.limit;
    entries.truncate(usize::try_from(query.limit).unwrap_or(usize::MAX));
    if query.keys_only {
        entries.iter_mut().for_each(|entry| entry.found.value.clear());
    }
    Page { entries, more, count, expiry: None }
}

/// Clears the lease expiries that reads return. The model keeps no lease history to predict them.
pub fn clear_expiries(result: &mut CommandResult) {
    fn clear(txn: &mut TxnResult) {
        for result in &mut txn.results {
            match result {
                OpResult::Got(page) => page.expiry = None,
                OpResult::Txn(nested) => clear(nested),
                _ => {}
            }
        }
    }
    if let Ok(Output::Txn(txn)) = &mut result.result {
        clear(txn);
    }
}

pub(super) fn holds_all(keys: &Keyspace, block: &Block<'_>) -> bool {
    block.when.iter().all(|compare| holds(keys, compare))
}

/// A compare must hold for every key in its range. An empty range compares as a missing key.
fn holds(keys: &Keyspace, compare: &Compare<'_>) -> bool {
    let mut found = keys.iter().filter(|(key, _)| compare.keys.contains(key)).map(|(_, found)| found).peekable();
    if found.peek().is_none() { holds_for(None, compare) } else { found.all(|found| holds_for(Some(found), compare)) }
}

fn holds_for(found: Option<&KeyValue>, compare: &Compare<'_>) -> bool {
    let revisions = found.map(|found| found.revisions);
    let ordering = match &compare.operand {
        Operand::Value(value) => match found {
            Some(found) => found.value[..].cmp(value),
            None => return compare.relation == Relation::NotEqual,
        },
        Operand::CreateRevision(number) => revisions.map_or(0, |revisions| revisions.create).cmp(number),
        Operand::ModRevision(number) => revisions.map_or(0, |revisions| revisions.modify).cmp(number),
        Operand::Version(number) => revisions.map_or(0, |revisions| revisions.version).cmp(number),
        Operand::Lease(number) => revisions.map_or(0, |revisions| revisions.lease).cmp(number),
    };
    match compare.relation {
        Relation::Equal => ordering.is_eq(),
        Relation::NotEqual => ordering.is_ne(),
        Relation::Less => ordering.is_lt(),
        Relation::Greater => ordering.is_gt(),
    }
}
