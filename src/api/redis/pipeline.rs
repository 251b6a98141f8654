//! Runs the commands that a client has sent without waiting for the answers.
//!
//! Writes that follow each other share an entry of the log. A connection has one such entry in
//! flight, so the order stays the same if a member has to send it again.

use std::{io, mem};

use bytes::Bytes;

use super::client::Client;
use super::commands::{self, Alone, Run};
use super::connection::Outbox;
use super::plan::{self, Answer, Leases, Step};
use super::resp::Frame;
use super::{Api, about, scan, transaction};
use raftkv_kv::{Caller, Consistency, Entry, Error, OpResult, Page, Session, TxnResult, Write};

/// Writes in one entry of the log, and their bytes. A larger write has an entry of its own.
const BATCH_WRITES_MAX: usize = 1000;
const BATCH_BYTES_MAX: usize = 1 << 20;

/// Answers are sent when they have this size, or when all commands have run.
const ANSWERS_BYTES: usize = 64 << 10;

/// Runs commands in their order, and sends the answers. Returns whether the connection goes on.
pub async fn run(
    api: &Api,
    caller: &Caller,
    client: &mut Client,
    outbox: &Outbox,
    commands: &[Vec<Bytes>],
) -> io::Result<bool> {
    let mut pipeline = Pipeline {
        api,
        kv: api.service.by(caller),
        client,
        outbox,
        answers: Vec::new(),
        batch: Batch::default(),
        is_current: false,
        failure: None,
        keeps_connection: true,
    };
    for arguments in commands {
        pipeline.run(arguments).await?;
        if pipeline.client.is_leaving {
            break;
        }
        if pipeline.answers.len() > ANSWERS_BYTES {
            pipeline.send().await?;
        }
    }
    pipeline.write_batch().await?;
    pipeline.send().await?;
    api.metrics.redis_commands.inc_by(commands.len() as u64);
    Ok(pipeline.keeps_connection && !pipeline.client.is_leaving)
}

struct Pipeline<'a> {
    api: &'a Api,
    kv: Session<'a>,
    client: &'a mut Client,
    outbox: &'a Outbox,
    /// Encoded answers.
    answers: Vec<u8>,
    batch: Batch<'a>,
    /// Whether this member has every write that was acknowledged before the commands came.
    is_current: bool,
    /// The error for the remaining commands after a failure of the cluster. It saves each a time-out.
    failure: Option<Frame>,
    /// False once the outcome of a write is unknown. It may still be applied, so no later command
    /// may overtake it.
    keeps_connection: bool,
}

/// Writes that have not been proposed yet.
#[derive(Default)]
struct Batch<'a> {
    writes: Vec<Write<'a>>,
    bytes: usize,
    answers: Vec<Pending<'a>>,
}

/// An answer that waits for the writes before it.
enum Pending<'a> {
    /// It also needs the outcome of the next write.
    Write(Answer<'a>),
    Ready(Frame),
}

impl<'a> Pipeline<'a> {
    async fn run(&mut self, arguments: &'a [Bytes]) -> io::Result<()> {
        let command = match commands::find(arguments) {
            Ok(command) => command,
            Err(rejection) => {
                self.reject(rejection);
                return Ok(());
            }
        };
        if let Some(queue) = &mut self.client.queue
            && !command.bypasses_queue()
        {
            match queue.add(command, arguments) {
                Ok(()) => self.answer(Frame::Simple("QUEUED")),
                Err(rejection) => self.reject(rejection),
            }
            return Ok(());
        }
        match command.run {
            Run::Keys(plan) => match plan(arguments) {
                Ok(step) if step.is_read() => {
                    self.write_batch().await?;
                    let found = self.read(step).await;
                    self.answer_or_fail(found);
                }
                Ok(step) => self.write(step, arguments).await?,
                Err(rejection) => self.reject(rejection),
            },
            Run::Plain(run) => self.answer(run(arguments)),
            Run::Client(run) => {
                self.write_batch().await?;
                let answer = run(self.client, arguments);
                self.answer(answer);
            }
            Run::Alone(kind) => {
                self.write_batch().await?;
                self.send().await?;
                let outcome = self.run_alone(kind, arguments).await;
                if kind == Alone::Watch && self.client.queue.is_none() {
                    self.client.watched.is_spoiled |= !matches!(outcome, Ok(Frame::Simple(_)));
                }
                self.answer_or_fail(outcome);
            }
        }
        Ok(())
    }

    async fn run_alone(&mut self, kind: Alone, arguments: &[Bytes]) -> Result<Frame, Error> {
        let transaction = if kind == Alone::Exec { self.client.take_transaction() } else { None };
        if let Some(failure) = &self.failure {
            return Ok(failure.clone());
        }
        match kind {
            Alone::Exec => transaction::exec(&self.kv, transaction).await,
            Alone::Watch => transaction::watch(&self.kv, self.client, &arguments[1..]).await,
            Alone::Scan => scan::scan(&self.kv, &self.api.cursors, arguments).await,
            Alone::RandomKey => {
                let key = self.kv.random_key().await.map_err(|rejection| rejection.value)?;
                Ok(key.value.map_or(Frame::Nil, Frame::Bulk))
            }
            Alone::Info => about::info(self.api, &arguments[1..]).await,
            Alone::Wait => about::wait(self.api).await,
        }
    }

