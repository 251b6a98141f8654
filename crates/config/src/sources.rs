//! Combines the sources of the settings: flags, environment variables and a server's `--config`.
//!
//! A flag overrides its variable, which overrides the file. Each variable and each key of the file
//! is converted to a command-line argument. So clap parses all three sources alike, and the flag
//! remains the only definition of a setting. `command_line` tells which flags the user has typed.

use std::any::TypeId;
use std::ffi::{OsStr, OsString};
use std::fmt::{self, Display};
use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgMatches, Command};
use raftkv_tls::SECRET_VARIABLE;

pub use crate::command_line::lenient;
use crate::command_line::{CommandLine, TypedArg};
use crate::file::FileSetting;
use crate::kind::{FlagKind, check_path, reject_empty};
pub use crate::variables::Variables;
use crate::variables::{is_service_link, reject_typos};
use crate::{file, values};

/// The command that starts a server.
pub const SERVE_COMMAND: &str = "serve";

/// The commands that take the server's flags.
const SERVER_COMMANDS: [&str; 2] = [SERVE_COMMAND, "config"];

/// The name and the ID of the flag that only the command line can set.
const TEMPORARY: &str = "temporary";

/// The settings of a command, with their sources.
#[derive(Debug, Default)]
pub struct Settings {
    pub values: Vec<RawSetting>,
    /// A warning for each flag that has lost a value, because it was repeated.
    pub warnings: Vec<String>,
}

impl Settings {
    pub(crate) fn source(&self, name: &str) -> &SettingSource {
        let setting = self.values.iter().find(|setting| setting.name == name);
        setting.map_or(&SettingSource::Default, |setting| &setting.source)
    }

    pub(crate) fn set_image_default(&mut self, name: &str, value: &str) {
        for setting in self.values.iter_mut().filter(|setting| setting.name == name) {
            setting.value = Some(value.to_owned());
        }
    }
}

/// One setting as the operator wrote it.
#[derive(Debug, Clone)]
pub struct RawSetting {
    /// The name of the flag, without dashes.
    pub name: String,
    /// `None` if the setting is unset and has no fixed default.
    pub value: Option<String>,
    /// Whether the file takes the value as a TOML boolean.
    pub is_boolean: bool,
    pub source: SettingSource,
}

/// Where a value comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SettingSource {
    Flag,
    Variable(String),
    /// The path and the line.
    File(String),
    Default,
}

impl Display for SettingSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SettingSource::Flag => write!(f, "flag"),
            SettingSource::Variable(place) | SettingSource::File(place) => write!(f, "{place}"),
            SettingSource::Default => write!(f, "default"),
        }
    }
}

impl SettingSource {
    /// Names the place of a flag's value in an error.
    pub(crate) fn place(&self, flag: &str) -> String {
        match self {
            SettingSource::Flag | SettingSource::Default => format!("--{flag}"),
            SettingSource::Variable(variable) => variable.clone(),
            SettingSource::File(line) => format!("{flag} in {line}"),
        }
    }
}

/// Parses `args`, which start with the program name and the command. Also returns the settings of
/// that command.
pub fn parse(
    declared: Command,
    mut args: Vec<OsString>,
    variables: &Variables,
) -> Result<(ArgMatches, Settings), clap::Error> {
    let command = declared.find_subcommand(&args[1]).cloned();
    let known = Vec::from_iter(declared.get_subcommands().flat_map(variables_of));
    let definition = declared.mut_subcommands(without_variables);
    let sources = command.as_ref().and_then(|command| SettingSources::new(command, &args[1..], variables));
    let Some(mut sources) = sources else { return Ok((definition.try_get_matches_from(args)?, Settings::default())) };

    let invalid = |message| clap::Error::raw(ErrorKind::InvalidValue, format!("{message}\n"));
    if let Some(variables) = sources.variables {
        reject_typos(variables, &variables_of(sources.command), &known).map_err(invalid)?;
    }
    let mut settings = Settings::default();
    for typed in &sources.command_line.0 {
        if let Some(value) = typed.values.last() {
            let name = typed.arg.get_long().map_or_else(|| typed.arg.get_id().to_string(), |long| format!("--{long}"));
            check(&typed.arg, &name, value).map_err(invalid)?;
        }
        settings.warnings.extend(add_up(typed, &mut args));
    }
    sources.read_file().map_err(invalid)?;

    // Insert each value from a variable or from the file as an argument, after the command.
    let mut flags = Vec::new();
    for flag in sources.command.get_arguments() {
        let Some(name) = flag.get_long() else { continue };
        let (source, value) = sources.find(flag, name).map_err(invalid)?;
        if let Some(value) = value
            && source != SettingSource::Flag
        {
            let mut argument = OsString::from(format!("--{name}="));
            argument.push(value);
            args.insert(2, argument);
        }
        let is_unused_test_flag = flag.is_hide_set() && source == SettingSource::Default;
        if ![file::FLAG, TEMPORARY].contains(&name) && !is_unused_test_flag {
            let is_boolean = FlagKind::of(flag).is_boolean;
            flags.push(flag);
            settings.values.push(RawSetting { name: name.to_owned(), value: None, is_boolean, source });
        }
    }

    // Now clap checks all values, and fills in the defaults.
    let matches = definition.try_get_matches_from(args).map_err(|error| name_source(error, &settings.values))?;
    let (_, parsed) = matches.subcommand().expect("the command was found above");
    for (flag, setting) in flags.into_iter().zip(&mut settings.values) {
        let Some(text) = raw_value(parsed, flag).map(OsStr::to_string_lossy) else { continue };
        let boolean = values::boolean(&text).ok().filter(|_| setting.is_boolean);
        setting.value = Some(boolean.map_or_else(|| text.into_owned(), |is_on| is_on.to_string()));
    }
    Ok((matches, settings))
}

