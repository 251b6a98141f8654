//! `raftkv export`.

use std::io;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use raftkv_base::counted;
use raftkv_client::{Client, ListEntry, Range};
use raftkv_copy::export;
use raftkv_copy::files::mirror::{Counts, Snapshot};
use raftkv_copy::files::mode::Mode;
use raftkv_copy::source::MomentArg;
use raftkv_copy::source::json_lines::LineEncoder;
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::export_etcd::EtcdExport;
use super::mode_flag::ModeFlag;
use super::private_output::make_stdout_private;
use super::signals::until_signal;
use super::{ClientCommand, CommandError, OutputFormat, Printer, Result};
use crate::keys::{self, KeySelection};
use crate::observer::STDERR;
use crate::source::SourceArgs;

const EXAMPLES: &str = "\
All keys are from one revision. Bytes that are not UTF-8 are in the fields key_base64 and value_base64. `raftkv import`
and `raftkv revert --from` read the output. The field export_end in the last line shows them that it is complete.

With --format etcd, the output is a snapshot of the whole store, including leases, users and roles. That requires the
role root. The command says what etcd cannot represent, and prints the etcdutl command that restores the snapshot.

Examples:
  raftkv export > all.jsonl
  raftkv export config/ --prefix --at 1h > config.jsonl
  raftkv export config/ --prefix --at 2026-03-06T17:00:00Z \\
    --from s3://backups/prod
  raftkv export web/ --prefix --files config
  raftkv export --format etcd --file back.db";

/// Print keys and values as JSON lines, or write files or a snapshot for etcd
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Export {
    #[command(flatten)]
    keys: KeySelection,

    /// Print the keys as they were at a revision, an RFC 3339 time, or a duration ago such as 10m
    #[arg(long, value_name = "MOMENT", value_parser = MomentArg::parse)]
    at: Option<MomentArg>,

    /// Write JSON lines, or a snapshot for `etcdutl snapshot restore`
    #[arg(long, value_name = "FORMAT", default_value = "json")]
    format: ExportFormat,

    /// Write a file for each key under the prefix into this new or empty directory
    ///
    /// A key whose name cannot be a path is skipped, and the exit code is 1.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["format", "EtcdExport"])]
    files: Option<PathBuf>,

    #[command(flatten)]
    mode: ModeFlag,

    #[command(flatten)]
    etcd: EtcdExport,

    #[command(flatten)]
    source: SourceArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum ExportFormat {
    Json,
    Etcd,
}

impl ClientCommand for Export {
    fn default_output(&self) -> OutputFormat {
        if self.files.is_some() { OutputFormat::Plain } else { OutputFormat::Json }
    }

    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let ranges = self.keys.ranges()?;
        if let Some(directory) = &self.files {
            return self.write_files(client, &ranges, directory, out).await;
        }
        match self.format {
            // `self.etcd` has its default value only if none of the flags for `--format etcd` is
            // set.
            ExportFormat::Json if self.etcd == EtcdExport::default() => self.print_keys(client, ranges, out).await,
            ExportFormat::Json => {
                Err(CommandError::usage("--file, --keep-revision and the password flags need --format etcd"))
            }
            ExportFormat::Etcd if matches!(&ranges[..], [Range::Prefix(prefix)] if prefix.is_empty()) => {
                self.etcd.run(client, &self.source, self.at.as_ref(), out).await
            }
            ExportFormat::Etcd => Err(CommandError::usage(
                "an etcd snapshot always has all keys; omit KEY, and name the file with --file",
            )),
        }
    }
}

impl Export {
    async fn write_files(&self, client: &Client, ranges: &[Range], directory: &Path, out: &mut Printer) -> Result<()> {
        let (source, at, name) = (self.source.open(), self.at.as_ref(), directory.display());
        let snapshot = export::read_snapshot(client, &source, at, ranges, directory).await?;
        if snapshot.keys.is_empty() {
            return keys::check_empty(client, &source, at, ranges, 1).await;
        }
        let revision = snapshot.revision;
        let Counts { files, skipped } = write_until_signal(directory.to_owned(), snapshot, self.mode.mode).await?;
        let json = json!({ "files": files, "skipped": skipped, "revision": revision });
        out.result(&json, &format!("{name}: {}", counted(files, "file")))?;
        match skipped {
            0 => Ok(()),
            keys => Err(CommandError::Failed(format!("{name} lacks {}; export them as JSON", counted(keys, "key")))),
        }
    }

    async fn print_keys(&self, client: &Client, ranges: Vec<Range>, out: &mut Printer) -> Result<()> {
        make_stdout_private();
        let (source, at) = (self.source.open(), self.at.as_ref());
        // The ranges in which no key has been found yet.
        let mut empty = ranges.clone();
        let mut encoder = LineEncoder::default();
        let print = |page: Vec<ListEntry>| -> io::Result<()> {
            empty.retain(|range| !page.iter().any(|entry| range.contains(&entry.key)));
            if out.output() != OutputFormat::Json {
                return Ok(out.entries(&page, false)?);
            }
            out.json_lines(page.iter().filter_map(|entry| encoder.push(entry)))
        };

        // The last line of the export names the ranges that the export covers completely.
        let complete = export::visit_pages(client, &source, at, &ranges, print).await?;
        if let Some(line) = encoder.finish(complete) {
            out.json(&line)?;
        }
        keys::check_empty(client, &source, at, &empty, ranges.len()).await
    }
}

/// Fills a directory. After a signal, it waits until the unfinished files are deleted, because they
/// may hold secrets.
async fn write_until_signal(directory: PathBuf, snapshot: Snapshot, mode: Mode) -> Result<Counts> {
    let (tasks, interrupted) = (TaskTracker::new(), CancellationToken::new());
    let stop = interrupted.clone();
    let write = move || {
        export::write_directory(&directory, &snapshot, mode, &stop, STDERR)
            .map_err(|error| CommandError::File(format!("cannot write {}: {error}", directory.display())))
    };
    let written = until_signal(async { tasks.spawn_blocking(write).await.expect("the export does not panic") }).await;
    interrupted.cancel();
    tasks.close();
    tasks.wait().await;
    written
}
