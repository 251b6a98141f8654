//! `EVAL`, `EVALSHA` and `SCRIPT`.
//!
//! This module connects the Lua sandbox to the commands: it passes each `redis.call` to the
//! [`CommandContext`], and converts the replies. A script first runs in a fast queue with low
//! limits. If it exceeds them, it asks to run again alone, with higher limits.
//!
//! A `redis.call` costs several times as much as in Redis, and no single step dominates its profile.
//! Its arguments and its reply are copied through the safe API of mlua. The command becomes a
//! general transaction, with its own checks and allocations, and each key that it reads becomes a
//! condition. A script that writes also runs its writes twice: on the copy, and from the log.
//! `scripts/bench operations --row script` measures this.

use bytes::Bytes;
use raftkv_lua::{Reply, Script, ScriptError, ScriptLimits, sha1_hex};

use super::CommandContext;
use crate::resp::{ErrorCode, Frame};
use crate::step::{integer, is, unknown_subcommand};

/// The largest script that is compiled in the fast queue. Compilation cannot be interrupted, so a
/// larger script would delay the others.
const QUICK_SOURCE_BYTES_MAX: usize = 8 << 10;

/// `EVAL script numkeys [key …] [argument …]`, `EVALSHA` and their read-only forms.
pub fn eval(
    context: &mut CommandContext<'_, '_>,
    arguments: &[Bytes],
    get_script: fn(&mut CommandContext<'_, '_>, &[u8]) -> Result<Script, Frame>,
    may_write: bool,
) -> Result<Frame, Frame> {
    let count =
        usize::try_from(integer(&arguments[2])?).map_err(|_| Frame::error("Number of keys can't be negative"))?;
    let too_many = || Frame::error("Number of keys can't be greater than number of args");
    let (keys, values) = arguments[3..].split_at_checked(count).ok_or_else(too_many)?;
    let script = get_script(context, &arguments[1])?;

    let scripts = context.scripts;
    let limits = ScriptLimits { time: context.txn.time_left(), memory_bytes: context.txn.memory_left_bytes() };
    let mut last_error = None;
    let mut call = |arguments: Vec<Bytes>| match context.dispatch(&arguments, may_write) {
        Ok(reply) => to_lua(reply),
        Err(error) => {
            last_error = Some(error.clone());
            to_lua(error)
        }
    };
    let result = scripts.with_interpreter(|interpreter| interpreter.run(&script, keys, values, limits, &mut call));

    let limit = match result {
        Ok(Reply::Error(text)) => return Ok(script_error(text, last_error)),
        Ok(reply) => return Ok(from_lua(reply)),
        Err(ScriptError::Error(text)) => return Err(script_error(text, last_error)),
        Err(ScriptError::TimeLimit) => "time",
        Err(ScriptError::MemoryLimit) => "memory",
    };
    // The client sees this error only if the script already had the highest limits.
    context.txn.ask_for_higher_limits();
    Err(Frame::unsupported(format!("not applied: the script exceeded its {limit} limit")))
}

/// `SCRIPT LOAD script | EXISTS sha1 … | FLUSH [ASYNC | SYNC] | KILL`
pub fn script(context: &mut CommandContext<'_, '_>, arguments: &[Bytes]) -> Result<Frame, Frame> {
    let scripts = context.scripts;
    let user = context.txn.user();
    match &arguments[1..] {
        [kind, source] if is(kind, "LOAD") => Ok(Frame::text(load(context, source)?.sha1())),
        [kind, hashes @ ..] if is(kind, "EXISTS") && !hashes.is_empty() => Ok(Frame::Array(
            hashes.iter().map(|sha1| Frame::Integer(scripts.find(user, sha1).is_some().into())).collect(),
        )),
        [kind, modes @ ..] if is(kind, "FLUSH") => {
            if modes.len() > 1 || !modes.iter().all(|mode| is(mode, "ASYNC") || is(mode, "SYNC")) {
                return Err(Frame::error("SCRIPT FLUSH only support SYNC|ASYNC option"));
            }
            scripts.flush(user);
            Ok(Frame::OK)
        }
        // The time limit ends a script, and no script blocks the server.
        [kind] if is(kind, "KILL") => Err(ErrorCode::NotBusy.reply("No scripts in execution right now.")),
        _ => Err(unknown_subcommand(arguments, "SCRIPT", &["LOAD", "EXISTS", "FLUSH", "KILL"])),
    }
}