/// Makes the sum of a repeated list the flag's last value, which is the one that clap keeps.
/// Returns a warning for any other repeated flag.
fn add_up(typed: &TypedArg, args: &mut Vec<OsString>) -> Option<String> {
    let name = typed.repeated_flag()?;
    if let Some(list) = typed.sum() {
        let end_of_flags = args.iter().position(|arg| arg == "--").unwrap_or(args.len());
        args.insert(end_of_flags, format!("--{name}={list}").into());
        return None;
    }
    // The warning leaves the values out, because a URL may contain a password.
    let separator = FlagKind::of(&typed.arg).list_separator;
    let advice = separator.map(|separator| format!("; to use several, separate them with '{separator}'"));
    let (count, advice) = (typed.values.len(), advice.unwrap_or_default());
    Some(format!("--{name} is given {count} times, and only the last value counts{advice}"))
}

/// Fails if a *protective* flag is empty, or if a path is evidently a mistake.
fn check(flag: &Arg, place: &str, value: &OsStr) -> Result<(), String> {
    if FlagKind::of(flag).is_protective {
        reject_empty(place, value)?;
    }
    if flag.get_value_parser().type_id() == TypeId::of::<PathBuf>() { check_path(place, value) } else { Ok(()) }
}

/// The unchecked values for the flags of one command.
struct SettingSources<'a> {
    command: &'a Command,
    command_line: CommandLine,
    /// `None` if the command ignores the environment.
    variables: Option<&'a Variables>,
    file: Vec<FileSetting>,
}

impl<'a> SettingSources<'a> {
    /// Returns `None` if the arguments ask for help, which must work despite an invalid variable.
    fn new(command: &'a Command, args: &[OsString], variables: &'a Variables) -> Option<Self> {
        let command_line = CommandLine::read(command, args)?;
        // The variables in a developer's shell may name the cluster, the secret or the backups of a
        // real deployment.
        let variables = if command_line.get(TEMPORARY).is_some() { None } else { Some(variables) };
        Some(SettingSources { command, command_line, variables, file: Vec::new() })
    }

    /// Reads the file in `--config`, if there is one.
    fn read_file(&mut self) -> Result<(), String> {
        let Some(flag) = self.command.get_arguments().find(|arg| arg.get_id() == file::FLAG) else { return Ok(()) };
        let (_, Some(path)) = self.find(flag, file::FLAG)? else { return Ok(()) };
        let path = PathBuf::from(path);
        let text = file::read_text(&path)?;
        if text.trim().is_empty() && !self.names_data_dir() {
            return Err(file::empty_file_error(&path));
        }
        self.file = file::parse(&text, &path, self.command)?;
        // `RAFTKV_SECRET` has no flag, but overrides the file like any other variable.
        if self.variables.is_some_and(|variables| variables.contains_key(OsStr::new(SECRET_VARIABLE))) {
            self.file.retain(|entry| entry.name != "secret-file");
        }
        Ok(())
    }

