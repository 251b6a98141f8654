//! Reads keys from backups, a data directory, a snapshot of etcd or a file of JSON lines.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::OnceLock;

use futures_util::TryStreamExt;
use raftkv_backup::fetch::{Archived, Fetch, Fetched};
use raftkv_backup::{BackupStatus, ClusterTimeline, Identities, LocalChain, Location, etcd_snapshot, restore};
use raftkv_base::message::quote_path;
use raftkv_base::text;
use raftkv_client::{Client, ListEntry, Range, Status};
use raftkv_data_dir::member_directory::find_store;
use raftkv_etcd_proto::mvccpb;
use raftkv_log::{SNAPSHOT_MAGIC, offline};
use raftkv_store::backup::{State, Store};
use raftkv_store::{Moment, PastChange};
use serde::Deserialize;

use super::{Contents, MomentArg, json_lines};
use crate::error::{CopyError, Result};
use crate::observer::Observer;

/// Selects and decrypts backups.
#[derive(Debug)]
pub struct BackupAccess {
    /// The file with the private keys.
    identity: Option<PathBuf>,
    /// The keys in `identity`. That file may be a pipe, which can be read only once.
    identities: OnceLock<Identities>,
    /// Whether a file may be unencrypted, although there is an `identity`.
    allows_plaintext: bool,
    pub(super) timeline: Option<ClusterTimeline>,
    pub(crate) observer: Observer,
}

impl BackupAccess {
    pub fn new(
        identity: Option<PathBuf>,
        allows_plaintext: bool,
        timeline: Option<ClusterTimeline>,
        observer: Observer,
    ) -> Self {
        BackupAccess { identity, identities: OnceLock::new(), allows_plaintext, timeline, observer }
    }

    /// Finds the files for a moment. Downloads and decrypted files go to `directory`.
    pub async fn fetch(&self, location: &Location, until: Option<&MomentArg>, directory: &Path) -> Result<LocalChain> {
        Ok(self.prepare(until, directory)?.run(location).await?)
    }

