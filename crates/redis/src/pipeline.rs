//! Runs the commands that arrived together, and sends their replies in order.
//!
//! [`Pipeline`] decides on batches and read barriers. This file pairs its results with commands.

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, mem, slice};

use bytes::Bytes;
use raftkv_api::metrics::{Measurement, Operation, Protocol};
use raftkv_kv::{Pipeline, PipelineError, Requirement, Session, TxnResult};

use super::client::{Client, Transaction};
use super::commands::{self, Command, Flag, Optimistic, Run, Standalone, connection, failover, server};
use super::database::Database;
use super::errors::{error_reply, outcome};
use super::outbox::Outbox;
use super::resp::{ErrorCode, Frame, Replies};
use super::script::Call;
use super::step::{Parsed, ReplyContext, ToReply, is};
use super::{RedisPort, scan, script, transaction};

/// Replies are sent when they reach this size, or when all commands have run.
const FLUSH_BYTES: usize = 64 << 10;

/// A connection runs commands for this long before other clients get the thread.
const TIME_SLICE: Duration = Duration::from_millis(2);

/// Runs commands and sends the replies. Returns whether the connection stays open.
pub async fn run(port: &RedisPort, client: &mut Client, outbox: &Outbox, commands: &[Vec<Bytes>]) -> io::Result<bool> {
    let mut rest = commands;
    while !rest.is_empty() {
        // A pipeline belongs to one caller, so it ends with a command that may change the login.
        let caller = client.caller.clone();
        let kv = port.api.session(&caller);
        let execs = rest.iter().filter(|arguments| is(&arguments[0], "EXEC"));
        let mut transactions = Vec::from_iter(execs.map(|_| None));
        let (pipeline, pending, output) = (kv.pipeline(), Vec::new(), Replies::default());
        let mut runner = Runner {
            port,
            kv,
            client,
            outbox,
            pipeline,
            pending,
            calls: Vec::new(),
            transactions: transactions.iter_mut(),
            exec_database: None,
            output,
            is_admitted: false,
            sending: Duration::ZERO,
            last_yield: Instant::now(),
        };
        let count = runner.run_all(rest).await?;
        if runner.pipeline.has_unknown_outcome() || runner.client.has_quit {
            return Ok(false);
        }
        rest = &rest[count..];
    }
    Ok(true)
}

struct Runner<'a> {
    port: &'a RedisPort,
    kv: Session<'a>,
    client: &'a mut Client,
    outbox: &'a Outbox,
    pipeline: Pipeline<'a>,
    pending: Vec<(PendingReply<'a>, Measurement<'a>)>,
    /// Scripts that have not run. While there are any, the pipeline's queue is empty.
    calls: Vec<Call>,
    /// A place for the transaction of each `EXEC`, which its queued operation borrows.
    transactions: slice::IterMut<'a, Option<Transaction>>,
    /// The database that the last pending command, an `EXEC`, selects if it succeeds.
    exec_database: Option<Database>,
    /// Encoded replies that have not been sent.
    output: Replies,
    /// Whether the caller has turned out to be a user, or to need no login.
    is_admitted: bool,
    /// Time spent waiting for the client to read its replies.
    sending: Duration,
    /// When this connection last let other clients run.
    last_yield: Instant,
}