    /// Whether a flag or a variable decides the data directory.
    fn names_data_dir(&self) -> bool {
        let is_typed = ["data_dir", TEMPORARY].iter().any(|id| self.command_line.get(id).is_some());
        is_typed || self.variables.and_then(named_data_dir).is_some()
    }

    /// Returns the source that decides a flag, and its value.
    fn find(&self, flag: &Arg, name: &str) -> Result<(SettingSource, Option<&OsStr>), String> {
        if let Some(typed) = self.command_line.get(flag.get_id().as_str()) {
            return Ok((SettingSource::Flag, typed.values.last().map(OsString::as_os_str)));
        }
        let (source, value) = if let Some((variable, value)) = self.variable(flag) {
            if !flag.get_action().takes_values() {
                return Err(format!("{variable}: {}", file::command_line_only(name)));
            }
            (SettingSource::Variable(variable), Some(value))
        } else if let Some(entry) = self.file.iter().find(|entry| entry.name == name) {
            (SettingSource::File(entry.line.clone()), entry.value.as_deref().map(OsStr::new))
        } else {
            (SettingSource::Default, None)
        };
        if let Some(value) = value {
            check(flag, &source.place(name), value)?;
        }
        Ok((source, value))
    }

    /// Returns the name and the value of a flag's variable, if it is set.
    fn variable(&self, flag: &Arg) -> Option<(String, &OsStr)> {
        let variable = variable_of(self.command, flag).filter(|_| !FlagKind::of(flag).is_credential)?;
        let value = self.variables?.get(OsStr::new(&variable))?;
        // An empty variable counts as unset, as in etcd.
        let is_unset = value.is_empty() && !FlagKind::of(flag).is_protective;
        if is_unset || is_service_link(&variable, value) { None } else { Some((variable, value)) }
    }
}

/// Names the volume of the image. Only the image sets this variable.
const VOLUME_VARIABLE: &str = "RAFTKV_IMAGE_DATA_DIR";

/// Returns the data directory that the environment names: in `RAFTKV_DATA_DIR`, or as the volume of
/// the image.
pub(crate) fn named_data_dir(variables: &Variables) -> Option<&Path> {
    variables.get(OsStr::new(&variable_for("data-dir"))).map(Path::new).or(image_volume(variables))
}

pub(crate) fn image_volume(variables: &Variables) -> Option<&Path> {
    variables.get(OsStr::new(VOLUME_VARIABLE)).filter(|dir| !dir.is_empty()).map(Path::new)
}

/// Returns the environment variable for a flag: `RAFTKV_DATA_DIR` for `data-dir`.
pub fn variable_for(flag: &str) -> String {
    format!("RAFTKV_{}", flag.to_uppercase().replace('-', "_"))
}

/// Returns the environment variable of a flag. Each server flag has one. A flag of another command
/// has one only if it declares it with clap's `env`.
fn variable_of(command: &Command, flag: &Arg) -> Option<String> {
    if is_server(command) { flag.get_long().map(variable_for) } else { flag.get_env()?.to_str().map(str::to_owned) }
}

/// Returns the variables of a command's settings.
fn variables_of(command: &Command) -> Vec<String> {
    let of_flags = command.get_arguments().filter_map(|flag| variable_of(command, flag));
    of_flags.chain([SECRET_VARIABLE.to_owned()]).collect()
}

fn is_server(command: &Command) -> bool {
    SERVER_COMMANDS.contains(&command.get_name())
}

fn raw_value<'a>(matches: &'a ArgMatches, flag: &Arg) -> Option<&'a OsStr> {
    matches.get_raw(flag.get_id().as_str())?.next_back()
}

/// Keeps clap from reading the variables itself, and from showing their values in the help.
fn without_variables(command: Command) -> Command {
    command.mut_args(|arg| arg.env(None))
}

/// Makes an error name the variable or the line that holds the invalid value. clap would name a
/// flag that the operator never passed.
fn name_source(mut error: clap::Error, settings: &[RawSetting]) -> clap::Error {
    if let Some(ContextValue::String(arg)) = error.get(ContextKind::InvalidArg)
        // clap describes a flag as `--tick <TIME>` or `--allow-plain[=<BOOL>]`.
        && let Some(name) = arg.trim_start_matches('-').split([' ', '[']).next()
        && let Some(setting) = settings.iter().find(|setting| setting.name == name)
        && matches!(setting.source, SettingSource::Variable(_) | SettingSource::File(_))
    {
        error.insert(ContextKind::InvalidArg, ContextValue::String(setting.source.place(&setting.name)));
    }
    error
}
