//! Pipelines: operations that a client sends without waiting for their results.
//!
//! Only the Redis front end uses this folder. It also runs its [scripts](script) through a pipeline.
//!
//! Each operation is linearizable, and the operations take effect in the order in which they were
//! sent. All operations up to the last write share one envelope, so the store evaluates each of
//! those reads at its place among the writes. The remaining reads run locally, and share one read
//! barrier.
//!
//! For example, `GET a, SET b, GET b, SET c, GET c` takes one commit. The envelope has the first
//! four commands, and its commit is the barrier for the fifth.
//!
//! A write that [changes nothing](no_op) in the local state counts as a read, unless it
//! follows another write. If it does change something after the read barrier, it becomes a write
//! again.
//!
//! Only one envelope is in flight, so a retry after a leader change cannot reorder the writes.
//!
//! The store *defers* a command that exceeds the work limit of its envelope: that command and the
//! later ones change nothing, and have no result. The pipeline proposes deferred writes again in a
//! long envelope (see `state/src/cost.rs`), which has a higher limit.

mod no_op;
pub mod script;

use std::collections::VecDeque;

use raftkv_base::rare_paths::Threshold;
use raftkv_log::Space;

use crate::command::{Block, Command, Envelope, size_bytes};
use crate::service::limits::quota::Reservation;
use crate::service::retry::{ProposalResult, Retry};
use crate::service::writes::{is_read_only, txn_command, txn_result};
use crate::service::{Consistency, Error, Session, TxnContext};
use crate::state::{Requirement, TxnResult};

/// Size of a batch. A larger write is a batch of its own.
const BATCH_BYTES_MAX: Threshold<u64> = Threshold { normal: 1 << 20, tiny: 150 };

/// The maximum number of commands in a long envelope. A few expensive commands can use up even the
/// higher work limit, and all later commands are then proposed again. A small batch keeps that
/// retry cheap.
const LONG_BATCH_COMMANDS_MAX: Threshold = Threshold { normal: 64, tiny: 1 };

/// Why an operation in a pipeline failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PipelineError {
    /// The operation itself has failed.
    #[error(transparent)]
    Failed(#[from] Error),
    /// A write may still be applied, and this operation must not overtake it.
    #[error("not applied: the outcome of another command in the pipeline is unknown")]
    Skipped,
}

/// An operation whose result the caller has not taken yet.
#[derive(Debug)]
enum PendingOperation<'a> {
    Read(Vec<Block<'a>>),
    Write(Command<'a>),
    /// A write that would have changed nothing when it was queued.
    NoOp(Command<'a>),
    Done(Result<TxnResult, PipelineError>),
}

/// An operation of the current batch that has passed the checks of permissions and quota.
struct Accepted<'a> {
    /// Its position in the queue.
    position: usize,
    _reservation: Reservation<'a>,
}

/// Runs operations in order: [`push`](Self::push) queues one, and [`next`](Self::next) returns the
/// result of the oldest.
#[derive(Debug)]
pub struct Pipeline<'a> {
    session: Session<'a>,
    queue: VecDeque<PendingOperation<'a>>,
    /// Whether a write has been queued since the queue was empty. Later writes can share its commit.
    has_write: bool,
    /// Whether a write has exceeded its work limit, so that the rest need long envelopes.
    is_long: bool,
    /// Whether a full disk has rejected a write, so that scripts run one by one.
    is_disk_full: bool,
    /// Whether this member has applied every write that was acknowledged before the pipeline began.
    /// Only a read barrier or a command that went through the log proves that.
    is_caught_up: bool,
    /// Whether this member has already tried to catch up after denying an operation. The denial may
    /// have been due to stale permissions.
    has_current_permissions: bool,
    /// Set when the cluster is unavailable. Later operations fail immediately with this error,
    /// instead of waiting for a timeout each.
    failure: Option<PipelineError>,
}

