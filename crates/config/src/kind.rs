//! Attributes of a flag that clap lacks, as in `#[arg(long, protective(), list(","))]`.
//!
//! `sources` and `file` read them, to check and convert environment variables and TOML values.

use std::any::TypeId;
use std::ffi::OsStr;

use clap::builder::ArgExt;
use clap::{Arg, ArgAction};
use raftkv_base::typed_path;

use crate::values::{boolean, value};

/// What a flag has declared. [`Declare`] explains each field.
#[derive(Debug, Clone, Copy, Default)]
pub struct FlagKind {
    pub is_protective: bool,
    pub is_credential: bool,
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
    /// The flag protects data, restricts access, or selects the cluster or the data directory. So
    /// an empty value is an error. Otherwise, a failed substitution such as `$(cat missing)` would
    /// turn the protection off, or start an empty store.
    fn protective(self) -> Self;

    /// The flag is a protective one that identifies a client. The command reads its variable
    /// itself, because a flag for one kind of credentials overrides the variables of the others.
    fn credential(self) -> Self;

    /// The flag takes a list, which the configuration file can write as an array.
    fn list(self, separator: &'static str) -> Self;

    /// The flag takes a comma-separated list. If the command line repeats the flag, the lists are
    /// joined, provided that `is_valid` accepts the joined list. Do not use this for a list that
    /// opens ports or determines IDs.
    fn additive(self, is_valid: fn(&str) -> bool) -> Self;

    /// The flag takes a boolean, which the configuration file can write without quotes.
    fn boolean(self) -> Self;

    /// The flag is a boolean that is off by default. `--flag` means `--flag=true`.
    fn switch(self) -> Self;
}

impl Declare for Arg {
    fn protective(self) -> Self {
        let kind = FlagKind { is_protective: true, ..FlagKind::of(&self) };
        self.add(kind)
    }

    fn credential(self) -> Self {
        let kind = FlagKind { is_credential: true, ..FlagKind::of(&self) };
        self.add(kind).protective()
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
        // `--join` also takes URLs, so it keeps its own parser.
        let is_plain = self.get_value_parser().type_id() == TypeId::of::<bool>();
        let flag = self.add(kind).action(ArgAction::Set);
        if is_plain { flag.value_parser(value(boolean)) } else { flag }
    }

    fn switch(self) -> Self {
        // A value must follow `=`. Otherwise `--allow-plain $VALUE` would turn the switch on if the
        // shell variable is unset.
        let flag = self.boolean().value_name("BOOL").num_args(0..=1).require_equals(true);
        flag.default_value("false").default_missing_value("true").hide_default_value(true)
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

/// Fails if a path is evidently a mistake. The error leaves it out, because it may be a secret.
pub fn check_path(place: &str, path: &OsStr) -> Result<(), String> {
    if path.to_string_lossy().trim().contains('\n') {
        return Err(format!("{place} has several lines; pass the path of a file instead of its content"));
    }
    typed_path::check(path.as_ref()).map_err(|why| format!("{place}: {why}"))
}
