//! Runs programs of Redis commands as scripts, for the simulation.
//!
//! The programs are Rust functions. Lua's time limit reads the real clock, so a seed would not
//! reproduce a run with it.

use bytes::Bytes;
use raftkv_kv::{Pipeline, PipelineError};
pub use raftkv_lua::Reply;
use raftkv_net::Budget;

use super::eval::to_lua;
use super::{Context, Scripts};
use crate::commands::COMMANDS;
use crate::database::Database;
use crate::resp::Frame;

/// Returns the names of the commands that a script may call.
pub fn callable_commands() -> impl Iterator<Item = &'static str> {
    COMMANDS.iter().filter(|command| command.is_callable()).map(|command| command.name)
}

/// Like [`Pipeline::run_scripts`], in this database. A program gets `redis.pcall`, and returns its
/// output and whether to keep its writes.
pub async fn run_programs<T: Send + 'static>(
    pipeline: &mut Pipeline<'_>,
    database: u8,
    count: usize,
    program: impl Fn(usize, &mut dyn FnMut(&str) -> Reply) -> (T, bool) + Send + Sync + 'static,
) -> Vec<Result<T, PipelineError>> {
    let database = Database::new(false).select(database.to_string().as_bytes()).expect("the database exists");
    let scripts = Scripts::new(true, Budget::unlimited());
    let results = pipeline.run_scripts(count, move |txn, nth| {
        let mut output = None;
        let run = |context: &mut Context<'_, '_>| {
            let (done, keeps_writes) = program(nth, &mut |line| {
                let arguments = Vec::from_iter(line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())));
                to_lua(context.dispatch(&arguments, true).unwrap_or_else(|error| error))
            });
            output = Some(done);
            if keeps_writes { Ok(()) } else { Err(Frame::Nil) }
        };
        Context { txn, database, scripts: &scripts }.atomically(run).ok();
        output.expect("the program has run")
    });
    results.await
}
