//! The command line: parses the arguments, the environment and the configuration file, and
//! runs one of the `commands`.

mod arguments;
mod client;
mod commands;
mod confirm;
mod differences;
mod endpoints;
mod error;
mod habits;
mod help;
mod keys;
pub mod load_generator;
mod observer;
mod password;
mod printer;
mod security;
mod source;

use std::env;
use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use raftkv_config::etcd::{EtcdOutcome, translate, warn_about_variables};
use raftkv_config::sources::{Settings, Variables};
use raftkv_config::{Config, DeferredLogLine, sources};

use self::commands::{CliCommand, Serve, etcd};
use self::error::CommandError;

/// A replicated key-value server, and its command-line client
#[derive(Debug, Parser)]
#[command(name = "raftkv", version, after_help = help::EXAMPLES, override_usage = "raftkv [COMMAND] [OPTIONS]")]
#[command(args_override_self = true, max_term_width = help::COLUMNS_MAX)]
struct Cli {
    #[command(subcommand)]
    invocation: Invocation,
}

#[derive(Debug, Subcommand)]
enum Invocation {
    Serve(Box<Serve>),
    Etcd(etcd::Etcd),
    #[command(flatten)]
    Command(Box<CliCommand>),
}

/// What the program does after [`run`].
pub enum Next {
    Serve(Box<Config>, Vec<DeferredLogLine>),
    Exit(ExitCode),
}

/// Runs the command in `args`, which start with the program name. For a server, it only parses the
/// settings.
pub fn run(args: impl Iterator<Item = OsString>) -> Next {
    let variables = env::vars_os().collect();
    let outcome = match parse(args) {
        Ok(Invocation::Serve(serve)) => {
            let warnings = serve.warnings.into_iter().map(DeferredLogLine::Warning);
            let notices = warnings.chain(warn_about_variables(&variables)).collect();
            return Next::Serve(Box::new(serve.config), notices);
        }
        Ok(Invocation::Etcd(command)) => match translate(&command.flags, &variables) {
            Ok(EtcdOutcome::Serve(config, notices)) => return Next::Serve(config, notices),
            Ok(EtcdOutcome::Help) => etcd::print_help(),
            Ok(EtcdOutcome::Version) => etcd::print_version(&variables),
            Err(problem) => Err(CommandError::Usage(problem)),
        },
        Ok(Invocation::Command(command)) => command.run(Cli::command),
        Err(error) => print_parse_error(&error),
    };
    Next::Exit(exit_code(outcome))
}

/// Prints what clap has returned as an error. That includes the help and the version.
fn print_parse_error(error: &clap::Error) -> Result<(), CommandError> {
    if !error.use_stderr() {
        return error::printed(error.print());
    }
    error::print_to_stderr(error.to_string().trim_end());
    Err(CommandError::Reported(error::USAGE))
}

/// Prints the failure, unless the command has done so, and returns the exit code.
fn exit_code(outcome: Result<(), CommandError>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(CommandError::Reported(code)) => ExitCode::from(code),
        Err(failure) => {
            error::warn_in_lines(&failure);
            ExitCode::from(failure.exit_code())
        }
    }
}

fn parse(args: impl Iterator<Item = OsString>) -> Result<Invocation, clap::Error> {
    let typed = Vec::from_iter(args);
    let args = etcd::normalize(&typed).unwrap_or_else(|| arguments::normalize(typed.iter().cloned()));
    let variables = env::vars_os().collect();
    let definition = help::group_commands(help::join_lines(Cli::command()));
    let (matches, mut settings) = sources::parse(definition, args.clone(), &variables).map_err(|error| {
        let error = arguments::restore_single_dash(error, &typed);
        let error = habits::add_tips(error, &Cli::command(), &args[1]);
        etcd::suggest_command(error, &args)
    })?;

    let mut invocation = Cli::from_arg_matches(&matches)?.invocation;
    match &mut invocation {
        Invocation::Serve(serve) => {
            complete(&mut serve.config, &mut settings, &variables)?;
            serve.warnings = settings.warnings;
        }
        Invocation::Etcd(_) => {}
        Invocation::Command(command) => {
            if let CliCommand::Put(_) = command.as_ref() {
                arguments::reject_attached_file(&args)?;
            }
            if let CliCommand::Config(show) = command.as_mut() {
                complete(&mut show.config, &mut settings, &variables)?;
                show.settings = settings.values;
            }
            settings.warnings.into_iter().for_each(error::warn);
        }
    }
    Ok(invocation)
}

/// Fills in the parts of a server's configuration that are not flags.
fn complete(config: &mut Config, settings: &mut Settings, variables: &Variables) -> Result<(), clap::Error> {
    config.tls.reads_secret_variable = !config.temporary;
    let unused = config.unused_settings(settings, variables);
    settings.warnings.extend(unused);
    config.apply_image_defaults(settings, variables).map_err(|why| clap::Error::raw(ErrorKind::InvalidValue, why))
}

#[cfg(test)]
mod tests;
