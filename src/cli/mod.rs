//! The command line: parses the arguments and the environment, and runs one of the `commands`.

mod arguments;
mod client;
mod commands;
mod error;
mod password;
mod printer;
mod security;

use std::env;
use std::ffi::{OsStr, OsString};
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue};
use clap::{CommandFactory, FromArgMatches, Parser};

use self::commands::Command;

const EXAMPLES: &str = "\
Without a command, raftkv starts a server: `raftkv --id 1` is `raftkv serve --id 1`.

Examples:
  raftkv                          start one node, with its data in ./raftkv-1
  raftkv put greeting hello       write a key
  raftkv get greeting             print its value
  raftkv watch user/              watch all keys with a prefix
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
    match parse(args) {
        Ok(command) => command.run(definition),
        // clap also returns the help and the version as errors.
        Err(help) if !help.use_stderr() => error::printed(help.print()),
        Err(invalid) => {
            // If stderr is closed, the exit code still reports the failure.
            invalid.print().ok();
            ExitCode::from(error::USAGE)
        }
    }
}

fn parse(args: impl Iterator<Item = OsString>) -> Result<Command, clap::Error> {
    let matches = definition().try_get_matches_from(arguments::normalize(args)).map_err(name_variable)?;
    Ok(Cli::from_arg_matches(&matches)?.command)
}

/// Returns the definition of all commands. Each server flag gets an environment variable. An empty
/// variable counts as unset, as in etcd, unless it configures TLS.
fn definition() -> clap::Command {
    Cli::command().mut_subcommands(|command| {
        let is_server = command.get_name() == arguments::DEFAULT_COMMAND;
        command.mut_args(|arg| {
            let variable = match arg.get_long() {
                Some(flag) if is_server => variable_for(flag).into(),
                _ => arg.get_env().unwrap_or_default().to_owned(),
            };
            // The help explains the variable names once, not at each flag.
            match env::var_os(&variable) {
                Some(value) if is_set(&variable, &value) && !is_service_link(&variable, &value) => {
                    arg.env(variable).hide_env(true)
                }
                _ => arg.env(None),
            }
        })
    })
}

/// Whether a variable counts. An empty one for TLS does, so that a failed substitution is an error
/// and never turns TLS off.
fn is_set(variable: &OsStr, value: &OsStr) -> bool {
    let name = variable.to_string_lossy();
    !value.is_empty() || name.ends_with("_SECRET_FILE") || name.contains("_TLS_")
}

/// Whether Kubernetes injected this variable for a Service, like `RAFTKV_PORT=tcp://10.0.0.5:9121`.
/// Its other variables, such as `RAFTKV_SERVICE_HOST`, match no flag.
fn is_service_link(variable: &OsStr, value: &OsStr) -> bool {
    variable.as_encoded_bytes().ends_with(b"_PORT")
        && ["tcp://", "udp://", "sctp://"].iter().any(|scheme| value.as_encoded_bytes().starts_with(scheme.as_bytes()))
}

/// Returns the environment variable for a flag: `RAFTKV_DATA_DIR` for `data-dir`.
fn variable_for(flag: &str) -> String {
    format!("RAFTKV_{}", flag.to_uppercase().replace('-', "_"))
}

/// Makes an error name the environment variable that holds the invalid value. clap would name a
/// flag that the operator never passed.
fn name_variable(mut error: clap::Error) -> clap::Error {
    if let Some(ContextValue::String(arg)) = error.get(ContextKind::InvalidArg)
        && let Some(ContextValue::String(value)) = error.get(ContextKind::InvalidValue)
        && let Some((flag, _value_name)) = arg.trim_start_matches('-').split_once(' ')
        && let variable = variable_for(flag)
        && env::var_os(&variable).is_some_and(|set| is_set(variable.as_ref(), &set) && set == **value)
    {
        error.insert(ContextKind::InvalidArg, ContextValue::String(variable));
    }
    error
}

#[cfg(test)]
mod tests;
