//! `WATCH` and `EXEC`: commands that are applied atomically.
//!
//! A transaction normally becomes one command of the store, with a condition on the revision of
//! each watched key. If it contains an *optimistic* command, which must read before it can decide
//! what to write, the whole transaction runs as a script instead.

use bytes::Bytes;
use raftkv_store::{
    ApplyError, Block, Compare, Error, KeyRange, OPS_MAX, Op, OpResult, Operand, PipelineError, Relation, Session,
    TxnResult, check_key,
};

use super::client::{ClientState, TRANSACTION_BYTES_MAX, Transaction, too_large_error};
use super::commands::{self, CommandSpec, Flag};
use super::database::Database;
use super::errors::error_reply;
use super::resp::{ErrorCode, Frame};
use super::script::{CommandContext, ScriptCall};
use super::step::{ReplyContext, ToReply, found, keys_only};

/// Remembers the revisions of keys. `EXEC` does nothing if one has changed. The member must have
/// passed a read barrier, so that the stale read here sees every acknowledged write.
pub async fn watch(kv: &Session<'_>, client: &mut ClientState, keys: &[Bytes]) -> Result<Frame, Error> {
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
        let reason =
            format!("at most {OPS_MAX} keys can be watched, with a total size of {} MiB", TRANSACTION_BYTES_MAX >> 20);
        return Ok(Frame::unsupported(reason));
    }
    keys.iter().try_for_each(|key| check_key(key))?;

    let then = keys.iter().map(|key| Op::Get(keys_only(KeyRange::One(key[..].into())))).collect();
    let result = kv.read_stale(vec![Block { then, ..Block::default() }]).await?.value;
    let revisions = found(result).map(|found| found.map_or(0, |found| found.revisions.modify));
    watched.keys.extend(keys.into_iter().zip(revisions));
    watched.bytes += bytes;
    Ok(Frame::OK)
}

impl Transaction {
    /// Returns the reply of `EXEC` if the transaction must not run.
    pub fn rejection(&self) -> Option<Frame> {
        if self.queue.is_aborted {
            return Some(ErrorCode::ExecAbort.reply("Transaction discarded because of previous errors."));
        }
        // A failed `WATCH` gets the same reply as a watched key that has changed.
        if self.watched.has_failed {
            return Some(Frame::NilArray);
        }
        None
    }

    /// Returns whether the transaction can only run as a script.
    pub fn is_optimistic(&self) -> bool {
        self.commands().any(|(_, command, arguments)| command.optimistic(arguments).is_some())
    }

    /// Returns the call that runs the transaction as a script.
    pub fn into_call(self, database: Database) -> ScriptCall {
        let manages_cache = self.commands().any(|(_, command, _)| command.manages_script_cache());
        let run = move |context: &mut CommandContext<'_, '_>| match context.txn.run(self.watch_block()) {
            Ok(watch) if watch.succeeded => {
                run_all(context, &self.queue.commands).inspect_err(|_| context.txn.abort()).unwrap_or_else(abort)
            }
            Ok(_) => Frame::NilArray,
            Err(error) => error_reply(error.into()),
        };
        ScriptCall { database, run: Box::new(run), manages_cache }
    }

    /// Returns the blocks that run all commands at one revision, and the commands' reply functions.
    pub fn steps(&self) -> Result<(Vec<Block<'_>>, Vec<ToReply<'_>>), Frame> {
        // `Op::Step(n)` runs `blocks[n]`.
        // The first block runs the others. Each sees the effects of the earlier ones.
        let then = (1..=self.queue.commands.len() as u32).map(Op::Step).collect();
        let mut blocks = vec![Block { then, ..self.watch_block() }];
        let mut replies = Vec::new();
        for (database, arguments) in &self.queue.commands {
            let step = commands::find(arguments)?.step(arguments, *database)?;
            blocks.push(step.block);
            replies.push(step.reply);
        }
        Ok((blocks, replies))
    }

    /// Returns a block whose conditions hold if no watched key has changed.
    fn watch_block(&self) -> Block<'_> {
        let when = self.watched.keys.iter().map(|(key, revision)| Compare {
            keys: KeyRange::One(key[..].into()),
            relation: Relation::Equal,
            operand: Operand::ModRevision(*revision),
        });
        Block { when: when.collect(), ..Block::default() }
    }

    pub fn commands(&self) -> impl Iterator<Item = (Database, &'static CommandSpec, &[Bytes])> {
        let queued = self.queue.commands.iter();
        queued.filter_map(|(database, arguments)| Some((*database, commands::find(arguments).ok()?, &arguments[..])))
    }
}

/// Returns the reply of `EXEC` for the result of [`Transaction::steps`].
pub fn reply(context: ReplyContext<'_>, replies: Vec<ToReply<'_>>, result: Result<TxnResult, PipelineError>) -> Frame {
    let reply = |(to_reply, result): (ToReply<'_>, OpResult)| {
        let OpResult::Txn(done) = result else { unreachable!("each operation runs a block: {result:?}") };
        to_reply(context, done)
    };
    match result {
        Ok(done) if done.succeeded => Frame::Array(replies.into_iter().zip(done.results).map(reply).collect()),
        Ok(_) => Frame::NilArray,
        Err(PipelineError::Failed(Error::Apply(error))) if !matches!(error, ApplyError::Denied(_)) => {
            ErrorCode::ExecAbort.reply(format!("not applied: {error}"))
        }
        Err(PipelineError::Failed(Error::TxnTooLarge)) => too_large_error(),
        Err(error) => error_reply(error),
    }
}

/// Runs the commands of a transaction that contains an optimistic command. Stops at the first that
/// fails.
fn run_all(context: &mut CommandContext<'_, '_>, commands: &[(Database, Vec<Bytes>)]) -> Result<Frame, Frame> {
    let mut replies = Vec::new();
    for (database, arguments) in commands {
        context.database = *database;
        let command = commands::find(arguments)?;
        let reply = if command.has(Flag::Selects) { Frame::OK } else { context.execute(command, arguments)? };
        context.txn.hold(reply.memory_bytes());
        // The Lua sandbox enforces these limits, but plain commands do not.
        if context.txn.time_left().is_zero() || context.txn.memory_left_bytes() == 0 {
            context.txn.ask_for_higher_limits();
            return Err(Frame::unsupported("the transaction exceeded its time or memory limit; split it"));
        }
        replies.push(reply);
    }
    Ok(Frame::Array(replies))
}

/// Converts the error of a command into the reply of `EXEC`.
fn abort(error: Frame) -> Frame {
    use ErrorCode::{ExecAbort, NoAuth, NoPerm, Oom, OomDeletion, TryAgain};
    let Frame::Error(code, reason) = &error else { return error };
    // A transaction without a script fails with these codes, too.
    if matches!(code, NoAuth | NoPerm | Oom | OomDeletion | TryAgain) {
        return error;
    }
    ExecAbort.reply(format!("not applied: {reason}"))
}
