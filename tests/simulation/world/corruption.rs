//! Damages the disk of a stopped host, and checks that its log detects the corruption.
//!
//! Recovery must restore the exact log or reject the file, also if a bit flips in the last frame.
//! It may only drop entries that a snapshot covers.

use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fastrand::Rng;
use raftkv_cluster::LogPosition;
use raftkv_wal::disk::Disk;
use raftkv_wal::snapshot::Snapshots;
use raftkv_wal::testing::MemoryDisk;
use raftkv_wal::{Options, Recovered, Wal, frame_ranges};

pub const IDENTITY: &str = "/data/identity";
/// Offset of the first frame in a segment.
pub const FIRST_FRAME: usize = 4096;
const SECTOR_BYTES: usize = 512;

/// A change that the disk has made to a file.
pub struct Damage {
    pub file: PathBuf,
    kind: Kind,
}

#[derive(Clone, Copy)]
enum Kind {
    FlippedBit(usize),
    /// The sector at this offset reads as zeros. A lost write in a new segment looks the same.
    ZeroedSector(usize),
}

impl Damage {
    pub fn apply(&self, disk: &MemoryDisk) {
        let mut bytes = disk.content(&self.file).expect("the file exists");
        match self.kind {
            Kind::FlippedBit(bit) => bytes[bit / 8] ^= 1 << (bit % 8),
            Kind::ZeroedSector(offset) => bytes[offset..][..SECTOR_BYTES].fill(0),
        }
        disk.set_content(&self.file, bytes);
    }

    /// Whether the damage is in space that the log has not used yet.
    fn is_in_free_space(&self, disk: &MemoryDisk) -> bool {
        let Kind::FlippedBit(bit) = self.kind else { return false };
        // A spare has no frames, or only those of its earlier use.
        let bytes = disk.content(&self.file).filter(|_| is_segment(&self.file)).unwrap_or_default();
        self.file.starts_with("/data/wal") && frame_ranges(&bytes).last().is_none_or(|last| last.end <= bit / 8)
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            Kind::FlippedBit(bit) => write!(f, "a flip of bit {bit} of {}", self.file.display()),
            Kind::ZeroedSector(offset) => write!(f, "zeros in the sector at byte {offset} of {}", self.file.display()),
        }
    }
}

/// Damages one file, or returns `None` if it has left the disk as it was. Returns an error if the
/// log recovers a wrong state.
pub fn damage(disk: &MemoryDisk, segment_bytes: u64, rng: &mut Rng) -> Result<Option<Damage>, String> {
    let options = Options { dir: "/data/wal".into(), segment_bytes };
    let recover = |disk: MemoryDisk| Wal::open(Arc::new(disk), &options, 1, Arc::default());
    let Ok((_, before)) = recover(disk.fork()) else { return Ok(None) };
    let chosen = match rng.u32(0..6) {
        0 | 1 => bit_in_last_frame(disk, rng),
        2 => sector_before_last_frame(disk, rng),
        3 => bit_in_oldest_segment(disk, rng),
        _ => any_bit(disk, rng),
    };
    let Some(damage) = chosen else { return Ok(None) };

    let corrupt = disk.fork();
    damage.apply(&corrupt);
    if let Ok((_, after)) = recover(corrupt.clone()) {
        if after.compacted != before.compacted && !after.compacted.is_some_and(|base| has_snapshot(&corrupt, base)) {
            return Err(format!(
                "after {damage}, the log drops entries up to {:?} without a snapshot",
                after.compacted
            ));
        }
        if !same(&before, &after) {
            return Err(format!("after {damage}, the log recovers {after:?} instead of {before:?}"));
        }
        // Such damage counts once the log ends in that sector. By then, the scenario may have taken
        // other disks away, and a majority would be damaged.
        if damage.is_in_free_space(disk) {
            return Ok(None);
        }
    }
    damage.apply(disk);
    Ok(Some(damage))
}

pub fn bit_in_last_frame(disk: &MemoryDisk, rng: &mut Rng) -> Option<Damage> {
    let file = last_segment(disk)?;
    let frame = frame_ranges(&disk.content(&file)?).pop()?;
    Some(Damage { file, kind: bit_in(frame, rng)? })
}

pub fn bit_in_any_frame(disk: &MemoryDisk, rng: &mut Rng) -> Option<Damage> {
    let file = last_segment(disk)?;
    let frame = rng.choice(frame_ranges(&disk.content(&file)?))?;
    Some(Damage { file, kind: bit_in(frame, rng)? })
}

/// A snapshot often covers this segment.
fn bit_in_oldest_segment(disk: &MemoryDisk, rng: &mut Rng) -> Option<Damage> {
    let file = needed_files(disk).into_iter().filter(|file| is_segment(file)).min()?;
    let frame = rng.choice(frame_ranges(&disk.content(&file)?))?;
    Some(Damage { file, kind: bit_in(frame, rng)? })
}

/// Chooses a bit at these offsets of a segment, but not in the checksum of a sector. A start ignores
/// that checksum if the frames are valid.
fn bit_in(offsets: Range<usize>, rng: &mut Rng) -> Option<Kind> {
    let byte = rng.choice(Vec::from_iter(offsets.filter(|byte| byte % SECTOR_BYTES < SECTOR_BYTES - 4)))?;
    Some(Kind::FlippedBit(8 * byte + rng.usize(0..8)))
}

