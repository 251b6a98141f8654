//! The `raftkv` program: the server, a client, and the load generator.

use std::process::ExitCode;

use mimalloc::MiMalloc;

/// A write's memory is mostly allocated on one thread and freed on another, which mimalloc handles
/// well.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> ExitCode {
    raftkv::cli::main(std::env::args_os())
}
