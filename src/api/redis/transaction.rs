//! `MULTI`, `EXEC` and `WATCH`: commands that apply together, or not at all.

use std::mem;

use bytes::Bytes;

use super::client::Client;
use super::commands::Command;
use super::plan::{Answer, Leases};
use super::resp::Frame;
use raftkv_kv::{Block, Compare, Consistency, Error, KeyRange, OPS_MAX, Op, OpResult, Operand, Relation, Session};

/// Bytes of the commands between `MULTI` and `EXEC`, and of watched keys. The log takes no larger
/// transaction.
const BYTES_MAX: usize = 4 << 20;

/// Arguments of all commands of a transaction. `SET key value NX GET EX 10` has the most for one key.
const ARGUMENTS_MAX: usize = 7 * OPS_MAX;

/// Bytes that each argument takes beside its own.
const ARGUMENT_BYTES: usize = 64;

/// The commands after `MULTI`.
#[derive(Debug, Default)]
pub struct Queue {
    commands: Vec<(&'static Command, Vec<Bytes>)>,
    /// The number of all arguments, and their bytes.
    arguments: usize,
    bytes: usize,
    /// A command was refused, so `EXEC` will apply nothing.
    pub is_spoiled: bool,
}

/// What `EXEC` runs.
#[derive(Debug)]
pub struct Transaction {
    pub queue: Queue,
    pub watched: Watched,
}

/// The keys that must not change before `EXEC`.
#[derive(Debug, Default)]
pub struct Watched {
    /// Each has the revision that it had at `WATCH`. That of a missing key is 0.
    keys: Vec<(Bytes, u64)>,
    bytes: usize,
    /// A `WATCH` has failed, so `EXEC` will apply nothing. The client may not have read the error yet.
    pub is_spoiled: bool,
}

impl Watched {
    pub fn memory_bytes(&self) -> usize {
        self.bytes + self.keys.len() * ARGUMENT_BYTES
    }
}

impl Queue {
    pub fn memory_bytes(&self) -> usize {
        self.bytes + self.arguments * ARGUMENT_BYTES
    }

    pub fn add(&mut self, command: &'static Command, arguments: &[Bytes]) -> Result<(), Frame> {
        command.plan(arguments)?;
        if self.is_spoiled {
            return Ok(());
        }
        self.arguments += arguments.len();
        self.bytes += arguments.iter().map(Bytes::len).sum::<usize>();
        if self.bytes > BYTES_MAX || self.arguments > ARGUMENTS_MAX || self.commands.len() >= OPS_MAX {
            *self = Queue { is_spoiled: true, ..Queue::default() };
            return Err(refusal_of_size());
        }
        // A slice would keep everything in memory that came with it.
        let arguments = arguments.iter().map(|argument| Bytes::copy_from_slice(argument)).collect();
        self.commands.push((command, arguments));
        Ok(())
    }
}

fn refusal_of_size() -> Frame {
    let reason = format!("a transaction has at most {OPS_MAX} keys to read or write, and {} MiB", BYTES_MAX >> 20);
    Frame::Error(format!("EXECABORT not applied: {reason}"))
}

/// Remembers the revisions of keys. `EXEC` does nothing if one has changed.
pub async fn watch(kv: &Session<'_>, client: &mut Client, keys: &[Bytes]) -> Result<Frame, Error> {
    if client.queue.is_some() {
        return Ok(Frame::error("WATCH inside MULTI is not allowed"));
    }
    let watched = &mut client.watched;
    let bytes: usize = keys.iter().map(Bytes::len).sum();
    if watched.keys.len() + keys.len() > OPS_MAX || watched.bytes + bytes > BYTES_MAX {
        return Ok(Frame::error(format!("at most {OPS_MAX} keys can be watched, with {} MiB", BYTES_MAX >> 20)));
    }
    let mut consistency = Consistency::Linearizable;
    for key in keys {
        let found = kv.get(key, None, consistency).await.map_err(|rejection| rejection.value)?.value;
        let revision = found.map_or(0, |found| found.revisions.modify);
        watched.keys.push((Bytes::copy_from_slice(key), revision));
        watched.bytes += key.len();
        // The member has caught up.
        consistency = Consistency::Stale;
    }
    Ok(Frame::OK)
}

/// Runs the commands of a transaction at one revision.
pub async fn exec(kv: &Session<'_>, transaction: Option<Transaction>) -> Result<Frame, Error> {
    let Some(Transaction { queue, watched }) = transaction else { return Ok(Frame::error("EXEC without MULTI")) };
    if queue.is_spoiled {
        let reason = "EXECABORT not applied: an earlier command of the transaction was refused";
        return Ok(Frame::Error(reason.to_owned()));
    }
    if watched.is_spoiled {
        return Ok(Frame::NilArray);
    }
    // The first block runs the others. Each of them sees what the ones before it have done.
    let is_unchanged = |(key, revision): &(Bytes, u64)| Compare {
        keys: KeyRange::One(key.to_vec().into()),
        relation: Relation::Equal,
        operand: Operand::ModRevision(*revision),
    };
    let steps = (1..=queue.commands.len() as u32).map(Op::Step).collect();
    let mut blocks =
        vec![Block { when: watched.keys.iter().map(is_unchanged).collect(), then: steps, or_else: Vec::new() }];
    let mut answers: Vec<Answer<'_>> = Vec::new();
    let mut leases = Leases::now(*kv);
    for (command, arguments) in &queue.commands {
        if command.name.ends_with("TTL") {
            leases.note(&arguments[1]).await?;
        }
        match command.plan(arguments) {
            Ok(step) => {
                blocks.push(step.block);
                answers.push(step.answer);
            }
            Err(rejection) => return Ok(rejection),
        }
    }
    let done = match kv.transact(blocks, None).await {
        Ok(reply) => reply.value,
        Err(rejection) => match rejection.value {
            Error::Apply(refused) => return Ok(Frame::Error(format!("EXECABORT not applied: {refused}"))),
            Error::TxnTooLarge => return Ok(refusal_of_size()),
            error => return Err(error),
        },
    };
    if !done.succeeded {
        return Ok(Frame::NilArray);
    }
    let answer = |(answer, result): (Answer<'_>, OpResult)| match result {
        OpResult::Txn(done) => answer(&leases, done),
        other => unreachable!("each operation runs a block: {other:?}"),
    };
    Ok(Frame::Array(answers.into_iter().zip(done.results).map(answer).collect()))
}

impl Client {
    /// Ends `MULTI` and `WATCH`. Returns the commands to run, or `None` without `MULTI`.
    pub fn take_transaction(&mut self) -> Option<Transaction> {
        self.queue.take().map(|queue| Transaction { queue, watched: mem::take(&mut self.watched) })
    }
}
