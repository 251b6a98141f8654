//! Attributes of a flag that clap lacks, as in `#[arg(long, protective(), list(","))]`.
//!
//! `sources` and `file` read them, to check and convert environment variables and TOML values.

use std::ffi::OsStr;

use clap::builder::ArgExt;
use clap::{Arg, ArgAction};

/// What a flag has declared. [`Declare`] explains each field.
#[derive(Debug, Clone, Copy, Default)]
pub struct FlagKind {
    pub is_protective: bool,
    pub is_boolean: bool,
    pub list_separator: Option<&'static str>,
    pub is_valid_sum: Option<fn(&str) -> bool>,
}

impl ArgExt for FlagKind {}

impl FlagKind {
    pub fn of(flag: &Arg) -> Self {
        flag.get().copied().unwrap_or_default()
    }
}

/// The declarations, as builder methods that `#[arg(…)]` can call.
pub trait Declare {
    /// The flag protects data or restricts access, so an empty value is an error. Otherwise, a
    /// failed substitution such as `$(cat missing)` would turn the protection off.
    fn protective(self) -> Self;

    /// The flag takes a list, which the configuration file can write as an array.
    fn list(self, separator: &'static str) -> Self;

    /// The flag takes a comma-separated list. If the command line repeats the flag, the lists are
    /// joined, provided that `is_valid` accepts the joined list. Do not use this for a list that
    /// opens ports or determines IDs.
    fn additive(self, is_valid: fn(&str) -> bool) -> Self;

    /// The flag takes `true` or `false`, which the configuration file can write without quotes.
    fn boolean(self) -> Self;

    /// The flag is a boolean that is off by default. `--flag` means `--flag=true`.
    fn switch(self) -> Self;
}

impl Declare for Arg {
    fn protective(self) -> Self {
        let kind = FlagKind { is_protective: true, ..FlagKind::of(&self) };
        self.add(kind)
    }

    fn list(self, separator: &'static str) -> Self {
        let kind = FlagKind { list_separator: Some(separator), ..FlagKind::of(&self) };
        self.add(kind)
    }

    fn additive(self, is_valid: fn(&str) -> bool) -> Self {
        let kind = FlagKind { is_valid_sum: Some(is_valid), ..FlagKind::of(&self) };
        self.add(kind).list(",")
    }

    fn boolean(self) -> Self {
        let kind = FlagKind { is_boolean: true, ..FlagKind::of(&self) };
        self.add(kind).action(ArgAction::Set)
    }

    fn switch(self) -> Self {
        // A value must follow `=`. Otherwise `--allow-plain $VALUE` would turn the switch on if the
        // shell variable is unset.
        let flag = self.boolean().value_name("BOOL").num_args(0..=1).require_equals(true);
        flag.default_value("false").default_missing_value("true").hide_default_value(true).hide_possible_values(true)
    }
}

/// Fails if the value of a protective setting is empty or only whitespace. `place` names the
/// setting.
pub fn reject_empty(place: &str, value: &OsStr) -> Result<(), String> {
    if value.to_string_lossy().trim().is_empty() {
        return Err(format!("{place} is empty; give it a value, or remove it if you do not need it"));
    }
    Ok(())
}
