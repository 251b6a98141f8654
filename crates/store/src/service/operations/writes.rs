//! Writes: each becomes a command in an envelope, which the log replicates.
//!
//! An *envelope* holds commands with the identity of their client. All writes of clients end in
//! `Session::propose`. Most go straight to the log. The others first wait for what their
//! [`WritePlan`] names.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use raftkv_base::rare_paths::count_reached;
use raftkv_log::internal::command_format;
use raftkv_log::{Applied, COMMAND_BYTES_MAX, LogPosition, MemberId, Rejection};
use raftkv_memory_budget::Charge;
use smallvec::SmallVec;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout};

use crate::command::format::prefers_ttl_format;
use crate::command::{
    Block, Command, Envelope, Identity, KEY_BYTES_MAX, KeyRange, LeaseOption, Op, from_bytes, hash, is_valid_txn,
    size_bytes, to_bytes,
};
use crate::service::limits::quota::Reservation;
use crate::service::limits::results;
use crate::service::retry::{ProposalResult, Retry};
use crate::service::session::{Guarded, attach_to_result};
use crate::service::write_plan::{Needs, WritePlan};
use crate::service::{Caller, Consistency, Error, Header, Result, Revisioned, Service, Session};
use crate::state::{
    ApplyError, CommandResult, Cost, KeyEntry, OpResult, Output, Page, Requirement, Results, TxnResult, WorkLimit,
};

/// Size limit of an encoded command. It leaves space for the envelope, so the limit does not depend
/// on the client's name or its `Idempotency-Key`.
pub(crate) const ENCODED_BYTES_MAX: usize = COMMAND_BYTES_MAX - 1024;

