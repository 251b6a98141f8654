//! Rewrites the arguments for clap: adds `serve` if there is no command, moves the command to the
//! front, and turns `-id` into `--id`.

use std::ffi::OsString;

use clap::Args;
use clap::error::{ContextKind, ContextValue};

use super::client::Connection;

/// The command that runs if the arguments name none.
pub const DEFAULT_COMMAND: &str = "serve";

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
    let flags = client_flags(&args);
    let is_top_level_flag =
        args.first().is_some_and(|arg| ["-h", "--help", "-V", "--version"].iter().any(|flag| arg == flag));
    if args.get(flags).is_some_and(|arg| !arg.as_encoded_bytes().starts_with(b"-")) {
        args[..=flags].rotate_right(1);
    } else if !is_top_level_flag {
        args.insert(0, DEFAULT_COMMAND.into());
    }
    // The value is the last argument, so it follows any `--` that is not the last one itself.
    if ["put", "set"].iter().any(|put| args[0] == *put) && args[..args.len() - 1].contains(&"--".into()) {
        args.insert(1, "--literal".into());
    }
    args.insert(0, "raftkv".into());
    args
}

/// Makes an error about an unknown flag name it as it was typed, if that had a single dash.
pub fn restore_single_dash(mut error: clap::Error, typed: &[OsString]) -> clap::Error {
    let Some(ContextValue::String(flag)) = error.get(ContextKind::InvalidArg) else { return error };
    let Some(flag) =
        flag.strip_prefix('-').filter(|flag| flag.starts_with('-') && typed.contains(&flag.into())).map(str::to_owned)
    else {
        return error;
    };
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
    let mut flags_end = false;
    let rewrite = |arg: OsString| {
        let bytes = arg.as_encoded_bytes();
        flags_end |= bytes == b"--";
        let is_word = bytes.len() > 2 && bytes[0] == b'-' && bytes[1].is_ascii_alphabetic();
        let is_output = bytes.starts_with(b"-o") && !bytes.starts_with(b"-output");
        if flags_end || !is_word || is_output {
            return arg;
        }
        let mut long = OsString::from("-");
        long.push(arg);
        long
    };
    typed.map(rewrite).collect()
}

/// Returns how many leading arguments are client flags or their values.
fn client_flags(args: &[OsString]) -> usize {
    let flags = Connection::augment_args(clap::Command::new("raftkv"));
    let mut count = 0;
    while let Some(arg) = args.get(count).and_then(|arg| arg.to_str()) {
        let flag = flags.get_arguments().find(|flag| {
            let long = flag.get_long().zip(arg.strip_prefix("--"));
            let short = flag.get_short().zip(arg.strip_prefix('-'));
            long.is_some_and(|(name, typed)| typed.split('=').next() == Some(name))
                || short.is_some_and(|(name, typed)| typed.starts_with(name))
        });
        let Some(flag) = flag else { break };
        let has_value = if arg.starts_with("--") { arg.contains('=') } else { arg.len() > 2 };
        count += if has_value || !flag.get_action().takes_values() { 1 } else { 2 };
    }
    count
}
