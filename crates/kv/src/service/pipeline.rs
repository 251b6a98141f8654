//! Pipelines: operations that a client sends without waiting for their results.
//!
//! Each operation is linearizable, and they take effect in the order in which they were sent.
//! Consecutive writes share one envelope. Only one envelope is in flight, so a retry after a
//! leader change cannot reorder them. A batch that is too much work for one log entry is split. All
//! reads share one read barrier.

use std::collections::VecDeque;

use raftkv_net::rare_paths::Threshold;

use super::quota::Reservation;
use super::writes::{is_read_only, txn_command, txn_result};
use super::{Consistency, Error, Session, TxnContext};
use crate::command::{Block, Command, Envelope, size_bytes};
use crate::store::{ApplyError, Requirement, TxnResult};

/// Size of a batch. A larger write is a batch of its own.
const BATCH_BYTES_MAX: Threshold<u64> = Threshold { normal: 1 << 20, tiny: 150 };

/// Commands in a batch that exceeded its work limit. A few of them may use up a long one, too, and
/// the rest is then sent again.
const LONG_BATCH_COMMANDS_MAX: Threshold = Threshold { normal: 64, tiny: 1 };

/// Why an operation in a pipeline failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PipelineError {
    /// The operation itself has failed.
    #[error(transparent)]
    Failed(#[from] Error),
    /// An earlier write may still be applied, and this operation must not overtake it.
    #[error("not applied: the outcome of an earlier command is unknown")]
    Skipped,
}