/// Zeros in the last frame would look like a torn write.
fn sector_before_last_frame(disk: &MemoryDisk, rng: &mut Rng) -> Option<Damage> {
    let file = last_segment(disk)?;
    let frame = frame_ranges(&disk.content(&file)?).pop()?;
    let sector = rng.choice(FIRST_FRAME / SECTOR_BYTES..frame.start / SECTOR_BYTES)?;
    Some(Damage { file, kind: Kind::ZeroedSector(sector * SECTOR_BYTES) })
}

/// Chooses a bit in any file. Half of the choices are near the start of the file, because most of a
/// segment is empty.
fn any_bit(disk: &MemoryDisk, rng: &mut Rng) -> Option<Damage> {
    let mut files = Vec::new();
    for dir in ["/data", "/data/wal", "/data/snap"] {
        let names = disk.list(Path::new(dir)).ok()?;
        files.extend(names.into_iter().map(|name| Path::new(dir).join(name)));
    }
    // No start reads the copy of the identity.
    files.retain(|file| !file.ends_with("wal/identity"));
    files.retain(|file| disk.content(file).is_some_and(|content| !content.is_empty()));
    let file = rng.choice(files)?;
    let bits = disk.content(&file)?.len() * 8;
    let reach = if rng.bool() { bits } else { bits.min(8 * 8192) };
    Some(Damage { file, kind: Kind::FlippedBit(rng.usize(0..reach)) })
}

/// Flips a bit that the next start depends on. The host may be running.
pub fn flip_needed_bit(disk: &MemoryDisk, rng: &mut Rng) -> Damage {
    loop {
        let file = rng.choice(needed_files(disk)).expect("there is an identity");
        let bytes = disk.content(&file).expect("the file exists");
        let kind = if is_segment(&file) {
            // The next append would repair the last sector from memory.
            let frames = frame_ranges(&bytes);
            let last_sector = frames.last().map_or(0, |last| (last.end - 1) / SECTOR_BYTES * SECTOR_BYTES);
            rng.choice(frames).and_then(|frame| bit_in(frame.start..frame.end.min(last_sector), rng))
        } else {
            Some(Kind::FlippedBit(rng.usize(0..8 * bytes.len())))
        };
        if let Some(kind) = kind {
            let damage = Damage { file, kind };
            damage.apply(disk);
            return damage;
        }
    }
}

/// Returns the identity file, the newest snapshot and the log segments.
pub fn needed_files(disk: &MemoryDisk) -> Vec<PathBuf> {
    let list = |dir: &'static str, suffix: &'static str| {
        let names = disk.list(Path::new(dir)).expect("the disk works").into_iter();
        names.filter(move |name| name.ends_with(suffix)).map(move |name| Path::new(dir).join(name))
    };
    list("/data/wal", ".wal").chain(list("/data/snap", ".snap").max()).chain([IDENTITY.into()]).collect()
}

/// Panics if an erasure has left the entry at `index` in the log, or one of the snapshots before it.
pub fn assert_erased(before: &MemoryDisk, disk: &MemoryDisk, index: u64) {
    disk.heal();
    let snapshots = Snapshots::open_read_only(Arc::new(disk.clone()), "/data".as_ref());
    for snapshot in snapshots.list().expect("the disk works") {
        let is_old = snapshot.index < index && before.content(&snapshots.path(snapshot)).is_some();
        assert!(!is_old, "snapshot {snapshot:?} outlives an erasure at entry {index}");
    }
    let (log, corruption) = Recovered::read(Arc::new(disk.clone()), "/data/wal".as_ref()).expect("the disk works");
    assert!(corruption.is_some() || log.entries.term(index).is_none(), "entry {index} outlives an erasure");
}

fn is_segment(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "wal")
}

fn last_segment(disk: &MemoryDisk) -> Option<PathBuf> {
    let names = disk.list(Path::new("/data/wal")).ok()?;
    names.into_iter().map(|name| Path::new("/data/wal").join(name)).filter(|file| is_segment(file)).max()
}

fn has_snapshot(disk: &MemoryDisk, position: LogPosition) -> bool {
    Snapshots::open_read_only(Arc::new(disk.clone()), "/data".as_ref()).verify(position).is_ok()
}

/// Whether both logs are the same, except for the entries that a snapshot has replaced in `after`.
fn same(before: &Recovered, after: &Recovered) -> bool {
    let base = after.compacted.map_or(0, |base| base.index);
    let entries = |log: &Recovered| -> Vec<_> {
        let all = log.entries.read().map(|entry| entry.expect("the entry was read before"));
        all.filter(|entry| entry.index > base).collect()
    };
    let is_base_in_log = after.compacted == before.compacted
        || after.compacted.is_some_and(|base| before.entries.term(base.index) == Some(base.term));
    let mut hard_state = before.hard_state.clone();
    hard_state.commit = hard_state.commit.max(base);
    is_base_in_log
        && (&hard_state, entries(before), &before.directory_ids, &before.initial_members)
            == (&after.hard_state, entries(after), &after.directory_ids, &after.initial_members)
}
