//! Reads keys from a source: the cluster or its history, backups, a data directory, a snapshot of
//! etcd, or a file of JSON lines.
//!
//! `get`, `export`, `import`, `revert` and `undo` share this. A *moment* selects a past state by a
//! revision, a time, or a duration ago.

pub mod json_lines;
pub mod revision;
pub mod saved;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::OnceLock;
use std::time::Duration;

use clap::Args;
use futures_util::TryStreamExt;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use raftkv_backup::fetch::{Archived, Fetch, Fetched};
use raftkv_backup::{BackupStatus, ClusterTimeline, Identities, LocalChain, Location, etcd_snapshot, restore};
use raftkv_base::message::quote_path;
use raftkv_base::rare_paths::Threshold;
use raftkv_base::text;
use raftkv_client::{Client, Error, ListEntry, Range, Status};
use raftkv_config::kind::Declare;
use raftkv_data_dir::member_directory::find_store;
use raftkv_etcd_proto::mvccpb;
use raftkv_log::{SNAPSHOT_MAGIC, offline};
use raftkv_store::backup::{State, Store};
use raftkv_store::moment::{self, Time};
pub use raftkv_store::undo::entry;
use raftkv_store::{Moment, PastChange};
use serde::Deserialize;

use crate::error::{CommandError, Result, warn, warn_in_lines};
use crate::keys;

/// The number of keys that one request lists.
pub const PAGE_KEYS: Threshold = Threshold { normal: 10_000, tiny: 2 };

/// The keys of a source within some ranges.
#[derive(Debug)]
pub struct Contents {
    /// In key order.
    pub entries: Vec<ListEntry>,
    /// The TTL of each key that gets one when it is written.
    pub ttls: BTreeMap<Vec<u8>, Duration>,
    /// The source's revision, or 0 if it has none.
    pub revision: u64,
    /// Whether the source is a snapshot of etcd.
    pub is_etcd: bool,
    pub scope: Scope,
    pub tree: TreeDetails,
}

/// What a directory tree has besides its keys. It is empty for any other source.
#[derive(Debug, Default)]
pub struct TreeDetails {
    /// The key prefix of each empty directory.
    pub empty_directories: Vec<Vec<u8>>,
    /// The key of each file or directory that `--exclude` names.
    pub excluded: Vec<Vec<u8>>,
    /// The key for the list of executable files, even if there are none.
    pub executables_key: Option<Vec<u8>>,
}

/// The key ranges that a source covers completely.
///
/// Only within these ranges does a missing key prove that the key did not exist.
#[derive(Debug)]
pub enum Scope {
    /// The source has all keys of these ranges.
    Complete(Vec<Range>),
    /// The source is JSON lines, but not a complete export, for this reason.
    Incomplete(String),
}

impl Scope {
    /// Returns the ranges that the source covers completely.
    pub fn ranges(&self) -> &[Range] {
        match self {
            Scope::Complete(ranges) => ranges,
            Scope::Incomplete(_) => &[],
        }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.ranges().iter().any(|range| range.contains(key))
    }
}

impl Contents {
    /// Returns the contents of a source that is a whole store.
    pub fn whole(entries: Vec<ListEntry>, revision: u64) -> Self {
        let scope = Scope::Complete(vec![Range::Prefix(Vec::new())]);
        Contents { entries, ttls: BTreeMap::new(), revision, is_etcd: false, scope, tree: TreeDetails::default() }
    }

    /// Fails if the source is not complete.
    pub fn reject_incomplete(self) -> Result<Self> {
        match &self.scope {
            Scope::Complete(_) => Ok(self),
            Scope::Incomplete(why) => {
                Err(CommandError::File(format!("the source is not a complete export: {why}; export the keys again")))
            }
        }
    }

    fn from_state(state: &State, is_wanted: impl Fn(&[u8]) -> bool) -> Self {
        let entries = state.iter().filter(|(key, _)| is_wanted(key)).map(|(key, found)| entry(key, &found));
        Contents::whole(entries.collect(), state.revision())
    }
}

/// A moment as the user wrote it. A cluster resolves a duration with its own time.
#[derive(Debug, Clone)]
pub struct MomentArg {
    pub text: String,
    /// For backups, resolved with the local clock.
    pub moment: Moment,
}

impl MomentArg {
    fn revision(revision: u64) -> Self {
        MomentArg { text: revision.to_string(), moment: Moment::Revision(revision) }
    }

    pub fn parse(text: &str) -> Result<Self, String> {
        let moment = moment::parse(text, Time::now()).ok_or_else(|| format!("use {}", moment::FORMS))?;
        Ok(MomentArg { text: text.to_owned(), moment })
    }
}

