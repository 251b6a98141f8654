//! `raftkv inspect`.

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;

use super::exit::{complain, printed};
use super::printer::escape;
use crate::offline::{Findings, inspect};

const EXAMPLES: &str = "\
Examples:
  raftkv inspect /var/lib/raftkv             what a member that does not run has on its disk
  raftkv inspect monday.raftkv               whether a backup is complete
  raftkv inspect --keys damaged.raftkv       the keys and values before the damage

Exit codes:
  0  intact
  1  damaged, or not readable";

/// Say what a data directory or a backup holds, and what can be saved if it is damaged
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Inspect {
    /// A data directory, a snapshot or a backup
    path: PathBuf,

    /// Print all keys that can be read, with their values
    #[arg(long)]
    keys: bool,
}

impl Inspect {
    pub fn run(self) -> ExitCode {
        let found = match inspect(&self.path) {
            Ok(found) => found,
            Err(error) => return complain(error, 1),
        };
        match (printed(print(&found, self.keys)), found.is_corrupt) {
            (code, false) => code,
            (_, true) => ExitCode::from(1),
        }
    }
}

/// Prints the keys to stdout, and then what was found to stderr.
fn print(found: &Findings, keys: bool) -> io::Result<()> {
    let mut out = io::stdout().lock();
    let Some(state) = found.state.as_ref().filter(|_| keys) else {
        return found.lines.iter().try_for_each(|line| writeln!(out, "{line}"));
    };
    for (key, found) in state.iter() {
        writeln!(out, "{}\t{}", escape(key, &[]), escape(&found.value, &[]))?;
    }
    found.lines.iter().try_for_each(|line| writeln!(io::stderr(), "{line}"))
}
