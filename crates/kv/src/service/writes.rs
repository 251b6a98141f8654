//! Writes: each becomes one command in the log.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::timeout;
use tracing::info;

use super::budget::QUEUE_TIMEOUT;
use super::session::Guarded;
use super::{Consistency, Error, Header, Result, Revisioned, Service, Session};
use crate::command::{Block, Command, Identity, KEY_BYTES_MAX, KeyRange, LeaseOption, Op, is_valid_txn};
use crate::store::{ApplyError, CommandResult, Cost, Entry, OpResult, Output, Page, Requirement, TxnResult, WorkLimit};
use raftkv_log::{Applied, COMMAND_BYTES_MAX, Rejection, Space};

/// Size limit of an encoded command. It leaves space for the commands that wrap it.
pub(super) const ENCODED_BYTES_MAX: usize = COMMAND_BYTES_MAX - 1024;

/// A request that deletes this many keys is logged with its caller.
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
        // A stored result is matched by the encoded command, so a retry must keep the same form.
        let command = if idempotency_key.is_some() { Command::Txn(txn) } else { txn_command(txn) };
        let result = self.write(command, idempotency_key).await?.map(txn_result);
        self.log_deletions(result.header, &result.value.results);
        Ok(result)
    }

    pub(super) fn log_deletions<'r>(&self, header: Header, results: impl IntoIterator<Item = &'r OpResult>) {
        let deleted = deleted(results);
        if deleted >= LOGGED_DELETIONS_MIN {
            info!(caller = %self.caller, revision = header.revision, "{deleted} keys were deleted");
        }
    }

    /// Runs a read-only transaction on the local store, without a read barrier.
    pub async fn read_stale(&self, txn: Vec<Block<'_>>) -> Result<TxnResult> {
        self.service.check_txn(&txn).map_err(|error| self.reject(error))?;
        self.read_txn(txn, Consistency::Stale).await
    }

    async fn read_txn(&self, txn: Vec<Block<'_>>, consistency: Consistency) -> Result<TxnResult> {
        self.wait_for(consistency).await?;
        if let Some(result) =
            self.read_short(|state, work_limit| state.require(Requirement::Txn(&txn))?.read_blocks(&txn, work_limit))
        {
            return result;
        }
        // The read runs on another thread, which cannot borrow the keys of the request.
        let encoded = Command::Txn(txn).encode().ok_or_else(|| self.reject(Error::TxnTooLarge))?;
        let read = move |state: Guarded<'_>, work_limit: &WorkLimit| {
            let Ok(Command::Txn(txn)) = Command::decode(&encoded) else { unreachable!("it was encoded above") };
            state.require(Requirement::Txn(&txn))?.read_blocks(&txn, work_limit)
        };
        let (mut result, charge) = self.read_long_charged(read).await?;
        charge.attach_to_result(entries(&mut result.value.results).next());
        Ok(result)
    }

    /// Discards the history before `revision`.
    pub async fn compact(&self, revision: u64, idempotency_key: Option<&[u8]>) -> Result<()> {
        self.authorize(Requirement::Root).await?;
        info!(caller = %self.caller, revision, "compact the history");
        self.write(Command::Compact { revision }, idempotency_key).await.map(|done| done.map(drop))
    }

    /// Raises the store's revision to at least `revision`, and discards the history before it.
    pub async fn bump(&self, revision: u64, idempotency_key: Option<&[u8]>) -> Result<()> {
        self.authorize(Requirement::Root).await?;
        info!(caller = %self.caller, revision, "bump the revision");
        self.write(Command::Bump { revision }, idempotency_key).await.map(|done| done.map(drop))
    }

    /// Raises the `NOSPACE` alarm in the name of a member, or clears it. While it is raised, all members
    /// reject writes that take space.
    pub async fn set_alarm(&self, member: Option<u64>) -> Result<()> {
        self.authorize(Requirement::Root).await?;
        info!(caller = %self.caller, "{} the NOSPACE alarm", if member.is_some() { "raise" } else { "clear" });
        self.write(Command::Alarm { member }, None).await.map(|done| done.map(drop))
    }

    pub(super) async fn write(&self, command: Command<'_>, idempotency_key: Option<&[u8]>) -> Result<Output> {
        if self.checks_writes_early() {
            self.authorize(Requirement::Command(&command)).await?;
        }
        let idempotency_key = idempotency_key.map(|id| self.own_id(id));
        let idempotency_key = idempotency_key.as_deref();
        let too_large = || self.reject(Error::TxnTooLarge);
        // The limit must not depend on whether the client sends an `Idempotency-Key`.
        let encoded = command.encode().filter(|encoded| encoded.len() <= ENCODED_BYTES_MAX).ok_or_else(too_large)?;
        let entry = match idempotency_key {
            Some(id) => Command::Once { id, command: &encoded }.encode().ok_or_else(too_large)?,
            None => encoded.clone(),
        };
        let quota = &self.service.quota;
        let reservation = quota.reserve(&self.service.log, &command);
        let outcome = match reservation
            .as_ref()
            .map(drop)
            .map_err(|full| *full)
            .and_then(|()| idempotency_key.map_or(Ok(()), |_| quota.check_stored_results()))
        {
            // The history may have a million changes.
            Ok(()) if matches!(command, Command::Compact { .. } | Command::Bump { .. }) => {
                self.propose_long(&entry).await
            }
            Ok(()) => match self.propose(entry.clone()).await {
                Ok(Revisioned { value: Err(ApplyError::Deferred), .. }) => self.propose_long(&entry).await,
                outcome => outcome,
            },
            Err(full) => Err(full),
        };
        let applied = match (outcome, idempotency_key) {
            // A write that this member turns away may be a retry, which must get its first result.
            (Err(error @ (Error::StoreFull | Error::NotApplied(Rejection::DiskFull) | Error::Apply(_))), Some(id)) => {
                self.stored_result(id, &command, &encoded).await.ok_or(error)
            }
            (outcome, _) => outcome,
        };
        applied.map_err(|error| self.reject(error))?.split()
    }

    /// Returns whether this member checks a write before the store does, to spare the log. The front
    /// end has just found that an anonymous client may do everything, and a second check would make
    /// each write wait for the store's lock again.
    pub(super) fn checks_writes_early(&self) -> bool {
        self.caller.identity() != Identity::ANONYMOUS
    }

    /// Qualifies an `Idempotency-Key` with its user. Neither a name nor a key contains a zero byte.
    fn own_id<'i>(&self, id: &'i [u8]) -> Cow<'i, [u8]> {
        match self.caller.identity().user {
            "" => id.into(),
            user => [user.as_bytes(), &[0], id].concat().into(),
        }
    }

    /// Returns the result of an earlier request with this `Idempotency-Key`.
    async fn stored_result(&self, id: &[u8], command: &Command<'_>, encoded: &[u8]) -> Option<Committed> {
        self.wait_for(Consistency::Linearizable).await.ok()?;
        let work_limit = WorkLimit::new(Cost::LONG);
        let stored = self.read_local(|state| {
            Ok(state.require(Requirement::Command(command))?.stored_result(id, encoded, &work_limit))
        });
        let Revisioned { header, value } = stored.ok()?;
        value.map(|CommandResult { revision, result }| Revisioned {
            header: Header { revision, ..header },
            value: result,
        })
    }

    /// Replicates an encoded command in the caller's name, and waits until this member has applied it.
    pub(super) async fn propose(&self, command: Bytes) -> std::result::Result<Committed, Error> {
        self.service.bootstrap_auth().await?;
        let identity = self.caller.identity();
        if identity != Identity::ANONYMOUS {
            let attributed = Command::As { identity, command: &command }.encode().ok_or(Error::TxnTooLarge)?;
            match self.service.propose(attributed).await {
                // Authentication cannot be on before all members know it, as in a rolling upgrade.
                Err(Error::NotApplied(Rejection::NotUnderstood { .. })) if identity.has_open_access => {}
                outcome => return outcome,
            }
        }
        self.service.propose(command).await
    }

    /// Replicates an encoded command as a [`Command::Long`], after this member's earlier ones.
    pub(super) fn propose_long(&self, command: &[u8]) -> BoxFuture<'_, std::result::Result<Committed, Error>> {
        let decoded = Command::decode(command).ok();
        // Commands that free space must succeed, however many long commands other clients send.
        let frees_space = decoded.as_ref().is_some_and(|command| command.space() == Space::Frees);
        let permit_timeout = if frees_space { Duration::MAX } else { QUEUE_TIMEOUT };
        let result_bytes = if decoded.as_ref().is_some_and(returns_entries) { Cost::LONG.bytes } else { 0 };
        let command = Command::Long(command).encode().ok_or(Error::TxnTooLarge);
        // Boxed, so that this rare branch does not enlarge every request's future.
        Box::pin(async move {
            let (command, service, caller) = (command?, self.service.clone(), self.caller.clone());
            let acquired = timeout(permit_timeout, self.acquire_permit(&service.long_writes)).await;
            let (_lock, permit) = acquired.map_err(|_| Error::NotApplied(Rejection::Busy))?;
            // The results of earlier long commands may still be in memory.
            let mut charge = self.account().charge(0);
            charge.grow_without_timeout(result_bytes.min(self.account().budget().large_bytes_max() / 2)).await?;
            charge.resize(0);
            // The task keeps the permit if the client leaves, because the command still runs.
            let proposed = tokio::spawn(async move { (service.session(&caller).propose(command).await, permit).0 });
            let mut committed = proposed.await.unwrap_or(Err(Error::Unknown))?;
            if let Ok(Output::Txn(TxnResult { results, .. })) = &mut committed.value {
                charge.resize(entries(results).map(|entry| entry.size_bytes()).sum());
                charge.attach_to_result(entries(results).next());
            }
            Ok(committed)
        })
    }
}