impl<'a> Session<'a> {
    /// Starts a pipeline for operations that have already been received. Operations that arrive
    /// later need a new pipeline, because their reads need a new barrier.
    pub fn pipeline(self) -> Pipeline<'a> {
        Pipeline {
            session: self,
            queue: VecDeque::new(),
            has_write: false,
            is_long: false,
            is_disk_full: false,
            is_caught_up: false,
            has_current_permissions: false,
            failure: None,
        }
    }
}

impl<'a> Pipeline<'a> {
    /// Number of queued operations at which the caller must collect the results.
    pub const OPERATIONS_MAX: usize = 1000;

    /// Queues an operation, which is a transaction.
    pub fn push(&mut self, operation: Vec<Block<'a>>) {
        self.has_write &= !self.queue.is_empty();
        let pending = match self.session.service.check_txn(&operation) {
            Err(error) => PendingOperation::Done(Err(error.into())),
            Ok(()) if is_read_only(&operation) => PendingOperation::Read(operation),
            Ok(()) => {
                let command = txn_command(operation);
                self.has_write = self.has_write || self.session.result_if_no_op(&command).is_none();
                if self.has_write { PendingOperation::Write(command) } else { PendingOperation::NoOp(command) }
            }
        };
        self.queue.push_back(pending);
    }

    /// Returns whether no operation is queued.
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns the result of the oldest operation, or `None` if none is left.
    pub async fn next(&mut self) -> Option<Result<TxnResult, PipelineError>> {
        loop {
            // The loop ends, because each iteration finishes a write, catches up, fails the pipeline
            // or switches to long envelopes.
            while self.will_write() {
                self.run_batch().await;
            }
            let result = match (self.queue.pop_front()?, self.failure) {
                (PendingOperation::Done(result), _) => return Some(result),
                (_, Some(failure)) => return Some(Err(failure)),
                (PendingOperation::Read(txn), None) => self.read(txn).await,
                (PendingOperation::NoOp(command), None) => {
                    let Some(result) = self.confirm_no_op(&command).await.transpose() else {
                        self.queue.push_front(PendingOperation::Write(command));
                        self.discard_predictions();
                        continue;
                    };
                    result
                }
                (PendingOperation::Write(command), None) => unreachable!("no batch has run {command:?}"),
            };
            return Some(self.record(result));
        }
    }

    /// Returns whether [`next`](Self::next) expects to propose a batch before it returns.
    pub fn will_write(&self) -> bool {
        if self.failure.is_some() {
            return false;
        }
        match self.queue.front() {
            Some(PendingOperation::Write(_)) => true,
            // Sending the read in the batch of a later write saves the round trip of a read
            // barrier.
            Some(PendingOperation::Read(_) | PendingOperation::NoOp(_)) => !self.is_caught_up && self.batch_len() > 0,
            Some(PendingOperation::Done(_)) | None => false,
        }
    }

    /// Runs an operation that cannot be queued, such as a login, unless the pipeline has failed.
    ///
    /// # Panics
    ///
    /// Panics if the queue is not empty, because `operation` would overtake the queued ones.
    pub async fn run<T>(&mut self, operation: impl Future<Output = Result<T, Error>>) -> Result<T, PipelineError> {
        assert!(self.queue.is_empty(), "{} operations are still queued", self.queue.len());
        if let Some(failure) = self.failure { Err(failure) } else { self.record(operation.await) }
    }

    /// Like [`run`](Self::run), but first waits at the pipeline's read barrier. This makes a stale
    /// read linearizable.
    pub async fn run_read<T>(&mut self, read: impl Future<Output = Result<T, Error>>) -> Result<T, PipelineError> {
        if self.failure.is_none() {
            let caught_up = self.catch_up().await;
            self.record(caught_up)?;
        }
        self.run(read).await
    }

