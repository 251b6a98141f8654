//! Runs the operations of a transaction on a copy of all keys.

use raftkv_store::StoreTime;
use raftkv_store::command::{Block, LeaseOption, Op, Query};
use raftkv_store::state::{ApplyError, OpResult, Output, TxnResult};

use super::StoreModel;
use super::history::Draft;
use super::queries::{entries, holds_all, read};

impl StoreModel {
    /// Returns the result of a read-only transaction at a revision.
    pub fn read_txn_at(&self, revision: u64, blocks: &[Block<'_>]) -> Result<Output, ApplyError> {
        let newest = self.all_at(revision).into_iter().collect();
        let mut past = StoreModel { newest, revision, compacted: 0, ..self.clone() };
        past.transact(self.time, blocks)
    }

    /// Applies a transaction, or changes nothing if it fails. Its TTLs begin at `now`.
    pub(super) fn transact(&mut self, now: StoreTime, blocks: &[Block<'_>]) -> Result<Output, ApplyError> {
        let before = (self.leases.clone(), self.chosen_leases);
        let mut draft = self.draft();
        let succeeded = holds_all(&self.newest, &blocks[0]);
        match self.run_block(now, blocks, 0, succeeded, &mut draft) {
            Ok(result) => {
                self.commit(draft);
                Ok(Output::Txn(result))
            }
            Err(error) => {
                (self.leases, self.chosen_leases) = before;
                Err(error)
            }
        }
    }

    /// Runs one branch of `blocks[nth]`. Its operations read and write the draft.
    fn run_block(
        &mut self,
        now: StoreTime,
        blocks: &[Block<'_>],
        nth: usize,
        succeeded: bool,
        draft: &mut Draft,
    ) -> Result<TxnResult, ApplyError> {
        let mut results = Vec::new();
        for op in if succeeded { &blocks[nth].then } else { &blocks[nth].or_else } {
            results.push(match op {
                Op::Txn(later) | Op::Step(later) => {
                    // The conditions of a step see earlier writes. Those of a nested transaction
                    // do not.
                    let seen = if let Op::Step(_) = op { &draft.keys } else { &self.newest };
                    let succeeded = holds_all(seen, &blocks[*later as usize]);
                    OpResult::Txn(self.run_block(now, blocks, *later as usize, succeeded, draft)?)
                }
                Op::Get(query @ Query { revision: Some(revision), .. }) => {
                    self.check_revision(*revision)?;
                    OpResult::Got(read(self.all_at(*revision), query))
                }
                Op::Get(query) => OpResult::Got(read(draft.keys.clone(), query)),
                change => self.change(now, change, draft)?,
            });
        }
        Ok(TxnResult { succeeded, results })
    }

    /// Runs an operation that writes.
    fn change(&mut self, now: StoreTime, op: &Op<'_>, draft: &mut Draft) -> Result<OpResult, ApplyError> {
        match op {
            Op::Put { key, value, lease, prev } => {
                let found = draft.keys.get(&**key).cloned();
                let value = match (value, &found) {
                    (Some(value), _) => value.to_vec(),
                    (None, Some(found)) => found.value.to_vec(),
                    (None, None) => return Err(ApplyError::KeyNotFound),
                };
                let lease = match *lease {
                    LeaseOption::None => 0,
                    LeaseOption::Keep { must_exist: true } if found.is_none() => return Err(ApplyError::KeyNotFound),
                    LeaseOption::Keep { .. } => found.as_ref().map_or(0, |found| found.revisions.lease),
                    LeaseOption::Lease(id) if self.leases.get(&id).is_some_and(|lease| !lease.is_of_key) => id,
                    LeaseOption::Lease(id) => return Err(ApplyError::LeaseNotFound(id)),
                    LeaseOption::TtlMillis(ttl_millis) => self.grant_to_key(ttl_millis, now),
                    LeaseOption::UnixMillis(until) if until > now.unix_millis => self.grant_until(until, now),
                    // An expiry time in the past deletes the key.
                    LeaseOption::UnixMillis(_) => {
                        if found.is_some() {
                            draft.delete(key);
                        }
                        return Ok(OpResult::Put { prev: found.filter(|_| *prev) });
                    }
                };
                draft.put(key, &value, lease);
                Ok(OpResult::Put { prev: found.filter(|_| *prev) })
            }
            Op::Delete { keys, prev } => {
                let gone = entries(draft.keys.clone(), keys);
                gone.iter().for_each(|entry| draft.delete(&entry.key));
                Ok(OpResult::Deleted { count: gone.len() as u64, prev: if *prev { gone } else { Vec::new() } })
            }
            Op::Add { key, by } => {
                let found = draft.keys.get(&**key);
                let number = found.map_or(Some(0), |found| parse_number(&found.value)).ok_or(ApplyError::NotANumber)?;
                let lease = found.map_or(0, |found| found.revisions.lease);
                let number = number.checked_add(*by).ok_or(ApplyError::Overflow)?;
                draft.put(key, number.to_string().as_bytes(), lease);
                Ok(OpResult::Added { number })
            }
            Op::Append { key, value } => {
                let found = draft.keys.get(&**key);
                let lease = found.map_or(0, |found| found.revisions.lease);
                let whole = [found.map_or(&[][..], |found| &found.value), value].concat();
                draft.put(key, &whole, lease);
                Ok(OpResult::Appended { length: whole.len() as u64 })
            }
            Op::Get(_) | Op::Txn(_) | Op::Step(_) => unreachable!("these change nothing by themselves"),
        }
    }
}

/// Parses a decimal number. Unlike Rust, the store accepts no plus sign.
fn parse_number(value: &[u8]) -> Option<i64> {
    let text = str::from_utf8(value).ok()?;
    if text.starts_with('+') { None } else { text.parse().ok() }
}