// The flag of the commands that write the keys of a source.
#[derive(Debug, Args)]
pub struct Completeness {
    /// Accept JSON lines that are not a complete export, such as a filtered one. No keys are
    /// deleted in that case
    #[arg(long)]
    allow_incomplete: bool,
}

impl Completeness {
    /// Fails if the source is not complete, unless the flag is set.
    pub fn check(&self, source: &Contents) -> Result<()> {
        match &source.scope {
            Scope::Incomplete(why) if !self.allow_incomplete => Err(CommandError::Usage(format!(
                "the source is not a complete export: {why}. Export the keys again, or add --allow-incomplete to \
                 write the keys that it has"
            ))),
            Scope::Incomplete(_) | Scope::Complete(_) => Ok(()),
        }
    }
}

// The flags of the commands that read backups.
#[derive(Debug, Args)]
pub struct BackupAccess {
    /// Decrypt backups with the private keys in this file from `age-keygen`
    #[arg(long, protective(), value_name = "FILE", env = "RAFTKV_IDENTITY")]
    pub identity: Option<PathBuf>,

    /// Accept files that are not encrypted, although --identity is set
    #[arg(long)]
    allow_plaintext: bool,

    /// The backup timeline to read, from the first column of `raftkv list-backups`
    ///
    /// Each new, restored, cloned or rolled-back cluster starts its own timeline. If the backups
    /// have several, this flag is required, except that `revert` and `undo` default to the running
    /// cluster's. A cluster ID is enough if that cluster has only one timeline.
    #[arg(long, value_name = "TIMELINE")]
    timeline: Option<ClusterTimeline>,

    // The keys in `identity`. That file may be a pipe, which can be read only once.
    #[arg(skip)]
    identities: OnceLock<Identities>,
}

impl BackupAccess {
    /// Finds the files for a moment. Downloads and decrypted files go to `directory`.
    pub async fn fetch(&self, location: &Location, until: Option<&MomentArg>, directory: &Path) -> Result<LocalChain> {
        Ok(self.prepare(until, directory)?.run(location).await?)
    }

    /// Configures a [`Fetch`] from these flags, without starting it.
    pub fn prepare<'a>(&self, until: Option<&MomentArg>, directory: &'a Path) -> Result<Fetch<'a>> {
        let until = until.map(|until| until.moment);
        Ok(Fetch { until, timeline: self.timeline, identities: self.identities()?, directory, notify: warn })
    }

    /// Visits up to `limit` archived changes of the wanted keys after a moment, the newest first.
    pub async fn visit_changes(
        &self,
        url: &OsStr,
        since: Option<Moment>,
        limit: usize,
        is_wanted: &dyn Fn(&[u8]) -> bool,
        mut visit: impl FnMut(PastChange) -> Result<()>,
    ) -> Result<()> {
        let location = Location::parse(url).map_err(CommandError::Usage)?;
        let directory = std::env::temp_dir();
        let fetch = self.prepare(None, &directory)?;
        let mut history = pin!(fetch.changes(&location, since, limit, is_wanted));
        while let Some(archived) = history.try_next().await? {
            match archived {
                Archived::Change(change) => visit(change)?,
                Archived::Gap { first, last } => {
                    warn(format_args!("the backups lack revisions {first} to {last}; see `raftkv list-backups`"));
                }
            }
        }
        Ok(())
    }

    fn identities(&self) -> Result<Identities> {
        let Some(path) = &self.identity else { return Ok(Identities::default()) };
        if let Some(identities) = self.identities.get() {
            return Ok(identities.clone());
        }
        let identities = Identities::read(path, self.allow_plaintext)?;
        Ok(self.identities.get_or_init(|| identities).clone())
    }

    /// Reads backups, a data directory, a snapshot of etcd or JSON lines. The URL `-` means JSON
    /// lines on stdin.
    pub async fn read(&self, url: &OsStr, at: Option<&MomentArg>, ranges: &[Range]) -> Result<Contents> {
        let is_wanted = |key: &[u8]| ranges.iter().any(|range| range.contains(key));
        if url == "-" && at.is_none() {
            let contents = json_lines::read(BufReader::new(text::decode(io::stdin().lock())), is_wanted);
            return contents.map_err(|why| CommandError::File(format!("cannot read stdin: {why}")));
        }
        let location = Location::parse(url).map_err(CommandError::Usage)?;
        if let Some(state) = self.read_if_data_directory(&location, at)? {
            return Ok(Contents::from_state(&state, is_wanted));
        }

        let fetched = self.load(&location, at).await?;
        read_fetched(fetched, is_wanted)
    }

    /// Reads the whole state from backups or a data directory.
    pub async fn read_state(&self, url: &OsStr, at: Option<&MomentArg>) -> Result<State> {
        let location = Location::parse(url).map_err(CommandError::Usage)?;
        match self.read_if_data_directory(&location, at)? {
            Some(state) => Ok(state),
            None => into_state(self.load(&location, at).await?),
        }
    }

    async fn load(&self, location: &Location, at: Option<&MomentArg>) -> Result<Fetched> {
        Ok(self.prepare(at, &std::env::temp_dir())?.load(location).await?)
    }

    fn read_if_data_directory(&self, location: &Location, at: Option<&MomentArg>) -> Result<Option<State>> {
        let Location::Path(path) = location else { return Ok(None) };
        let store = find_store(path).map_err(CommandError::File)?;
        if !store.join(offline::IDENTITY).exists() {
            return Ok(None);
        }
        self.identities()?.accept_plaintext(path)?;
        read_data_directory(&store, at).map(Some)
    }
}