    /// Runs the scripts with the numbers `0..count` in order, each atomically. They share commits.
    /// Returns the results of at least the first one. The others have not been applied.
    ///
    /// `script` runs on a thread that may block, possibly many times for one number. Only its last
    /// output counts. It never runs again after a commit with an unknown outcome.
    ///
    /// # Panics
    ///
    /// Panics if the queue is not empty.
    pub async fn run_scripts<T: Send + 'static>(
        &mut self,
        count: usize,
        script: impl Fn(&mut TxnContext<'_>, usize) -> T + Send + Sync + 'static,
    ) -> Vec<Result<T, PipelineError>> {
        assert!(self.queue.is_empty(), "{} operations are still queued", self.queue.len());
        if let Some(failure) = self.failure {
            return vec![Err(failure)];
        }
        let results = match self.catch_up().await {
            // On a full disk, scripts run one by one. In a batch, each rejected script would make
            // all later ones run again.
            Ok(()) => self.session.run_scripts(if self.is_disk_full { 1 } else { count }, script).await,
            Err(error) => vec![Err(error)],
        };
        results.into_iter().map(|result| self.record(result)).collect()
    }

    /// Like [`Session::authorize`], but catches up at most once for the whole pipeline.
    pub async fn authorize(&mut self, requirement: Requirement<'_>) -> Result<(), PipelineError> {
        let Err(denial) = self.session.check(requirement) else { return Ok(()) };
        if let Some(failure) = self.failure {
            return Err(failure);
        }
        // This pipeline has already tried to catch up, so the denial is final.
        if self.has_current_permissions {
            return Err(Error::Apply(self.session.deny(denial, requirement)).into());
        }
        self.has_current_permissions = true;
        let authorized = self.session.authorize(requirement).await.map_err(Error::from);
        self.record(authorized)
    }

    /// Returns whether a write may still be applied. The front end must then close the connection,
    /// so that the client's next pipeline cannot overtake the write.
    pub fn has_unknown_outcome(&self) -> bool {
        self.failure == Some(PipelineError::Skipped)
    }

    /// Passes a result on, and records its error.
    fn record<T>(&mut self, result: Result<T, Error>) -> Result<T, PipelineError> {
        if let Err(error) = result {
            self.record_error(error);
        }
        Ok(result?)
    }

    /// Records what an error means for the later operations.
    fn record_error(&mut self, error: Error) {
        if error == Error::Unknown {
            self.failure = Some(PipelineError::Skipped);
        } else if error.is_disk_full() {
            self.is_disk_full = true;
        } else if let Error::NotApplied(_) = error {
            self.failure = Some(error.into());
        }
    }

    /// Waits at a read barrier, at most once per pipeline.
    async fn catch_up(&mut self) -> Result<(), Error> {
        if !self.is_caught_up {
            self.session.wait_for(Consistency::Linearizable).await?;
            self.is_caught_up = true;
        }
        Ok(())
    }

    async fn read(&mut self, operation: Vec<Block<'a>>) -> Result<TxnResult, Error> {
        self.catch_up().await?;
        Ok(self.session.read_stale(operation).await?.value)
    }

    /// Returns the result of a write that still changes nothing after the read barrier.
    async fn confirm_no_op(&mut self, command: &Command<'_>) -> Result<Option<TxnResult>, Error> {
        self.catch_up().await?;
        self.session.wait_for(Consistency::Stale).await?;
        Ok(self.session.result_if_no_op(command))
    }

    /// Turns all predicted no-ops into writes, after one prediction was wrong. Otherwise each further
    /// wrong one would take a commit of its own.
    fn discard_predictions(&mut self) {
        let to_write = |pending| match pending {
            PendingOperation::NoOp(command) => PendingOperation::Write(command),
            other => other,
        };
        self.queue = self.queue.drain(..).map(to_write).collect();
    }

    /// Returns the number of operations up to the last write that fits into a batch.
    fn batch_len(&self) -> usize {
        let len_max = if self.is_long { LONG_BATCH_COMMANDS_MAX.get() } else { usize::MAX };
        let mut len = 0;
        let mut bytes = 0;
        for (position, operation) in self.queue.iter().enumerate().take(len_max) {
            match operation {
                PendingOperation::Read(txn) => bytes += size_bytes(txn),
                PendingOperation::NoOp(command) => bytes += size_bytes(command),
                PendingOperation::Write(command) => {
                    bytes += size_bytes(command);
                    if position > 0 && bytes > BATCH_BYTES_MAX.get() {
                        break;
                    }
                    len = position + 1;
                }
                PendingOperation::Done(_) => {}
            }
        }
        len
    }

