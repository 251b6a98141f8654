//! `raftkv inspect`.

use std::env;
use std::ffi::OsString;
use std::fs::DirEntry;
use std::io::{self, Write};
use std::path::Path;

use clap::Args;
use raftkv_backup::inspect::{Findings, inspect};
use raftkv_backup::restore::summarize;
use raftkv_backup::{Location, Name};

use crate::cli::client::block_on;
use crate::cli::error::{CommandError, FAILED, Result, printed};
use crate::cli::printer::{Output, Printer, describe};
use crate::cli::source::{self, BackupAccess};

const EXAMPLES: &str = "\
Examples:
  Check the data directory of a stopped member:
    raftkv inspect /var/lib/raftkv
  Verify a backup:
    raftkv inspect monday.raftkv
  Verify the newest backup under a prefix, and the archive after it:
    raftkv inspect s3://backups/raftkv
  Print the keys and values before the corruption:
    raftkv inspect --keys corrupt.raftkv

Exit codes:
  0  intact
  1  corrupt or unreadable";

/// Check a data directory or a backup for corruption, and show what is recoverable
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Inspect {
    /// A data directory, a snapshot, or a backup as for `raftkv restore`
    url: OsString,

    /// Print all readable keys with their values, as one JSON object per line
    ///
    /// Bytes that are not UTF-8 are in the fields key_base64 and value_base64.
    #[arg(long)]
    keys: bool,

    #[command(flatten)]
    access: BackupAccess,
}

impl Inspect {
    pub fn run(self) -> Result<()> {
        let findings = match Location::parse(&self.url).map_err(CommandError::Usage)? {
            Location::Path(path) if is_data_directory(&path) => inspect(&path).map_err(CommandError::failed)?,
            location => self.inspect_backup(&location)?,
        };
        printed(print(&findings, self.keys))?;
        if findings.is_corrupt { Err(CommandError::Reported(FAILED)) } else { Ok(()) }
    }

    fn inspect_backup(&self, location: &Location) -> Result<Findings> {
        let backup = block_on(self.access.fetch(location, None, &env::temp_dir())).map_err(CommandError::failed)?;
        let mut findings = inspect(backup.path()).map_err(|error| CommandError::Failed(backup.explain(&error)))?;
        if !findings.is_corrupt
            && let Some(state) = &mut findings.state
        {
            let files = backup.archive_files();
            if let Err(error) = backup.replay(state) {
                findings.lines.push(error.to_string());
                findings.is_corrupt = true;
            } else if files > 0 {
                findings.lines.push(format!("intact after {files} archive files: {}", summarize(state)));
            }
        }
        Ok(findings)
    }
}

/// Whether `path` is a directory with a member's identity, or without any backup.
fn is_data_directory(path: &Path) -> bool {
    let is_backup = |file: DirEntry| file.file_name().to_str().and_then(Name::parse).is_some();
    let has_backup = || path.read_dir().is_ok_and(|files| files.flatten().any(is_backup));
    path.is_dir() && (path.join(raftkv_log::offline::IDENTITY).exists() || !has_backup())
}

/// Prints the findings to stdout. With `keys`, prints the keys there and the findings to stderr.
fn print(findings: &Findings, keys: bool) -> io::Result<()> {
    let mut out = Printer::new(Output::Json);
    let report = findings.lines.join("\n");
    if keys && let Some(state) = &findings.state {
        for (key, stored) in state.iter() {
            out.json(&describe(&source::entry(key, &stored)))?;
        }
        return writeln!(io::stderr(), "{report}");
    }
    writeln!(out.raw(), "{report}")
}
