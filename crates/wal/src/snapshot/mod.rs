//! Stores snapshots of the state machine.
//!
//! A snapshot is the file `<data-dir>/snap/<term>-<index>.snap`, with both numbers as 16
//! hexadecimal digits. A file gets its name only after it is durable, so a crash leaves no partial
//! snapshot. The next start removes unfinished files. The log decides which snapshot is valid, see
//! [`Snapshots::newest`].
//!
//! All functions block on the disk. After startup, the node and the transport call them on blocking
//! threads.

mod format;
mod meta;
mod synced_appender;
mod term_hashes;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use raftkv_cluster::{BOOTSTRAP, LogPosition, parse_hex};

use self::format::SnapshotWriter;
pub use self::format::{MAGIC, SnapshotReader, Trailer};
pub use self::meta::Meta;
use self::synced_appender::{Destination, Outgoing, SyncedAppender};
pub use self::term_hashes::TermHashes;
use crate::disk::Disk;
use crate::error::Error;
use crate::identity::SNAPSHOT_DIR;

const SUFFIX: &str = ".snap";
/// The suffix of a file that is being written or received.
const UNFINISHED: &str = ".new";
/// The whole suffix of a file that is being received.
const INCOMING: &str = ".incoming.new";

/// The snapshot directory. Clones share it.
#[derive(Clone)]
pub struct Snapshots {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The number of the next unfinished file.
    next_number: Arc<AtomicU64>,
    /// Whether a snapshot has failed on a full disk since [`Snapshots::take_lack_of_space`] was
    /// last called.
    lacks_space: Arc<AtomicBool>,
    check_data: CheckData,
}

/// A function that checks whether the state machine can restore a snapshot. Its arguments are the
/// snapshot's index and its data.
pub type CheckData = fn(u64, &mut dyn io::Read) -> Result<(), String>;

impl Snapshots {
    /// Opens the directory, and creates it if it is missing. This removes unfinished files of an
    /// earlier run.
    pub fn open(disk: Arc<dyn Disk>, data_dir: &Path) -> Result<Self, Error> {
        let dir = data_dir.join(SNAPSHOT_DIR);
        disk.create_dir(&dir)?;
        disk.sync_dir(data_dir)?;
        for name in disk.list(&dir)?.iter().filter(|name| name.ends_with(UNFINISHED)) {
            disk.remove(&dir.join(name))?;
            tracing::info!(name, "deleted an unfinished snapshot");
        }
        // If the earlier process was killed, the name of a snapshot may not be durable yet. It must
        // be durable before the log relies on the snapshot.
        disk.sync_dir(&dir)?;
        Ok(Snapshots::open_read_only(disk, data_dir))
    }

    /// Sets the check that a received snapshot must pass, besides its checksums.
    pub fn checked_by(self, check_data: CheckData) -> Self {
        Snapshots { check_data, ..self }
    }

    /// Writes a snapshot and returns its size in bytes. It is durable and verified when this
    /// returns.
    ///
    /// An error leaves no snapshot behind, except that a failed directory sync may leave a complete
    /// one.
    pub fn write(
        &self,
        meta: &Meta,
        write_data: impl FnOnce(&mut dyn io::Write) -> io::Result<()>,
    ) -> Result<u64, Error> {
        meta.check().map_err(|why| Error::SnapshotData(io::Error::other(why)))?;
        let mut unfinished = Unfinished::create(self, UNFINISHED)?;
        let salt = self.disk.random().map_err(Error::Random)?;
        let mut writer = SnapshotWriter::begin(&mut unfinished.file, meta, salt)?;
        let result = write_data(&mut writer);
        writer.end(result).inspect_err(|error| self.note_failure(error))?;
        let size_bytes = unfinished.file.size_bytes();
        // The new snapshot may replace the previous one at once, so verify it first. Dropping the
        // file from the page cache makes the verification read from the disk.
        unfinished.file.sync()?;
        let mut written = self.disk.open(&unfinished.path)?;
        written.drop_from_page_cache(size_bytes);
        SnapshotReader::open(written, &unfinished.path)?.1.verify()?;
        unfinished.publish(meta)?;
        Ok(size_bytes)
    }

    fn note_failure(&self, error: &Error) {
        self.lacks_space.fetch_or(error.is_disk_full(), Ordering::Relaxed);
    }

    /// Returns whether writing or receiving a snapshot has failed on a full disk since the last
    /// call.
    pub fn take_lack_of_space(&self) -> bool {
        self.lacks_space.swap(false, Ordering::Relaxed)
    }

    /// Writes a snapshot to a stream, without using the disk.
    pub fn send(
        &self,
        meta: &Meta,
        stream: &mut dyn io::Write,
        write_data: impl FnOnce(&mut dyn io::Write) -> io::Result<()>,
    ) -> Result<(), Error> {
        let salt = self.disk.random().map_err(Error::Random)?;
        send(meta, salt, stream, write_data)
    }