    /// Proposes a batch, and stores the results. Each operation succeeds or fails separately, at
    /// its own revision. Those that the store defers stay in the queue.
    async fn run_batch(&mut self) {
        let mut commands = Vec::new();
        let mut accepted = Vec::new();
        for position in 0..self.batch_len() {
            let command = match &self.queue[position] {
                PendingOperation::Read(txn) => Command::Txn(txn.clone()),
                PendingOperation::Write(command) | PendingOperation::NoOp(command) => command.clone(),
                PendingOperation::Done(_) => continue,
            };
            match self.authorize_and_reserve(&command).await {
                Ok(reservation) => {
                    commands.push(command);
                    accepted.push(Accepted { position, _reservation: reservation });
                }
                Err(error) => self.queue[position] = PendingOperation::Done(Err(error)),
            }
        }

        let session = self.session;
        let envelope = Envelope { is_long: self.is_long, ..session.envelope(commands.into()) };
        // If all writes were rejected, the remaining reads need no log entry.
        let has_only_reads = envelope.space() == Space::Keeps;
        if has_only_reads || self.failure.is_some() {
            return;
        }
        let proposed = session.propose(&envelope, &[]).await;
        self.store_results(&envelope, &accepted, proposed);
    }

    /// Stores the final results of a batch in the queue. A write without a final result joins the
    /// next batch, and a read without a final result runs locally.
    fn store_results(&mut self, envelope: &Envelope<'_>, accepted: &[Accepted<'_>], proposed: ProposalResult) {
        // A pipeline has only puts and transactions. Among those, only reads are `Space::Keeps`.
        let is_write = |nth: usize| envelope.commands[nth].space() != Space::Keeps;
        match proposed {
            Ok(applied) => {
                self.is_caught_up = true;
                // Switch to long envelopes only for a deferred write, and not for a read. Long
                // envelopes are costly, because the member proposes only one at a time across all
                // connections.
                let first_deferred = applied.output.len();
                if first_deferred < accepted.len() && is_write(first_deferred) {
                    self.is_long = true;
                }
                for (operation, done) in accepted.iter().zip(applied.output) {
                    let result = done.result.map(txn_result).map_err(|error| Error::Apply(error).into());
                    self.queue[operation.position] = PendingOperation::Done(result);
                }
            }
            Err(error) => {
                self.record_error(error);
                for (nth, operation) in accepted.iter().enumerate() {
                    if is_write(nth) && Retry::of(envelope, nth, &proposed).is_none() {
                        self.queue[operation.position] = PendingOperation::Done(Err(error.into()));
                    }
                }
            }
        }
    }

    /// Checks each command separately, so that a full store still accepts the deletions in a batch.
    async fn authorize_and_reserve(&mut self, command: &Command<'_>) -> Result<Reservation<'a>, PipelineError> {
        if self.session.checks_writes_early() {
            self.authorize(Requirement::Command(command)).await?;
        }
        Ok(self.session.service.reserve_space(command)?)
    }
}

#[cfg(test)]
mod tests {
    use raftkv_channels::Request;
    use raftkv_log::{Failure, MemberId, Rejection};

    use super::*;
    use crate::testing::{Member, caller};
    use crate::{KeyRange, LeaseOption, Op, OpResult, Query};

