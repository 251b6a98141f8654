//! Translates the settings of etcd, for `raftkv etcd`. No other module knows those settings.
//!
//! ```text
//! flags, ETCD_* and --config-file ──input.rs──▶ Values ──translate.rs──▶ flags of `raftkv serve`
//! ```
//!
//! `table.rs` says what happens to each setting. `crates/config/README.md` gives the reasons.

pub mod container;
mod drop_in;
mod input;
mod members;
mod table;
#[cfg(test)]
mod tests;
mod translate;
mod urls;

use std::ffi::OsString;
use std::path::Path;

use clap::{Args, Command, FromArgMatches};
use raftkv_base::message::quote;

use self::input::{EtcdInvocation, Values};
use self::table::{EtcdSetting, FlagAction, SETTINGS};
use crate::sources::{SERVE_COMMAND, Variables};
use crate::{Config, DeferredLogLine, sources};

/// The name of the command. Starting the binary under this name also runs the command.
pub const NAME: &str = "etcd";

/// The release of etcd that raftkv stands in for. `scripts/compatibility` runs the tests of
/// that release.
const VERSION: &str = "3.7.4";

/// What etcd's command line leads to.
pub enum EtcdOutcome {
    Serve(Box<Config>, Vec<DeferredLogLine>),
    Help,
    Version,
}

/// Translates etcd's flags and variables. The error says which settings to change.
pub fn translate(flags: &[String], variables: &Variables) -> Result<EtcdOutcome, String> {
    let mut notices = Vec::new();
    let mut values = match input::read(flags, variables, &mut notices)? {
        EtcdInvocation::Serve(values) => values,
        EtcdInvocation::Help => return Ok(EtcdOutcome::Help),
        EtcdInvocation::Version => return Ok(EtcdOutcome::Version),
    };
    translate::remove_unused_tls(&mut values, &mut notices)?;
    classify(&values, &mut notices)?;
    let flags = translate::flags(&values, variables, &mut notices)?;
    let mut config = parse_native(&flags, variables, &mut notices)?;
    config.etcd.drop_in = Some(drop_in::settings(&values, &config, &mut notices)?);
    config.etcd.auto_compaction = drop_in::auto_compaction(&values, &mut notices)?;
    config.etcd.etcd_version = version(variables).to_owned();
    translate::check_tls(&values, &config)?;
    translate::limit_quota(&values, &mut config, &mut notices)?;
    let quoted = Vec::from_iter(flags.iter().map(|flag| quote_value(flag))).join(" ");
    notices.push(DeferredLogLine::Info(format!("translated etcd's settings to: raftkv {quoted}")));
    Ok(EtcdOutcome::Serve(Box::new(config), notices))
}

/// Quotes the value of `--name=value` for a shell.
fn quote_value(flag: &str) -> String {
    let (name, value) = flag.split_once('=').expect("each translated flag has a value");
    format!("{name}={}", quote(value))
}

/// Reports the settings that are ignored, and fails with all that are rejected.
fn classify(values: &Values, notices: &mut Vec<DeferredLogLine>) -> Result<(), String> {
    let mut rejected = Vec::new();
    for value in values.iter() {
        // The message leaves the value out, because it may be a password.
        let place = &value.place;
        match value.setting.action {
            FlagAction::Translate(_) => {}
            FlagAction::Ignore(reason) => notices.push(DeferredLogLine::Info(format!("ignoring {place}: {reason}"))),
            FlagAction::Warn(_) | FlagAction::Reject(_) if value.is_default() => {}
            FlagAction::Warn(reason) if !(value.setting.is_security && place.starts_with("--")) => {
                notices.push(DeferredLogLine::Warning(format!("ignoring {place}: {reason}")));
            }
            FlagAction::Warn(advice) | FlagAction::Reject(advice) => {
                rejected.push(format!("{place} is not supported: {advice}"))
            }
        }
    }
    if rejected.is_empty() { Ok(()) } else { Err(rejected.join("\n")) }
}

/// Parses the translated flags, together with the `RAFTKV_*` variables.
fn parse_native(flags: &[String], variables: &Variables, notices: &mut Vec<DeferredLogLine>) -> Result<Config, String> {
    let definition = Command::new("raftkv").subcommand(Config::augment_args(Command::new(SERVE_COMMAND)));
    let words = ["raftkv", SERVE_COMMAND].into_iter().chain(flags.iter().map(String::as_str));
    let parsed = sources::parse(definition, words.map(OsString::from).collect(), variables);
    let parsed = parsed.and_then(|(matches, settings)| {
        let matches = matches.subcommand_matches(SERVE_COMMAND).expect("it is the only command");
        Ok((Config::from_arg_matches(matches)?, settings))
    });
    let (mut config, settings) = parsed.map_err(|error| {
        let text = error.to_string();
        let reason = text.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default().trim_end();
        format!("{reason}\n`raftkv etcd --help` shows how etcd's flags map to raftkv's")
    })?;
    config.tls.reads_secret_variable = true;
    notices.extend(config.unused_settings(&settings, variables).into_iter().map(DeferredLogLine::Warning));
    Ok(config)
}

/// Returns the etcd version to report.
pub fn version(variables: &Variables) -> &str {
    let chosen = variables.get(&OsString::from(sources::variable_for("etcd-version")));
    chosen.and_then(|text| text.to_str()).filter(|text| !text.is_empty()).unwrap_or(VERSION)
}

/// Lists all settings for `--help`. Each setting starts a line, because Kubernetes' envtest passes
/// only the flags that it finds at the start of a line in the help.
pub fn describe_settings() -> String {
    let mut translated = String::new();
    let mut ignored = String::new();
    let mut rejected = String::new();
    for EtcdSetting { name, action, .. } in SETTINGS {
        let (section, text) = match action {
            FlagAction::Translate(target) => (&mut translated, target),
            FlagAction::Ignore(reason) | FlagAction::Warn(reason) => (&mut ignored, reason),
            FlagAction::Reject(advice) => (&mut rejected, advice),
        };
        *section += &format!("  --{name:<38}{text}\n");
    }
    format!(
        "Translated:\n{translated}\nIgnored, with a line in the log:\n{ignored}\nRejected, unless the value is the \
         default:\n{rejected}\nEach flag is also accepted with the prefix experimental-."
    )
}

/// Returns etcd's flags if a command line selects `raftkv etcd`.
///
/// The command may be a path, because a container passes `/usr/local/bin/etcd` to its entry point.
pub fn flags_in(typed: &[OsString]) -> Option<&[OsString]> {
    let is_flag = |word: &OsString| word.as_encoded_bytes().starts_with(b"-");
    let is_etcd = |word| !is_flag(word) && Path::new(word).file_name().is_some_and(|name| name == NAME);
    let position = typed.iter().take(2).position(is_etcd)?;
    Some(&typed[position + 1..])
}

/// Returns whether etcd has a setting with this name.
pub fn is_setting(name: &str) -> bool {
    EtcdSetting::find(name).is_some()
}

/// Returns a warning for `raftkv serve` if the environment has settings for an etcd server.
pub fn warn_about_variables(variables: &Variables) -> Option<DeferredLogLine> {
    let found = input::etcd_variables(variables).into_iter().filter(|variable| variable.setting.is_some());
    let names = Vec::from_iter(found.map(|variable| variable.name)).join(", ");
    if names.is_empty() {
        return None;
    }
    Some(DeferredLogLine::Warning(format!("ignoring {names}; to start with etcd's settings, use `raftkv etcd`")))
}
