//! Lists the backups and archive files in a *target*, which is a directory or an S3 prefix.
//!
//! A scan streams the file names, and holds only one hour of them in memory at a time.
//! [`TargetScan::list`] summarizes them as [`FileRun`]s, which are runs of consecutive archive
//! files. Hashes link the files: each archive file is named after the hashes at its start and its
//! end.
//!
//! A path starts with the cluster ID and the time. So the files of one cluster from some hour on
//! form a contiguous range of paths, and the target can list that range without the older files.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::stream::BoxStream;
use raftkv_log::ClusterId;
use raftkv_store::moment::Time;
use tokio::time::sleep;

use super::file_run::FileRun;
use crate::files::name::{Hash, hour_prefix, is_hour_directory};
use crate::{Error, FileName, ListedFile, Listing, Target};

const HOUR_MILLIS: u64 = 3_600_000;

/// A background scan reads at most 20,000 names per second.
const PAUSE_PER_FILE: Duration = Duration::from_micros(50);

/// To bound its memory, a background scan fails if it finds more than this many runs beyond those
/// of a healthy target. A healthy target has up to [`USUAL_RUNS`] runs for each hour and for each
/// backup.
const EXTRA_RUNS_MAX: usize = 50_000;
const USUAL_RUNS: usize = 3;

/// The files of one cluster in a target, from some hour on.
#[derive(Clone, Copy)]
pub struct TargetScan<'a> {
    pub target: &'a Target,
    pub cluster_id: ClusterId,
    /// The scan starts with the hour that contains this time.
    pub since: Time,
    /// Whether the scan runs in a member, and must limit its speed and its memory.
    pub is_background: bool,
}

impl<'a> TargetScan<'a> {
    /// Returns a scan of all files, at full speed.
    pub fn all(target: &'a Target, cluster_id: ClusterId) -> Self {
        TargetScan { target, cluster_id, since: Time(0), is_background: false }
    }

    /// Returns the files of each hour that has any, from old to new.
    pub fn hours(self) -> BoxStream<'a, Result<Vec<ListedFile>, Error>> {
        self.hours_until(Time(u64::MAX))
    }

    fn hours_until(self, last: Time) -> BoxStream<'a, Result<Vec<ListedFile>, Error>> {
        let start = hour_prefix(self.cluster_id, self.since);
        let prefix_bytes = start.len();
        let mut entries = self.target.list(start..after(&hour_prefix(self.cluster_id, last)));
        Box::pin(async_stream::try_stream! {
            let mut hour = Vec::<(String, u64)>::new();
            while let Some((path, size_bytes)) = entries.try_next().await? {
                if hour.first().is_some_and(|(first, _)| first.get(..prefix_bytes) != path.get(..prefix_bytes)) {
                    yield ListedFile::collect(&hour);
                    if self.is_background {
                        sleep(PAUSE_PER_FILE * hour.len() as u32).await;
                    }
                    hour.clear();
                }
                hour.push((path, size_bytes));
            }
            yield ListedFile::collect(&hour);
        })
    }

    /// Returns a listing of the files that `select` returns.
    pub async fn list(self, select: impl FnMut(ListedFile) -> Option<ListedFile>) -> Result<Listing, Error> {
        self.list_split(&[], select).await
    }

    /// Like [`TargetScan::list`], but also ends a run at each of `hashes`. A listing has only the
    /// hashes at the ends of each run, so the caller could not find them otherwise.
    pub(crate) async fn list_split(
        self,
        hashes: &[Hash],
        mut select: impl FnMut(ListedFile) -> Option<ListedFile>,
    ) -> Result<Listing, Error> {
        let mut summary = self.summarize(&mut select, hashes.iter().copied().collect()).await?;
        if summary.is_out_of_order {
            // A file may link to the middle of an earlier hour's run. The second pass ends the
            // run there.
            drop(summary.runs);
            summary = self.summarize(&mut select, summary.boundaries).await?;
        }
        Ok(Listing::new(summary.runs))
    }

    async fn summarize(
        self,
        select: &mut impl FnMut(ListedFile) -> Option<ListedFile>,
        boundaries: BTreeSet<Hash>,
    ) -> Result<ScanSummary, Error> {
        let mut summary = ScanSummary { boundaries, ..ScanSummary::default() };
        let mut runs_max = EXTRA_RUNS_MAX;
        let mut hours = self.hours();
        while let Some(files) = hours.try_next().await? {
            let files = Vec::from_iter(files.into_iter().filter_map(&mut *select));
            summary.add_hour(&files);
            let backups = files.iter().filter(|file| !file.name.is_archive()).count();
            runs_max += USUAL_RUNS * (1 + backups);
            if self.is_background && summary.runs.len() > runs_max {
                return Err(Error::Fragmented { url: self.target.url(""), breaks: EXTRA_RUNS_MAX });
            }
        }
        Ok(summary)
    }

    /// Lists the hours of some runs again, and returns the runs' files in the same order.
    pub async fn files_of(self, runs: &[FileRun]) -> Result<Vec<ListedFile>, Error> {
        let hour_of = |name: FileName| name.time.0 / HOUR_MILLIS;
        // A run of one file already has that file's name.
        let long = runs.iter().filter(|run| run.files > 1);
        let wanted = Vec::from_iter(BTreeSet::from_iter(long.map(|run| hour_of(run.first))));

        let mut by_hour = BTreeMap::<u64, Vec<ListedFile>>::new();
        for adjacent in Vec::from_iter(wanted.chunk_by(|hour, next| hour + 1 == *next)) {
            let since = Time(adjacent[0] * HOUR_MILLIS);
            let mut hours = TargetScan { since, ..self }.hours_until(Time(adjacent[adjacent.len() - 1] * HOUR_MILLIS));
            while let Some(files) = hours.try_next().await? {
                for file in files {
                    by_hour.entry(hour_of(file.name)).or_default().push(file);
                }
            }
        }

        let mut files = Vec::new();
        for run in runs {
            let found = run.find_files(by_hour.entry(hour_of(run.first)).or_default());
            files.extend(found.ok_or_else(|| Error::Changed(self.target.url_of(run.last.name)))?);
        }
        Ok(files)
    }
}

