//! Rewrites the arguments for clap: adds `serve` if there is no command, moves the command to the
//! front, and turns `-id` into `--id`.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Args, Command, value_parser};
use raftkv_config::sources::{SERVE_COMMAND, lenient};

use crate::client::ConnectionArgs;

const TOP_LEVEL_FLAGS: [&str; 4] = ["-h", "--help", "-V", "--version"];

/// Returns the program name, the command and its arguments, in this order.
///
/// | typed | returned |
/// |---|---|
/// | `raftkv --id 1` | `raftkv serve --id 1` |
/// | `raftkv -id 1` | `raftkv serve --id 1` |
/// | `raftkv -ojson get my-key` | `raftkv get -ojson my-key` |
pub fn normalize(typed: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut args = two_dashes(typed.skip(1));
    if args == ["version"] {
        args[0] = "--version".into();
    }
    let is_top_level_flag = args.first().is_some_and(|arg| TOP_LEVEL_FLAGS.iter().any(|flag| arg == flag));
    match command_index(&args) {
        Some(index) => args[..=index].rotate_right(1),
        None if is_top_level_flag => {}
        None => args.insert(0, SERVE_COMMAND.into()),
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

/// Fails if the normalized arguments of `put` have `--file=FILE` as one word.
///
/// In `raftkv put KEY "$value"`, that word may be the value, and must not make the command store a
/// local file. No single value can supply the two words `--file FILE`. clap does not tell the two
/// forms apart.
pub fn reject_attached_file(args: &[OsString]) -> Result<(), clap::Error> {
    let mut flags = args.iter().take_while(|arg| *arg != "--");
    if flags.any(|arg| arg.as_encoded_bytes().starts_with(b"--file=")) {
        let why = "an argument that starts with --file= is ambiguous. To write the value itself, put '--' before it. \
                   To read a file, use '--file FILE' with a space\n";
        return Err(clap::Error::raw(ErrorKind::InvalidValue, why));
    }
    Ok(())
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

/// Returns the position of the command, if only client flags precede it.
fn command_index(args: &[OsString]) -> Option<usize> {
    let leading = lenient(ConnectionArgs::augment_args(Command::new("raftkv"))).no_binary_name(true);
    let matches = leading.external_subcommand_value_parser(value_parser!(OsString)).try_get_matches_from(args).ok()?;
    let (_, command) = matches.subcommand()?;
    Some(args.len() - 1 - command.get_raw("").map_or(0, |rest| rest.len()))
}