/// The result of a command that went through the log.
pub(super) type Committed = Revisioned<std::result::Result<Output, ApplyError>>;

impl Service {
    /// Replicates an encoded command, and waits until this member has applied it.
    pub(super) async fn propose(&self, command: Bytes) -> std::result::Result<Committed, Error> {
        let Applied { index, term, output: CommandResult { revision, result } } = self.log.write(command).await?;
        Ok(Revisioned { header: Header { index, term, revision }, value: result })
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

    fn check_value(&self, value: &[u8]) -> std::result::Result<(), Error> {
        let max = self.value_bytes_max;
        if value.len() > max { Err(Error::ValueTooLarge { max }) } else { Ok(()) }
    }
}

/// Checks that a key has 1 to [`KEY_BYTES_MAX`] bytes.
pub fn check_key(key: &[u8]) -> std::result::Result<(), Error> {
    match key.len() {
        0 => Err(Error::EmptyKey),
        1..=KEY_BYTES_MAX => Ok(()),
        _ => Err(Error::KeyTooLong { max: KEY_BYTES_MAX }),
    }
}

/// Returns the command for a transaction. A plain put, the most common write, has a shorter one.
pub(super) fn txn_command(txn: Vec<Block<'_>>) -> Command<'_> {
    if let [Block { when, then, .. }] = &txn[..]
        && let ([], [Op::Put { key, value: Some(value), lease: LeaseOption::None, prev: false }]) =
            (&when[..], &then[..])
        && let (&Cow::Borrowed(key), &Cow::Borrowed(value)) = (key, value)
    {
        return Command::Put { key, value };
    }
    Command::Txn(txn)
}

/// Converts the result of a [`txn_command`].
pub(super) fn txn_result(output: Output) -> TxnResult {
    match output {
        Output::Put => TxnResult { succeeded: true, results: vec![OpResult::Put { prev: None }] },
        Output::Txn(result) => result,
        other => unexpected(&other),
    }
}

/// Panics, because the store has returned the result of another kind of command.
pub(super) fn unexpected(output: &Output) -> ! {
    unreachable!("the result belongs to another command: {output:?}")
}

/// Returns whether a command is a transaction whose result may contain many keys.
fn returns_entries(command: &Command<'_>) -> bool {
    let reads = |op: &Op<'_>| matches!(op, Op::Get(_) | Op::Delete { prev: true, .. });
    matches!(command, Command::Txn(blocks) if blocks.iter().flat_map(Block::ops).any(reads))
}

/// Returns the entries that a transaction has read or deleted.
fn entries(results: &mut [OpResult]) -> Box<dyn Iterator<Item = &mut Entry> + '_> {
    Box::new(results.iter_mut().flat_map(|result| match result {
        OpResult::Got(Page { entries, .. }) | OpResult::Deleted { prev: entries, .. } => Box::new(entries.iter_mut()),
        OpResult::Txn(inner) => entries(&mut inner.results),
        _ => Box::new(std::iter::empty()),
    }))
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