    /// Opens the directory without modifying it, because a running member may be using it.
    pub fn open_read_only(disk: Arc<dyn Disk>, data_dir: &Path) -> Self {
        let dir = data_dir.join(SNAPSHOT_DIR);
        Snapshots { disk, dir, next_number: Arc::default(), lacks_space: Arc::default(), check_data: |_, _| Ok(()) }
    }

    /// Starts to receive a snapshot from another member.
    pub fn receive(&self) -> Result<Incoming, Error> {
        Ok(Incoming { unfinished: Unfinished::create(self, INCOMING)?, failed: false })
    }

    /// Returns whether the directory contains a partly received snapshot.
    pub fn has_incoming(&self) -> Result<bool, Error> {
        Ok(self.disk.list(&self.dir)?.iter().any(|name| name.ends_with(INCOMING)))
    }

    /// Opens a snapshot for restoring. Truncation is detected only when the reader reaches the end.
    pub fn read(&self, position: LogPosition) -> Result<(Meta, SnapshotReader), Error> {
        let path = self.path(position);
        let (meta, reader) = SnapshotReader::open(self.disk.open(&path)?, &path)?;
        if meta.position() != position {
            let why =
                format!("the file was renamed: it contains the snapshot of entry {}, term {}", meta.index, meta.term);
            return Err(Error::Corrupt { file: path, offset: 0, why });
        }
        Ok((meta, reader))
    }

    /// Verifies all checksums of a snapshot, and returns its metadata.
    pub fn verify(&self, position: LogPosition) -> Result<Meta, Error> {
        let (meta, reader) = self.read(position)?;
        reader.verify()?;
        Ok(meta)
    }

    /// Returns the newest valid snapshot that belongs to the log, after verifying all of it.
    ///
    /// The log begins after `base` and ends at `last`. `term_at` returns the terms of its entries.
    /// A snapshot belongs to the log if its index and term match `base` or an entry. Other
    /// snapshots are skipped, such as one that was received but not installed.
    ///
    /// The exception is a snapshot after `base` that the member has taken itself. If the log does
    /// not match such a snapshot, the log has lost entries, and this returns an error.
    ///
    /// A corrupt snapshot is skipped with a warning if an older snapshot or the initial state can
    /// replace it. Otherwise this returns an error, because the log alone does not contain the
    /// whole state.
    ///
    /// `None` means that no snapshot is usable or needed, because the log was never compacted.
    pub fn newest(
        &self,
        base: LogPosition,
        last: u64,
        term_at: impl Fn(u64) -> Option<u64>,
    ) -> Result<Option<Meta>, Error> {
        let mut first_corruption = None;
        for position in self.list()?.into_iter().rev() {
            let LogPosition { index, term } = position;
            let logged_term = if index == base.index { Some(base.term) } else { term_at(index) };
            let is_in_log = (base.index..=last).contains(&index) && logged_term == Some(term);
            if !is_in_log {
                if index > base.index && self.is_local(position)? {
                    return Err(Error::LogBehindSnapshot { snapshot: self.path(position), index });
                }
                tracing::info!(index, term, "skipped a snapshot that does not match the WAL");
                continue;
            }
            match self.verify(position) {
                Ok(meta) => return Ok(Some(meta)),
                Err(error @ Error::Corrupt { .. }) => {
                    tracing::warn!(%error, "a snapshot is corrupt; looking for an older one");
                    first_corruption.get_or_insert(error);
                }
                Err(error) => return Err(error),
            }
        }

        // A log that was never compacted needs no snapshot.
        if base == BOOTSTRAP {
            return Ok(None);
        }
        match first_corruption {
            Some(error) => Err(error),
            None => Err(Error::SnapshotMissing { dir: self.dir.clone(), index: base.index }),
        }
    }

    /// Returns whether the metadata of a snapshot is intact, and has [`Meta::is_local`] set.
    fn is_local(&self, position: LogPosition) -> Result<bool, Error> {
        match self.read(position) {
            Err(Error::Corrupt { .. }) => Ok(false),
            read => Ok(read?.0.is_local),
        }
    }

    /// Returns the position of every snapshot, lowest index first.
    pub fn list(&self) -> Result<Vec<LogPosition>, Error> {
        let names = self.disk.list(&self.dir)?;
        let parse = |name: &String| {
            let (term, index) = name.strip_suffix(SUFFIX)?.split_once('-')?;
            Some(LogPosition { index: parse_hex(index)?, term: parse_hex(term)? })
        };
        let mut found: Vec<LogPosition> = names.iter().filter_map(parse).collect();
        found.sort_unstable_by_key(|snapshot| (snapshot.index, snapshot.term));
        Ok(found)
    }

