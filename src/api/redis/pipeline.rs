//! Runs the commands that arrived together, and sends their replies in order.
//!
//! [`Pipeline`] decides on batches and read barriers. This file pairs its results with commands.

use std::{io, mem};

use bytes::Bytes;
use raftkv_kv::{ApplyError, Error, Pipeline, PipelineError, Session};

use super::client::Client;
use super::commands::{self, Run, Standalone, server};
use super::outbox::Outbox;
use super::resp::{Frame, Replies};
use super::scan::{self, Cursors};
use super::step::ToReply;
use super::transaction;
use crate::api::{Api, Served};

/// Replies are sent when they reach this size, or when all commands have run.
const FLUSH_BYTES: usize = 64 << 10;

/// Runs commands and sends the replies. Returns whether the connection stays open.
pub async fn run(
    api: &Api,
    cursors: &Cursors,
    client: &mut Client,
    outbox: &Outbox,
    commands: &[Vec<Bytes>],
) -> io::Result<bool> {
    let caller = client.caller.clone();
    let kv = api.session(&caller);
    let (pipeline, pending, output) = (kv.pipeline(), Vec::new(), Replies::default());
    let mut runner = Runner { api, cursors, kv, client, outbox, pipeline, pending, output };
    for arguments in commands {
        runner.run(arguments).await?;
        if runner.client.has_quit {
            break;
        }
        if runner.pending.len() >= Pipeline::OPERATIONS_MAX {
            runner.drain().await?;
        }
    }
    runner.drain().await?;
    api.count(Served::Redis { commands: commands.len() });
    runner.flush().await?;
    Ok(!runner.pipeline.has_unknown_outcome() && !runner.client.has_quit)
}

struct Runner<'a> {
    api: &'a Api,
    cursors: &'a Cursors,
    kv: Session<'a>,
    client: &'a mut Client,
    outbox: &'a Outbox,
    pipeline: Pipeline<'a>,
    pending: Vec<PendingReply<'a>>,
    /// Encoded replies that have not been sent.
    output: Replies,
}

enum PendingReply<'a> {
    /// Needs the next result of the pipeline.
    Queued(ToReply<'a>),
    Ready(Frame),
}

impl<'a> Runner<'a> {
    async fn run(&mut self, arguments: &'a [Bytes]) -> io::Result<()> {
        let command = commands::find(arguments);
        let reply = match (command, &mut self.client.queue) {
            (Err(error), _) => Err(error),
            (Ok(command), Some(queue)) if !command.bypasses_queue() => {
                command.step(arguments).and_then(|_| queue.add(arguments))
            }
            (Ok(command), _) => match command.run {
                Run::Keys(parse) => match parse(arguments) {
                    Ok(step) => {
                        self.pipeline.push(step.block);
                        self.pending.push(PendingReply::Queued(step.reply));
                        return Ok(());
                    }
                    Err(error) => Err(error),
                },
                Run::Stateless(run) => Ok(run(arguments)),
                Run::Client(run) => {
                    // `HELLO` changes the encoding of later replies only.
                    self.drain().await?;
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
        self.pending.push(PendingReply::Ready(reply.unwrap_or_else(|error| error)));
        Ok(())
    }

    async fn run_standalone(&mut self, kind: Standalone, arguments: &[Bytes]) -> Frame {
        // `EXEC` ends the transaction even if the pipeline skips it.
        let transaction = if kind == Standalone::Exec { self.client.take_transaction() } else { None };
        let command = async {
            match kind {
                Standalone::Exec => transaction::exec(&self.kv, transaction).await,
                Standalone::Watch => transaction::watch(&self.kv, self.client, &arguments[1..]).await,
                Standalone::Scan => scan::scan(&self.kv, self.cursors, arguments).await,
                Standalone::RandomKey => Ok(self.kv.random_key().await?.value.map_or(Frame::Nil, Frame::Bulk)),
                Standalone::Info => server::info(self.api, &arguments[1..]).await,
                Standalone::Wait => server::wait(self.api).await,
            }
        };
        let reply = self.pipeline.run(command).await.unwrap_or_else(error_reply);
        if kind == Standalone::Watch && self.client.queue.is_none() {
            self.client.watched.has_failed |= reply != Frame::OK;
        }
        reply
    }

    /// Waits for the queued operations, and encodes all pending replies.
    async fn drain(&mut self) -> io::Result<()> {
        for pending in mem::take(&mut self.pending) {
            let reply = match pending {
                PendingReply::Ready(reply) => reply,
                PendingReply::Queued(to_reply) => {
                    if self.pipeline.will_write() {
                        // Earlier replies need not wait for the commit.
                        self.flush().await?;
                    }
                    let result = self.pipeline.next().await.expect("each operation has a result");
                    result.map_or_else(error_reply, |result| to_reply(&self.kv, result))
                }
            };
            reply.write(self.client.protocol, &mut self.output);
            if self.output.len() > FLUSH_BYTES {
                self.flush().await?;
            }
        }
        Ok(())
    }

    async fn flush(&mut self) -> io::Result<()> {
        if self.output.len() == 0 { Ok(()) } else { self.outbox.send(mem::take(&mut self.output)).await }
    }
}

/// Returns an error reply. Its prefix tells the client whether a retry is safe.
pub fn error_reply(error: PipelineError) -> Frame {
    let prefix = match error {
        PipelineError::Failed(Error::Unknown) => "UNKNOWN",
        PipelineError::Failed(Error::NotApplied(_)) | PipelineError::Skipped => "TRYAGAIN",
        PipelineError::Failed(Error::StoreFull | Error::Apply(ApplyError::NoSpace)) => "OOM",
        PipelineError::Failed(_) => "ERR",
    };
    Frame::Error(format!("{prefix} {error}"))
}
