//! The limits of a run, and the ways in which a run fails.

use std::time::{Duration, Instant};

use mlua::{Error, Lua, Result};

/// What one run may use.
#[derive(Clone, Copy, Debug)]
pub struct ScriptLimits {
    pub time: Duration,
    /// Bounds four amounts separately: the Lua heap, the arguments of all commands, the reply, and
    /// the buffer of `cjson.encode`.
    pub memory_bytes: usize,
}

/// Why a script ended without a reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScriptError {
    /// An uncaught error of Lua or `redis.call`, starting with a Redis error code such as `ERR`.
    #[error("{0}")]
    Error(String),
    #[error("the script exceeded its time limit")]
    TimeLimit,
    #[error("the script exceeded its memory limit")]
    MemoryLimit,
}

impl From<Error> for ScriptError {
    fn from(error: Error) -> Self {
        match error {
            Error::CallbackError { cause, .. } => Self::from((*cause).clone()),
            Error::MemoryError(_) | Error::StackError => Self::MemoryLimit,
            _ => error.downcast_ref().cloned().unwrap_or_else(|| Self::Error(one_line(&format!("ERR {error}")))),
        }
    }
}

/// Why a library function has no result. `M` is the type of the error message.
#[derive(Debug, thiserror::Error)]
pub enum LibraryError<M> {
    /// An error that the script can catch.
    #[error("{0}")]
    Invalid(M),
    /// The script has reached a limit.
    #[error(transparent)]
    Limit(#[from] Error),
}

/// Replaces line breaks, which would end a RESP error or status early.
pub fn one_line(text: &str) -> String {
    text.replace(['\r', '\n'], " ")
}

/// The end of the current run, stored in the Lua state.
pub struct Deadline(pub Instant);

/// Fails with [`ScriptError::TimeLimit`] once the current run has passed its deadline.
pub fn check_deadline(lua: &Lua) -> Result<()> {
    match lua.app_data_ref::<Deadline>() {
        Some(deadline) if Instant::now() >= deadline.0 => Err(Error::external(ScriptError::TimeLimit)),
        _ => Ok(()),
    }
}

/// The bytes that may still be copied out of Lua.
///
/// The limit on Lua's heap does not bound a copy: a table can refer to one large string a million
/// times.
///
/// A run has three such limits, and each starts at `ScriptLimits::memory_bytes`. The first covers
/// the arguments of all commands, and the second covers the reply. The third is stored in the Lua
/// state, and each call of `cjson.encode` starts with a fresh copy of it.
#[derive(Clone, Copy)]
pub struct OutputLimit(pub usize);

impl OutputLimit {
    /// Gives back the bytes of a copy that is freed.
    pub fn refund(&mut self, size_bytes: usize) {
        self.0 += size_bytes;
    }

    /// Counts a copy, or fails with [`ScriptError::MemoryLimit`].
    pub fn spend(&mut self, size_bytes: usize) -> Result<()> {
        self.0 = self.0.checked_sub(size_bytes).ok_or_else(|| Error::external(ScriptError::MemoryLimit))?;
        Ok(())
    }
}
