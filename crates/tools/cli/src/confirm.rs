//! Asks the operator before a step that may lose data.

use std::io::{self, IsTerminal, Write};

use clap::Args;

use crate::error::{CommandError, Result};

#[derive(Debug, Args)]
pub struct Confirmation {
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

impl Confirmation {
    /// Whether `--yes` is set.
    pub fn is_given(&self) -> bool {
        self.yes
    }

    /// Whether [`Confirmation::ask`] would ask a person.
    pub fn is_interactive(&self) -> bool {
        !self.yes && io::stdin().is_terminal()
    }

    /// Asks on the terminal whether `action` may happen, unless `--yes` is set.
    pub fn ask(&self, action: &str) -> Result<()> {
        if self.yes {
            return Ok(());
        }
        if !io::stdin().is_terminal() {
            let why = format!("{action} requires confirmation, but stdin is not a terminal; add --yes");
            return Err(CommandError::Usage(why));
        }
        match read_answer(action) {
            Ok(answer) if answer.trim() == "yes" => Ok(()),
            Ok(_) => Err(CommandError::failed("nothing was changed")),
            Err(error) => Err(CommandError::File(format!("cannot ask for confirmation: {error}"))),
        }
    }
}

fn read_answer(action: &str) -> io::Result<String> {
    let mut err = io::stderr().lock();
    write!(err, "Type yes to continue with {action}: ")?;
    err.flush()?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(answer)
}
