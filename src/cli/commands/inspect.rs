//! `raftkv inspect`.

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;

use crate::cli::error::{FAILED, fail, printed};
use crate::cli::printer::escape;
use crate::offline::{Findings, inspect};

const EXAMPLES: &str = "\
Examples:
  raftkv inspect /var/lib/raftkv             check the data directory of a stopped member
  raftkv inspect monday.raftkv               verify a backup
  raftkv inspect --keys corrupt.raftkv       print the keys and values before the corruption

Exit codes:
  0  intact
  1  corrupt or unreadable";

/// Check a data directory or a backup for corruption, and show what is recoverable
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Inspect {
    /// A data directory, a snapshot or a backup
    path: PathBuf,

    /// Print all readable keys with their values
    #[arg(long)]
    keys: bool,
}

impl Inspect {
    pub fn run(self) -> ExitCode {
        let findings = match inspect(&self.path) {
            Ok(findings) => findings,
            Err(error) => return fail(error, FAILED),
        };
        match (printed(print(&findings, self.keys)), findings.is_corrupt) {
            (code, false) => code,
            (_, true) => ExitCode::from(FAILED),
        }
    }
}

/// Prints the findings to stdout. With `keys`, prints the keys there and the findings to stderr.
fn print(findings: &Findings, keys: bool) -> io::Result<()> {
    let mut out = io::stdout().lock();
    let Some(state) = findings.state.as_ref().filter(|_| keys) else {
        return findings.lines.iter().try_for_each(|line| writeln!(out, "{line}"));
    };
    for (key, stored) in state.iter() {
        writeln!(out, "{}\t{}", escape(key, &[]), escape(&stored.value, &[]))?;
    }
    findings.lines.iter().try_for_each(|line| writeln!(io::stderr(), "{line}"))
}
