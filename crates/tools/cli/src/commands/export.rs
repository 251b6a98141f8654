//! `raftkv export`.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use raftkv_base::counted;
use raftkv_client::{Client, ListEntry, Range};
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::export_etcd::EtcdExport;
use super::files_output::{ModeFlag, print_notices};
use super::private_output::make_stdout_private;
use super::signals::until_signal;
use super::{ClientCommand, CommandError, OutputFormat, Printer, Result};
use crate::files::adopt::is_ignored;
use crate::files::mirror::{Counts, Mirror, Origin, Outcome, Snapshot};
use crate::files::mode::Mode;
use crate::files::{self, Keys, Value};
use crate::keys::KeySelection;
use crate::source;
use crate::source::json_lines::LineEncoder;
use crate::source::{MomentArg, SourceArgs};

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
        let prefix = files::prefix(ranges)?;
        let name = directory.display();
        let has_content =
            |entries: fs::ReadDir| entries.flatten().any(|entry| !is_ignored(entry.file_name().as_bytes()));
        if fs::read_dir(directory).is_ok_and(has_content) {
            return Err(CommandError::File(format!("{name} exists; choose a new or empty directory")));
        }
        let source = self.source.read(client, self.at.as_ref(), ranges).await?.reject_incomplete()?;
        // An import of the directory with --delete would delete the keys that the source lacks.
        if !source.scope.ranges().iter().any(|covered| includes(covered, &ranges[0])) {
            return Err(CommandError::failed("the source does not cover the whole prefix; select a longer one"));
        }
        if source.entries.is_empty() {
            return self.source.check_empty(client, self.at.as_ref(), ranges, 1).await;
        }

        let mut keys = Keys::new();
        for ListEntry { key, value, create_revision, .. } in source.entries {
            keys.insert(key[prefix.len()..].to_vec(), Value { bytes: value.into(), create_revision });
        }
        let origin = Origin { prefix: prefix.to_vec(), ..Origin::default() };
        let snapshot = Snapshot { origin, revision: source.revision, keys };
        let Counts { files, skipped } = write_until_signal(directory.to_owned(), snapshot, self.mode.mode).await?;
        let json = json!({ "files": files, "skipped": skipped, "revision": source.revision });
        out.result(&json, &format!("{name}: {}", counted(files, "file")))?;
        match skipped {
            0 => Ok(()),
            keys => Err(CommandError::Failed(format!("{name} lacks {}; export them as JSON", counted(keys, "key")))),
        }
    }

    async fn print_keys(&self, client: &Client, ranges: Vec<Range>, out: &mut Printer) -> Result<()> {
        make_stdout_private();
        let at = self.at.as_ref();
        // The ranges in which no key has been found yet.
        let mut empty = ranges.clone();
        let mut encoder = LineEncoder::default();
        let mut print = |page: Vec<ListEntry>| -> Result<()> {
            empty.retain(|range| !page.iter().any(|entry| range.contains(&entry.key)));
            if out.output() != OutputFormat::Json {
                return out.entries(&page, false);
            }
            Ok(out.json_lines(page.iter().filter_map(|entry| encoder.push(entry)))?)
        };

        // The last line of the export names the ranges that the export covers completely.
        let complete = if self.source.from.is_some() {
            let source = self.source.read(client, at, &ranges).await?.reject_incomplete()?;
            print(source.entries)?;
            intersect(&ranges, source.scope.ranges())
        } else {
            source::list(client, at, &ranges, print).await.map_err(CommandError::suggest_backups)?;
            ranges.clone()
        };
        if let Some(line) = encoder.finish(complete) {
            out.json(&line)?;
        }
        self.source.check_empty(client, at, &empty, ranges.len()).await
    }
}

/// Fills a directory. After a signal, it waits until the unfinished files are deleted, because they
/// may hold secrets.
async fn write_until_signal(directory: PathBuf, snapshot: Snapshot, mode: Mode) -> Result<Counts> {
    let (tasks, interrupted) = (TaskTracker::new(), CancellationToken::new());
    let stop = interrupted.clone();
    let write = move || {
        write_directory(&directory, &snapshot, mode, &stop)
            .map_err(|error| CommandError::File(format!("cannot write {}: {error}", directory.display())))
    };
    let written = until_signal(async { tasks.spawn_blocking(write).await.expect("the export does not panic") }).await;
    interrupted.cancel();
    tasks.close();
    tasks.wait().await;
    written
}

fn write_directory(
    directory: &Path,
    snapshot: &Snapshot,
    mode: Mode,
    stop: &CancellationToken,
) -> Result<Counts, files::Error> {
    let mut mirror = Mirror::open(directory, mode)?;
    let outcome = mirror.apply(snapshot, stop);
    print_notices(&mut mirror);
    let committed = mirror.commit().or_else(|error| mirror.roll_back().and(Err(error)));
    let removed = mirror.remove_state();
    let counts = match outcome? {
        Outcome::Applied { counts, .. } => counts,
        Outcome::EmptyOtherOrigin => Counts { files: 0, skipped: snapshot.keys.len() },
    };
    committed.and(removed)?;
    Ok(counts)
}

/// Returns the keys and the prefixes that both lists cover.
fn intersect(ones: &[Range], others: &[Range]) -> Vec<Range> {
    let mut common = Vec::new();
    for one in ones {
        for other in others {
            if includes(other, one) {
                common.push(one.clone());
            } else if includes(one, other) {
                common.push(other.clone());
            }
        }
    }
    common
}

/// Returns whether `outer` has all keys of `inner`. An export selects only keys and prefixes.
fn includes(outer: &Range, inner: &Range) -> bool {
    match inner {
        Range::Key(key) => outer.contains(key),
        Range::Prefix(prefix) => matches!(outer, Range::Prefix(_)) && outer.contains(prefix),
        Range::Between { .. } => false,
    }
}