impl Session<'_> {
    /// Sets `key` to `value`. Returns after the write is committed and applied here.
    pub async fn put(&self, key: &[u8], value: &[u8]) -> Result<()> {
        check_key(key)?;
        self.service.check_value(value)?;
        self.write(Command::Put { key, value }, None).await.map(|done| done.map(drop))
    }

    /// Runs a transaction. Without an `Idempotency-Key`, one that only reads needs no log entry.
    pub async fn transact(&self, txn: Vec<Block<'_>>, idempotency_key: Option<&[u8]>) -> Result<TxnResult> {
        self.service.check_txn(&txn)?;
        if idempotency_key.is_none() && is_read_only(&txn) {
            return self.read_txn(txn, Consistency::Linearizable).await;
        }
        // The store recognizes a retry by the hash of the encoded command. So a write with an
        // `Idempotency-Key` always uses `Command::Txn`, never the shorter form of a plain put.
        let command = if idempotency_key.is_some() { Command::Txn(txn) } else { txn_command(txn) };
        Ok(self.write(command, idempotency_key).await?.map(txn_result))
    }

    /// Runs a read-only transaction on the local store, without a read barrier.
    pub async fn read_stale(&self, txn: Vec<Block<'_>>) -> Result<TxnResult> {
        self.service.check_txn(&txn)?;
        self.read_txn(txn, Consistency::Stale).await
    }

    async fn read_txn(&self, txn: Vec<Block<'_>>, consistency: Consistency) -> Result<TxnResult> {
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

    /// Discards the history before `revision`.
    pub async fn compact(&self, revision: u64, idempotency_key: Option<&[u8]>) -> Result<()> {
        self.authorize(Requirement::RootTo("compact the history")).await?;
        self.write(Command::Compact { revision }, idempotency_key).await.map(|done| done.map(drop))
    }

    /// Raises the `NOSPACE` alarm in the name of a member, or clears it. During the alarm, all
    /// members reject writes that take space.
    pub async fn set_alarm(&self, member: Option<MemberId>) -> Result<()> {
        self.authorize(Requirement::RootTo("change an alarm")).await?;
        self.write(Command::Alarm { member }, None).await.map(|done| done.map(drop))
    }

    /// Replicates a command in the caller's name, and waits until this member has applied it.
    pub(crate) async fn write(&self, command: Command<'_>, idempotency_key: Option<&[u8]>) -> Result<Output> {
        // The client may retry this write at another member, and the store remembers a result only
        // for a limited time. So the write's age counts from its arrival, including every wait.
        let received_at = idempotency_key.map(|_| self.received_at.unwrap_or_else(Instant::now));
        let session = Session { received_at, ..*self };
        if self.checks_writes_early() {
            self.authorize(Requirement::Command(&command)).await?;
        }

        let key = idempotency_key.map(|key| self.scoped_key(key));
        // A compaction may discard a million changes, so it starts in a long envelope.
        let is_long = matches!(command, Command::Compact { .. });
        let mut envelope = Envelope { idempotency_key: key.as_deref(), is_long, ..self.envelope([command].into()) };

        let mut committed = match self.service.reserve_write(&envelope) {
            // The reservation holds the space until the proposal ends.
            Ok(_reservation) => session.propose_with_retries(&mut envelope, &[]).await.map(only_result),
            Err(error) => Err(error),
        };

        // The client may be retrying a write that was applied while there was still space. It must
        // then get the first result.
        if let Err(error) = committed
            && is_lack_of_space(error)
            && let Some(key) = &key
        {
            committed = self.stored_result(key, &envelope.commands[0]).await.ok_or(error);
        }
        committed?.split()
    }

    /// Proposes an envelope until its first command has a final outcome.
    ///
    /// If the first command needs a [`Retry`], the other commands are removed from `envelope`. They
    /// have not been applied.
    pub(crate) async fn propose_with_retries(
        &self,
        envelope: &mut Envelope<'_>,
        callers: &[&Caller],
    ) -> ProposalResult {
        loop {
            let proposed = self.propose(envelope, callers).await;
            match Retry::of(envelope, 0, &proposed) {
                None => return proposed,
                Some(Retry::Separately) => envelope.commands.truncate(1),
                Some(Retry::Long) => {
                    count_reached("service: a deferred write is proposed again");
                    envelope.commands.truncate(1);
                    envelope.is_long = true;
                }
            }
        }
    }

    /// Returns whether to check permissions before proposing, so that denied writes stay out of the
    /// log. The check is skipped for an anonymous client, which the front end has just checked.
    pub(crate) fn checks_writes_early(&self) -> bool {
        self.caller.identity() != Identity::ANONYMOUS
    }

    /// Qualifies an `Idempotency-Key` with its user. Neither a name nor a key contains a zero byte.
    fn scoped_key<'i>(&self, key: &'i [u8]) -> Cow<'i, [u8]> {
        match self.caller.identity().user {
            "" => key.into(),
            user => [user.as_bytes(), &[0], key].concat().into(),
        }
    }

    /// Returns the result of an earlier request with this `Idempotency-Key`.
    async fn stored_result(&self, key: &[u8], command: &Command<'_>) -> Option<Committed> {
        self.wait_for(Consistency::Linearizable).await.ok()?;
        let hash = hash(command);
        let work_limit = WorkLimit::new(Cost::LONG);
        let stored = self.read_local(|state| {
            Ok(state.require(Requirement::Command(command))?.stored_result(key, hash, &work_limit))
        });
        let Revisioned { header, value } = stored.ok()?;
        let CommandResult { revision, result, .. } = value?;
        Some(Revisioned { header: Header { revision, ..header }, value: result })
    }

    /// Returns an envelope in the caller's name.
    pub(crate) fn envelope<'e>(&'e self, commands: SmallVec<[Command<'e>; 1]>) -> Envelope<'e> {
        let identity = self.caller.identity();
        let identity = if identity == Identity::ANONYMOUS { None } else { Some(identity) };
        Envelope { identity, commands, ..Envelope::default() }
    }

    /// Replicates an envelope, and waits until this member has applied it.
    ///
    /// If the commands come from several connections, `callers` has the caller of each. Otherwise
    /// it is empty.
    pub(crate) async fn propose(&self, envelope: &Envelope<'_>, callers: &[&Caller]) -> ProposalResult {
        self.service.bootstrap_auth().await?;
        // A member of a new cluster learns the command format from the first entries.
        if command_format(&self.service.log) == 0 && prefers_ttl_format(&envelope.commands) {
            Box::pin(self.service.caught_up()).await?;
        }

        // The rare routes are boxed, so that they do not enlarge every request's future.
        let plan = WritePlan::of(envelope, self.account());
        if plan.yields_to_scripts && self.service.claims.exist() {
            Box::pin(self.service.claims.wait(&envelope.commands, None)).await;
        }
        if let Some(needs) = plan.needs {
            return Box::pin(self.propose_reserved(envelope, callers, needs)).await;
        }

        let encoded = envelope.encode_for(command_format(&self.service.log)).ok_or(Error::TxnTooLarge)?;
        // The common route: a write with a small result.
        Ok(self.service.log.write_received_at(encoded, self.received_at).await?)
    }

    /// Replicates an envelope once it has what it needs.
    async fn propose_reserved(&self, envelope: &Envelope<'_>, callers: &[&Caller], needs: Needs) -> ProposalResult {
        if let Needs { is_shared: true, permit_timeout: Some(wait_max), result_bytes, .. } = needs {
            return self.propose_shared(envelope, result_bytes, wait_max).await;
        }
        let acquire = async {
            let permit = match needs.permit_timeout {
                Some(wait_max) => {
                    Some(within(wait_max, self.service.long_writes.permit.acquire(self.account())).await?)
                }
                None => None,
            };
            Ok::<_, Error>((permit, results::reserve(self.account(), needs.result_bytes).await?))
        };
        let (permit, reservation) = within(needs.timeout, acquire).await??;
        let encoded = envelope.encode_for(command_format(&self.service.log)).ok_or(Error::TxnTooLarge)?;

        if needs.is_detached {
            return self.propose_detached(encoded, callers, reservation, permit).await;
        }
        self.service.write_reserved(encoded, self.received_at, reservation).await
    }

    /// Replicates an envelope in a separate task.
    ///
    /// The commands run even if the client disconnects. The task then still holds the reservation
    /// and the permit, and writes the commands' audit events.
    async fn propose_detached(
        &self,
        encoded: Bytes,
        callers: &[&Caller],
        reservation: Charge,
        permit: Option<OwnedSemaphorePermit>,
    ) -> ProposalResult {
        let service = self.service.clone();
        let caller = self.caller.clone();
        let callers = Vec::from_iter(callers.iter().copied().cloned());
        let charge = self.account().charge(encoded.len());
        let received_at = self.received_at;
        let task = tokio::spawn(async move {
            let proposed = service.write_reserved(encoded.clone(), received_at, reservation).await;
            let _held = (permit, charge);
            // The task cannot borrow the commands of the request.
            let envelope = Envelope::decode(&encoded).expect("it was encoded above");
            service.session(&caller).record_commands(&envelope, &callers, &proposed);
            proposed
        });
        task.await.unwrap_or(Err(Error::Unknown))
    }
}

