//! Finds the settings that have no effect because of other settings.
//!
//! They get a warning instead of an error, because the member works correctly without them.

use std::ffi::OsStr;

use raftkv_tls::SECRET_VARIABLE;

use crate::Config;
use crate::sources::{RawSetting, SettingSource, Settings, Variables};

impl Config {
    /// Returns a warning for each setting that has no effect.
    pub fn unused_settings(&self, settings: &Settings, variables: &Variables) -> Vec<String> {
        let mut warnings = Vec::new();
        for RawSetting { name, value, source, .. } in &settings.values {
            // A boolean flag that is set to false requests no feature, so it needs no warning.
            if *source != SettingSource::Default
                && value.as_ref().is_some_and(|value| value != "false")
                && let Some(reason) = self.why_unused(name, variables)
            {
                warnings.push(format!("ignoring {}: {reason}", source.place(name)));
            }
        }
        if self.tls.reads_secret_variable && self.tls.secret_file.is_some() && is_set(variables, SECRET_VARIABLE) {
            warnings.push(format!("ignoring {SECRET_VARIABLE}: --secret-file overrides it"));
        }
        warnings
    }

    fn why_unused(&self, flag: &str, variables: &Variables) -> Option<&'static str> {
        let has_tls = self.has_secret() || self.tls.tls_cert.is_some();
        Some(match flag {
            "port" if self.listen.is_some() => "--listen or RAFTKV_LISTEN sets the client addresses, with their ports",
            "log-level" if is_set(variables, "RUST_LOG") => "RUST_LOG overrides it",
            "redis-allow-flush" | "redis-scripts" if self.listen_redis.is_none() => "it needs --listen-redis",
            "tls12-cipher-suites" if !has_tls => "the client port has no TLS",
            _ if flag.starts_with("backup-") && self.backups.backup_to.is_none() => {
                "this member takes no backups without --backup-to"
            }
            "backup-allow-plaintext" if self.backups.backup_recipients.is_some() => {
                "this member encrypts its backups for --backup-recipients"
            }
            _ => return None,
        })
    }
}

fn is_set(variables: &Variables, name: &str) -> bool {
    variables.get(OsStr::new(name)).is_some_and(|value| !value.is_empty())
}
