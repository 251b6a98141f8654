//! `WATCH` and `EXEC`: commands that are applied atomically.

use std::sync::Arc;

use bytes::Bytes;
use raftkv_kv::{
    ApplyError, Block, Compare, Error, KeyRange, OPS_MAX, Op, OpResult, Operand, Relation, Session, check_key,
};

use super::client::{Client, TRANSACTION_BYTES_MAX, Transaction, too_large_error};
use super::commands::{self, Flag};
use super::database::Database;
use super::errors::error_reply;
use super::resp::{ErrorCode, Frame};
use super::script::{self, Context, Scripts};
use super::step::{ToReply, found, names};

/// Remembers the revisions of keys. `EXEC` does nothing if one has changed.
pub async fn watch(kv: &Session<'_>, client: &mut Client, keys: &[Bytes]) -> Result<Frame, Error> {
    if client.queue.is_some() {
        return Ok(Frame::error("WATCH inside MULTI is not allowed"));
    }
    let keys: Vec<_> = match client.database.prefix() {
        Ok(prefix) => keys.iter().map(|key| Bytes::from(prefix.key(key))).collect(),
        Err(error) => return Ok(error),
    };
    let watched = &mut client.watched;
    let bytes: usize = keys.iter().map(Bytes::len).sum();
    if watched.keys.len() + keys.len() > OPS_MAX || watched.bytes + bytes > TRANSACTION_BYTES_MAX {
        return Ok(Frame::error(format!(
            "at most {OPS_MAX} keys can be watched, with {} MiB",
            TRANSACTION_BYTES_MAX >> 20
        )));
    }
    keys.iter().try_for_each(|key| check_key(key))?;
    let then = keys.iter().map(|key| Op::Get(names(KeyRange::One(key[..].into())))).collect();
    let result = kv.transact(vec![Block { then, ..Block::default() }], None).await?.value;
    let revisions = found(result).map(|found| found.map_or(0, |found| found.revisions.modify));
    watched.keys.extend(keys.into_iter().zip(revisions));
    watched.bytes += bytes;
    Ok(Frame::OK)
}

/// Runs the commands of a transaction at one revision.
pub async fn exec(
    kv: &Session<'_>,
    scripts: &Arc<Scripts>,
    database: Database,
    transaction: Option<Transaction>,
) -> Result<Frame, Error> {
    let Some(Transaction { queue, watched }) = transaction else { return Ok(Frame::error("EXEC without MULTI")) };
    if queue.is_aborted {
        return Ok(ErrorCode::ExecAbort.reply("Transaction discarded because of previous errors."));
    }
    if watched.has_failed {
        return Ok(Frame::NilArray);
    }
    // The first block runs the others. Each sees the effects of the earlier ones.
    let is_unchanged = |(key, revision): &(Bytes, u64)| Compare {
        keys: KeyRange::One(key.to_vec().into()),
        relation: Relation::Equal,
        operand: Operand::ModRevision(*revision),
    };
    let when: Vec<_> = watched.keys.iter().map(is_unchanged).collect();
    let is_optimistic =
        |arguments: &[Bytes]| commands::find(arguments).is_ok_and(|found| found.optimistic(arguments).is_some());
    if queue.commands.iter().any(|(_, arguments)| is_optimistic(arguments)) {
        let run = move |context: &mut Context<'_, '_>| match context
            .txn
            .run(Block { when: when.clone(), ..Block::default() })
        {
            Ok(watch) if watch.succeeded => {
                context.atomically(|context| run_all(context, &queue.commands)).unwrap_or_else(abort)
            }
            Ok(_) => Frame::NilArray,
            Err(error) => error_reply(error.into()),
        };
        return script::run(kv, scripts, database, b"EXEC", run).await;
    }
    let steps = (1..=queue.commands.len() as u32).map(Op::Step).collect();
    let mut blocks = vec![Block { when, then: steps, or_else: Vec::new() }];
    let mut replies = Vec::new();
    for (database, arguments) in &queue.commands {
        let step = commands::find(arguments).and_then(|command| command.step(arguments, *database));
        match step {
            Ok(step) => {
                blocks.push(step.block);
                replies.push(step.reply);
            }
            Err(error) => return Ok(error),
        }
    }
    let done = match kv.transact(blocks, None).await {
        Ok(done) => done.value,
        Err(error) => match error.value {
            denied @ Error::Apply(ApplyError::Denied(_)) => return Err(denied),
            Error::Apply(error) => return Ok(ErrorCode::ExecAbort.reply(format!("not applied: {error}"))),
            Error::TxnTooLarge => return Ok(too_large_error()),
            error => return Err(error),
        },
    };
    if !done.succeeded {
        return Ok(Frame::NilArray);
    }
    let reply = |(to_reply, result): (ToReply<'_>, OpResult)| match result {
        OpResult::Txn(done) => to_reply(kv, done),
        other => unreachable!("each operation runs a block: {other:?}"),
    };
    Ok(Frame::Array(replies.into_iter().zip(done.results).map(reply).collect()))
}

/// Runs the commands of a transaction that contains an optimistic command. Stops at the first that
/// fails.
fn run_all(context: &mut Context<'_, '_>, commands: &[(Database, Vec<Bytes>)]) -> Result<Frame, Frame> {
    let replies = commands.iter().map(|(database, arguments)| {
        context.database = *database;
        let command = commands::find(arguments)?;
        let reply = if command.has(Flag::Selects) { Frame::OK } else { context.execute(command, arguments)? };
        context.txn.hold(reply.memory_bytes());
        // Only scripts check the limits themselves.
        if context.txn.time_left().is_zero() || context.txn.memory_left_bytes() == 0 {
            context.txn.ask_for_more();
            return Err(Frame::error("the transaction exceeded its time or memory limit"));
        }
        Ok(reply)
    });
    replies.collect::<Result<_, _>>().map(Frame::Array)
}

/// Converts the error of a command into the reply of `EXEC`.
fn abort(error: Frame) -> Frame {
    use ErrorCode::{ExecAbort, NoAuth, NoPerm, Oom, TryAgain};
    match error {
        // Any other transaction fails with these codes, too.
        Frame::Error(NoAuth | NoPerm | Oom | TryAgain, _) => error,
        Frame::Error(_, reason) => ExecAbort.reply(format!("not applied: {reason}")),
        other => other,
    }
}
