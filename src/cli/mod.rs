//! The command line: parses the arguments, the environment and the configuration file, and
//! runs one of the `commands`.

mod arguments;
mod client;
mod commands;
mod confirm;
mod error;
mod keys;
mod password;
mod printer;
mod process_group;
mod reconcile;
mod security;
mod source;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser};

use self::commands::Command;
use self::error::CommandError;
use crate::config::sources;

const EXAMPLES: &str = "\
Without a command, raftkv starts a server: `raftkv --id 1` is `raftkv serve --id 1`.

Examples:
  raftkv                          start one member, with its data in ./raftkv-1
  raftkv put greeting hello       write a key
  raftkv get greeting             print its value
  raftkv watch user/ --prefix     watch all keys with a prefix
  raftkv revert greeting --to 5m  undo the changes of the last five minutes
  raftkv demo                     try a cluster of three members on this machine
  raftkv secret new               print a secret that secures a cluster
  raftkv bench                    measure write throughput and latency

`raftkv help COMMAND` describes a command and its flags.";

/// A replicated key-value server, with its client and a load generator
#[derive(Debug, Parser)]
#[command(name = "raftkv", version, after_help = EXAMPLES, override_usage = "raftkv [COMMAND] [OPTIONS]")]
#[command(args_override_self = true, max_term_width = 120)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

/// Runs the command in `args`, which start with the program name, and returns its exit code.
pub fn main(args: impl Iterator<Item = OsString>) -> ExitCode {
    let outcome = match parse(args) {
        Ok(command) => command.run(Cli::command),
        // clap also returns the help and the version as errors.
        Err(help) if !help.use_stderr() => error::printed(help.print()),
        Err(invalid) => {
            // If stderr is closed, the exit code still reports the failure.
            invalid.print().ok();
            Err(CommandError::Reported(error::USAGE))
        }
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(CommandError::Reported(code)) => ExitCode::from(code),
        Err(failure) => {
            error::warn(&failure);
            ExitCode::from(failure.exit_code())
        }
    }
}

fn parse(args: impl Iterator<Item = OsString>) -> Result<Command, clap::Error> {
    let typed = Vec::from_iter(args);
    let parsed = sources::parse(Cli::command(), arguments::normalize(typed.iter().cloned()));
    let (matches, settings) = parsed.map_err(|error| arguments::restore_single_dash(error, &typed))?;
    let mut command = Cli::from_arg_matches(&matches)?.command;
    if let Command::Config(show) = &mut command {
        show.settings = settings;
    }
    Ok(command)
}

#[cfg(test)]
mod tests;
