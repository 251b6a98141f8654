//! Runs the commands that arrived together, and sends their replies in order.
//!
//! The [`Runner`] works in two phases. First it queues each command, and records a [`PendingReply`]
//! for the command. A plain command goes into the service's [`Pipeline`], which decides on batches
//! and read barriers. A script becomes a [`ScriptCall`]: an optimistic transaction that is retried
//! after a conflict. A command that computes its write from a read, such as `EXPIRE … GT`, also
//! becomes a `ScriptCall`. Then the runner *drains* the queue: it waits for the results, and
//! encodes the replies.
//!
//! Only one of the two queues, the pipeline or the script calls, is in use at a time, so that no
//! command overtakes another. For example, with `SET a 1, EVAL …`, the runner drains the pipeline
//! before it queues the script.

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, mem, slice, vec};

use bytes::Bytes;
use raftkv_front_end::metrics::{Operation, ProtocolLabel, RequestLabel, RequestMeasurement, Subject};
use raftkv_memory_budget::Charge;
use raftkv_store::{Pipeline, PipelineError, Requirement, Session, TxnResult};

use super::client::{ClientState, Transaction};
use super::commands::{self, CommandSpec, Flag, Run, Standalone, connection, failover, server};
use super::database::Database;
use super::errors::{error_reply, outcome};
use super::outbox::ReplyOutbox;
use super::resp::{Frame, Replies};
use super::script::ScriptCall;
use super::step::{Parsed, ReplyContext, ToReply, is};
use super::{RedisPort, large_delete, scan, script, transaction};

/// Replies are sent when they reach this size, or when all commands have run.
const FLUSH_BYTES: usize = 64 << 10;

/// Maximum number of arguments in a command that runs atomically. This is enough for an `MSET` of
/// 10,000 keys.
pub const ATOMIC_ARGUMENTS_MAX: usize = 1 << 15;

/// A connection runs commands for this long before other clients get the thread.
const TIME_SLICE: Duration = Duration::from_millis(2);

/// Runs commands and sends the replies. Returns whether the connection stays open.
pub async fn run(
    port: &RedisPort,
    client: &mut ClientState,
    outbox: &ReplyOutbox,
    commands: &[Vec<Bytes>],
) -> io::Result<bool> {
    let mut rest = commands;
    while !rest.is_empty() {
        // A pipeline belongs to one caller, so it ends with a command that may change the login.
        let caller = client.caller.clone();
        let kv = port.api.session(&caller);
        let execs = rest.iter().filter(|arguments| is(&arguments[0], "EXEC"));
        let mut transaction_slots = Vec::from_iter(execs.map(|_| None));
        let mut runner = Runner {
            port,
            kv,
            client,
            outbox,
            pipeline: kv.pipeline(),
            pending: Vec::new(),
            calls: Vec::new(),
            transaction_slots: transaction_slots.iter_mut(),
            exec_database: None,
            output: Replies::default(),
            is_login_checked: false,
            send_time: Duration::ZERO,
            last_yield: Instant::now(),
        };
        let count = runner.run_all(rest).await?;
        // A write with an unknown outcome may still be applied. Closing the connection keeps later
        // commands from overtaking it.
        if runner.pipeline.has_unknown_outcome() || runner.client.has_quit {
            return Ok(false);
        }
        rest = &rest[count..];
    }
    Ok(true)
}

/// Runs consecutive commands of one caller.
struct Runner<'a> {
    port: &'a RedisPort,
    kv: Session<'a>,
    client: &'a mut ClientState,
    outbox: &'a ReplyOutbox,
    pipeline: Pipeline<'a>,
    /// The commands without an encoded reply, in order, each with its latency measurement.
    pending: Vec<(PendingReply<'a>, RequestMeasurement<'a>)>,
    /// The script calls that have not run yet. The pipeline's queue is empty while any call waits
    /// here.
    calls: Vec<ScriptCall>,
    /// One empty slot for each `EXEC`. A queued operation borrows from its transaction, so the
    /// transaction must be stored outside the runner.
    transaction_slots: slice::IterMut<'a, Option<Transaction>>,
    /// The database that the last pending command, an `EXEC`, selects if it succeeds.
    exec_database: Option<Database>,
    /// Encoded replies that have not been sent.
    output: Replies,
    /// Whether the caller has a valid login, or needs none.
    is_login_checked: bool,
    /// Time spent waiting for the client to read its replies.
    send_time: Duration,
    /// When this connection last let other clients run.
    last_yield: Instant,
}