    fn put(value: &[u8]) -> Op<'_> {
        Op::Put { key: b"k".into(), value: Some(value.into()), lease: LeaseOption::None, prev: false }
    }

    fn get() -> Op<'static> {
        Op::Get(Query::new(KeyRange::One(b"k".into())))
    }

    /// Runs a pipeline while `log` handles the requests. Returns the value that each operation
    /// read.
    async fn run(
        member: &mut Member,
        ops: Vec<Op<'_>>,
        log: impl FnMut(&Member, Request<crate::state::Results>),
    ) -> Vec<Result<Option<u8>, PipelineError>> {
        let service = member.service.clone();
        let caller = caller();
        let mut pipeline = service.session(&caller).pipeline();
        ops.into_iter().for_each(|op| pipeline.push(vec![Block { then: vec![op], ..Block::default() }]));
        let client = async {
            let mut values = Vec::new();
            while let Some(result) = pipeline.next().await {
                values.push(result.map(|result| match &result.results[0] {
                    OpResult::Got(page) => page.entries.first().map(|entry| entry.found.value[0]),
                    _ => None,
                }));
            }
            values
        };
        member.serve(client, log).await
    }

    #[tokio::test]
    async fn reads_and_writes_share_an_entry_in_order() {
        let mut member = Member::start();
        let mut requests = 0;
        let ops = vec![get(), get(), put(b"a"), put(b"too large"), put(b"b"), get(), put(b"c"), get()];
        let values = run(&mut member, ops, |member, request| {
            requests += 1;
            member.commit(request);
        });
        let too_large = Err(Error::ValueTooLarge { max: 1 }.into());
        let expected = [Ok(None), Ok(None), Ok(None), too_large, Ok(None), Ok(Some(b'b')), Ok(None), Ok(Some(b'c'))];
        assert_eq!(values.await, expected);
        assert_eq!(requests, 1);
    }

    fn delete() -> Op<'static> {
        Op::Delete { keys: KeyRange::One(b"k".into()), prev: false }
    }

    #[tokio::test]
    async fn writes_that_change_nothing_share_a_barrier() {
        let mut member = Member::start();
        let mut barriers = 0;
        let values = run(&mut member, vec![delete(), get(), delete()], |member, request| {
            assert!(matches!(request, Request::Read { .. }), "{request:?}");
            barriers += 1;
            member.commit(request);
        });
        assert_eq!(values.await, [Ok(None); 3]);
        assert_eq!(barriers, 1);
    }

    /// Another member has acknowledged the put, but this member applies it only at the barrier.
    #[tokio::test]
    async fn no_op_on_a_lagging_member_is_applied() {
        let mut member = Member::start();
        let mut requests = 0;
        let values = run(&mut member, vec![get(), delete(), get(), delete()], |member, request| {
            requests += 1;
            if requests == 1 {
                member.apply(2, Command::Put { key: b"k", value: b"a" });
            }
            member.commit(request);
        });
        assert_eq!(values.await, [Ok(Some(b'a')), Ok(None), Ok(None), Ok(None)]);
        assert_eq!(requests, 2);
    }

    #[tokio::test]
    async fn no_op_without_a_leader_is_not_applied() {
        let mut member = Member::start();
        let values = run(&mut member, vec![delete(), delete()], |_, request| match request {
            Request::Read { reply } => reply.send(Err(Rejection::NoLeader)).unwrap(),
            other => panic!("{other:?}"),
        });
        assert_eq!(values.await, [Err(Error::NotApplied(Rejection::NoLeader).into()); 2]);
    }

    fn full_disk(member: &Member, request: Request<crate::state::Results>) {
        match request {
            Request::Write { command, reply, .. } if Envelope::decode(&command).unwrap().space() == Space::Takes => {
                reply.send(Err(Failure::Rejected(Rejection::DiskFull { member: MemberId(1) }))).unwrap();
            }
            other => member.commit(other),
        }
    }

    #[tokio::test]
    async fn full_disk_serves_reads_and_deletions() {
        let mut member = Member::start();
        member.apply(2, Command::Put { key: b"k", value: b"old" });
        let ops = vec![get(), put(b"a"), get(), delete(), get(), put(b"b"), get()];
        let values = run(&mut member, ops, full_disk);
        let old = Ok(Some(b'o'));
        let full = Err(Error::NotApplied(Rejection::DiskFull { member: MemberId(1) }).into());
        assert_eq!(values.await, [old, full, old, Ok(None), Ok(None), full, Ok(None)]);
    }

    #[tokio::test(start_paused = true)]
    async fn full_disk_serves_scripts_that_need_no_space() {
        let mut member = Member::start();
        let service = member.service.clone();
        let caller = caller();
        member.apply(2, Command::Put { key: b"k", value: b"old" });
        let ops = [delete(), put(b"a"), get()];
        let mut pipeline = service.session(&caller).pipeline();
        let scripts = pipeline.run_scripts(3, move |txn, nth| {
            txn.run(Block { then: vec![ops[nth].clone()], ..Block::default() }).is_ok()
        });
        // The read has no result yet, so the caller runs it again.
        assert_eq!(
            member.serve(scripts, full_disk).await,
            [Ok(true), Err(Error::NotApplied(Rejection::DiskFull { member: MemberId(1) }).into())]
        );
    }

    /// The append needs a long envelope, and each list exceeds even its work limit.
    #[tokio::test]
    async fn long_reads_between_writes_succeed() {
        let mut member = Member::start();
        for key in 0..11 {
            member.apply(2 + u64::from(key), Command::Put { key: &[b'l', key], value: &vec![b'v'; 3 << 20] });
        }
        let list = || Op::Get(Query::new(KeyRange::ALL));
        let append = Op::Append { key: b"l\0".into(), value: b"v".into() };
        let ops = vec![put(b"a"), list(), append, list(), put(b"b"), list(), put(b"c")];
        let a = Ok(Some(b'a'));
        let b = Ok(Some(b'b'));
        assert_eq!(run(&mut member, ops, Member::commit).await, [Ok(None), a, Ok(None), a, Ok(None), b, Ok(None)]);
    }

    /// Each append copies the value, so one entry with all of them would take 300 MiB.
    #[tokio::test]
    async fn expensive_pipeline_is_split_in_order() {
        let mut member = Member::start();
        let mut requests = 0;
        member.apply(2, Command::Put { key: b"k", value: &vec![b'v'; 3 << 20] });
        let suffixes: Vec<u8> = (0..100).collect();
        let appends = suffixes.chunks(1).map(|value| Op::Append { key: b"k".into(), value: value.into() }).collect();
        let values = run(&mut member, appends, |member, request| {
            requests += 1;
            member.commit(request);
        });
        assert_eq!(values.await, [Ok(None); 100]);
        let found = member.session().get(b"k", None, Consistency::Stale).await.unwrap().value.unwrap();
        assert_eq!(found.value[3 << 20..], suffixes);
        assert!((11..20).contains(&requests), "{requests} entries");
    }

    /// The rejected write never reaches the log, so it does not show that the member is up to date.
    #[tokio::test]
    async fn read_after_rejected_write_waits_for_barrier() {
        let mut member = Member::start();
        member.apply(2, Command::Put { key: b"k", value: b"old" });
        member.service = member.service.quota(0);
        let values = run(&mut member, vec![put(b"a"), get()], |_, request| match request {
            Request::Read { reply } => reply.send(Err(Rejection::NoLeader)).unwrap(),
            other => panic!("{other:?}"),
        });
        assert_eq!(values.await, [Err(Error::StoreFull.into()), Err(Error::NotApplied(Rejection::NoLeader).into())]);
    }

    #[tokio::test(start_paused = true)]
    async fn batch_after_unknown_outcome_is_not_proposed() {
        let member = Member::start();
        let mut pipeline = member.session().pipeline();
        pipeline.run(async { Err::<(), _>(Error::Unknown) }).await.unwrap_err();
        pipeline.push(vec![Block { then: vec![put(b"a")], ..Block::default() }]);
        assert_eq!(pipeline.next().await, Some(Err(PipelineError::Skipped)));
    }

    #[tokio::test]
    async fn nothing_overtakes_write_with_unknown_outcome() {
        let mut member = Member::start();
        let values = run(&mut member, vec![put(b"a"), put(b"b"), get(), put(b"c")], |_, request| match request {
            Request::Write { reply, .. } => reply.send(Err(Failure::Unknown)).unwrap(),
            other => panic!("{other:?}"),
        });
        let unknown = Err(Error::Unknown.into());
        let skipped = Err(PipelineError::Skipped);
        assert_eq!(values.await, [unknown, unknown, skipped, unknown]);
    }
}
