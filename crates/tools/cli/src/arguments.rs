//! Rewrites the arguments for clap: adds `serve` if there is no command, moves the command to the
//! front, and turns `-id` into `--id`.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue};
use clap::{Arg, Args};

use crate::client::ConnectionArgs;

/// The command that runs if the arguments name none.
pub const DEFAULT_COMMAND: &str = "serve";

const TOP_LEVEL_FLAGS: [&str; 4] = ["-h", "--help", "-V", "--version"];

/// Returns the program name, the command and its arguments, in this order.
///
/// | typed | returned |
/// |---|---|
/// | `raftkv --id 1` | `raftkv serve --id 1` |
/// | `raftkv -id 1` | `raftkv serve --id 1` |
/// | `raftkv -ojson get my-key` | `raftkv get -ojson my-key` |
/// | `raftkv put k -- @v` | `raftkv put --literal k -- @v` |
pub fn normalize(typed: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut args = two_dashes(typed.skip(1));
    if args == ["version"] {
        args[0] = "--version".into();
    }
    let command_index = client_flags(&args);
    let has_command = args.get(command_index).is_some_and(|arg| !arg.as_encoded_bytes().starts_with(b"-"));
    let is_top_level_flag = args.first().is_some_and(|arg| TOP_LEVEL_FLAGS.iter().any(|flag| arg == flag));
    if has_command {
        let command = args.remove(command_index);
        args.insert(0, command);
    } else if !is_top_level_flag {
        args.insert(0, DEFAULT_COMMAND.into());
    }

    let is_put = args[0] == "put" || args[0] == "set";
    // A `--` before the value makes it literal, so `@v` does not name a file. The value is the last
    // argument.
    let before_value = &args[..args.len() - 1];
    if is_put && before_value.contains(&"--".into()) {
        args.insert(1, "--literal".into());
    }
    args.insert(0, "raftkv".into());
    args
}

/// Makes an error show an unknown flag with a single dash if the user has typed it that way.
///
/// `normalize` has added a second dash, which clap would otherwise print.
pub fn restore_single_dash(mut error: clap::Error, typed: &[OsString]) -> clap::Error {
    let Some(ContextValue::String(flag)) = error.get(ContextKind::InvalidArg) else { return error };
    let Some(name) = flag.strip_prefix("--") else { return error };
    let flag = format!("-{name}");
    if !typed.contains(&OsString::from(&flag)) {
        return error;
    }
    if error.get(ContextKind::Suggested).is_some() {
        let tip = format!("to pass '{flag}' as a value, use '-- {flag}'");
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error.insert(ContextKind::InvalidArg, ContextValue::String(flag));
    error
}

/// Adds a second dash to flags such as `-id`, because Go programs like etcd accept both. `-ojson`
/// is the only flag that needs its single dash.
fn two_dashes(typed: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut args = Vec::from_iter(typed);
    for arg in &mut args {
        let bytes = arg.as_encoded_bytes();
        if bytes == b"--" {
            break;
        }
        let is_word = bytes.len() > 2 && bytes[0] == b'-' && bytes[1].is_ascii_alphabetic();
        let is_output = bytes.starts_with(b"-o") && !bytes.starts_with(b"-output");
        if is_word && !is_output {
            let mut long = OsString::from("-");
            long.push(&arg);
            *arg = long;
        }
    }
    args
}

/// Returns how many leading arguments are client flags or their values.
fn client_flags(args: &[OsString]) -> usize {
    let flags = ConnectionArgs::augment_args(clap::Command::new("raftkv"));
    let mut count = 0;
    while let Some(arg) = args.get(count).and_then(|arg| arg.to_str()) {
        let Some(flag) = flags.get_arguments().find(|flag| is_flag(arg, flag)) else { break };
        let includes_value = if arg.starts_with("--") { arg.contains('=') } else { arg.len() > 2 };
        let value_follows = flag.get_action().takes_values() && !includes_value;
        count += if value_follows { 2 } else { 1 };
    }
    count
}

/// Whether `arg` is the long or the short form of `flag`, with or without a value.
fn is_flag(arg: &str, flag: &Arg) -> bool {
    if let Some(long) = arg.strip_prefix("--") {
        return long.split('=').next() == flag.get_long();
    }
    match (arg.strip_prefix('-'), flag.get_short()) {
        (Some(typed), Some(short)) => typed.starts_with(short),
        _ => false,
    }
}
