//! The hook that stops a script at its deadline.
//!
//! Lua calls the hook after a number of instructions, but one instruction can copy or compare a
//! string as large as the heap. So the interval depends on the heap: a run starts with a long
//! interval, and changes to a short one when the heap grows. The hook notices gradual growth. A
//! function that creates a large string in one step must call [`adapt`] itself.
//!
//! With any interval, Lua 5.4 calls `luaG_traceexec` before each instruction, whereas the Lua 5.1 of
//! Redis counts inline. That is why a plain loop is slower than in Redis. Avoiding the call would
//! take another thread that installs the hook at the deadline, which is a data race in Lua.

use mlua::{HookTriggers, Lua, Result, VmState};

use crate::limits::check_deadline;

/// How far the heap may grow beyond that of an idle state, and still count as small.
pub const SMALL_HEAP_BYTES: usize = 128 << 10;

/// The instructions between two deadline checks. The first interval takes as long on a small heap
/// as the second does on a heap of about 1 MiB.
const SMALL_HEAP_INSTRUCTIONS: u32 = 100;
const LARGE_HEAP_INSTRUCTIONS: u32 = 10;

/// The memory usage above which the current run gets the short interval.
struct HeapThreshold(usize);

/// Installs the hook for a run. `idle_bytes` is the memory of the state without any garbage.
pub fn start(lua: &Lua, idle_bytes: usize) -> Result<()> {
    lua.set_app_data(HeapThreshold(idle_bytes + SMALL_HEAP_BYTES));
    lua.set_global_hook(HookTriggers::new().every_nth_instruction(SMALL_HEAP_INSTRUCTIONS), |lua, _| {
        check_deadline(lua)?;
        adapt(lua)?;
        Ok(VmState::Continue)
    })
}

/// Shortens the interval for the rest of the run if the heap is large.
pub fn adapt(lua: &Lua) -> Result<()> {
    if lua.app_data_ref::<HeapThreshold>().is_none_or(|threshold| lua.used_memory() <= threshold.0) {
        return Ok(());
    }
    // Installing a hook restarts its count, so a script must not be able to repeat that.
    lua.remove_app_data::<HeapThreshold>();
    lua.set_global_hook(HookTriggers::new().every_nth_instruction(LARGE_HEAP_INSTRUCTIONS), |lua, _| {
        check_deadline(lua).map(|()| VmState::Continue)
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;

    use crate::{Interpreter, Reply, Script, ScriptError, ScriptLimits};

    /// The deadline passes during the command, and the script then has about 30 more instructions. So
    /// only the short interval stops it. The padding moves those instructions across the long one.
    fn is_always_stopped(source: &str, argument: &Bytes, reply: &Bytes) -> bool {
        let limits = ScriptLimits { time: Duration::from_millis(100), memory_bytes: 8 << 20 };
        [0, 33, 66].into_iter().all(|padding| {
            let source = format!("for i = 1, {padding} do end {source} redis.call('wait') for i = 1, 15 do end");
            let mut wait = |_| {
                std::thread::sleep(limits.time);
                Reply::Bulk(reply.clone())
            };
            let script = Script::compile(source.as_bytes()).unwrap();
            let result = Interpreter::default().run(&script, &[], std::slice::from_ref(argument), limits, &mut wait);
            result == Err(ScriptError::TimeLimit)
        })
    }

    #[test]
    fn large_heap_shortens_the_interval() {
        let (small, large) = (Bytes::new(), Bytes::from(vec![b'a'; 1 << 18]));
        assert!(is_always_stopped("", &small, &large));
        assert!(is_always_stopped("", &large, &small));
        assert!(is_always_stopped("local s = ('a'):rep(1e6)", &small, &small));
    }
}