/// The runs of the hours that a scan has read so far.
#[derive(Default)]
struct ScanSummary {
    runs: Vec<FileRun>,
    /// The hashes at which a run starts or ends.
    boundaries: BTreeSet<Hash>,
    /// The highest index and the highest revision in a run of several files.
    index: u64,
    revision: u64,
    /// Whether a file is older than one from an earlier hour, as after a clock step or a rollback.
    is_out_of_order: bool,
}

impl ScanSummary {
    fn add_hour(&mut self, files: &[ListedFile]) {
        let mut linked = files.iter().map(|file| file.name).filter(|name| name.hash().is_some());
        self.is_out_of_order |= linked.any(|name| name.index <= self.index || name.revision < self.revision);
        for run in FileRun::summarize(files, &self.boundaries) {
            self.boundaries.extend(run.previous());
            self.boundaries.extend(run.hash());
            if run.files > 1 {
                self.index = self.index.max(run.last.name.index);
                self.revision = self.revision.max(run.last.name.revision);
            }
            self.runs.push(run);
        }
    }
}

impl Target {
    /// Returns the clusters that have files in the target. It lists only the first files of each
    /// cluster, and skips the rest.
    pub async fn clusters(&self) -> Result<Vec<ClusterId>, Error> {
        // A cluster ID is hexadecimal.
        let list_from = |start: String| self.list(start..after("raftkv-f"));
        let mut clusters = Vec::new();
        let mut entries = list_from("raftkv-0".to_owned());
        while let Some((path, _)) = entries.try_next().await? {
            if let Some(name) = FileName::parse(&path) {
                clusters.push(name.cluster_id);
                entries = list_from(after(&format!("raftkv-{}", name.cluster_id)));
            } else if let Some((other_target, _)) = path.split_once('/')
                && !is_hour_directory(other_target)
            {
                // Skip a subdirectory with foreign files. The `max` ensures progress even if this
                // path sorts after the `~` that `after` appends.
                entries = list_from(after(&format!("{other_target}/")).max(after(&path)));
            }
        }
        Ok(clusters)
    }
}

/// Returns a path that sorts after all of raftkv's paths with this prefix.
fn after(prefix: &str) -> String {
    format!("{prefix}~")
}

pub fn start_of_hour(time: Time) -> Time {
    Time(time.0 - time.0 % HOUR_MILLIS)
}
