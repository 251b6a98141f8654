//! Tests the listing, the retention and the plans of restores, on made-up files in a real
//! directory.

mod chain;
mod coverage;
mod json;
mod planner;
mod restores;
mod retention;
mod storage;
pub mod timelines;

use std::fs;

use bytes::Bytes;
use raftkv_log::ClusterId;
use raftkv_store::backup::{Journal, JournalPosition};
use raftkv_store::moment::{Moment, Time};
use serde_json::json;
use tempfile::TempDir;

use crate::files::file::Marker;
use crate::files::name::Hash;
use crate::formats::archive;
use crate::reading::fetch::Fetch;
use crate::storage::directory::BackupDirectory;
use crate::{
    Checksum, ClusterTimeline, FileKind, FileName, Identities, Listing, Location, Target, TargetScan, TimelineId,
};

const MINUTE: u64 = 60_000;

fn cluster_id() -> ClusterId {
    ClusterId::new(0xaa).unwrap()
}

/// Returns the state of a cluster that makes one change per minute. So the minute is also its log
/// index and its revision.
fn at(minute: u64) -> JournalPosition {
    let millis = minute * MINUTE;
    JournalPosition {
        index: minute,
        revision: minute,
        unix_millis: millis,
        revision_millis: millis,
        log_hash: minute,
        ..JournalPosition::default()
    }
}

/// A target that a test fills by hand.
struct Files {
    directory: TempDir,
    target: Target,
    /// These apply to the next files.
    timeline: TimelineId,
    has_checksums: bool,
}

impl Files {
    fn new() -> Self {
        let directory = TempDir::new().unwrap();
        let target = Target::Directory(BackupDirectory::new(directory.path().to_owned()));
        Files { directory, target, timeline: TimelineId::default(), has_checksums: true }
    }

    fn write(&self, path: impl ToString, content: impl AsRef<[u8]>) {
        let path = self.directory.path().join(path.to_string());
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    fn remove(&self, path: impl ToString) {
        fs::remove_file(self.target.url(&path.to_string())).unwrap();
    }

    fn flip_bit(&self, name: FileName) {
        let mut content = fs::read(self.target.url_of(name)).unwrap();
        *content.last_mut().unwrap() ^= 1;
        self.write(name, content);
    }

    fn backup(&self, minute: u64) -> FileName {
        self.backup_of(at(minute), minute)
    }

    /// Adds a backup of a state. `minute` is its time, and the index in its name.
    fn backup_of(&self, state: JournalPosition, minute: u64) -> FileName {
        let kind = FileKind::Scheduled { hash: Hash::of(state) };
        let name = FileName::new(cluster_id(), Time(minute * MINUTE), minute, state.revision, kind);
        self.add_backup(FileName { timeline: self.timeline, keys: Some(state.revision), ..name })
    }

    fn manual(&self, minute: u64) -> FileName {
        self.add_backup(FileName::new(cluster_id(), Time(minute * MINUTE), minute, minute, FileKind::Manual))
    }

    fn add_backup(&self, name: FileName) -> FileName {
        self.write(name, "backup");
        self.write(Marker::Checksum(Checksum::of(&[Bytes::from("backup")])).path(name), "");
        name
    }

    /// Adds an archive file from each of these minutes to the next.
    fn archives(&self, minutes: impl IntoIterator<Item = u64>) -> Vec<FileName> {
        let mut names = Vec::new();
        for pair in Vec::from_iter(minutes).windows(2) {
            names.push(self.archive(at(pair[0]), at(pair[1]), names.last().copied()));
        }
        names
    }

    fn archive(&self, start: JournalPosition, end: JournalPosition, previous: Option<FileName>) -> FileName {
        let journal = json!({ "mode": 0, "start": start, "end": end, "step_back": [0, 0] });
        let parts = archive::encode(&serde_json::from_value::<Journal>(journal).unwrap(), previous);
        let name = FileName {
            timeline: self.timeline,
            keys: Some(end.revision),
            checksum: self.has_checksums.then(|| Checksum::of(&parts)),
            ..archive::name(cluster_id(), start, end)
        };
        self.write(name, parts.concat());
        name
    }

    fn scan(&self) -> TargetScan<'_> {
        TargetScan::all(&self.target, cluster_id())
    }

    async fn listing(&self) -> Listing {
        self.scan().list(Some).await.unwrap()
    }

    fn location(&self) -> Location {
        Location::Path(self.directory.path().to_owned())
    }

    fn fetch(&self, until: Option<Moment>) -> Fetch<'_> {
        let directory = self.directory.path();
        Fetch { until, timeline: None, identities: Identities::default(), directory, notify: drop }
    }

    /// Returns the revisions of the backup and of the archive files that a restore uses.
    async fn plan(&self, fetch: Fetch<'_>) -> Result<Vec<u64>, String> {
        let chain = fetch.run(&self.location()).await.map_err(|error| error.to_string())?;
        let names = chain.backup.name.into_iter().chain(chain.archives.iter().map(|(name, _)| *name));
        Ok(names.map(|name| name.revision).collect())
    }

    async fn plan_newest(&self) -> Result<Vec<u64>, String> {
        self.plan(self.fetch(None)).await
    }

    async fn plan_revision(&self, revision: u64) -> Result<Vec<u64>, String> {
        self.plan(self.fetch(Some(Moment::Revision(revision)))).await
    }

    /// Plans the restore of a time just before the change of a minute.
    async fn plan_before(&self, minute: u64) -> Result<Vec<u64>, String> {
        self.plan(self.fetch(Some(Moment::UnixMillis(minute * MINUTE - 1)))).await
    }
}

#[track_caller]
fn assert_fails(result: Result<Vec<u64>, String>, message: impl ToString) {
    let error = result.unwrap_err();
    assert!(error.contains(&message.to_string()), "{error}");
}
