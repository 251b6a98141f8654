//! Reads keys from a source: the cluster or its history, backups, a data directory, a snapshot of
//! etcd, or a file of JSON lines.
//!
//! `get`, `export`, `import`, `revert` and `undo` share this. A *moment* selects a past state by a
//! revision, a time, or a duration ago.

mod backups;
mod contents;
pub mod json_lines;
pub mod revision;
pub mod saved;

use std::ffi::OsString;

use raftkv_backup::Location;
use raftkv_backup::fetch::Fetch;
use raftkv_base::rare_paths::Threshold;
use raftkv_client::{Client, Error, ListEntry, Range};
use raftkv_store::Moment;
use raftkv_store::moment::{self, Time};
pub use raftkv_store::undo::entry;

pub use self::backups::{BackupAccess, backup_status, own_timeline};
pub use self::contents::{Contents, Scope, TreeDetails};
use crate::error::{CopyError, Result, suggest_backups};
use crate::observer::Observer;

/// The number of keys that one request lists.
pub const PAGE_KEYS: Threshold = Threshold { normal: 10_000, tiny: 2 };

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

/// Where a command reads keys: in the cluster and its history, unless there is a URL.
#[derive(Debug)]
pub struct Source {
    /// Backups, a data directory or a file.
    pub from: Option<OsString>,
    pub access: BackupAccess,
}

impl Source {
    /// Selects the running cluster's own backups, unless `--timeline` names others.
    pub async fn select_own_backups(&mut self, client: &Client) -> Result<()> {
        let (Some(url), None) = (&self.from, self.access.timeline) else { return Ok(()) };
        self.access.timeline = Some(own_timeline(client).await?);
        let location = Location::parse(url).map_err(CopyError::Usage)?;
        let directory = std::env::temp_dir();
        let fetch = Fetch { notify: self.access.observer.on_lines, ..self.access.prepare(None, &directory)? };
        Ok(fetch.mention_other_timelines(&location).await?)
    }

    /// Returns the keys at the moment `at`, or the latest keys if it is `None`.
    pub async fn read(&self, client: &Client, at: Option<&MomentArg>, ranges: &[Range]) -> Result<Contents> {
        if let Some(url) = &self.from {
            return self.access.read(url, at, ranges).await;
        }
        Ok(collect(client, at, ranges, self.access.observer).await.map_err(suggest_backups)?)
    }
}

/// Like [`list`], but returns all keys at once.
async fn collect(
    client: &Client,
    at: Option<&MomentArg>,
    ranges: &[Range],
    observer: Observer,
) -> Result<Contents, Error> {
    let mut entries = Vec::new();
    let mut progress = observer.start_reading();
    let add = |page: Vec<ListEntry>| {
        progress.add(page.len());
        entries.extend(page);
        Ok::<_, Error>(())
    };
    let revision = list(client, at, ranges, add).await?;
    Ok(Contents::whole(entries, revision))
}

/// Lists the keys of the cluster page by page, all at one revision, which it returns.
pub(crate) async fn list<E: From<Error>>(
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
