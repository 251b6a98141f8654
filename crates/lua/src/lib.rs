//! A sandbox that runs the Lua scripts of Redis clients.
//!
//! [`Script::compile`] checks a script, and an [`Interpreter`] runs it within [`ScriptLimits`]. The
//! caller executes the commands of `redis.call`.
//!
//! # Differences from Redis
//!
//! Redis scripts are written for Lua 5.1, which no longer gets security fixes. This crate runs
//! them on Lua 5.4, with the numbers and the standard library of 5.1. These differences remain:
//!
//! - `load`, `loadstring`, `collectgarbage`, `gcinfo`, `coroutine`, `string.dump`, `struct`,
//!   `cmsgpack` and the settings of `cjson` are missing, and so is `arg` in vararg functions.
//! - Scripts see RESP2 only: `redis.setresp(3)` fails, and `{map=}`, `{set=}` and `{double=}` are
//!   ordinary tables. The flags after `#!lua` are ignored.
//! - Lengths, string positions and the keys from `pairs` are 64-bit integers. Arithmetic between
//!   two of them wraps on overflow, and `%` by zero is an error. All other numbers are floats.
//! - `tonumber` does not parse `inf` and `nan`. An unfinished capture in `gsub` is always an error.
//! - `goto` is a keyword, and the operators of Lua 5.4 are accepted.
//! - `__mode` has no effect. `setmetatable` decides which metamethods a table has, except for
//!   `__index`, `__newindex` and `__concat`, which a script can add later.
//! - A script has at most 1 MiB, 16,384 names, keywords and literals, and about 95 operands in one
//!   chain of `..`. A reply has at most 64 levels.
//! - `cjson.encode` sorts the fields of an object by name. The order of `pairs` and `next` differs
//!   between runs, as Lua permits.
//! - A number passed to `redis.call` has the fewest digits that identify it. For about 0.2% of
//!   floats, Redis writes other last digits with the same value.
//! - Some error messages differ, and an error in a tail call has no line number.
//!
//! # Limits
//!
//! A hook checks the deadline between Lua instructions, but cannot interrupt a C function.
//! Therefore scripts reach only C functions whose time is linear in the memory limit. The rest of
//! the library is written in Lua. The pattern matcher and `cjson` are written in Rust, and check
//! the deadline themselves. A run can still overshoot its deadline by a few passes over its largest
//! string or table.
//!
//! Lua raises errors with `longjmp`, so nothing here depends on unwinding.

mod hook;
mod interpreter;
mod json;
mod library;
mod limits;
mod number;
mod pattern;
mod reply;
mod script;
#[cfg(test)]
mod tests;

pub use interpreter::Interpreter;
pub use limits::{ScriptError, ScriptLimits};
pub use reply::Reply;
pub use script::{Script, sha1_hex};