    /// Configures a [`Fetch`], without starting it.
    pub fn prepare<'a>(&self, until: Option<&MomentArg>, directory: &'a Path) -> Result<Fetch<'a>> {
        let until = until.map(|until| until.moment);
        Ok(Fetch {
            until,
            timeline: self.timeline,
            identities: self.identities()?,
            directory,
            notify: self.observer.on_message,
        })
    }

    /// Visits up to `limit` archived changes of the wanted keys after a moment, the newest first.
    pub async fn visit_changes(
        &self,
        url: &OsStr,
        since: Option<Moment>,
        limit: usize,
        is_wanted: &dyn Fn(&[u8]) -> bool,
        mut visit: impl FnMut(PastChange) -> io::Result<()>,
    ) -> Result<()> {
        let location = Location::parse(url).map_err(CopyError::Usage)?;
        let directory = std::env::temp_dir();
        let fetch = self.prepare(None, &directory)?;
        let mut history = pin!(fetch.changes(&location, since, limit, is_wanted));
        while let Some(archived) = history.try_next().await? {
            match archived {
                Archived::Change(change) => visit(change)?,
                Archived::Gap { first, last } => {
                    let gap = format!("the backups lack revisions {first} to {last}; see `raftkv list-backups`");
                    self.observer.warn(gap);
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
        let identities = Identities::read(path, self.allows_plaintext)?;
        Ok(self.identities.get_or_init(|| identities).clone())
    }

    /// Reads backups, a data directory, a snapshot of etcd or JSON lines. The URL `-` means JSON
    /// lines on stdin.
    pub async fn read(&self, url: &OsStr, at: Option<&MomentArg>, ranges: &[Range]) -> Result<Contents> {
        let is_wanted = |key: &[u8]| ranges.iter().any(|range| range.contains(key));
        if url == "-" && at.is_none() {
            let contents = json_lines::read(BufReader::new(text::decode(io::stdin().lock())), is_wanted);
            return contents.map_err(|why| CopyError::File(format!("cannot read stdin: {why}")));
        }
        let location = Location::parse(url).map_err(CopyError::Usage)?;
        if let Some(state) = self.read_if_data_directory(&location, at)? {
            return Ok(Contents::from_state(&state, is_wanted));
        }

        let fetched = self.load(&location, at).await?;
        read_fetched(fetched, is_wanted, self.observer)
    }

    /// Reads the whole state from backups or a data directory.
    pub async fn read_state(&self, url: &OsStr, at: Option<&MomentArg>) -> Result<State> {
        let location = Location::parse(url).map_err(CopyError::Usage)?;
        match self.read_if_data_directory(&location, at)? {
            Some(state) => Ok(state),
            None => into_state(self.load(&location, at).await?, self.observer),
        }
    }

    async fn load(&self, location: &Location, at: Option<&MomentArg>) -> Result<Fetched> {
        Ok(self.prepare(at, &std::env::temp_dir())?.load(location).await?)
    }

    fn read_if_data_directory(&self, location: &Location, at: Option<&MomentArg>) -> Result<Option<State>> {
        let Location::Path(path) = location else { return Ok(None) };
        let store = find_store(path).map_err(CopyError::File)?;
        if !store.join(offline::IDENTITY).exists() {
            return Ok(None);
        }
        self.identities()?.accept_plaintext(path)?;
        read_data_directory(&store, at).map(Some)
    }
}

/// Reads the wanted keys from a fetched source. For a single file, this detects the format: a
/// raftkv backup, an etcd snapshot, or JSON lines.
fn read_fetched(fetched: Fetched, is_wanted: impl Fn(&[u8]) -> bool, observer: Observer) -> Result<Contents> {
    let Fetched::File(chain) = &fetched else {
        return Ok(Contents::from_state(&into_state(fetched, observer)?, is_wanted));
    };
    let local = &chain.backup;
    let unreadable = |why: io::Error| CopyError::File(format!("cannot read {}: {why}", local.url()));
    let mut file = File::open(local.path()).map_err(unreadable)?;
    // The file may be a pipe, so its start can be read only once.
    let mut start = Vec::new();
    file.by_ref().take(SNAPSHOT_MAGIC.len() as u64).read_to_end(&mut start).map_err(unreadable)?;
    if start == SNAPSHOT_MAGIC {
        Ok(Contents::from_state(&into_state(fetched, observer)?, is_wanted))
    } else if etcd_snapshot::is_snapshot(local.path()) {
        let etcd_snapshot::SnapshotKeys { revision, keys, has_checksum } =
            etcd_snapshot::read(local.path(), is_wanted).map_err(unreadable)?;
        if !has_checksum {
            observer.warn(format_args!(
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

/// Loads the state from raftkv backups, and reports the point in time that it represents.
fn into_state(fetched: Fetched, observer: Observer) -> Result<State> {
    let state = match fetched {
        Fetched::State(state) => *state,
        Fetched::File(chain) => chain.load()?,
    };
    observer.warn(restore::describe_reached(&state));
    Ok(state)
}

/// Replays all log entries of a data directory, committed or not, and returns the state.
///
/// This ignores the directory's `mark.*` files, and writes nothing.
fn read_data_directory(path: &Path, at: Option<&MomentArg>) -> Result<State> {
    let name = path.display();
    if at.is_some() {
        return Err(CopyError::Usage(format!(
            "{name} is a data directory, so only its latest state can be read; omit the revision or time"
        )));
    }
    let salvaged = offline::salvage::<Store>(path).map_err(|error| CopyError::File(error.to_string()))?;
    // A revert to a partial state would delete the keys that are missing from it.
    if let Some(error) = salvaged.corruption.first() {
        let command = format!("raftkv inspect --keys {}", quote_path(path));
        return Err(CopyError::File(format!("{error}. For the readable keys, run: {command}")));
    }
    Ok(salvaged.state.expect_loaded().clone())
}

/// Returns the status of a member's scheduled backups, if it takes any.
pub fn backup_status(status: &Status) -> Result<Option<BackupStatus>> {
    status.backup.as_ref().map(BackupStatus::deserialize).transpose().map_err(|error| {
        CopyError::File(format!(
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
        CopyError::File(format!("cannot parse the cluster ID {id:?}; use the same raftkv version as the cluster"))
    })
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
