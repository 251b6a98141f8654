//! The `raftkv` program: the server, a client, and the load generator.
//!
//! To see how a member works, follow [`daemon::run`] to [`raftkv::Server::start`].

use std::env;
use std::process::ExitCode;

use mimalloc::MiMalloc;
use raftkv::daemon;
use raftkv_cli as cli;
use raftkv_cli::Next;

/// A write's memory is mostly allocated on one thread and freed on another, which mimalloc handles
/// well.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> ExitCode {
    match cli::run(env::args_os()) {
        Next::Serve(config, notices) => daemon::run(*config, notices),
        Next::Exit(code) => code,
    }
}
