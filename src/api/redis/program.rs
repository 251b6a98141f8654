//! Commands that read keys and then decide what to write: scripts, `RENAME` and a few others.
//!
//! They call other commands on a [`TxnContext`](raftkv_kv::TxnContext), which the service commits as
//! one transaction.

use std::sync::Arc;

use bytes::Bytes;
use raftkv_kv::{Error, Op, Session};

use super::commands::{self, Command, Run};
use super::context::Context;
use super::database::Database;
use super::errors::error_reply;
use super::resp::Frame;
use super::scripts::Scripts;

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
        let reply = execute(context, command, &arguments).unwrap_or_else(|error| error);
        context.txn.hold(reply.memory_bytes());
        reply
    })
    .await
}

/// Runs `program` until its writes are committed, and returns its last reply. Slow programs with the
/// same `name` take turns.
pub async fn run(
    kv: &Session<'_>,
    scripts: &Arc<Scripts>,
    database: Database,
    name: &[u8],
    program: impl Fn(&mut Context<'_, '_>) -> Frame + Send + 'static,
) -> Result<Frame, Error> {
    let scripts = scripts.clone();
    let reply =
        kv.run_optimistic(name, move |txn| program(&mut Context { txn, database, scripts: &scripts, dispatch }));
    let contended = || Frame::Error("TRYAGAIN not applied: other clients kept changing the keys".to_owned());
    Ok(reply.await?.unwrap_or_else(contended))
}

/// Runs a command that [`commands::find`] has returned. If it fails, it has changed nothing.
pub fn execute(context: &mut Context<'_, '_>, command: &Command, arguments: &[Bytes]) -> Result<Frame, Frame> {
    if let Some(program) = command.program(arguments) {
        return context.atomically(|context| program(context, arguments));
    }
    let step = command.step(arguments, context.database)?;
    let ttl_key = match &step.block.then[..] {
        [Op::Get(query)] if command.name == "PTTL" => Some(query.keys.start().to_vec()),
        _ => None,
    };
    let result = context.txn.run(step.block).map_err(|error| error_reply(error.into()))?;
    match ((step.reply)(&context.txn.session(), result), ttl_key) {
        (error @ Frame::Error(_), _) => Err(error),
        (Frame::Integer(left @ 0..), Some(key)) => Ok(Frame::Integer(context.txn.show_ttl(&key, left as u64) as i64)),
        (reply, _) => Ok(reply),
    }
}

/// Runs a command for a script or another program.
fn dispatch(context: &mut Context<'_, '_>, arguments: &[Bytes], may_write: bool) -> Result<Frame, Frame> {
    if arguments.is_empty() {
        return Err(Frame::error("Please specify at least one argument for this redis lib call"));
    }
    let command = commands::find(arguments)?;
    if !matches!(command.run, Run::Keys(_) | Run::Stateless(_) | Run::Program(_)) {
        return Err(Frame::error("This Redis command is not allowed from script"));
    }
    if command.writes && !may_write {
        return Err(Frame::error("Write commands are not allowed from read-only scripts."));
    }
    execute(context, command, arguments)
}
