//! Writes: each becomes one entry of the log.

use tracing::info;

use super::{Consistency, Error, Header, Result, Revisioned, Service, Session};
use crate::command::{Block, Command, KEY_BYTES_MAX, KeyRange, Op, is_valid_txn};
use crate::store::{CommandResult, Done, OpResult, TxnResult};
use raftkv_log::channel::{Applied, COMMAND_BYTES_MAX, Rejection};

/// Bytes of an encoded command, without the room for its `Idempotency-Key`.
const ENCODED_BYTES_MAX: usize = COMMAND_BYTES_MAX - 512;

/// An operator may want to know who has deleted this many keys at once.
const LOGGED_DELETIONS_MIN: u64 = 100;

impl Session<'_> {
    /// Sets `key` to `value`. Returns after the write is committed and applied here.
    pub async fn put(&self, key: &[u8], value: &[u8]) -> Result<()> {
        let is_valid = check_key(key).and_then(|()| self.service.check_value(value));
        is_valid.map_err(|error| self.reject(error))?;
        self.write(Command::Put { key, value }, None).await.map(|done| done.map(drop))
    }

    /// Runs a transaction. Without an `Idempotency-Key`, one that only reads needs no log entry.
    pub async fn transact(&self, txn: Vec<Block<'_>>, idempotency_key: Option<&[u8]>) -> Result<TxnResult> {
        self.service.check_txn(&txn).map_err(|error| self.reject(error))?;
        if idempotency_key.is_none()
            && txn.iter().flat_map(Block::ops).all(|op| matches!(op, Op::Get(_) | Op::Txn(_) | Op::Step(_)))
        {
            return self.read_txn(txn, Consistency::Linearizable).await;
        }
        let done = self.write(Command::Txn(txn), idempotency_key).await?;
        let reply = done.map(|done| match done {
            Done::Txn(answer) => answer,
            other => unexpected(&other),
        });
        self.note_deletions(reply.header, &reply.value.results);
        Ok(reply)
    }

    /// Logs who has deleted many keys at once.
    pub(super) fn note_deletions<'r>(&self, header: Header, results: impl IntoIterator<Item = &'r OpResult>) {
        let deleted = deleted(results);
        if deleted >= LOGGED_DELETIONS_MIN {
            info!(caller = %self.caller, revision = header.revision, "{deleted} keys were deleted");
        }
    }

    /// Runs a transaction that only reads, on what this member knows.
    pub async fn read_stale(&self, txn: Vec<Block<'_>>) -> Result<TxnResult> {
        self.service.check_txn(&txn).map_err(|error| self.reject(error))?;
        self.read_txn(txn, Consistency::Stale).await
    }

    async fn read_txn(&self, txn: Vec<Block<'_>>, consistency: Consistency) -> Result<TxnResult> {
        // The read runs on another thread, which cannot borrow the keys of the request.
        let encoded = Command::Txn(txn).encode().ok_or_else(|| self.reject(Error::TxnTooLarge))?;
        self.wait_for(consistency).await?;
        let Revisioned { header, value } = self.read_copy(None, move |state| state.read_txn(&encoded)).await?;
        value.map(|value| Revisioned { header, value }).map_err(|refused| Revisioned { header, value: refused.into() })
    }

    /// Forgets the changes before `revision`.
    pub async fn compact(&self, revision: u64, idempotency_key: Option<&[u8]>) -> Result<()> {
        info!(caller = %self.caller, revision, "compact the history");
        self.write(Command::Compact { revision }, idempotency_key).await.map(|done| done.map(drop))
    }

    pub(super) async fn write(&self, command: Command<'_>, idempotency_key: Option<&[u8]>) -> Result<Done> {
        let too_large = || self.reject(Error::TxnTooLarge);
        // The limit must not depend on whether the client sends an `Idempotency-Key`.
        let encoded = command.encode().filter(|encoded| encoded.len() <= ENCODED_BYTES_MAX).ok_or_else(too_large)?;
        let entry = match idempotency_key {
            Some(id) => Command::Once { id, command: &encoded }.encode().ok_or_else(too_large)?,
            None => encoded.clone(),
        };
        let outcome = match self.service.quota.rejects(&command) {
            true => Err(Error::StoreFull),
            false => self.service.log.write(entry).await.map_err(Error::from),
        };
        let applied = match (outcome, idempotency_key) {
            (Err(full @ (Error::StoreFull | Error::NotApplied(Rejection::DiskFull))), Some(id)) => {
                self.service.stored_result(id, &encoded).await.ok_or(full)
            }
            (outcome, _) => outcome,
        };
        let Applied { index, term, output: CommandResult { revision, result } } =
            applied.map_err(|error| self.reject(error))?;
        let header = Header { index, term, revision };
        match result {
            Ok(value) => Ok(Revisioned { header, value }),
            Err(refused) => Err(Revisioned { header, value: refused.into() }),
        }
    }
}

impl Service {
    /// Returns the answer to an earlier request with this `Idempotency-Key`.
    ///
    /// A full store or disk refuses new writes, but a repeated request must still get its first answer.
    async fn stored_result(&self, id: &[u8], command: &[u8]) -> Option<Applied<CommandResult>> {
        self.caught_up().await.ok()?;
        let (state, term) = (self.log.state(), self.leadership().term);
        state.stored_result(id, command).map(|answer| Applied { index: state.applied(), term, output: answer })
    }

    pub(super) fn check_txn(&self, txn: &[Block<'_>]) -> std::result::Result<(), Error> {
        if !is_valid_txn(txn) {
            return Err(Error::TxnTooLarge);
        }
        txn.iter().flat_map(|block| &block.when).try_for_each(|compare| match &compare.keys {
            KeyRange::One(key) => check_key(key),
            KeyRange::Prefix(_) | KeyRange::Span { .. } => Ok(()),
        })?;
        txn.iter().flat_map(Block::ops).try_for_each(|op| match op {
            Op::Put { key, value, .. } => {
                check_key(key).and_then(|()| self.check_value(value.as_deref().unwrap_or_default()))
            }
            Op::Append { key, value } => check_key(key).and_then(|()| self.check_value(value)),
            Op::Add { key, .. } => check_key(key),
            Op::Delete { .. } | Op::Get(_) | Op::Txn(_) | Op::Step(_) => Ok(()),
        })
    }

    pub(super) fn check_value(&self, value: &[u8]) -> std::result::Result<(), Error> {
        let max = self.value_bytes_max;
        if value.len() > max { Err(Error::ValueTooLarge { max }) } else { Ok(()) }
    }
}

pub(super) fn check_key(key: &[u8]) -> std::result::Result<(), Error> {
    match key.len() {
        0 => Err(Error::EmptyKey),
        1..=KEY_BYTES_MAX => Ok(()),
        _ => Err(Error::KeyTooLong { max: KEY_BYTES_MAX }),
    }
}

/// Panics, because the store has returned the result of another kind of command.
pub(super) fn unexpected(done: &Done) -> ! {
    unreachable!("the store answers another command: {done:?}")
}

/// Returns how many keys a transaction has deleted.
fn deleted<'r>(results: impl IntoIterator<Item = &'r OpResult>) -> u64 {
    let of_op = |result: &OpResult| match result {
        OpResult::Deleted { count, .. } => *count,
        OpResult::Txn(inner) => deleted(&inner.results),
        _ => 0,
    };
    results.into_iter().map(of_op).sum()
}
