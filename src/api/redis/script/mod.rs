//! Commands that read keys and then decide what to write: scripts, `RENAME` and a few others.
//!
//! They call other commands on a [`TxnContext`], which the service commits as one optimistic
//! transaction.

mod builtins;
mod cache;
mod eval;

use std::sync::Arc;

use bytes::Bytes;
use raftkv_kv::{Error, Op, Session, TxnContext};

pub use self::cache::Scripts;
use super::commands::{self, Command, Flag, Optimistic, Run};
use super::database::Database;
use super::errors::error_reply;
use super::resp::{ErrorCode, Frame};

/// Runs one command atomically.
pub async fn run_command(
    kv: &Session<'_>,
    scripts: &Arc<Scripts>,
    database: Database,
    command: &'static Command,
    arguments: &[Bytes],
) -> Result<Frame, Error> {
    // The source or the hash of a script, or the first key.
    let (name, arguments) = (&arguments[1], arguments.to_vec());
    run(kv, scripts, database, name, move |context| {
        let reply = context.execute(command, &arguments).unwrap_or_else(|error| error);
        context.txn.hold(reply.memory_bytes());
        reply
    })
    .await
}

/// Runs `body` until its writes are committed, and returns its last reply. Slow transactions with
/// the same `name` take turns.
pub async fn run(
    kv: &Session<'_>,
    scripts: &Arc<Scripts>,
    database: Database,
    name: &[u8],
    body: impl Fn(&mut Context<'_, '_>) -> Frame + Send + 'static,
) -> Result<Frame, Error> {
    let scripts = scripts.clone();
    let reply = kv.run_optimistic(name, move |txn| body(&mut Context { txn, database, scripts: &scripts }));
    let contended = || ErrorCode::TryAgain.reply("not applied: other clients kept changing the keys");
    Ok(reply.await?.unwrap_or_else(contended))
}

/// What a script, or a command like it, works on.
pub struct Context<'c, 't> {
    pub txn: &'c mut TxnContext<'t>,
    pub database: Database,
    scripts: &'c Scripts,
}

impl Context<'_, '_> {
    /// Runs a command that [`commands::find`] has returned. A failed command changes nothing.
    pub fn execute(&mut self, command: &Command, arguments: &[Bytes]) -> Result<Frame, Frame> {
        if let Some(kind) = command.optimistic(arguments) {
            return self.atomically(|context| match kind {
                Optimistic::Eval => eval::eval(context, arguments, eval::load, command.writes),
                Optimistic::EvalSha => eval::eval(context, arguments, eval::find, command.writes),
                Optimistic::Script => eval::script(context, arguments),
                Optimistic::ExpireIf(unit) => builtins::expire_if(context, arguments, unit),
                Optimistic::IncrByFloat => builtins::incrbyfloat(context, arguments),
                Optimistic::Rename => builtins::rename(context, arguments),
                Optimistic::RenameNx => builtins::renamenx(context, arguments),
            });
        }
        let step = command.step(arguments, self.database)?;
        let ttl_key = match &step.block.then[..] {
            [Op::Get(query)] if command.has(Flag::ShowsTtl) => Some(query.keys.start().to_vec()),
            _ => None,
        };
        let result = self.txn.run(step.block).map_err(|error| error_reply(error.into()))?;
        match ((step.reply)(&self.txn.session(), result), ttl_key) {
            (error @ Frame::Error(..), _) => Err(error),
            (Frame::Integer(left @ 0..), Some(key)) => Ok(Frame::Integer(self.txn.show_ttl(&key, left as u64) as i64)),
            (reply, _) => Ok(reply),
        }
    }

    /// Runs `part`, and discards its writes if it fails.
    pub fn atomically<T>(&mut self, part: impl FnOnce(&mut Context<'_, '_>) -> Result<T, Frame>) -> Result<T, Frame> {
        let (database, scripts) = (self.database, self.scripts);
        self.txn.atomically(|txn| part(&mut Context { txn, database, scripts }))
    }

    /// Looks up a command and runs it, as `redis.call` does.
    fn dispatch(&mut self, arguments: &[Bytes], may_write: bool) -> Result<Frame, Frame> {
        if arguments.is_empty() {
            return Err(Frame::error("Please specify at least one argument for this redis lib call"));
        }
        let command = commands::find(arguments)?;
        if matches!(command.run, Run::Script(_) | Run::Client(_) | Run::Standalone(_)) {
            return Err(Frame::error("This Redis command is not allowed from script"));
        }
        if command.writes && !may_write {
            return Err(Frame::error("Write commands are not allowed from read-only scripts."));
        }
        self.execute(command, arguments)
    }

    fn call(&mut self, arguments: &[&[u8]]) -> Result<Frame, Frame> {
        self.dispatch(&Vec::from_iter(arguments.iter().map(|argument| Bytes::copy_from_slice(argument))), true)
    }
}