/// Returns whether a command is small enough to be proposed.
pub fn fits_log_entry(command: &Command<'_>) -> bool {
    size_bytes(command) < ENCODED_BYTES_MAX as u64
}

/// The result of a command that went through the log.
pub(super) type Committed = Revisioned<std::result::Result<Output, ApplyError>>;

impl Service {
    /// Writes an envelope to the log, and attaches the reservation to its results.
    async fn write_reserved(
        &self,
        encoded: Bytes,
        received_at: Option<Instant>,
        reservation: Charge,
    ) -> ProposalResult {
        // If this future is dropped, the log drops the results as soon as they are built.
        let mut applied = self.log.write_received_at(encoded, received_at).await?;
        results::attach(reservation, &mut applied.output);
        Ok(applied)
    }

    /// Reserves the space for an envelope's only command, and checks that its result can be stored.
    #[inline]
    fn reserve_write(&self, envelope: &Envelope<'_>) -> std::result::Result<Reservation<'_>, Error> {
        let reservation = self.reserve_space(&envelope.commands[0])?;
        if envelope.idempotency_key.is_some() {
            self.quota.check_stored_results(envelope)?;
        }
        Ok(reservation)
    }

    /// Checks that a command fits into a log entry, and reserves its space in the store.
    pub(crate) fn reserve_space(&self, command: &Command<'_>) -> std::result::Result<Reservation<'_>, Error> {
        if !fits_log_entry(command) {
            return Err(Error::TxnTooLarge);
        }
        self.check_deletion(command)?;
        self.quota.reserve(&self.log, command)
    }

    /// Checks the shape of a transaction, and the sizes of its keys and values.
    pub fn check_txn(&self, txn: &[Block<'_>]) -> std::result::Result<(), Error> {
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

    fn check_value(&self, value: &[u8]) -> std::result::Result<(), Error> {
        let max = self.value_bytes_max;
        if value.len() > max { Err(Error::ValueTooLarge { max }) } else { Ok(()) }
    }
}

/// Returns the result of an envelope's only command.
#[inline]
pub(super) fn only_result(applied: Applied<Results>) -> Committed {
    let Applied { position: LogPosition { index, term }, mut output } = applied;
    let CommandResult { revision, result, .. } = output.pop().expect("a deferred command is retried");
    Revisioned { header: Header { index, term, revision }, value: result }
}

/// Returns whether a write was kept out of the log for lack of quota, memory or disk space.
fn is_lack_of_space(error: Error) -> bool {
    matches!(
        error,
        Error::StoreFull
            | Error::DeletionTooLarge { .. }
            | Error::NotApplied(Rejection::DiskFull { .. })
            | Error::Apply(ApplyError::TooManyResults | ApplyError::TooManyLargeResults)
    )
}

/// Checks that a key has 1 to [`KEY_BYTES_MAX`] bytes.
pub fn check_key(key: &[u8]) -> std::result::Result<(), Error> {
    match key.len() {
        0 => Err(Error::EmptyKey),
        1..=KEY_BYTES_MAX => Ok(()),
        _ => Err(Error::KeyTooLong { max: KEY_BYTES_MAX }),
    }
}

/// Returns the command for a transaction. A plain put, the most common write, becomes the shorter
/// `Command::Put`.
pub(crate) fn txn_command(txn: Vec<Block<'_>>) -> Command<'_> {
    if let [Block { when, then, .. }] = &txn[..]
        && when.is_empty()
        && let [Op::Put { key, value: Some(value), lease: LeaseOption::None, prev: false }] = &then[..]
        && let (&Cow::Borrowed(key), &Cow::Borrowed(value)) = (key, value)
    {
        return Command::Put { key, value };
    }
    Command::Txn(txn)
}

/// Converts the result of a [`txn_command`].
pub(crate) fn txn_result(output: Output) -> TxnResult {
    match output {
        Output::Put => TxnResult { succeeded: true, results: vec![OpResult::Put { prev: None }] },
        Output::Txn(result) => result,
        Output::Granted { .. } | Output::Renewed(_) | Output::Revoked { .. } | Output::Compacted | Output::Done => {
            unexpected(&output)
        }
    }
}

/// Panics, because the store has returned the result of another kind of command.
pub(crate) fn unexpected(output: &Output) -> ! {
    unreachable!("the result belongs to another command: {output:?}")
}

/// Waits for a resource, and gives up as busy after `wait_max`.
pub(crate) async fn within<T>(wait_max: Duration, wait: impl Future<Output = T>) -> std::result::Result<T, Error> {
    timeout(wait_max, wait).await.map_err(|_| Error::NotApplied(Rejection::Busy))
}

pub(crate) fn is_read_only(txn: &[Block<'_>]) -> bool {
    !txn.iter().flat_map(Block::ops).any(Op::is_write)
}

/// Returns the first entry that a transaction has read or deleted.
fn first_entry(results: &mut [OpResult]) -> Option<&mut KeyEntry> {
    results.iter_mut().find_map(|result| match result {
        OpResult::Got(Page { entries, .. }) | OpResult::Deleted { prev: entries, .. } => entries.first_mut(),
        OpResult::Txn(inner) => first_entry(&mut inner.results),
        OpResult::Put { .. } | OpResult::Added { .. } | OpResult::Appended { .. } => None,
    })
}