    /// Runs a read. Reads of single keys catch up with the leader once per pipeline, then read locally.
    async fn read(&mut self, step: Step<'_>) -> Result<Frame, Error> {
        if let Some(failure) = &self.failure {
            return Ok(failure.clone());
        }
        let answer = match step.read_key() {
            Some(key) => {
                if !self.is_current {
                    self.api.service.caught_up().await?;
                    self.is_current = true;
                }
                let found =
                    self.kv.get(key, None, Consistency::Stale).await.map_err(|rejection| rejection.value)?.value;
                let entries = found.map(|found| Entry { key: Bytes::new(), found }).into_iter().collect();
                TxnResult { succeeded: true, results: vec![OpResult::Got(Page { entries, ..Page::default() })] }
            }
            None => self.kv.transact(vec![step.block], None).await.map_err(|rejection| rejection.value)?.value,
        };
        Ok((step.answer)(&Leases::now(self.kv), answer))
    }

    /// Adds a write to the batch.
    async fn write(&mut self, step: Step<'a>, arguments: &[Bytes]) -> io::Result<()> {
        // Together, such answers could take much memory.
        let is_alone = step.returns_values();
        let bytes: usize = arguments.iter().map(Bytes::len).sum();
        if is_alone || self.batch.writes.len() >= BATCH_WRITES_MAX || self.batch.bytes + bytes > BATCH_BYTES_MAX {
            self.write_batch().await?;
        }
        let write = plan::write(step.block);
        if let Some(failure) = self.failure.clone() {
            self.answer(failure);
            return Ok(());
        }
        if let Err(error) = self.kv.check(&write) {
            self.answer(rejection(&error));
            return Ok(());
        }
        self.batch.writes.push(write);
        self.batch.bytes += bytes;
        self.batch.answers.push(Pending::Write(step.answer));
        if is_alone { self.write_batch().await } else { Ok(()) }
    }

    /// Proposes the batch, waits for the outcomes, and adds the answers.
    async fn write_batch(&mut self) -> io::Result<()> {
        if self.batch.writes.is_empty() {
            return Ok(());
        }
        // The write may take long, and earlier answers are ready.
        self.send().await?;
        let Batch { writes, answers, .. } = mem::take(&mut self.batch);
        let outcomes = match self.kv.write_all(writes).await {
            Ok(reply) => {
                // The entry came after all writes that were acknowledged before.
                self.is_current = true;
                Ok(reply.value)
            }
            Err(rejection) => Err(rejection.value),
        };
        let (mut outcomes, leases) = (outcomes.map(Vec::into_iter), Leases::now(self.kv));
        for answer in answers {
            let frame = match (answer, &mut outcomes) {
                (Pending::Ready(answer), _) => answer,
                (Pending::Write(answer), Ok(outcomes)) => match outcomes.next().expect("each write has an outcome") {
                    Ok(done) => answer(&leases, done),
                    Err(error) => rejection(&error),
                },
                (Pending::Write(_), Err(error)) => rejection(error),
            };
            frame.write(self.client.protocol, &mut self.answers);
        }
        if let Err(error) = outcomes {
            self.note_failure(error);
        }
        Ok(())
    }

    async fn send(&mut self) -> io::Result<()> {
        if self.answers.is_empty() { Ok(()) } else { self.outbox.send(mem::take(&mut self.answers)).await }
    }

    /// Remembers that the cluster did not run a command.
    fn note_failure(&mut self, error: Error) {
        let answer = match error {
            Error::NotApplied(_) => rejection(&error),
            Error::Unknown => {
                self.keeps_connection = false;
                Frame::Error("TRYAGAIN not applied: the outcome of an earlier command is unknown".to_owned())
            }
            _ => return,
        };
        self.failure.get_or_insert(answer);
    }

    fn answer_or_fail(&mut self, outcome: Result<Frame, Error>) {
        let answer = outcome.unwrap_or_else(|error| {
            self.note_failure(error);
            rejection(&error)
        });
        self.answer(answer);
    }

    /// Answers a command that cannot run. It also spoils the transaction that it would belong to.
    fn reject(&mut self, rejection: Frame) {
        if let Some(queue) = &mut self.client.queue {
            queue.is_spoiled = true;
        }
        self.answer(rejection);
    }

    /// Answers a command, after those before it.
    fn answer(&mut self, answer: Frame) {
        match self.batch.writes.is_empty() {
            true => answer.write(self.client.protocol, &mut self.answers),
            false => self.batch.answers.push(Pending::Ready(answer)),
        }
    }
}

/// Returns the answer for an error. Its first word tells a program what to do.
pub fn rejection(error: &Error) -> Frame {
    let code = match error {
        Error::Unknown => "UNKNOWN",
        Error::NotApplied(_) => "TRYAGAIN",
        Error::StoreFull => "OOM",
        _ => "ERR",
    };
    Frame::Error(format!("{code} {error}"))
}