enum PendingReply<'a> {
    /// Needs the next result of the pipeline.
    Queued(ToReply<'a>),
    /// The same for an `EXEC`, with the reply function of each command.
    Transaction(Vec<ToReply<'a>>),
    /// Needs the reply of the next call.
    Script,
    Ready(Frame),
}

impl<'a> Runner<'a> {
    /// Runs commands up to the first that may change the login, and sends the replies. Returns their number.
    async fn run_all(&mut self, commands: &'a [Vec<Bytes>]) -> io::Result<usize> {
        // The commands have arrived together, so the latency of each includes those before it.
        let (mut count, started) = (0, Instant::now());
        for arguments in commands {
            let command = commands::find(arguments).and_then(|command| failover::restrict(self.client, command));
            let operation = match &command {
                // A transaction counts as its `EXEC`.
                Ok(command) if self.client.queue.is_none() || command.has(Flag::Unqueued) => command.operation,
                _ => Operation::Other,
            };
            let measurement = self.port.api.metrics.requests.measure(Protocol::Redis, operation, started);
            let is_public = command.as_ref().is_ok_and(|command| command.has(Flag::Public));
            // A health check learns without a login that there is no leader.
            let is_refused = command.is_err() && !self.client.period.is_available;
            let admitted = if is_public || is_refused { Ok(()) } else { self.admit().await };
            let reply = self.run(admitted.and(command), arguments).await?;
            self.pending.push((reply, measurement));
            count += 1;
            self.share_thread().await;
            if is_public {
                break;
            }
            if self.pending.len() >= Pipeline::OPERATIONS_MAX || self.exec_database.is_some() {
                self.drain().await?;
            }
        }
        self.drain().await?;
        self.flush().await.map(|()| count)
    }

    async fn admit(&mut self) -> Result<(), Frame> {
        if !self.is_admitted {
            self.pipeline.authorize(Requirement::User).await.map_err(error_reply)?;
            self.is_admitted = true;
        }
        Ok(())
    }

    /// Adds a command to the transaction. `EXEC` checks the permissions again.
    async fn enqueue(&mut self, command: &Command, arguments: &[Bytes]) -> Result<Frame, Frame> {
        let queue = self.client.queue.as_mut().expect("the caller has found it");
        let database = queue.selected.unwrap_or(self.client.database);
        if command.has(Flag::Selects) {
            queue.selected = Some(database.select(&arguments[1])?);
        } else if command.optimistic(arguments).is_none() {
            let block = command.step(arguments, database)?.block;
            self.pipeline.authorize(Requirement::Txn(&[block])).await.map_err(error_reply)?;
        }
        queue.add(database, arguments)
    }

    async fn run(
        &mut self,
        command: Result<&'static Command, Frame>,
        arguments: &'a [Bytes],
    ) -> io::Result<PendingReply<'a>> {
        // The name counts even if the arguments are wrong.
        let is_select = || commands::named(&arguments[0]).is_some_and(|command| command.has(Flag::Selects));
        let reply = match command {
            Err(error) => Err(error),
            Ok(Command { run: Run::Script(_), .. }) if !self.port.scripts.is_enabled => {
                Err(ErrorCode::Unsupported.reply("scripts are disabled by --redis-scripts false"))
            }
            Ok(command) if self.client.queue.is_some() && !command.has(Flag::Unqueued) => {
                self.enqueue(command, arguments).await
            }
            Ok(command) => match command.run {
                Run::Keys(_) | Run::Expire(_) | Run::Optimistic(_) | Run::Script(_) => {
                    return self.queue_command(command, arguments).await;
                }
                Run::Exec => return self.queue_transaction().await,
                Run::Scan => {
                    return self.queue_step(scan::scan(&self.port.cursors, self.client.database, arguments)).await;
                }
                Run::Wait => return self.queue_step(server::wait(&self.port.api).await).await,
                Run::Stateless(run) => Ok(run(arguments)),
                Run::Client(run) => {
                    if !command.has(Flag::Pipelined) {
                        // `RESET` changes the encoding of later replies only.
                        self.drain().await?;
                    }
                    Ok(run(self.client, arguments))
                }
                Run::Standalone(kind) => {
                    self.drain().await?;
                    self.flush().await?;
                    Ok(self.run_standalone(kind, arguments).await)
                }
            },
        };
        if let (Err(_), Some(queue)) = (&reply, &mut self.client.queue) {
            queue.is_aborted = true;
        }
        let reply = reply.unwrap_or_else(|error| error);
        if matches!(reply, Frame::Error(..)) && is_select() {
            self.client.database.deselect();
        }
        Ok(PendingReply::Ready(reply))
    }

    async fn queue_command(
        &mut self,
        command: &'static Command,
        arguments: &'a [Bytes],
    ) -> io::Result<PendingReply<'a>> {
        let database = self.client.database;
        if matches!(command.run, Run::Script(Optimistic::Script)) {
            // An earlier script that runs again must not see this change of the cache.
            self.drain().await?;
        }
        if command.optimistic(arguments).is_some()
            || !self.calls.is_empty() && script::may_join(self.kv, [(database, command, arguments)])
        {
            return self.queue_call(script::command_call(database, command, arguments)).await;
        }
        self.queue_step(command.step(arguments, database)).await
    }

    async fn queue_step(&mut self, step: Parsed<'a>) -> io::Result<PendingReply<'a>> {
        if !self.calls.is_empty() && step.is_ok() {
            self.drain().await?;
        }
        Ok(step.map_or_else(PendingReply::Ready, |step| {
            self.pipeline.push(vec![step.block]);
            PendingReply::Queued(step.reply)
        }))
    }

    async fn queue_transaction(&mut self) -> io::Result<PendingReply<'a>> {
        let Some(transaction) = self.client.take_transaction() else {
            return Ok(PendingReply::Ready(Frame::error("EXEC without MULTI")));
        };
        let selected = transaction.queue.selected;
        let reply = if let Some(rejection) = transaction.rejection() {
            PendingReply::Ready(rejection)
        } else if transaction.is_optimistic()
            || !self.calls.is_empty()
                && transaction.watched.keys.is_empty()
                && script::may_join(self.kv, transaction.commands())
        {
            self.queue_call(transaction.into_call(self.client.database)).await?
        } else {
            if !self.calls.is_empty() {
                self.drain().await?;
            }
            let transaction = self.transactions.next().expect("each EXEC has a place").insert(transaction);
            transaction.steps().map_or_else(PendingReply::Ready, |(blocks, replies)| {
                self.pipeline.push(blocks);
                PendingReply::Transaction(replies)
            })
        };
        self.exec_database = selected;
        Ok(reply)
    }

    async fn queue_call(&mut self, call: Call) -> io::Result<PendingReply<'a>> {
        if !self.pipeline.is_empty() {
            self.drain().await?;
        }
        self.calls.push(call);
        Ok(PendingReply::Script)
    }

    async fn run_standalone(&mut self, kind: Standalone, arguments: &[Bytes]) -> Frame {
        let api = &self.port.api;
        let command = async {
            match kind {
                Standalone::Auth => connection::auth(api, self.client, arguments).await,
                Standalone::Hello => connection::hello(api, self.client, arguments).await,
                Standalone::Watch => transaction::watch(&self.kv, self.client, &arguments[1..]).await,
                Standalone::RandomKey => scan::random_key(&self.kv, self.client.database).await,
                Standalone::Info => server::info(api, self.client, &arguments[1..]).await,
                Standalone::Role => Ok(failover::role(api)),
                Standalone::Sentinel => failover::sentinel(api, self.client, arguments).await,
            }
        };
        let reads = matches!(kind, Standalone::Watch | Standalone::RandomKey);
        let reply = if reads { self.pipeline.run_read(command).await } else { self.pipeline.run(command).await };
        let reply = reply.unwrap_or_else(error_reply);
        if kind == Standalone::Watch && self.client.queue.is_none() {
            self.client.watched.has_failed |= reply != Frame::OK;
        }
        reply
    }

    /// Waits for the queued operations, and encodes all pending replies.
    async fn drain(&mut self) -> io::Result<()> {
        let context = ReplyContext { kv: self.kv, script_time: None };
        let calls = (!self.calls.is_empty()).then(|| Arc::from(mem::take(&mut self.calls)));
        let (mut replied_calls, mut call_replies) = (0, Vec::new().into_iter());
        let mut all_pending = mem::take(&mut self.pending).into_iter();
        while let Some((pending, mut measurement)) = all_pending.next() {
            let reply = match pending {
                PendingReply::Ready(reply) => reply,
                PendingReply::Queued(to_reply) => {
                    self.next_result().await?.map_or_else(error_reply, |result| to_reply(context, result))
                }
                PendingReply::Transaction(replies) => transaction::reply(context, replies, self.next_result().await?),
                PendingReply::Script => {
                    if call_replies.len() == 0 {
                        self.flush().await?;
                        let calls = calls.as_ref().expect("a script has its call");
                        let replies = script::run(&mut self.pipeline, &self.port.scripts, calls, replied_calls).await;
                        // A reply waits here while the client does not read the earlier ones.
                        let charged = |reply: Frame| (self.kv.account().charge(reply.memory_bytes()), reply);
                        call_replies = Vec::from_iter(replies.into_iter().map(charged)).into_iter();
                    }
                    replied_calls += 1;
                    let (_charge, reply) = call_replies.next().expect("at least one call has run");
                    reply
                }
            };
            match (self.exec_database.take_if(|_| all_pending.len() == 0), &reply) {
                (Some(database), Frame::Array(_)) => self.client.database = database,
                (Some(database), Frame::Error(..)) if database != self.client.database => {
                    self.client.database.deselect()
                }
                _ => {}
            }
            measurement.conclude(outcome(&reply));
            measurement.exclude(self.sending);
            drop(measurement);
            reply.write(self.client.protocol, &mut self.output);
            if self.output.len() > FLUSH_BYTES {
                self.flush().await?;
            }
            self.share_thread().await;
        }
        Ok(())
    }

    async fn next_result(&mut self) -> io::Result<Result<TxnResult, PipelineError>> {
        if self.pipeline.will_write() {
            // Earlier replies need not wait for the commit.
            self.flush().await?;
        }
        Ok(self.pipeline.next().await.expect("each operation has a result"))
    }

    /// Yields at the end of a time slice. A pipeline of reads never waits, and would keep the thread.
    async fn share_thread(&mut self) {
        if self.last_yield.elapsed() > TIME_SLICE {
            tokio::task::yield_now().await;
            self.last_yield = Instant::now();
        }
    }

    async fn flush(&mut self) -> io::Result<()> {
        if self.output.len() > 0 {
            let started = Instant::now();
            self.outbox.send(mem::take(&mut self.output)).await?;
            self.sending += started.elapsed();
        }
        Ok(())
    }
}
