//! `raftkv inspect`.

use std::env;
use std::ffi::OsString;
use std::fs::DirEntry;
use std::io::{self, Write};
use std::path::Path;

use bytesize::ByteSize;
use clap::Args;
use raftkv_backup::fetch::BackupVerification;
use raftkv_backup::inspect::{InspectionReport, inspect};
use raftkv_backup::{Coverage, FileName, Location, is_hour_directory};
use raftkv_base::counted;
use raftkv_copy::source;
use raftkv_data_dir::member_directory::find_store;

use crate::client::block_on;
use crate::error::{CommandError, FAILED, Result, printed};
use crate::printer::{OutputFormat, Printer, describe};
use crate::source::BackupArgs;

const EXAMPLES: &str = "\
Examples:
  Check the data directory of a stopped member:
    raftkv inspect /var/lib/raftkv
  Verify a backup:
    raftkv inspect monday.raftkv
  Read all backups under a prefix, and show which time spans they can restore:
    raftkv inspect s3://backups/raftkv
  Print the keys and values before the corruption:
    raftkv inspect --keys corrupt.raftkv

Exit codes:
  0  the files are intact, even if the directory has a mark
  1  corrupt or unreadable, or the backups have a gap. For a data directory,
     the report says whether the member can still start";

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
    access: BackupArgs,
}

impl Inspect {
    pub fn run(self) -> Result<()> {
        let location = Location::parse(&self.url).map_err(CommandError::Usage)?;
        if let Location::Path(path) = &location
            && path.read_dir().is_ok_and(|mut files| files.next().is_none())
        {
            let name = path.display();
            return Err(CommandError::Failed(format!(
                "{name} is empty, so it has neither a member's data nor backups"
            )));
        }
        let findings = if let Location::Path(path) = &location
            && let store = find_store(path).map_err(CommandError::Failed)?
            && is_data_directory(&store)
        {
            inspect(&store).map_err(CommandError::failed)?
        } else {
            block_on(self.inspect_backups(&location)).map_err(CommandError::failed)?
        };
        printed(print(&findings, self.keys))?;
        if findings.is_corrupt { Err(CommandError::Reported(FAILED)) } else { Ok(()) }
    }

    /// Verifies all files at a location, and loads the newest state that they can restore.
    async fn inspect_backups(&self, location: &Location) -> Result<InspectionReport> {
        let directory = env::temp_dir();
        let fetch = self.access.open().prepare(None, &directory)?;
        let Some(verification) = fetch.verify_all(location).await? else {
            return Ok(fetch.verify_file(location).await?);
        };

        Ok(self.summarize(verification))
    }

    /// Turns the result of verifying a directory or a prefix into the report.
    fn summarize(&self, verification: BackupVerification) -> InspectionReport {
        let BackupVerification {
            coverage,
            files,
            size_bytes,
            unverified_files,
            undecryptable_files,
            expired_spans,
            absent,
            newest,
        } = verification;
        let Coverage { spans, gaps, damaged } = coverage;
        let is_corrupt = !gaps.is_empty() || !damaged.is_empty() || unverified_files > 0 || undecryptable_files > 0;
        let mut lines = vec![format!("files read: {files}, {}", ByteSize(size_bytes))];
        lines.extend(expired_spans.iter().map(|span| format!("past the retention period, but still {span}")));
        lines.extend(spans.iter().map(ToString::to_string));
        lines.extend(gaps.iter().map(ToString::to_string));
        lines.extend(damaged.iter().map(ToString::to_string));
        lines.extend(absent.iter().map(|name| format!("ignored: {name} was never completed, or was deleted")));
        if undecryptable_files > 0 {
            let files = counted(undecryptable_files, "file");
            lines.push(format!(
                "--identity lacks the key for {files}; add that key, or some points in time cannot be restored"
            ));
        }
        if unverified_files > 0 {
            lines
                .push(format!("encrypted files without a checksum: {unverified_files}; add --identity to verify them"));
        }

        // `is_corrupt` makes the command fail. So encrypted files set it, too, if `--keys` asks for
        // keys that cannot be decrypted.
        let without_state = |line: String, is_corrupt| InspectionReport { lines: vec![line], state: None, is_corrupt };
        let newest = match newest {
            Some(Ok(findings)) => findings,
            Some(Err(error)) => without_state(format!("cannot restore the newest state: {error}"), true),
            None => {
                without_state("the files are encrypted; add --identity to read their contents".to_owned(), self.keys)
            }
        };
        lines.extend(newest.lines);
        InspectionReport { lines, state: newest.state, is_corrupt: is_corrupt || newest.is_corrupt }
    }
}

/// Whether `path` is a directory with a member's identity, or without any backup.
fn is_data_directory(path: &Path) -> bool {
    let is_backup = |file: DirEntry| {
        file.file_name().to_str().is_some_and(|name| is_hour_directory(name) || FileName::parse(name).is_some())
    };
    let has_backup = || path.read_dir().is_ok_and(|files| files.flatten().any(is_backup));
    path.is_dir() && (path.join(raftkv_log::offline::IDENTITY).exists() || !has_backup())
}

/// Prints the findings to stdout. With `keys`, prints the keys there and the findings to stderr.
fn print(findings: &InspectionReport, keys: bool) -> io::Result<()> {
    let mut out = Printer::new(OutputFormat::Json);
    let report = findings.lines.join("\n");
    if keys && let Some(state) = &findings.state {
        for (key, stored) in state.iter() {
            out.json(&describe(&source::entry(key, &stored)))?;
        }
        return writeln!(io::stderr(), "{report}");
    }
    writeln!(out.raw(), "{report}")
}
