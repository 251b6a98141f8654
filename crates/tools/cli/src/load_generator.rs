//! The parts of this crate that the load generator, `raftkv-bench`, uses: its flags and errors.

use std::ffi::OsString;
use std::process::ExitCode;

pub use crate::client::{DEFAULT_ENDPOINT, block_on};
use crate::commands::CliCommand;
pub use crate::commands::bench::{
    Arrivals, Bench, BenchProtocol, Consistency, Distribution, KEYS_MAX, ReportFormat, WriteKind,
};
pub use crate::error::{CommandError, Result, USAGE, succeed, warn};
use crate::{Invocation, exit_code, print_parse_error};

/// Parses the arguments after the program's name as those of `raftkv bench`, and passes them to
/// `load`. Prints the help or the error, and returns the exit code.
pub fn main(args: impl Iterator<Item = OsString>, load: fn(&Bench) -> Result<()>) -> ExitCode {
    exit_code(match parse(args) {
        Ok(flags) => load(&flags),
        Err(error) => print_parse_error(&error),
    })
}

/// Parses the arguments that follow `raftkv bench`.
pub fn parse(args: impl Iterator<Item = OsString>) -> Result<Bench, clap::Error> {
    let command = ["raftkv", "bench"].map(OsString::from);
    if let Invocation::Command(command) = crate::parse(command.into_iter().chain(args))?
        && let CliCommand::Bench(flags) = *command
    {
        return Ok(flags);
    }
    unreachable!("the arguments start with `bench`")
}
