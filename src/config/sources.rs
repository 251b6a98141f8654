//! Combines the sources of the server settings: flags, environment variables and `--config`.
//!
//! A flag overrides its variable, which overrides the file. clap parses and checks all three, so
//! [`Config`](crate::config::Config) remains the only definition of each setting.

use std::env;
use std::ffi::{OsStr, OsString};
use std::fmt::{self, Display};
use std::path::PathBuf;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use raftkv_tls::SECRET_VARIABLE;

use super::file::{self, FileSetting};

/// The commands that take the server's flags.
const SERVER_COMMANDS: [&str; 2] = ["serve", "config"];

/// The name and the ID of the flag that only the command line can set.
const TEMPORARY: &str = "temporary";

/// One setting as the operator wrote it.
#[derive(Debug, Clone)]
pub struct Setting {
    /// The name of the flag, without dashes.
    pub name: String,
    /// `None` if the setting is unset and has no fixed default.
    pub value: Option<String>,
    /// Whether the file takes the value as a TOML boolean.
    pub is_boolean: bool,
    pub source: Source,
}

/// Where a value comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    Flag,
    Variable(String),
    /// The path and the line.
    File(String),
    Default,
}

impl Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::Flag => write!(f, "flag"),
            Source::Variable(place) | Source::File(place) => write!(f, "{place}"),
            Source::Default => write!(f, "default"),
        }
    }
}

/// Parses `args`, which start with the program name and the command. For a server command, also
/// returns all settings.
pub fn parse(definition: Command, mut args: Vec<OsString>) -> Result<(ArgMatches, Vec<Setting>), clap::Error> {
    let reads_variables = reads_variables(&args);
    let mut definition = with_variables(definition, reads_variables);
    let server = definition.find_subcommand(&args[1]).filter(|command| is_server(command)).cloned();
    let Some(server) = server else { return Ok((definition.try_get_matches_from(args)?, Vec::new())) };

    // The first pass finds the file. Flags may be incomplete without it, so errors wait for the second.
    let command_line = server.clone().ignore_errors(true).args_override_self(true).try_get_matches_from(&args[1..]);
    let command_line = command_line.unwrap_or_default();
    let mut entries = read_file(&server, &command_line)?;
    // `RAFTKV_SECRET` has no flag, but overrides the file like any other variable.
    if reads_variables && env::var_os(SECRET_VARIABLE).is_some() {
        entries.retain(|entry| entry.name != "secret-file");
    }
    reject_implicit_temporary(&command_line, &entries)?;
    let flags = || server.get_arguments().filter(|arg| ![Some(file::FLAG), Some(TEMPORARY)].contains(&arg.get_long()));
    let mut settings = Vec::new();
    for flag in flags() {
        let name = flag.get_long().expect("a server has only flags").to_owned();
        let source = if is_on(&command_line, flag) {
            Source::Flag
        } else if let Some(variable) = flag.get_env() {
            Source::Variable(variable.to_string_lossy().into_owned())
        } else if let Some(entry) = entries.iter().find(|entry| entry.name == name) {
            args.splice(2..2, entry.argument.iter().map(OsString::from));
            Source::File(entry.line.clone())
        } else {
            Source::Default
        };
        settings.push(Setting { name, value: None, is_boolean: file::is_boolean(flag), source });
    }

    let matches = definition.try_get_matches_from_mut(args).map_err(|error| name_source(error, &settings))?;
    let (_, parsed) = matches.subcommand().expect("the command was found above");
    for (arg, setting) in flags().zip(&mut settings) {
        let value = parsed.get_raw(arg.get_id().as_str()).and_then(Iterator::last);
        setting.value = value.map(|value| value.to_string_lossy().into_owned());
    }
    Ok((matches, settings))
}

/// Returns whether a server with these arguments takes settings from the environment.
///
/// With `--temporary` it does not. The variables in a developer's shell may name the cluster, the
/// secret or the backups of a real deployment.
pub fn reads_variables(args: &[OsString]) -> bool {
    !args.iter().any(|arg| arg == "--temporary")
}

