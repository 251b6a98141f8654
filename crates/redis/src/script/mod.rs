//! Commands that read keys and then decide what to write: scripts, `RENAME` and a few others.
//!
//! They call other commands on a [`TxnContext`], which the service commits as one optimistic
//! transaction: the code runs on a copy of the state, and its writes commit if the keys that it has
//! read are unchanged. Otherwise there is a *conflict*, and the code runs again.

mod builtins;
mod cache;
pub(crate) mod eval;

use std::sync::Arc;

use bytes::Bytes;
use raftkv_store::{KeyRange, Op, Pipeline, Requirement, Session, TxnContext};

pub use self::cache::Scripts;
use super::commands::{self, CommandSpec, Flag, Optimistic};
use super::database::Database;
use super::errors::error_reply;
use super::resp::Frame;
use super::step::ReplyContext;

/// The size limits that [`may_join`] checks. A larger command would not fit into a batch of
/// scripts.
const JOINING_ARGUMENTS_MAX: usize = 512;
const JOINING_BYTES_MAX: usize = 60 << 10;

/// A command or a transaction that runs as a script.
pub struct ScriptCall {
    pub database: Database,
    pub run: CallBody,
    /// Whether the call has a `SCRIPT` command, which inspects or changes the cache.
    pub manages_cache: bool,
}

/// Returns the reply of a call. It runs again after each conflict.
type CallBody = Box<dyn Fn(&mut CommandContext<'_, '_>) -> Frame + Send + Sync>;

/// Returns the call that runs one command.
pub fn command_call(database: Database, command: &'static CommandSpec, arguments: &[Bytes]) -> ScriptCall {
    let arguments = arguments.to_vec();
    let run = move |context: &mut CommandContext<'_, '_>| {
        let reply = context.execute(command, &arguments).inspect_err(|_| context.txn.abort());
        let reply = reply.unwrap_or_else(|error| error);
        context.txn.hold(reply.memory_bytes());
        reply
    };
    ScriptCall { database, run: Box::new(run), manages_cache: command.manages_script_cache() }
}

/// Returns whether a plain command or transaction may share the commit of the scripts before it.
/// The command then runs as a script. So it must be small, and its user must have permission to
/// read its keys.
pub fn may_join<'c>(
    kv: Session<'_>,
    commands: impl IntoIterator<Item = (Database, &'static CommandSpec, &'c [Bytes])>,
) -> bool {
    let is_readable =
        |keys: KeyRange<'_>| matches!(keys, KeyRange::One(_)) && kv.is_permitted(Requirement::Read(&keys));
    let mut count = 0;
    let mut bytes = 0;
    for (database, command, arguments) in commands {
        count += arguments.len();
        bytes += arguments.iter().map(Bytes::len).sum::<usize>();
        if count > JOINING_ARGUMENTS_MAX || bytes > JOINING_BYTES_MAX {
            return false;
        }
        let Ok(step) = command.step(arguments, database) else { return false };
        if !step.block.ops().filter_map(Op::keys).all(is_readable) {
            return false;
        }
    }
    true
}

/// Runs the calls from `first` on, in order. May stop early, but returns at least one reply. The
/// caller must then call this function again for the remaining calls.
pub async fn run(
    pipeline: &mut Pipeline<'_>,
    scripts: &Arc<Scripts>,
    calls: &Arc<[ScriptCall]>,
    first: usize,
) -> Vec<Frame> {
    let scripts = scripts.clone();
    let calls = calls.clone();
    let results = pipeline.run_scripts(calls.len() - first, move |txn, nth| {
        let ScriptCall { database, run, .. } = &calls[first + nth];
        run(&mut CommandContext { txn, database: *database, scripts: &scripts })
    });
    results.await.into_iter().map(|result| result.unwrap_or_else(error_reply)).collect()
}

/// The context in which a script, or a script-like command, runs.
pub struct CommandContext<'c, 't> {
    pub txn: &'c mut TxnContext<'t>,
    pub database: Database,
    pub(crate) scripts: &'c Scripts,
}

impl CommandContext<'_, '_> {
    /// Runs a command that [`commands::find`] has returned. A failed command changes nothing, except
    /// for a Lua script, after which the caller must [abort](TxnContext::abort).
    pub fn execute(&mut self, command: &CommandSpec, arguments: &[Bytes]) -> Result<Frame, Frame> {
        if let Some(kind) = command.optimistic(arguments) {
            return match kind {
                Optimistic::Eval => eval::eval(self, arguments, eval::load, command.writes),
                Optimistic::EvalSha => eval::eval(self, arguments, eval::find, command.writes),
                Optimistic::Script => eval::script(self, arguments),
                Optimistic::ExpireIf(unit) => builtins::expire_if(self, arguments, unit),
                Optimistic::IncrByFloat => builtins::incrbyfloat(self, arguments),
                Optimistic::Rename => self.atomically(|context| builtins::rename(context, arguments)),
                Optimistic::RenameNx => self.atomically(|context| builtins::renamenx(context, arguments)),
            };
        }
        let step = command.step(arguments, self.database)?;
        let result = self.txn.run(step.block).map_err(|error| error_reply(error.into()))?;
        let script_time = Some(if command.has(Flag::ShowsTime) { self.txn.current_time() } else { self.txn.time() });
        let context = ReplyContext { kv: self.txn.session(), script_time };
        (step.reply)(context, result).into_result()
    }

    /// Runs `part`, and discards its writes if it fails.
    fn atomically<T>(
        &mut self,
        part: impl FnOnce(&mut CommandContext<'_, '_>) -> Result<T, Frame>,
    ) -> Result<T, Frame> {
        let database = self.database;
        let scripts = self.scripts;
        self.txn.atomically(|txn| part(&mut CommandContext { txn, database, scripts }))
    }

    /// Looks up a command and runs it, as `redis.call` does.
    pub(crate) fn dispatch(&mut self, arguments: &[Bytes], may_write: bool) -> Result<Frame, Frame> {
        if arguments.is_empty() {
            return Err(Frame::error("Please specify at least one argument for this redis lib call"));
        }
        let command = commands::find(arguments)?;
        if !command.is_callable() {
            return Err(Frame::unsupported(format!("This Redis command is not allowed from script: {}", command.name)));
        }
        if command.writes && !may_write {
            return Err(Frame::error("Write commands are not allowed from read-only scripts."));
        }
        self.execute(command, arguments)
    }

    /// Runs a command for one of the built-in scripts, which may write.
    fn call(&mut self, arguments: &[&[u8]]) -> Result<Frame, Frame> {
        self.dispatch(&Vec::from_iter(arguments.iter().map(|argument| Bytes::copy_from_slice(argument))), true)
    }
}

#[cfg(test)]
mod tests;
