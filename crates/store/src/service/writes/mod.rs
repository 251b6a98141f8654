//! Writes: each becomes a command in an envelope, which the log replicates.
//!
//! An *envelope* holds commands with the identity of their client. This file has the path of a plain
//! write, from top to bottom: `put` or `transact`, `write`, `propose_with_retries` and `propose`.
//! Most envelopes then go straight to the log. The others first wait for what their [`WritePlan`]
//! names.
//!
//! ```text
//! checks.rs  sizes, and space in the store   reserved.rs  waits for memory or for the permit
//! plan.rs    what an envelope waits for      long.rs      long writes that share an envelope
//! ```
//!
//! # When commands share an envelope
//!
//! A write normally has an envelope of its own, and the node puts many envelopes into one commit.
//! Commands share an envelope, and with it a user and a work limit, in three cases:
//!
//! | The commands | Why they share | Where |
//! |---|---|---|
//! | A Redis connection's pipelined commands | A retry must not reorder them. | `pipeline/mod.rs` |
//! | One user's Redis scripts | Each has seen the writes of the previous ones. | `pipeline/script/queue.rs` |
//! | One user's long transactions | A member proposes one long envelope at a time. | `long.rs` |
//!
//! The first two build their envelope before `propose`. The third applies after it, to a long
//! envelope with a single transaction. A write with an idempotency key never shares, because the key
//! belongs to the whole envelope.

mod checks;
mod long;
mod plan;
mod reserved;

use std::borrow::Cow;
use std::time::Duration;

use raftkv_base::rare_paths::count_reached;
use raftkv_log::internal::command_format;
use raftkv_log::{Applied, LogPosition, MemberId, Rejection};
use smallvec::SmallVec;
use tokio::time::{Instant, timeout};

pub(crate) use self::checks::ENCODED_BYTES_MAX;
pub use self::checks::{check_key, fits_log_entry};
pub(crate) use self::long::LongWrites;
use self::plan::WritePlan;
use crate::command::{Block, Command, Envelope, Identity, LeaseOption, Op, depends_on_format, hash};
use crate::service::retry::{ProposalResult, Retry};
use crate::service::{Caller, Consistency, Error, Header, Result, Revisioned, Session};
use crate::state::{ApplyError, CommandResult, Cost, OpResult, Output, Requirement, Results, TxnResult, WorkLimit};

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

    /// Replicates an envelope, and waits until this member has applied it.
    ///
    /// If the commands come from several connections, `callers` has the caller of each. Otherwise
    /// it is empty.
    pub(crate) async fn propose(&self, envelope: &Envelope<'_>, callers: &[&Caller]) -> ProposalResult {
        self.service.bootstrap_auth().await?;
        // A member of a new cluster learns the command format from the first entries. Only a command
        // whose effect depends on the format waits for that.
        if command_format(&self.service.log) == 0 && depends_on_format(&envelope.commands) {
            Box::pin(self.service.caught_up()).await?;
        }

        // The rare routes are boxed, so that they do not enlarge every request's future.
        let plan = WritePlan::of(envelope, self.account());
        if plan.yields_to_scripts && self.service.scripts.claims.exist() {
            Box::pin(self.service.scripts.claims.wait(&envelope.commands, None)).await;
        }
        if let Some(needs) = plan.needs {
            return Box::pin(self.propose_reserved(envelope, callers, needs)).await;
        }

        let encoded = envelope.encode_for(command_format(&self.service.log)).ok_or(Error::TxnTooLarge)?;
        // The common route: a write with a small result.
        Ok(self.service.log.write_received_at(encoded, self.received_at).await?)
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
}

/// The result of a command that went through the log.
pub(crate) type Committed = Revisioned<std::result::Result<Output, ApplyError>>;

/// Returns the result of an envelope's only command.
#[inline]
pub(crate) fn only_result(applied: Applied<Results>) -> Committed {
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
async fn within<T>(wait_max: Duration, wait: impl Future<Output = T>) -> std::result::Result<T, Error> {
    timeout(wait_max, wait).await.map_err(|_| Error::NotApplied(Rejection::Busy))
}

pub(crate) fn is_read_only(txn: &[Block<'_>]) -> bool {
    !txn.iter().flat_map(Block::ops).any(Op::is_write)
}