/// A leftover variable or key must not make a real member delete its data.
fn reject_implicit_temporary(command_line: &ArgMatches, entries: &[FileSetting]) -> Result<(), clap::Error> {
    let is_variable = command_line.ids().any(|id| id == TEMPORARY)
        && command_line.value_source(TEMPORARY) == Some(ValueSource::EnvVariable);
    let place = match entries.iter().find(|entry| entry.name == TEMPORARY) {
        Some(entry) => entry.line.clone(),
        None if is_variable => variable_for(TEMPORARY),
        None => return Ok(()),
    };
    let message = format!("{place}: only the flag --temporary starts a temporary member; remove this setting\n");
    Err(clap::Error::raw(ErrorKind::InvalidValue, message))
}

/// Returns the environment variable for a flag: `RAFTKV_DATA_DIR` for `data-dir`.
pub fn variable_for(flag: &str) -> String {
    format!("RAFTKV_{}", flag.to_uppercase().replace('-', "_"))
}

fn is_server(command: &Command) -> bool {
    SERVER_COMMANDS.contains(&command.get_name())
}

fn is_on(command_line: &ArgMatches, flag: &Arg) -> bool {
    let id = flag.get_id();
    command_line.ids().any(|present| present == id)
        && command_line.value_source(id.as_str()) == Some(ValueSource::CommandLine)
}

/// Returns the entries of the file in `--config`, if there is one.
fn read_file(server: &Command, command_line: &ArgMatches) -> Result<Vec<FileSetting>, clap::Error> {
    let Ok(Some(path)) = command_line.try_get_one::<PathBuf>(file::FLAG) else { return Ok(Vec::new()) };
    file::read(path, server).map_err(|error| clap::Error::raw(ErrorKind::InvalidValue, format!("{error}\n")))
}

/// Gives each server flag its environment variable if `server_reads_variables`. Ignores empty
/// variables and Kubernetes service links.
fn with_variables(definition: Command, server_reads_variables: bool) -> Command {
    definition.mut_subcommands(|command| {
        let is_server = is_server(&command);
        command.mut_args(|arg| {
            let variable = match arg.get_long() {
                Some(flag) if is_server && server_reads_variables => variable_for(flag).into(),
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

/// An empty variable counts as unset, as in etcd. One that may configure TLS is the exception, so
/// that a failed substitution is an error and never turns TLS off.
fn is_set(variable: &OsStr, value: &OsStr) -> bool {
    let name = variable.to_string_lossy();
    !value.is_empty() || name.ends_with("_SECRET_FILE") || name.contains("_TLS_") || name == "RAFTKV_CONFIG"
}

/// Whether Kubernetes injected this variable for a Service, like `RAFTKV_PORT=tcp://10.0.0.5:9121`.
/// Its other variables, such as `RAFTKV_SERVICE_HOST`, match no flag.
fn is_service_link(variable: &OsStr, value: &OsStr) -> bool {
    let value = value.to_string_lossy();
    let has_scheme = ["tcp://", "udp://", "sctp://"].iter().any(|scheme| value.starts_with(scheme));
    variable.to_string_lossy().ends_with("_PORT") && has_scheme
}

/// Makes an error name the variable or the line that holds the invalid value. clap would name a
/// flag that the operator never passed.
fn name_source(mut error: clap::Error, settings: &[Setting]) -> clap::Error {
    if let Some(ContextValue::String(arg)) = error.get(ContextKind::InvalidArg)
        && let Some(name) = arg.trim_start_matches('-').split([' ', '[']).next()
        && let Some(setting) = settings.iter().find(|setting| setting.name == name)
    {
        let place = match &setting.source {
            Source::Variable(variable) => variable.clone(),
            Source::File(line) => format!("{name} in {line}"),
            Source::Flag | Source::Default => return error,
        };
        error.insert(ContextKind::InvalidArg, ContextValue::String(place));
    }
    error
}
