//! Handles flags that are given more than once. clap would silently keep the last value.
//!
//! The values of a flag that is declared `additive` are joined into one list. For any other flag,
//! the last value wins, with a warning.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;

use clap::{Arg, ArgAction, Command};
use raftkv_config::kind::FlagKind;

/// One use of a flag.
struct Occurrence {
    /// The positions of the flag and its value in the arguments.
    words: Range<usize>,
    value: String,
}

/// Replaces the last value of each repeated list with the whole list. Returns a warning for each
/// flag that loses a value. `args` are normalized.
pub fn merge(command: &Command, args: &mut Vec<OsString>) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, flag) in single_valued_flags(command) {
        let found = occurrences(args, name);
        let Some(last) = found.last() else { continue };
        if found.iter().all(|other| other.value == last.value) {
            continue;
        }
        match joined(flag, &found) {
            Some(list) => drop(args.splice(last.words.clone(), [format!("--{name}={list}").into()])),
            // The warning leaves the values out, because a URL may contain a password.
            None => warnings.push(format!(
                "--{name} is given {} times, and only the last value counts{}",
                found.len(),
                match FlagKind::of(flag).list_separator {
                    Some(separator) => format!("; to use several, separate them with '{separator}'"),
                    None => String::new(),
                }
            )),
        }
    }
    warnings
}

/// Returns whether the arguments have this flag.
pub fn is_given(args: &[OsString], name: &str) -> bool {
    !occurrences(args, name).is_empty()
}

/// Returns the flags for which clap keeps only one value, by name, including those of subcommands.
fn single_valued_flags(command: &Command) -> BTreeMap<&str, &Arg> {
    let own = command.get_arguments().filter(|flag| matches!(flag.get_action(), ArgAction::Set));
    let named = own.filter_map(|flag| Some((flag.get_long()?, flag)));
    named.chain(command.get_subcommands().flat_map(single_valued_flags)).collect()
}

/// Finds `--name=VALUE`, `--name VALUE`, and `--name` alone, whose value is empty.
fn occurrences(args: &[OsString], name: &str) -> Vec<Occurrence> {
    let long = format!("--{name}");
    let mut found = Vec::new();
    for (index, arg) in args.iter().enumerate().take_while(|(_, arg)| *arg != "--") {
        let arg = arg.to_string_lossy();
        let Some(rest) = arg.strip_prefix(&long) else { continue };
        let next = args.get(index + 1).filter(|next| !next.as_bytes().starts_with(b"--"));
        let (length, value) = match (rest.strip_prefix('='), next) {
            (Some(value), _) => (1, value.to_owned()),
            // This is another flag with a longer name.
            (None, _) if !rest.is_empty() => continue,
            (None, Some(next)) => (2, next.to_string_lossy().into_owned()),
            (None, None) => (1, String::new()),
        };
        found.push(Occurrence { words: index..index + length, value });
    }
    found
}

/// Returns the distinct items of all values as one list. Returns `None` if the flag is not
/// additive, or if the values do not form a valid list, as with `--join false --join URL`.
fn joined(flag: &Arg, found: &[Occurrence]) -> Option<String> {
    let is_valid = FlagKind::of(flag).is_valid_sum?;
    let mut items = Vec::new();
    for item in found.iter().flat_map(|occurrence| occurrence.value.split(',')) {
        if item.trim().is_empty() {
            return None;
        }
        if !items.contains(&item) {
            items.push(item);
        }
    }
    Some(items.join(",")).filter(|list| is_valid(list))
}
