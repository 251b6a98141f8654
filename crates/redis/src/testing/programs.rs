//! Runs pipelines of Redis commands, and scripts, for the simulation.
//!
//! A *program* is a Rust function that stands in for a Lua script. Lua's time limit reads the real
//! clock, so a seed would not reproduce a simulation that runs Lua.

use std::sync::Arc;

use bytes::Bytes;
use raftkv_front_end::{Api, Availability, Limits};
pub use raftkv_lua::Reply;
use raftkv_memory_budget::Budget;
use raftkv_store::{Caller, Pipeline, PipelineError, Service};

use crate::commands::COMMANDS;
use crate::database::Database;
use crate::outbox::{self, ReplyOutbox};
use crate::script::eval::to_lua;
use crate::script::{CommandContext, Scripts};
use crate::{ClientState, Cursors, Endpoint, RedisPort, Sentinel, pipeline};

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
        let mut context = CommandContext { txn, database, scripts: &scripts };
        let (output, keeps_writes) =
            program(nth, &mut |line| to_lua(context.dispatch(&words(line), true).unwrap_or_else(|error| error)));
        if !keeps_writes {
            txn.abort();
        }
        output
    });
    results.await
}

/// Runs commands that have arrived together on a new connection, and returns the encoded replies.
pub async fn run_pipeline(service: Service, caller: Caller, commands: &[&str]) -> String {
    let own = Endpoint::parse(service.id(), "localhost:6379").expect("the address is valid");
    let port = RedisPort {
        api: Api::new(service, Availability::always(), Arc::default(), Limits::default()),
        sentinel: Arc::new(Sentinel::new(own)),
        cursors: Arc::new(Cursors::new(Budget::unlimited())),
        scripts: Arc::new(Scripts::new(true, Budget::unlimited())),
        last_client_id: Arc::default(),
    };
    let (outbox, unread) = ReplyOutbox::new(caller.account.clone());
    let mut client =
        ClientState::new(1, caller, Database::new(false), port.sentinel.clone(), port.api.availability.period());
    let commands = Vec::from_iter(commands.iter().map(|line| words(line)));
    pipeline::run(&port, &mut client, &outbox, &commands).await.expect("the outbox is open");
    drop(outbox);
    let mut replies = Vec::new();
    outbox::write(unread, &mut replies).await.expect("writing to memory succeeds");
    String::from_utf8_lossy(&replies).into_owned()
}

fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
}
