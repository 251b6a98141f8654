//! What a write must pass before it is proposed: the limits of its size, and the space in the store.

use raftkv_log::COMMAND_BYTES_MAX;

use crate::command::{Block, Command, Envelope, KEY_BYTES_MAX, KeyRange, Op, is_valid_txn, size_bytes};
use crate::service::limits::quota::Reservation;
use crate::service::{Error, Service};

/// Size limit of an encoded command. It leaves space for the envelope, so the limit does not depend
/// on the client's name or its `Idempotency-Key`.
pub(crate) const ENCODED_BYTES_MAX: usize = COMMAND_BYTES_MAX - 1024;

impl Service {
    /// Reserves the space for an envelope's only command, and checks that its result can be stored.
    #[inline]
    pub(super) fn reserve_write(&self, envelope: &Envelope<'_>) -> Result<Reservation<'_>, Error> {
        let reservation = self.reserve_space(&envelope.commands[0])?;
        if envelope.idempotency_key.is_some() {
            self.limits.quota.check_stored_results(envelope)?;
        }
        Ok(reservation)
    }

    /// Checks that a command fits into a log entry, and reserves its space in the store.
    pub(crate) fn reserve_space(&self, command: &Command<'_>) -> Result<Reservation<'_>, Error> {
        if !fits_log_entry(command) {
            return Err(Error::TxnTooLarge);
        }
        self.check_deletion(command)?;
        self.limits.quota.reserve(&self.log, command)
    }

    /// Checks the shape of a transaction, and the sizes of its keys and values.
    pub fn check_txn(&self, txn: &[Block<'_>]) -> Result<(), Error> {
        if !is_valid_txn(txn) {
            return Err(Error::TxnTooLarge);
        }
        for compare in txn.iter().flat_map(|block| &block.when) {
            if let KeyRange::One(key) = &compare.keys {
                check_key(key)?;
            }
        }
        for block in txn {
            for op in block.ops() {
                match op {
                    Op::Put { key, value, .. } => {
                        check_key(key)?;
                        self.check_value(value.as_deref().unwrap_or_default())?;
                    }
                    Op::Append { key, value } => {
                        check_key(key)?;
                        self.check_value(value)?;
                    }
                    Op::Add { key, .. } => check_key(key)?,
                    Op::Delete { .. } | Op::Get(_) | Op::Txn(_) | Op::Step(_) => {}
                }
            }
        }
        Ok(())
    }

    pub(super) fn check_value(&self, value: &[u8]) -> Result<(), Error> {
        let max = self.value_bytes_max();
        if value.len() > max { Err(Error::ValueTooLarge { max }) } else { Ok(()) }
    }
}

/// Returns whether a command is small enough to be proposed.
pub fn fits_log_entry(command: &Command<'_>) -> bool {
    size_bytes(command) < ENCODED_BYTES_MAX as u64
}

/// Checks that a key has 1 to [`KEY_BYTES_MAX`] bytes.
pub fn check_key(key: &[u8]) -> Result<(), Error> {
    match key.len() {
        0 => Err(Error::EmptyKey),
        1..=KEY_BYTES_MAX => Ok(()),
        _ => Err(Error::KeyTooLong { max: KEY_BYTES_MAX }),
    }
}