/// Runs operations in order: [`push`](Self::push) queues one, and [`next`](Self::next) returns the
/// result of the oldest.
#[derive(Debug)]
pub struct Pipeline<'a> {
    session: Session<'a>,
    /// Operations that have not started.
    queue: VecDeque<Vec<Block<'a>>>,
    /// The remaining results of the last batch.
    results: VecDeque<Result<TxnResult, PipelineError>>,
    /// Whether this member has applied every write that was acknowledged before the pipeline began.
    /// Only a read barrier or a command that went through the log proves that.
    is_caught_up: bool,
    /// Whether this member has already tried to catch up because of a denial.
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
            results: VecDeque::new(),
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
        self.queue.push_back(operation);
    }

    /// Returns whether no operation is queued.
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns the result of the oldest operation, or `None` if none is left.
    pub async fn next(&mut self) -> Option<Result<TxnResult, PipelineError>> {
        if self.results.is_empty() {
            let first = self.queue.pop_front()?;
            if let Some(failure) = self.failure {
                return Some(Err(failure));
            }
            if is_read_only(&first) {
                let result = self.read(first).await;
                return Some(self.record(result));
            }
            self.write_batch(first).await;
        }
        self.results.pop_front()
    }

    /// Returns whether [`next`](Self::next) may wait for a write to commit.
    pub fn will_write(&self) -> bool {
        self.results.is_empty() && self.queue.front().is_some_and(|operation| !is_read_only(operation))
    }

    /// Runs an operation that cannot be queued, such as a scan, unless the pipeline has failed.
    ///
    /// # Panics
    ///
    /// Panics if the queue is not empty, because `operation` would overtake the queued ones.
    pub async fn run<T>(&mut self, operation: impl Future<Output = Result<T, Error>>) -> Result<T, PipelineError> {
        assert!(self.queue.is_empty(), "{} operations are still queued", self.queue.len());
        if let Some(failure) = self.failure { Err(failure) } else { self.record(operation.await) }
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
            Ok(()) => self.session.run_scripts(count, script).await,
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
        if self.has_current_permissions {
            return Err(Error::Apply(denial.into()).into());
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

    fn record<T>(&mut self, result: Result<T, Error>) -> Result<T, PipelineError> {
        match result {
            Err(Error::Unknown) => self.failure = Some(PipelineError::Skipped),
            Err(error @ Error::NotApplied(_)) => self.failure = Some(error.into()),
            _ => {}
        }
        Ok(result?)
    }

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

    /// Runs `first` together with the writes that follow it, and stores their results.
    async fn write_batch(&mut self, first: Vec<Block<'a>>) {
        let mut batch_bytes = size_bytes(&first);
        let mut fits = |operation: &mut Vec<Block<'_>>| {
            batch_bytes += size_bytes(operation);
            !is_read_only(operation) && batch_bytes <= BATCH_BYTES_MAX.get()
        };
        let mut next = Some(first);
        let mut commands = Vec::new();
        let mut admissions = Vec::new();
        while let Some(operation) = next {
            admissions.push(self.admit(operation).await.map(|(command, reservation)| {
                commands.push(command);
                reservation
            }));
            next = self.queue.pop_front_if(&mut fits);
        }
        let mut results = self.run_commands(&commands).await.into_iter();
        self.results.extend(admissions.into_iter().map(|admission| {
            admission?;
            results.next().expect("each command has a result")
        }));
    }

    /// Checks each write separately, so that a full store still accepts the deletions in a batch.
    async fn admit(&mut self, txn: Vec<Block<'a>>) -> Result<(Command<'a>, Reservation<'a>), PipelineError> {
        let service = self.session.service;
        service.check_txn(&txn)?;
        if self.session.checks_writes_early() {
            self.authorize(Requirement::Txn(&txn)).await?;
        }
        let command = txn_command(txn);
        let reservation = service.admit(&command)?;
        Ok((command, reservation))
    }

    /// Runs commands in order, in as few log entries as their work limit permits.
    async fn run_commands(&mut self, commands: &[Command<'_>]) -> Vec<Result<TxnResult, PipelineError>> {
        let (mut results, mut is_long) = (Vec::with_capacity(commands.len()), false);
        while let rest @ [_, ..] = &commands[results.len()..] {
            let batch = if is_long { &rest[..rest.len().min(LONG_BATCH_COMMANDS_MAX.get())] } else { rest };
            let outcome = match self.failure {
                Some(failure) => Err(failure),
                None => {
                    let outcome = self.propose(batch, is_long).await;
                    self.record(outcome)
                }
            };
            match outcome {
                Ok(applied) => results.extend(applied.into_iter().map(|result| Ok(result.map_err(Error::Apply)?))),
                Err(error) => results.extend(batch.iter().map(|_| Err(error))),
            }
            is_long = true;
        }
        results
    }

    /// Proposes commands in one envelope, and returns the results of those that were not deferred.
    /// Each succeeds or fails separately, at its own revision.
    async fn propose(
        &mut self,
        commands: &[Command<'_>],
        is_long: bool,
    ) -> Result<Vec<Result<TxnResult, ApplyError>>, Error> {
        let envelope = Envelope { is_long, ..self.session.envelope(commands.into()) };
        let applied = self.session.propose(&envelope).await?.output;
        self.is_caught_up = true;
        Ok(applied.into_iter().map(|done| done.result.map(txn_result)).collect())
    }
}

#[cfg(test)]
mod tests {
    use raftkv_log::internal::channel::Request;
    use raftkv_log::{Failure, Rejection};

    use super::*;
    use crate::testing::{Member, caller};
    use crate::{KeyRange, LeaseOption, Op, OpResult, Query};

    fn put(value: &[u8]) -> Op<'_> {
        Op::Put { key: b"k".into(), value: Some(value.into()), lease: LeaseOption::None, prev: false }
    }

    fn get() -> Op<'static> {
        Op::Get(Query::new(KeyRange::One(b"k".into())))
    }

    /// Runs a pipeline while `log` handles the requests. Returns the value that each operation read.
    async fn run(
        member: &mut Member,
        ops: Vec<Op<'_>>,
        log: impl FnMut(&Member, Request<crate::store::Results>),
    ) -> Vec<Result<Option<u8>, PipelineError>> {
        let (service, caller) = (member.service.clone(), caller());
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
    async fn writes_share_a_command_and_keep_their_order() {
        let (mut member, mut requests) = (Member::start(), 0);
        let ops = vec![get(), get(), put(b"a"), put(b"too large"), put(b"b"), get(), put(b"c"), get()];
        let values = run(&mut member, ops, |member, request| {
            requests += 1;
            member.commit(request);
        });
        let too_large = Err(Error::ValueTooLarge { max: 1 }.into());
        let expected = [Ok(None), Ok(None), Ok(None), too_large, Ok(None), Ok(Some(b'b')), Ok(None), Ok(Some(b'c'))];
        assert_eq!(values.await, expected);
        assert_eq!(requests, 3, "one barrier and two batches");
    }

    /// Each append copies the value, so one entry with all of them would take 300 MiB.
    #[tokio::test]
    async fn expensive_pipeline_is_split_in_order() {
        let (mut member, mut requests) = (Member::start(), 0);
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
        let command = txn_command(vec![Block { then: vec![put(b"a")], ..Block::default() }]);
        let results = pipeline.run_commands(&[command]).await;
        assert!(matches!(results[..], [Err(PipelineError::Skipped)]));
    }

    #[tokio::test]
    async fn nothing_overtakes_write_with_unknown_outcome() {
        let mut member = Member::start();
        let values = run(&mut member, vec![put(b"a"), put(b"b"), get(), put(b"c")], |_, request| match request {
            Request::Write { reply, .. } => reply.send(Err(Failure::Unknown)).unwrap(),
            other => panic!("{other:?}"),
        });
        let (unknown, skipped) = (Err(Error::Unknown.into()), Err(PipelineError::Skipped));
        assert_eq!(values.await, [unknown, unknown, skipped, skipped]);
    }
}
