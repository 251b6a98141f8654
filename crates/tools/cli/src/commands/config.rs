//! `raftkv config`.

use std::sync::Arc;

use clap::Args;
use raftkv_base::message::printable;
use raftkv_config::sources::{RawSetting, SettingSource};
use raftkv_config::{Config, Shares};
use raftkv_store::settings::format_bytes;
use raftkv_tls::{Keyring, PeerNames, SECRET_VARIABLE, SecretSource};

use crate::error::{CommandError, Result, succeed, warn};

/// Comments start in this column, unless the setting is longer.
const COMMENT_COLUMN: usize = 40;

const EXAMPLES: &str = "\
A flag overrides its environment variable, which overrides the file. The exit code is 2 if a setting is invalid, or if
the secret or a certificate cannot be loaded.

Examples:
  Print all keys and their defaults:
    raftkv config
  Check a file before a restart:
    raftkv config --config /etc/raftkv/raftkv.toml";

/// Print the effective server settings and their sources
///
/// Takes the same flags as `serve`, and starts nothing. The output is a valid configuration file.
/// It never contains a secret.
#[derive(Debug, Args)]
#[command(allow_negative_numbers = true, after_help = EXAMPLES)]
pub struct ShowConfig {
    #[command(flatten)]
    pub config: Config,
    // Each setting with its source. `lib.rs` fills this in after parsing.
    #[arg(skip)]
    pub settings: Vec<RawSetting>,
}

impl ShowConfig {
    pub fn run(self) -> Result<()> {
        self.config.check().map_err(CommandError::Usage)?;
        let sources = self.config.tls.sources();
        let mut lines = Vec::from_iter(self.settings.iter().map(|setting| self.line(setting)));
        if matches!(sources.secret, Some(SecretSource::Environment)) {
            lines.push(format!("# {SECRET_VARIABLE} is set, and not shown"));
        }
        match Keyring::load(sources, Arc::new(PeerNames::new(Vec::new()))) {
            Ok(_) => succeed(lines.join("\n")),
            // The operator has passed the secret as a file name, so the settings would show it.
            Err(error @ raftkv_tls::Error::SecretAsPath) => Err(CommandError::usage(error)),
            // Print the settings anyway, because they show where the wrong value is set.
            Err(error) => {
                succeed(printable(&lines.join("\n"))).unwrap_or_else(warn);
                Err(error.into())
            }
        }
    }

    /// Formats a setting. Defaults are commented out, so that saving the output as a configuration
    /// file does not pin them.
    fn line(&self, RawSetting { name, value, is_boolean, source }: &RawSetting) -> String {
        let Some(value) = value.clone().or_else(|| self.derived(name)) else {
            return format!("{:COMMENT_COLUMN$} # not set", format!("# {name}"));
        };
        let value = to_toml(value, *is_boolean);
        let marker = if *source == SettingSource::Default { "# " } else { "" };
        let remark = self.adjusted_bytes(name).map(|bytes| format!(", but {} applies", format_bytes(bytes)));
        format!("{:COMMENT_COLUMN$} # {source}{}", format!("{marker}{name} = {value}"), remark.unwrap_or_default())
    }

    /// Returns the size that applies instead of a setting, if the member would not use it as it is.
    fn adjusted_bytes(&self, name: &str) -> Option<u64> {
        let shares = || Shares::new(&self.config);
        let (wanted, effective) = match name {
            "quota-bytes" => (self.config.quota_bytes?, shares().quota_bytes),
            "history-bytes" => (self.config.history_bytes?, shares().effective_history_bytes()),
            _ => return None,
        };
        (effective != wanted).then_some(effective)
    }

    /// Returns a default that depends on other settings or on the machine.
    fn derived(&self, name: &str) -> Option<String> {
        let shares = || Shares::new(&self.config);
        Some(match name {
            "data-dir" if !self.config.temporary => self.config.data_dir().display().to_string(),
            "memory-bytes" => shares().memory_bytes.to_string(),
            "quota-bytes" => shares().quota_bytes.to_string(),
            "history-bytes" => shares().effective_history_bytes().to_string(),
            "client-memory-bytes" => shares().client_bytes.to_string(),
            _ => return None,
        })
    }
}

/// Quotes a value, unless it can be written as a TOML boolean or integer.
fn to_toml(value: String, may_be_boolean: bool) -> String {
    let is_boolean = may_be_boolean && value.parse::<bool>().is_ok();
    let is_integer = value.parse::<i64>().is_ok_and(|integer| integer.to_string() == value);
    if is_boolean || is_integer {
        return value;
    }
    // TOML's strings are JSON's, except that DEL needs an escape.
    serde_json::Value::from(value).to_string().replace('\x7f', "\\u007f")
}
