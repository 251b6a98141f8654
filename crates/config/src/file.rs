//! Reads the TOML file of `--config`, and translates each key into the flag with the same name.

use std::io::ErrorKind;
use std::path::Path;

use clap::{Arg, Command};
use raftkv_base::message::excerpt;
use raftkv_base::{text, typed_path};
use toml::de::{DeTable, DeValue};

use crate::kind::FlagKind;

/// The name and the ID of the flag that names the file.
pub const FLAG: &str = "config";

/// The error for an unknown key suggests a flag only if their names are more similar than this.
/// clap uses the same value.
const SIMILARITY_MIN: f64 = 0.7;

/// etcd's sample file, with all its comments, has a tenth of this size.
const FILE_BYTES_MAX: usize = 64 << 10;

/// One key of the file.
#[derive(Debug)]
pub struct FileSetting {
    pub name: String,
    /// The value as it would be written on the command line. `None` leaves the flag unset.
    pub value: Option<String>,
    /// The place of the key, such as `raftkv.toml, line 3`.
    pub line: String,
}

/// Returns the text of a configuration file, in any format.
pub fn read_text(path: &Path) -> Result<String, String> {
    let failed = |why| format!("cannot read the configuration file {}: {why}", typed_path::shown(path).display());
    match text::read_to_string(path) {
        Ok(text) if text.len() <= FILE_BYTES_MAX => Ok(text),
        Err(error) if error.kind() != ErrorKind::FileTooLarge => Err(failed(error.to_string())),
        Ok(_) | Err(_) => Err(failed(format!("it exceeds the limit of {} KiB", FILE_BYTES_MAX >> 10))),
    }
}

/// Returns the error for an empty file, as a failed template or a full disk leaves it.
pub fn empty_file_error(path: &Path) -> String {
    format!(
        "the configuration file {} has no settings, so this member could start an empty store in the default \
         data directory; restore the file, or start without it",
        typed_path::shown(path).display()
    )
}

/// Parses the file at `path`, whose keys are flags of `server`. clap checks the values later.
///
/// An error names the line without quoting it, in case it has a secret.
pub fn parse(text: &str, path: &Path, server: &Command) -> Result<Vec<FileSetting>, String> {
    let line_at = |offset: usize| {
        let number = 1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
        format!("{}, line {number}", path.display())
    };
    let table = DeTable::parse(text).map_err(|error| {
        let line = line_at(error.span().map_or(0, |span| span.start));
        format!("{line}: invalid TOML: {}; write a setting like tick = \"100ms\"", error.message())
    })?;

    let flags = || server.get_arguments().filter(|arg| arg.get_long() != Some(FLAG));
    let mut keys = Vec::from_iter(table.get_ref());
    keys.sort_by_key(|(key, _)| key.span().start);
    let mut settings = Vec::new();
    for (key, value) in keys {
        let name = excerpt(key.get_ref());
        let line = line_at(key.span().start);
        let text = match flags().find(|arg| arg.get_long() == Some(&name)) {
            Some(flag) => to_text(flag, &name, value.get_ref()),
            None if value.get_ref().is_table() => Err(format!("unknown table {name:?}; put all keys at the top level")),
            None => Err(format!("unknown key {name:?}; {}", suggestion(&name, flags().filter_map(Arg::get_long)))),
        };
        let value = text.map_err(|error| format!("{line}: {error}"))?;
        settings.push(FileSetting { name, value, line });
    }
    Ok(settings)
}

/// Converts a TOML value to the text that the flag takes. `None` leaves the flag unset.
fn to_text(flag: &Arg, name: &str, value: &DeValue<'_>) -> Result<Option<String>, String> {
    if !flag.get_action().takes_values() {
        return Err(command_line_only(name));
    }
    let kind = FlagKind::of(flag);
    let text = match (value, kind.list_separator) {
        // An empty array unsets a flag. If the flag is protective, the next arm yields an empty text
        // instead, which `sources` rejects.
        (DeValue::Array(items), Some(_)) if items.is_empty() && !kind.is_protective => return Ok(None),
        (DeValue::Array(items), Some(separator)) => {
            let items: Option<Vec<_>> = items.iter().map(|item| item.get_ref().as_str()).collect();
            items.ok_or_else(|| format!("{name} takes an array of strings"))?.join(separator)
        }
        (DeValue::String(text), _) => text.to_string(),
        (DeValue::Boolean(is_on), _) if kind.is_boolean => is_on.to_string(),
        (DeValue::Integer(integer), _) => i128::from_str_radix(integer.as_str(), integer.radix())
            .map_err(|error| format!("{name}: {error}"))?
            .to_string(),
        _ if kind.is_boolean => return Err(format!("{name} takes true or false, not a TOML {}", value.type_str())),
        _ => return Err(format!("{name} takes a string or an integer, not a TOML {}", value.type_str())),
    };
    Ok(Some(text))
}

/// Returns the error for a key or a variable whose flag takes no value. The only such flag is
/// `--temporary`, with which a member deletes its data when it stops. A leftover setting must not
/// make a real member do that.
pub fn command_line_only(name: &str) -> String {
    format!("--{name} works only on the command line; remove this setting")
}

/// Returns advice for an unknown key: the most similar flag, or where to find all of them.
fn suggestion<'a>(key: &str, flags: impl Iterator<Item = &'a str>) -> String {
    let key = key.to_lowercase().replace('_', "-");
    let closest = flags.map(|flag| (strsim::jaro(&key, flag), flag)).max_by(|a, b| a.0.total_cmp(&b.0));
    match closest {
        Some((similarity, flag)) if similarity > SIMILARITY_MIN => format!("did you mean {flag:?}?"),
        _ => "`raftkv config` lists all keys".to_owned(),
    }
}