    /// Removes the oldest snapshots until `keep` are left. Only snapshots up to `needed_from` are
    /// counted and removed.
    ///
    /// `needed_from` is the index of the newest snapshot that belongs to the log. That snapshot
    /// always stays. A newer file may have been received but not installed. It stays too, but does
    /// not count toward `keep`, because a restart cannot use it.
    pub fn purge(&self, keep: usize, needed_from: u64) -> Result<(), Error> {
        let mut found = self.list()?;
        found.retain(|snapshot| snapshot.index <= needed_from);
        let surplus = found.len().saturating_sub(keep.max(1));
        if surplus == 0 {
            return Ok(());
        }
        for position in &found[..surplus] {
            match self.disk.remove(&self.path(*position)) {
                Ok(()) => tracing::info!(index = position.index, "deleted an old snapshot"),
                // A concurrent purge has already removed the file.
                Err(error) if error.source.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(self.disk.sync_dir(&self.dir)?)
    }

    /// Removes snapshots that the log does not need. Missing files are ignored.
    pub fn remove(&self, snapshots: &[LogPosition]) -> Result<(), Error> {
        for position in snapshots {
            self.disk.remove_if_exists(&self.path(*position))?;
            tracing::info!(index = position.index, "deleted an unused snapshot");
        }
        Ok(self.disk.sync_dir(&self.dir)?)
    }

    /// Returns the path of a snapshot.
    pub fn path(&self, position: LogPosition) -> PathBuf {
        let LogPosition { index, term } = position;
        self.dir.join(format!("{term:016x}-{index:016x}{SUFFIX}"))
    }
}

/// Writes a snapshot to a stream, in the snapshot file format.
pub fn send(
    meta: &Meta,
    salt: u64,
    stream: &mut dyn io::Write,
    write_data: impl FnOnce(&mut dyn io::Write) -> io::Result<()>,
) -> Result<(), Error> {
    let mut out = Outgoing { stream, len: 0 };
    let mut writer = SnapshotWriter::begin(&mut out, meta, salt)?;
    let result = write_data(&mut writer);
    writer.end(result)
}

/// A snapshot file with a temporary name. It is removed if it is dropped before
/// [`Unfinished::publish`].
struct Unfinished {
    snapshots: Snapshots,
    path: PathBuf,
    file: SyncedAppender,
    published: bool,
}

impl Unfinished {
    fn create(snapshots: &Snapshots, suffix: &str) -> Result<Self, Error> {
        let number = snapshots.next_number.fetch_add(1, Ordering::Relaxed);
        let path = snapshots.dir.join(format!("{number}{suffix}"));
        let file = SyncedAppender::new(snapshots.disk.create(&path)?);
        Ok(Unfinished { snapshots: snapshots.clone(), path, file, published: false })
    }

    /// Durably renames the file to its final name. The caller must have synced the content.
    fn publish(mut self, meta: &Meta) -> Result<(), Error> {
        let Snapshots { disk, dir, .. } = &self.snapshots;
        disk.rename(&self.path, &self.snapshots.path(meta.position()))?;
        self.published = true;
        Ok(disk.sync_dir(dir)?)
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        if !self.published
            && let Err(error) = self.snapshots.disk.remove(&self.path)
        {
            tracing::warn!(%error, "cannot remove an unfinished snapshot; the next start removes it");
        }
    }
}

/// A snapshot that is being received from another member. Dropping it removes the file.
pub struct Incoming {
    unfinished: Unfinished,
    failed: bool,
}

impl Incoming {
    /// Writes the next bytes of the file. After an error, [`Incoming::finish`] fails too.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let result = self.unfinished.file.append(bytes).map_err(Error::from);
        self.failed |= result.is_err();
        result.inspect_err(|error| self.unfinished.snapshots.note_failure(error))
    }

    /// Verifies the file, and only then turns it into a snapshot. It is durable when this returns.
    pub fn finish(mut self) -> Result<Meta, Error> {
        if self.failed {
            let offset = self.unfinished.file.size_bytes();
            return Err(Error::IncomingCorrupt { offset, why: "it could not be written to the disk".to_owned() });
        }
        let meta = match self.verify() {
            Ok(meta) => meta,
            // The transfer is at fault, not this member's data directory.
            Err(Error::Corrupt { offset, why, .. }) => return Err(Error::IncomingCorrupt { offset, why }),
            Err(error) => return Err(error),
        };
        self.unfinished.file.sync()?;
        self.unfinished.publish(&meta)?;
        Ok(meta)
    }

    /// Checks the file's checksums, and that the state machine can restore its data.
    fn verify(&self) -> Result<Meta, Error> {
        let Unfinished { snapshots, path, .. } = &self.unfinished;
        let (meta, mut reader) = SnapshotReader::open(snapshots.disk.open(path)?, path)?;
        let restored = (snapshots.check_data)(meta.index, &mut reader);
        // A checksum mismatch also makes the restore fail. Report the checksum error first, because
        // it includes the offset.
        reader.verify()?;
        restored.map_err(|why| Error::IncomingCorrupt { offset: 0, why })?;
        Ok(meta)
    }
}
