//! Counts the results of commands toward the memory budget that clients share.
//!
//! The store builds the results of many clients at once, and never waits for memory. So before a
//! member proposes an *envelope* (a group of commands), it reserves the worst-case size of the
//! results in the budget. After the commit, the reservation is resized to the results' real size,
//! and lasts until a front end has encoded them. See `docs/design/limits.md`.

use bytes::Bytes;
use raftkv_memory_budget::{Account, Charge, OverBudget, UNRESERVED_BYTES_MAX};

use crate::command::{Envelope, KEY_BYTES_MAX, KeyRange, Op, VALUE_BYTES_MAX};
use crate::state::{COPIED_VALUE_BYTES_MAX, Cost, KeyEntry, OpResult, Output, Page, Results};

/// Returns the most memory that the store allocates for the keys and values that an envelope
/// returns.
#[inline]
pub(crate) fn bytes_max(envelope: &Envelope<'_>) -> usize {
    // A result normally copies only small values, and shares large ones with the store. Large
    // values count in two cases: a result that is stored for retries copies them, and the result of
    // a long envelope can keep megabytes of replaced values alive.
    let counts_large_values = envelope.is_long || envelope.idempotency_key.is_some();
    let entry_bytes =
        KeyEntry::OVERHEAD_BYTES + if counts_large_values { VALUE_BYTES_MAX } else { COPIED_VALUE_BYTES_MAX };
    let mut bytes = 0;
    for command in &envelope.commands {
        for block in command.blocks() {
            let branch_bytes = |ops: &[Op<'_>]| ops.iter().map(|op| op_bytes_max(op, entry_bytes)).sum::<usize>();
            bytes += branch_bytes(&block.then).max(branch_bytes(&block.or_else));
        }
    }
    // The envelope's work limit also bounds the results. A size up to `UNRESERVED_BYTES_MAX` is
    // below every work limit, so there is no need to compute the limit.
    if bytes <= UNRESERVED_BYTES_MAX { bytes } else { bytes.min(Cost::limit_of(envelope).bytes) }
}

/// Returns the worst-case size of one result. `entry_bytes` is the size of an entry without its
/// key.
#[inline]
fn op_bytes_max(op: &Op<'_>, entry_bytes: usize) -> usize {
    let (keys, count, entry_bytes) = match op {
        Op::Get(query) if query.keys_only => (&query.keys, query.limit, KeyEntry::OVERHEAD_BYTES),
        Op::Get(query) => (&query.keys, query.limit, entry_bytes),
        Op::Delete { keys, prev: true } => (keys, u64::MAX, entry_bytes),
        Op::Put { prev: true, .. } => return entry_bytes,
        Op::Put { .. } | Op::Delete { .. } | Op::Add { .. } | Op::Append { .. } | Op::Txn(_) | Op::Step(_) => return 0,
    };
    match keys {
        KeyRange::One(key) => key.len() + entry_bytes,
        KeyRange::Prefix(_) | KeyRange::Span { .. } => {
            (count as usize).saturating_mul(KEY_BYTES_MAX + entry_bytes).min(Cost::LONG.bytes)
        }
    }
}

/// Returns the cap on a reservation. A larger one might never be granted, because idle connections
/// hold a part of the budget.
pub(crate) fn reservation_bytes_max(account: &Account) -> usize {
    account.budget().bytes_max() / 4
}

/// Waits until the budget has room for results of this size.
pub(crate) async fn reserve(account: &Account, bytes: usize) -> Result<Charge, OverBudget> {
    let mut charge = account.charge(0);
    charge.reserve(bytes.min(reservation_bytes_max(account))).await?;
    Ok(charge)
}

/// Resizes a reservation to the size of the results, and keeps it until the last one is dropped.
pub(crate) fn attach(mut charge: Charge, results: &mut Results) {
    let mut returned = Returned::default();
    for done in results {
        if let Ok(Output::Txn(txn)) = &mut done.result {
            returned.add(&mut txn.results);
        }
    }
    if returned.bytes > UNRESERVED_BYTES_MAX
        && let Some(last) = returned.last
    {
        charge.resize(returned.bytes);
        *last = charge.attach(std::mem::take(last));
    }
}

/// The keys and values in some results.
#[derive(Default)]
struct Returned<'r> {
    bytes: usize,
    /// The last key or value. It carries the charge, so dropping it releases the reservation.
    last: Option<&'r mut Bytes>,
}

impl<'r> Returned<'r> {
    fn add(&mut self, results: &'r mut [OpResult]) {
        for result in results {
            match result {
                OpResult::Got(Page { entries, .. }) | OpResult::Deleted { prev: entries, .. } => {
                    for entry in entries {
                        self.bytes += entry.size_bytes();
                        self.last = Some(&mut entry.key);
                    }
                }
                OpResult::Put { prev: Some(prev) } => {
                    self.bytes += prev.value.len();
                    self.last = Some(&mut prev.value);
                }
                OpResult::Txn(inner) => self.add(&mut inner.results),
                OpResult::Put { prev: None } | OpResult::Added { .. } | OpResult::Appended { .. } => {}
            }
        }
    }
}

#[cfg(test)]
mod tests;
