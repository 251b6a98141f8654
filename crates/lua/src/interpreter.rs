//! Runs scripts in a Lua state that is reused between runs.
//!
//! Creating a state and loading the library is slow, so the Redis front end keeps a few
//! interpreters. Scripts see only read-only globals, which keeps one run from affecting the next.

use std::time::Instant;

use bytes::Bytes;
use mlua::{Error, Function, Lua, LuaOptions, LuaString, StdLib, Table, Value};

use crate::limits::{Deadline, OutputLimit, ScriptError, ScriptLimits, check_deadline};
use crate::reply::{self, Reply};
use crate::script::Script;
use crate::{hook, json, library};

/// The garbage that a Lua state may keep between runs. The next run then starts with a small heap.
const GARBAGE_BYTES_MAX: usize = hook::SMALL_HEAP_BYTES / 2;

/// Maximum number of Lua values that Rust references at once. Decoding JSON needs the most: two for
/// each level.
const REFERENCES_MAX: usize = 2 * json::DEPTH_MAX + 32;

/// Runs scripts, one at a time. No script can see what an earlier script did.
#[derive(Default)]
pub struct Interpreter {
    state: Option<LuaState>,
}

impl Interpreter {
    /// Runs `script` and returns its reply. `call` executes the script's commands, each given as a
    /// name followed by its arguments.
    pub fn run(
        &mut self,
        script: &Script,
        keys: &[Bytes],
        arguments: &[Bytes],
        limits: ScriptLimits,
        call: &mut dyn FnMut(Vec<Bytes>) -> Reply,
    ) -> Result<Reply, ScriptError> {
        let state = match self.state.take() {
            Some(state) => state,
            None => LuaState::new()?,
        };
        // An exceeded limit can interrupt the library anywhere and leave the Lua state
        // inconsistent, so `?` drops the state. An error that the script itself raises is in
        // `result` instead, and the state is then reused.
        let result = state.run(script, keys, arguments, limits, call)?;
        if state.lua.used_memory() > state.idle_bytes + GARBAGE_BYTES_MAX {
            state.lua.gc_collect()?;
        }
        self.state = Some(state);
        result.map_err(ScriptError::Error)
    }
}

/// A Lua state with the library loaded.
struct LuaState {
    lua: Lua,
    /// The read-only globals of scripts.
    globals: Table,
    /// The entry point in `library/redis.lua`.
    entry: Function,
    /// The memory of the state without any garbage.
    idle_bytes: usize,
}

impl LuaState {
    fn new() -> mlua::Result<Self> {
        let lua = Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH, LuaOptions::new())?;
        let (globals, entry) = library::load(&lua)?;
        // mlua keeps Rust's references to Lua values on a stack, and panics if the memory limit
        // keeps that stack from growing. The stack never shrinks, so grow it now.
        drop(Vec::from_iter((0..REFERENCES_MAX).map(|_| lua.globals())));
        lua.gc_collect()?;
        Ok(Self { idle_bytes: lua.used_memory(), lua, globals, entry })
    }

    /// Returns the script's reply or its uncaught error. The outer error is an exceeded limit.
    fn run(
        &self,
        script: &Script,
        keys: &[Bytes],
        arguments: &[Bytes],
        limits: ScriptLimits,
        call: &mut dyn FnMut(Vec<Bytes>) -> Reply,
    ) -> mlua::Result<Result<Reply, String>> {
        let lua = &self.lua;
        match Instant::now().checked_add(limits.time) {
            Some(deadline) => lua.set_app_data(Deadline(deadline)),
            None => lua.remove_app_data(),
        };
        hook::start(lua, self.idle_bytes)?;
        // `cjson.encode` reads this limit. The commands and the reply get their own below.
        lua.set_app_data(OutputLimit(limits.memory_bytes));

        let mut commands_budget = OutputLimit(limits.memory_bytes);
        let list = |items: &[Bytes]| lua.create_sequence_from(items.iter().map(LuaString::wrap));
        let enter = |execute: Function| -> mlua::Result<_> {
            let inputs = (script.load(lua, self.globals.clone())?, list(keys)?, list(arguments)?, execute);
            hook::adapt(lua)?;
            self.entry.call(inputs)
        };

        let (status, value, line): (LuaString, Value, Option<usize>) = lua.scope(|scope| {
            let execute = scope.create_function_mut(|lua, (values, count): (Table, usize)| {
                let words = reply::command(&values, count, &mut commands_budget)?;
                check_deadline(lua)?;
                let reply = words.map_or_else(|message| Reply::Error(message.to_owned()), &mut *call);
                let has_failed = matches!(reply, Reply::Error(_));
                let reply = reply::to_lua(lua, reply)?;
                hook::adapt(lua)?;
                Ok((reply, has_failed))
            })?;
            lua.set_memory_limit(lua.used_memory().saturating_add(limits.memory_bytes))?;
            let result = enter(execute);
            // 0 removes the limit.
            lua.set_memory_limit(0)?;
            result
        })?;

        let mut budget = OutputLimit(limits.memory_bytes);
        // `run` in `library/redis.lua` defines the statuses. The last two arms are "aborted":
        // either by the error of a Rust function, or by Lua's string "not enough memory".
        match (&*status.as_bytes(), value) {
            (b"returned", value) => Ok(Ok(reply::from_lua(lua, &value, 0, &mut budget)?)),
            (b"failed", Value::String(message)) => {
                let place = line.map(|line| format!(", on @user_script:{line}.")).unwrap_or_default();
                Ok(Err(format!("{} script: {}{place}", reply::copy_line(&message, &mut budget)?, script.sha1())))
            }
            (_, Value::Error(error)) => Err(*error),
            _ => Err(Error::external(ScriptError::MemoryLimit)),
        }
    }
}
