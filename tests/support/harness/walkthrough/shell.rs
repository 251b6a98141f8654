//! The shells into which users paste the documented commands.

use std::io::{Seek, Write};
use std::process::Command;

use crate::harness::command;

#[derive(Clone, Copy)]
pub enum Shell {
    Bash,
    /// An interactive zsh without configuration, as on a new Mac. Unlike a zsh script, it has no
    /// comments, and expands `!` from the history.
    Zsh,
}

impl Shell {
    /// Returns a shell that runs the commands, and exits at the first one that fails.
    pub fn command(self, commands: &str) -> Command {
        match self {
            Shell::Bash => {
                let mut bash = command("bash");
                bash.args(["-euo", "pipefail", "-c", commands]);
                bash
            }
            Shell::Zsh => {
                let mut pasted = tempfile::tempfile().unwrap();
                writeln!(pasted, "{commands}").unwrap();
                pasted.rewind().unwrap();
                let mut zsh = command("zsh");
                zsh.args(["-f", "-i", "-euo", "pipefail"]).stdin(pasted);
                // These options would use the terminal in which the tests run.
                zsh.args(["--no-zle", "--no-monitor", "--no-prompt-sp", "--no-prompt-cr"]);
                zsh.env("PS1", "").env("PS2", "");
                zsh
            }
        }
    }
}

/// Returns what a shell prints for its commands. Panics if they fail.
pub fn printed_by(commands: &str, shell: &mut Command) -> String {
    try_run(shell).unwrap_or_else(|failure| panic!("{}:\n{commands}\n{failure}", shell.get_program().display()))
}

/// Returns what a shell prints, or a description of its failure.
pub fn try_run(shell: &mut Command) -> Result<String, String> {
    let output = shell.output().unwrap();
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    // An interactive zsh reports a line that it cannot read, and continues with the next one.
    if !output.status.success() || stderr.contains("zsh: ") {
        return Err(format!("{}\n{stdout}\n{stderr}", output.status));
    }
    Ok(stdout.into_owned())
}
