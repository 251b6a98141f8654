//! Runs `scripts.py`, whose redis-py clients take a lock and increment a counter with a Lua script.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{ChildStdin, ChildStdout, Stdio};
use std::sync::LazyLock;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, ensure};

use crate::harness::command;
use crate::requirements::{require, succeeds};
use crate::run::Run;

/// The counters of the clients' successes.
pub const COUNTERS: [&str; 2] = ["redis-py locks", "scripted increments"];
/// Interval at which the clients learn the current members.
const MEMBERS_PERIOD: Duration = Duration::from_millis(200);

/// Whether these clients can run. Otherwise they are reported as skipped.
pub static HAS_REDIS_PY: LazyLock<bool> = LazyLock::new(|| {
    // Importing the module would delay the start of the clients.
    let check = "python3 -c 'import importlib.util as u; exit(not u.find_spec(\"redis\"))'";
    require("the Python module redis for locks and scripts", succeeds(check))
});

/// Runs the clients until `stop_clients`. Returns an error if their checks fail.
pub fn run_and_check(run: &Run) -> anyhow::Result<()> {
    let mut python = command("python3");
    python.args(["-c", include_str!("scripts.py")]).stdin(Stdio::piped()).stdout(Stdio::piped());
    if let Some(login) = &run.login {
        python.env("CHAOS_USER", &login.user).env("CHAOS_PASSWORD", &login.password);
    }
    let mut python = python.spawn().context("start python3")?;
    let stdin = python.stdin.take().expect("stdin is a pipe");
    let stdout = python.stdout.take().expect("stdout is a pipe");
    let counted = thread::scope(|scope| {
        scope.spawn(|| send_members(run, stdin));
        count_events(run, stdout)
    });
    let status = python.wait()?;
    ensure!(status.success(), "the redis-py clients failed with the error above: {status}");
    counted
}

/// Sends the Redis ports until `stop_clients`. The end of the input stops the clients.
fn send_members(run: &Run, mut stdin: ChildStdin) {
    loop {
        let ports: Vec<String> = run.members().iter().map(|member| member.redis_port.to_string()).collect();
        // A write fails if the process has exited. The caller checks its status.
        if writeln!(stdin, "{}", ports.join(" ")).is_err() || !run.stop_clients.wait(MEMBERS_PERIOD) {
            break;
        }
    }
}

/// Increments the counter that each line names.
fn count_events(run: &Run, stdout: ChildStdout) -> anyhow::Result<()> {
    for line in BufReader::new(stdout).lines() {
        run.count(&line?, 1);
    }
    Ok(())
}