/// Where the reply to a command will come from.
enum PendingReply<'a> {
    /// Needs the next result of the pipeline.
    Queued(ToReply<'a>),
    /// Like `Queued`, but for an `EXEC`, with the reply function of each command.
    Transaction(Vec<ToReply<'a>>),
    /// Needs the reply of the next call.
    Call,
    Ready(Frame),
}

/// How the runner handles a command.
enum CommandRoute {
    Reject(Frame),
    LargeDelete,
    AddToTransaction(&'static CommandSpec),
    Run(&'static CommandSpec),
}

/// The calls of one drain, and how far they have run.
struct CallBatch {
    /// `None` if there are no calls, which saves an allocation.
    calls: Option<Arc<[ScriptCall]>>,
    /// The number of calls whose reply has been taken.
    replied: usize,
    /// Replies that have not been taken. They are charged to the memory budget, because a slow
    /// client can keep them waiting here.
    replies: vec::IntoIter<(Charge, Frame)>,
}

impl<'a> Runner<'a> {
    /// Runs commands up to the first that may change the login, and sends the replies. Returns
    /// the number of commands that ran.
    async fn run_all(&mut self, commands: &'a [Vec<Bytes>]) -> io::Result<usize> {
        // The commands have arrived together, so each command's latency includes the commands
        // before it.
        let mut count = 0;
        let started = Instant::now();
        for arguments in commands {
            let mut command = commands::find(arguments).and_then(|command| failover::restrict(self.client, command));
            let operation = match &command {
                // In the metrics, a transaction counts as one operation, its `EXEC`.
                Ok(command) if self.client.queue.is_none() || command.has(Flag::Unqueued) => command.operation,
                _ => Operation::Other,
            };
            let label = RequestLabel { operation, subject: Subject::Command(arguments, commands::describe) };
            let measurement =
                self.port.api.metrics.requests.measure(self.kv.account(), ProtocolLabel::Redis, label, started);

            let is_public = command.as_ref().is_ok_and(|command| command.has(Flag::Public));
            // On a member without a leader, a rejected command skips the login check. A health
            // check without credentials can then see that there is no leader.
            let is_rejected_without_leader = command.is_err() && !self.client.period.is_available;
            if !is_public
                && !is_rejected_without_leader
                && let Err(denial) = self.check_login().await
            {
                command = Err(denial);
            }

            let reply = self.run(command, arguments).await?;
            self.pending.push((reply, measurement));
            count += 1;
            self.yield_if_due().await;
            // `AUTH`, `HELLO` and `RESET` may have changed the login, and `QUIT` ends the
            // connection.
            if is_public {
                break;
            }
            // After an `EXEC` with a `SELECT`, the database of the next command depends on the
            // result.
            if self.pending.len() >= Pipeline::OPERATIONS_MAX || self.exec_database.is_some() {
                self.drain().await?;
            }
        }
        self.drain().await?;
        self.flush().await?;
        Ok(count)
    }

    async fn check_login(&mut self) -> Result<(), Frame> {
        if !self.is_login_checked {
            self.pipeline.authorize(Requirement::User).await.map_err(error_reply)?;
            self.is_login_checked = true;
        }
        Ok(())
    }

    /// Adds a command to the transaction. `EXEC` checks the limits and permissions again.
    async fn add_to_transaction(&mut self, command: &CommandSpec, arguments: &[Bytes]) -> Result<Frame, Frame> {
        let queue = self.client.queue.as_mut().expect("the caller has found it");
        let database = queue.selected.unwrap_or(self.client.database);
        if command.has(Flag::Selects) {
            queue.selected = Some(database.select(&arguments[1])?);
        } else if command.optimistic(arguments).is_none() {
            let txn = [command.step(arguments, database)?.block];
            self.port.api.service.check_txn(&txn).map_err(|error| error_reply(error.into()))?;
            self.pipeline.authorize(Requirement::Txn(&txn)).await.map_err(error_reply)?;
        }
        queue.add(database, arguments)
    }

    /// Runs or queues one command. An `Err` in `command` is the reply that rejects it.
    async fn run(
        &mut self,
        command: Result<&'static CommandSpec, Frame>,
        arguments: &'a [Bytes],
    ) -> io::Result<PendingReply<'a>> {
        let is_watch = matches!(command, Ok(CommandSpec { run: Run::Standalone(Standalone::Watch), .. }));
        let reply = match self.route(command, arguments) {
            CommandRoute::Reject(error) => Err(error),
            CommandRoute::LargeDelete => Ok(self.run_standalone(Standalone::LargeDelete, arguments).await?),
            CommandRoute::AddToTransaction(command) => self.add_to_transaction(command, arguments).await,
            CommandRoute::Run(command) => match command.run {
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
                        // Encode the earlier replies first, because `RESET` must change the
                        // encoding of later replies only.
                        self.drain().await?;
                    }
                    Ok(run(self.client, arguments))
                }
                Run::Standalone(kind) => Ok(self.run_standalone(kind, arguments).await?),
            },
        };
        Ok(PendingReply::Ready(self.finish_command(reply, &arguments[0], is_watch)))
    }

    /// Decides how to handle a command. The first rule that applies wins.
    fn route(&self, command: Result<&'static CommandSpec, Frame>, arguments: &[Bytes]) -> CommandRoute {
        let command = match command {
            Ok(command) => command,
            Err(error) => return CommandRoute::Reject(error),
        };
        let is_in_transaction = self.client.queue.is_some();
        if matches!(command.run, Run::Script(_)) && !self.port.scripts.is_enabled {
            return CommandRoute::Reject(Frame::unsupported("scripts are disabled by --redis-scripts false"));
        }
        if !is_in_transaction && large_delete::is_needed(command, arguments, self.client.database) {
            return CommandRoute::LargeDelete;
        }
        if arguments.len() > ATOMIC_ARGUMENTS_MAX {
            let reason = format!("{} has more than {ATOMIC_ARGUMENTS_MAX} arguments; split it", command.name);
            return CommandRoute::Reject(Frame::unsupported(reason));
        }
        if is_in_transaction && !command.has(Flag::Unqueued) {
            return CommandRoute::AddToTransaction(command);
        }
        CommandRoute::Run(command)
    }

    /// Records a command's failure, if any, in the client's state, and returns the reply. Only a
    /// rejection (`Err`) aborts the open transaction.
    fn finish_command(&mut self, reply: Result<Frame, Frame>, name: &Bytes, is_watch: bool) -> Frame {
        if reply.is_err()
            && let Some(queue) = &mut self.client.queue
        {
            queue.is_aborted = true;
        }
        let reply = reply.unwrap_or_else(|error| error);
        if matches!(reply, Frame::Error(..)) {
            self.handle_failed_select(name);
            if is_watch && self.client.queue.is_none() {
                self.client.watched.has_failed = true;
            }
        }
        reply
    }

    /// Deselects the database if the failed command is a `SELECT`. The check uses the name, so that
    /// it also covers a `SELECT` with the wrong number of arguments.
    fn handle_failed_select(&mut self, name: &Bytes) {
        if commands::named(name).is_some_and(|command| command.has(Flag::Selects)) {
            self.client.database.deselect();
        }
    }

    /// Queues a command on keys, as a call or as an operation of the pipeline.
    async fn queue_command(
        &mut self,
        command: &'static CommandSpec,
        arguments: &'a [Bytes],
    ) -> io::Result<PendingReply<'a>> {
        let database = self.client.database;
        let joins_calls = || !self.calls.is_empty() && script::may_join(self.kv, [(database, command, arguments)]);
        if command.optimistic(arguments).is_some() || joins_calls() {
            return self.queue_call(script::command_call(database, command, arguments)).await;
        }
        self.queue_step(command.step(arguments, database)).await
    }

    async fn queue_step(&mut self, step: Parsed<'a>) -> io::Result<PendingReply<'a>> {
        let step = match step {
            Ok(step) => step,
            Err(error) => return Ok(PendingReply::Ready(error)),
        };
        if !self.calls.is_empty() {
            self.drain().await?;
        }
        self.pipeline.push(vec![step.block]);
        Ok(PendingReply::Queued(step.reply))
    }

    /// Queues the transaction of an `EXEC`, as a call or as one operation.
    async fn queue_transaction(&mut self) -> io::Result<PendingReply<'a>> {
        let Some(transaction) = self.client.take_transaction() else {
            return Ok(PendingReply::Ready(Frame::error("EXEC without MULTI")));
        };
        let selected = transaction.queue.selected;
        let reply = if let Some(rejection) = transaction.rejection() {
            PendingReply::Ready(rejection)
        } else if transaction.is_optimistic() || self.joins_calls(&transaction) {
            self.queue_call(transaction.into_call(self.client.database)).await?
        } else {
            if !self.calls.is_empty() {
                self.drain().await?;
            }
            let transaction = self.transaction_slots.next().expect("each EXEC has a place").insert(transaction);
            match transaction.steps() {
                Ok((blocks, replies)) => {
                    self.pipeline.push(blocks);
                    PendingReply::Transaction(replies)
                }
                Err(error) => PendingReply::Ready(error),
            }
        };
        self.exec_database = selected;
        Ok(reply)
    }

    /// Returns whether a plain transaction can share the commit of the calls before it.
    fn joins_calls(&self, transaction: &Transaction) -> bool {
        !self.calls.is_empty()
            && transaction.watched.keys.is_empty()
            && script::may_join(self.kv, transaction.commands())
    }

    async fn queue_call(&mut self, call: ScriptCall) -> io::Result<PendingReply<'a>> {
        // After a conflict, all calls of a batch run again, but the script cache is not rolled
        // back. So `SCRIPT` gets a batch of its own. Otherwise a repeated call could see the effect
        // of a later `SCRIPT`.
        let needs_new_batch = call.manages_cache || self.calls.last().is_some_and(|last| last.manages_cache);
        if needs_new_batch || !self.pipeline.is_empty() {
            self.drain().await?;
        }
        self.calls.push(call);
        Ok(PendingReply::Call)
    }

    /// Runs a command that cannot be pipelined, after sending the replies to all earlier commands.
    async fn run_standalone(&mut self, kind: Standalone, arguments: &[Bytes]) -> io::Result<Frame> {
        self.drain().await?;
        self.flush().await?;
        let api = &self.port.api;
        let command = async {
            match kind {
                Standalone::Auth => connection::auth(api, self.client, arguments).await,
                Standalone::Hello => connection::hello(api, self.client, arguments).await,
                Standalone::Watch => transaction::watch(&self.kv, self.client, &arguments[1..]).await,
                Standalone::RandomKey => scan::random_key(&self.kv, self.client.database).await,
                Standalone::LargeDelete => {
                    Box::pin(large_delete::run(&self.kv, self.client.database, &arguments[1..])).await
                }
                Standalone::Info => server::info(api, self.client, &arguments[1..]).await,
                Standalone::Role => Ok(failover::role(api)),
                Standalone::Sentinel => failover::sentinel(api, self.client, arguments).await,
            }
        };
        let reads = matches!(kind, Standalone::Watch | Standalone::RandomKey | Standalone::LargeDelete);
        let reply = if reads { self.pipeline.run_read(command).await } else { self.pipeline.run(command).await };
        Ok(reply.unwrap_or_else(error_reply))
    }

    /// Waits for the queued operations, and encodes all pending replies.
    async fn drain(&mut self) -> io::Result<()> {
        let context = ReplyContext { kv: self.kv, script_time: None };
        let calls = if self.calls.is_empty() { None } else { Some(Arc::from(mem::take(&mut self.calls))) };
        let mut batch = CallBatch { calls, replied: 0, replies: Vec::new().into_iter() };
        let mut all_pending = mem::take(&mut self.pending).into_iter();
        while let Some((pending, measurement)) = all_pending.next() {
            let reply = match pending {
                PendingReply::Ready(reply) => reply,
                PendingReply::Queued(to_reply) => {
                    self.next_result().await?.map_or_else(error_reply, |result| to_reply(context, result))
                }
                PendingReply::Transaction(replies) => transaction::reply(context, replies, self.next_result().await?),
                PendingReply::Call => self.next_call_reply(&mut batch).await?,
            };
            let is_last = all_pending.len() == 0;
            if is_last && let Some(database) = self.exec_database.take() {
                self.select_after_exec(database, &reply);
            }

            self.encode_reply(reply, measurement);
            if self.output.len() > FLUSH_BYTES {
                self.flush().await?;
            }
            self.yield_if_due().await;
        }
        Ok(())
    }

    /// Returns the reply to the next call of a batch.
    async fn next_call_reply(&mut self, batch: &mut CallBatch) -> io::Result<Frame> {
        // `script::run` may stop early, so resume it when its replies are used up.
        if batch.replies.len() == 0 {
            self.flush().await?;
            let calls = batch.calls.as_ref().expect("a script has its call");
            let replies = script::run(&mut self.pipeline, &self.port.scripts, calls, batch.replied).await;
            let charged = |reply: Frame| (self.kv.account().charge(reply.memory_bytes()), reply);
            batch.replies = Vec::from_iter(replies.into_iter().map(charged)).into_iter();
        }
        batch.replied += 1;
        let (_charge, reply) = batch.replies.next().expect("at least one call has run");
        Ok(reply)
    }

    /// Records a command's outcome and latency, and appends its reply to the output.
    fn encode_reply(&mut self, reply: Frame, mut measurement: RequestMeasurement<'a>) {
        measurement.conclude(outcome(&reply));
        measurement.exclude(self.send_time);
        drop(measurement);
        reply.write(self.client.protocol, &mut self.output);
    }

    /// Applies the `SELECT` in a transaction, given the reply of its `EXEC`.
    ///
    /// An array means success. After an error, the client may still assume the new database, so it
    /// must select one again. A nil reply, for a changed watched key, keeps the old database.
    fn select_after_exec(&mut self, database: Database, reply: &Frame) {
        if matches!(reply, Frame::Array(_)) {
            self.client.database = database;
        } else if matches!(reply, Frame::Error(..)) && database != self.client.database {
            self.client.database.deselect();
        }
    }

    async fn next_result(&mut self) -> io::Result<Result<TxnResult, PipelineError>> {
        if self.pipeline.will_write() {
            // Earlier replies need not wait for the commit.
            self.flush().await?;
        }
        Ok(self.pipeline.next().await.expect("each operation has a result"))
    }

    /// Yields at the end of a time slice. A pipeline of reads never waits, so it would otherwise
    /// monopolize the thread.
    async fn yield_if_due(&mut self) {
        if self.last_yield.elapsed() > TIME_SLICE {
            tokio::task::yield_now().await;
            self.last_yield = Instant::now();
        }
    }

    async fn flush(&mut self) -> io::Result<()> {
        if self.output.len() > 0 {
            let started = Instant::now();
            self.outbox.send(mem::take(&mut self.output)).await?;
            self.send_time += started.elapsed();
        }
        Ok(())
    }
}