/// Reads the wanted keys from a fetched source. For a single file, this detects the format: a
/// raftkv backup, an etcd snapshot, or JSON lines.
fn read_fetched(fetched: Fetched, is_wanted: impl Fn(&[u8]) -> bool) -> Result<Contents> {
    let Fetched::File(chain) = &fetched else { return Ok(Contents::from_state(&into_state(fetched)?, is_wanted)) };
    let local = &chain.backup;
    let unreadable = |why: io::Error| CommandError::File(format!("cannot read {}: {why}", local.url()));
    let mut file = File::open(local.path()).map_err(unreadable)?;
    // The file may be a pipe, so its start can be read only once.
    let mut start = Vec::new();
    file.by_ref().take(SNAPSHOT_MAGIC.len() as u64).read_to_end(&mut start).map_err(unreadable)?;
    if start == SNAPSHOT_MAGIC {
        Ok(Contents::from_state(&into_state(fetched)?, is_wanted))
    } else if etcd_snapshot::is_snapshot(local.path()) {
        let etcd_snapshot::SnapshotKeys { revision, keys, has_checksum } =
            etcd_snapshot::read(local.path(), is_wanted).map_err(unreadable)?;
        if !has_checksum {
            warn(format_args!(
                "warning: {} has no checksum, so corrupt values would go unnoticed; prefer a file from `etcdctl \
                 snapshot save`",
                local.url()
            ));
        }
        let entries = keys.into_iter().map(etcd_entry).collect();
        Ok(Contents { is_etcd: true, ..Contents::whole(entries, revision) })
    } else {
        json_lines::read(BufReader::new(text::decode(start.chain(file))), is_wanted).map_err(unreadable)
    }
}

/// Loads the state from raftkv backups, and prints the point in time that it represents.
fn into_state(fetched: Fetched) -> Result<State> {
    let state = match fetched {
        Fetched::State(state) => *state,
        Fetched::File(chain) => chain.load()?,
    };
    warn(restore::describe_reached(&state));
    Ok(state)
}

/// Replays all log entries of a data directory, committed or not, and returns the state.
///
/// This ignores the directory's `mark.*` files, and writes nothing.
fn read_data_directory(path: &Path, at: Option<&MomentArg>) -> Result<State> {
    let name = path.display();
    if at.is_some() {
        return Err(CommandError::Usage(format!(
            "{name} is a data directory, so only its latest state can be read; omit the revision or time"
        )));
    }
    let salvaged = offline::salvage::<Store>(path).map_err(|error| CommandError::File(error.to_string()))?;
    // A revert to a partial state would delete the keys that are missing from it.
    if let Some(error) = salvaged.corruption.first() {
        let command = format!("raftkv inspect --keys {}", quote_path(path));
        return Err(CommandError::File(format!("{error}. For the readable keys, run: {command}")));
    }
    Ok(salvaged.state.expect_loaded().clone())
}

// The flags of the commands that read either the cluster or backups.
#[derive(Debug, Args)]
#[command(next_help_heading = "Backups")]
pub struct SourceArgs {
    /// Read from backups or a data directory instead of the cluster's history
    ///
    /// Pass a backup directory, s3://BUCKET/PREFIX, or one file: a backup, an etcd snapshot, or the
    /// output of `raftkv export`. A stopped member's data directory yields all writes in its log,
    /// committed or not, and stays unchanged.
    #[arg(long, value_name = "URL")]
    pub from: Option<OsString>,

    #[command(flatten)]
    pub access: BackupAccess,
}

impl SourceArgs {
    /// Selects the running cluster's own backups, unless `--timeline` names others.
    pub async fn select_own_backups(&mut self, client: &Client) -> Result<()> {
        let (Some(url), None) = (&self.from, self.access.timeline) else { return Ok(()) };
        self.access.timeline = Some(own_timeline(client).await?);
        let location = Location::parse(url).map_err(CommandError::Usage)?;
        let directory = std::env::temp_dir();
        let fetch = Fetch { notify: warn_in_lines, ..self.access.prepare(None, &directory)? };
        Ok(fetch.mention_other_timelines(&location).await?)
    }

