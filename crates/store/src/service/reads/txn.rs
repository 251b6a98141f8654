//! Transactions that only read. They run on the local store, and need no log entry.

use crate::command::{Block, from_bytes, size_bytes, to_bytes};
use crate::service::session::{Guarded, attach_to_result};
use crate::service::writes::ENCODED_BYTES_MAX;
use crate::service::{Consistency, Error, Result, Session};
use crate::state::{KeyEntry, OpResult, Page, Requirement, TxnResult, WorkLimit};

impl Session<'_> {
    /// Runs a read-only transaction on the local store, without a read barrier.
    pub async fn read_stale(&self, txn: Vec<Block<'_>>) -> Result<TxnResult> {
        self.service.check_txn(&txn)?;
        self.read_txn(txn, Consistency::Stale).await
    }

    /// Runs a read-only transaction that has passed its checks.
    pub(crate) async fn read_txn(&self, txn: Vec<Block<'_>>, consistency: Consistency) -> Result<TxnResult> {
        self.wait_for(consistency).await?;
        if let Some(result) = self
            .read_short(|state, work_limit| Ok(state.require(Requirement::Txn(&txn))?.read_blocks(&txn, work_limit)?))
        {
            return result;
        }

        if size_bytes(&txn) >= ENCODED_BYTES_MAX as u64 {
            return Err(Error::TxnTooLarge.into());
        }
        // The read runs on another thread, which cannot borrow the keys of the request.
        let encoded = to_bytes(&txn);
        let read = move |state: Guarded<'_>, work_limit: &WorkLimit| {
            let txn: Vec<Block<'_>> = from_bytes(&encoded).expect("it was encoded above");
            Ok(state.require(Requirement::Txn(&txn))?.read_blocks(&txn, work_limit)?)
        };
        let (mut result, charge) = self.read_long_charged(read).await?;
        attach_to_result(charge, first_entry(&mut result.value.results));
        Ok(result)
    }
}

/// Returns the first entry that a transaction has read or deleted.
fn first_entry(results: &mut [OpResult]) -> Option<&mut KeyEntry> {
    results.iter_mut().find_map(|result| match result {
        OpResult::Got(Page { entries, .. }) | OpResult::Deleted { prev: entries, .. } => entries.first_mut(),
        OpResult::Txn(inner) => first_entry(&mut inner.results),
        OpResult::Put { .. } | OpResult::Added { .. } | OpResult::Appended { .. } => None,
    })
}