/// Returns the reply for a script's error. If the script only passes on the error of its last
/// failed command, the reply keeps that error's code.
fn script_error(text: String, last_error: Option<Frame>) -> Frame {
    if let Some(Frame::Error(code, reason)) = last_error
        && let Some(rest) = text.strip_prefix(code.prefix())
        && rest.starts_with(&reason)
    {
        return code.reply(rest);
    }
    ErrorCode::Script.reply(text)
}

/// Returns the cached script with this hash.
pub fn find(context: &mut CommandContext<'_, '_>, sha1: &[u8]) -> Result<Script, Frame> {
    let script = context.scripts.find(context.txn.user(), sha1);
    script.ok_or_else(|| ErrorCode::NoScript.reply("No matching script. Please use EVAL."))
}

/// Returns a script from the cache, or compiles and adds it.
pub fn load(context: &mut CommandContext<'_, '_>, source: &[u8]) -> Result<Script, Frame> {
    let user = context.txn.user();
    if let Some(script) = context.scripts.find(user, sha1_hex(source).as_bytes()) {
        return Ok(script);
    }

    let would_delay_others = source.len() > QUICK_SOURCE_BYTES_MAX && context.txn.is_fast();
    if would_delay_others || context.txn.time_left().is_zero() {
        context.txn.ask_for_higher_limits();
        return Err(Frame::unsupported("not applied: the script exceeded its time limit"));
    }
    let script = Script::compile(source).map_err(|text| ErrorCode::Script.reply(text))?;
    context.scripts.insert(user, &script);
    Ok(script)
}

/// Converts the reply of a command. Scripts always see RESP2.
pub fn to_lua(frame: Frame) -> Reply {
    match frame {
        Frame::Simple(text) => Reply::Status(text.to_owned()),
        Frame::Status(text) => Reply::Status(text),
        Frame::Error(code, text) => Reply::Error(format!("{}{text}", code.prefix())),
        Frame::Integer(number) => Reply::Integer(number),
        Frame::Bulk(bytes) => Reply::Bulk(bytes),
        Frame::Nil | Frame::NilArray => Reply::Nil,
        Frame::Array(frames) | Frame::Push(frames) | Frame::Sequence(frames) => {
            Reply::Array(frames.into_iter().map(to_lua).collect())
        }
        Frame::Map(pairs) => Reply::Array(pairs.into_iter().flat_map(<[Frame; 2]>::from).map(to_lua).collect()),
    }
}

fn from_lua(reply: Reply) -> Frame {
    match reply {
        Reply::Nil => Frame::Nil,
        Reply::Integer(number) => Frame::Integer(number),
        Reply::Bulk(bytes) => Frame::Bulk(bytes),
        Reply::Status(text) => Frame::Status(text),
        Reply::Error(text) => ErrorCode::Script.reply(text),
        Reply::Array(replies) => Frame::Array(replies.into_iter().map(from_lua).collect()),
    }
}

#[cfg(test)]
mod tests {
    use raftkv_front_end::metrics::OutcomeLabel;

    use super::*;
    use crate::errors::outcome;

    /// Server errors raise an alert, so a script must not be able to fake one.
    #[test]
    fn only_a_failed_command_is_a_server_error() {
        let full = ErrorCode::Oom.reply("the store is full");
        let Reply::Error(passed_on) = to_lua(full.clone()) else { panic!("the error is lost") };
        assert_eq!(script_error(passed_on.clone(), Some(full.clone())), full);
        for (text, last_error) in [(passed_on, None), ("TRYAGAIN later".to_owned(), Some(full))] {
            assert_eq!(outcome(&script_error(text, last_error)), OutcomeLabel::ClientError);
        }
    }
}
