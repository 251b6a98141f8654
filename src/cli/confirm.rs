//! Asks the operator before a step that may lose data.

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;

use clap::Args;

use super::error::{FAILED, USAGE, fail};

#[derive(Debug, Args)]
pub struct Confirmation {
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

impl Confirmation {
    /// Asks on the terminal, unless `--yes` is set. Without a yes, it reports why `action` does not
    /// happen and returns the exit code.
    pub fn ask(&self, action: &str) -> Result<(), ExitCode> {
        if self.yes {
            return Ok(());
        }
        if !io::stdin().is_terminal() {
            return Err(fail(
                format_args!("{action} requires confirmation: run it in a terminal, or add --yes"),
                USAGE,
            ));
        }
        match read_answer() {
            Ok(answer) if answer.trim() == "yes" => Ok(()),
            Ok(_) => Err(fail("nothing was changed", FAILED)),
            Err(error) => Err(fail(format_args!("ask for confirmation: {error}"), FAILED)),
        }
    }
}

fn read_answer() -> io::Result<String> {
    let mut err = io::stderr().lock();
    write!(err, "Type yes to continue: ")?;
    err.flush()?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(answer)
}