    /// Returns the keys at the moment `at`, or the latest keys if it is `None`.
    pub async fn read(&self, client: &Client, at: Option<&MomentArg>, ranges: &[Range]) -> Result<Contents> {
        if let Some(url) = &self.from {
            return self.access.read(url, at, ranges).await;
        }
        collect(client, at, ranges).await.map_err(CommandError::suggest_backups)
    }

    /// Warns about the `empty` ranges, which matched no key. Fails if no selected range matched.
    pub async fn check_empty(
        &self,
        client: &Client,
        at: Option<&MomentArg>,
        empty: &[Range],
        selected_count: usize,
    ) -> Result<()> {
        for range in empty {
            match range {
                Range::Key(key) => {
                    // The user may have forgotten --prefix.
                    let under_prefix = self.read(client, at, &[Range::Prefix(key.clone())]).await;
                    let was_prefix = under_prefix.is_ok_and(|found| !found.entries.is_empty());
                    let is_prefix = self.from.is_none() && keys::is_prefix(client, key).await;
                    keys::warn_no_match(key, was_prefix || is_prefix);
                }
                Range::Prefix(prefix) if !prefix.is_empty() => keys::warn_empty_prefix(prefix),
                // An empty store is not a mistake in the selection.
                Range::Prefix(_) | Range::Between { .. } => return Ok(()),
            }
        }
        if empty.len() == selected_count {
            Err(CommandError::failed("no keys match; check the key names and prefixes"))
        } else {
            Ok(())
        }
    }
}

/// Returns the status of a member's scheduled backups, if it takes any.
pub fn backup_status(status: &Status) -> Result<Option<BackupStatus>> {
    status.backup.as_ref().map(BackupStatus::deserialize).transpose().map_err(|error| {
        CommandError::File(format!(
            "cannot read the status of the backups: {error}; use the same raftkv version as the cluster"
        ))
    })
}

/// Returns the timeline to which the backups of the running cluster belong.
pub async fn own_timeline(client: &Client) -> Result<ClusterTimeline> {
    if let Some(BackupStatus { timeline: Some(timeline), .. }) = backup_status(&client.status().await?)? {
        return Ok(timeline);
    }
    let id = client.cluster_id().await?;
    id.parse().map_err(|_| {
        CommandError::File(format!("cannot parse the cluster ID {id:?}; use the same raftkv version as the cluster"))
    })
}

/// Like [`list`], but returns all keys at once.
async fn collect(client: &Client, at: Option<&MomentArg>, ranges: &[Range]) -> Result<Contents, Error> {
    let mut entries = Vec::new();
    let progress = read_progress();
    let add = |page: Vec<ListEntry>| {
        progress.inc(page.len() as u64);
        entries.extend(page);
        Ok::<_, Error>(())
    };
    let revision = list(client, at, ranges, add).await?;
    Ok(Contents::whole(entries, revision))
}

/// Lists the keys of the cluster page by page, all at one revision, which it returns.
pub async fn list<E: From<Error>>(
    client: &Client,
    at: Option<&MomentArg>,
    ranges: &[Range],
    mut on_page: impl FnMut(Vec<ListEntry>) -> Result<(), E>,
) -> Result<u64, E> {
    let mut at = at.map(|at| at.text.clone());
    let mut revision = 0;
    for range in ranges {
        let mut cursor = None;
        loop {
            let page = client.list(range, false, at.as_deref(), PAGE_KEYS.get(), cursor.as_deref()).await?;
            revision = page.revision;
            // All further pages and ranges are read at the revision of the first page.
            at = Some(revision.to_string());
            on_page(page.kvs)?;
            cursor = page.cursor;
            if cursor.is_none() {
                break;
            }
        }
    }
    Ok(revision)
}

/// Returns a counter of the keys that are read, which shows only on a terminal.
pub fn read_progress() -> ProgressBar {
    let style = ProgressStyle::with_template("reading {pos} keys").expect("the template is valid");
    ProgressBar::no_length().with_style(style).with_finish(ProgressFinish::AndClear)
}

/// Converts a key of a snapshot of etcd.
fn etcd_entry(kv: mvccpb::KeyValue) -> ListEntry {
    ListEntry {
        key: kv.key.into(),
        value: kv.value.into(),
        create_revision: kv.create_revision.cast_unsigned(),
        mod_revision: kv.mod_revision.cast_unsigned(),
        version: kv.version.cast_unsigned(),
        lease: kv.lease.cast_unsigned(),
    }
}
