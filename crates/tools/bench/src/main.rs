//! `raftkv-bench`, the load generator. `raftkv bench` runs it.

use std::env;
use std::process::ExitCode;

use mimalloc::MiMalloc;
use raftkv_bench::command;
use raftkv_cli::load_generator;

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> ExitCode {
    load_generator::main(env::args_os().skip(1), command::run)
}
