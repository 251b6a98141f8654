//! The only view of what the user has typed, before variables and the file add their values.

use std::ffi::{OsStr, OsString};

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, Command, value_parser};

use crate::kind::FlagKind;

/// An argument on the command line, with its unchecked values in the order in which they were typed.
pub(crate) struct TypedArg {
    pub arg: Arg,
    pub values: Vec<OsString>,
}

/// The arguments of a command and of its subcommand.
pub(crate) struct CommandLine(pub Vec<TypedArg>);

impl CommandLine {
    /// Reads `args`, which start with the name of `command`. Returns `None` if they ask for help.
    pub fn read(command: &Command, args: &[OsString]) -> Option<Self> {
        let matches = lenient(command.clone()).try_get_matches_from(args).ok()?;
        let mut typed: Vec<TypedArg> = Vec::new();
        let mut level = Some((command, &matches));
        let mut known = Vec::new();
        while let Some((command, matches)) = level {
            known.retain(|arg: &&Arg| arg.is_global_set());
            known.extend(command.get_arguments());
            for &arg in &known {
                let id = arg.get_id().as_str();
                if matches.value_source(id) != Some(ValueSource::CommandLine) {
                    continue;
                }
                let values = matches.get_raw(id).into_iter().flatten().map(OsStr::to_owned);
                match typed.iter_mut().find(|earlier| earlier.arg.get_id() == id) {
                    Some(earlier) => earlier.values.extend(values),
                    None => typed.push(TypedArg { arg: arg.clone(), values: values.collect() }),
                }
            }
            level = matches.subcommand().and_then(|(name, matches)| Some((command.find_subcommand(name)?, matches)));
        }
        Some(CommandLine(typed))
    }

    pub fn get(&self, id: &str) -> Option<&TypedArg> {
        self.0.iter().find(|typed| typed.arg.get_id() == id)
    }
}

/// Makes a command record every value without checking it. A required flag may come from another
/// source, so errors must wait until the sources are combined.
pub fn lenient(command: Command) -> Command {
    let command = command.ignore_errors(true).args_override_self(true).mut_args(|arg| {
        let arg = arg.env(None);
        if arg.get_action().takes_values() { arg.value_parser(value_parser!(OsString)) } else { arg }
    });
    let command = command.mut_args(|arg| if is_single_valued(&arg) { arg.action(ArgAction::Append) } else { arg });
    // clap would let a global flag after the subcommand replace the same flag before it.
    let inherited = Vec::from_iter(command.get_arguments().filter(|arg| arg.is_global_set()).cloned());
    command.mut_args(|arg| arg.global(false)).mut_subcommands(|nested| lenient(nested.args(&inherited)))
}

/// Returns whether clap keeps only the last value of a repeated flag.
fn is_single_valued(arg: &Arg) -> bool {
    !arg.is_positional() && matches!(arg.get_action(), ArgAction::Set)
}

impl TypedArg {
    /// Returns the name of a flag that has several different values.
    pub fn repeated_flag(&self) -> Option<&str> {
        let differs = self.values.iter().any(|value| *value != self.values[0]);
        self.arg.get_long().filter(|_| differs && is_single_valued(&self.arg))
    }

    /// Returns the distinct items of all values as one list. Returns `None` if the flag is not
    /// additive, or if the values do not form a valid list, as with `--join false --join URL`.
    pub fn sum(&self) -> Option<String> {
        let is_valid = FlagKind::of(&self.arg).is_valid_sum?;
        let mut items = Vec::new();
        for value in &self.values {
            for item in crate::values::items(value.to_str()?) {
                if !items.contains(&item) {
                    items.push(item);
                }
            }
        }
        Some(items.join(",")).filter(|list| !items.contains(&"") && is_valid(list))
    }
}
