//! Recovery distinguishes a torn last frame from a last frame with a flipped bit.
//!
//! The frame shares its first sector with an earlier one. It holds a value of zeros or of other
//! bytes, and its segment is new or recycled.

use super::*;
use crate::frame_ranges;
use crate::sector::SECTOR_BYTES;

const SEGMENT_BYTES: u64 = HEADER_BYTES + 8 * SECTOR_BYTES as u64;

/// A log that is about to get its last frame.
struct Case {
    name: String,
    disk: MemoryDisk,
    /// The content of the log before that frame.
    model: Model,
    last: Append,
}

fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for is_recycled in [false, true] {
        for byte in [0, 7] {
            let (disk, model) = log_with_small_frames(is_recycled);
            let last = large_append(&model, byte);
            cases.push(Case { name: format!("recycled: {is_recycled}, value of {byte}"), disk, model, last });
        }
    }
    cases
}

fn reopen(disk: &MemoryDisk) -> Result<(Wal, Recovered), Error> {
    open_with(disk, SEGMENT_BYTES)
}

/// Returns an append that spans four or five sectors.
fn large_append(model: &Model, byte: u8) -> Append {
    let index = model.entries.keys().last().unwrap() + 1;
    Append { entries: vec![entry(1, index, vec![byte; 1600])], ..Append::default() }
}

/// Returns a log whose last segment has only a few small frames.
fn log_with_small_frames(is_recycled: bool) -> (MemoryDisk, Model) {
    let disk = MemoryDisk::new();
    let options = Options { segment_bytes: SEGMENT_BYTES, ..options() };
    let (mut wal, _) = Wal::create(Arc::new(disk.clone()), &options, &initial_members(), 1, Arc::default()).unwrap();
    let last_segment = if is_recycled { 3 } else { 1 };
    let mut model = Model::default();
    for index in 2.. {
        wal.append(&[append(1, index..index + 1)]).unwrap();
        model = model.with(&append(1, index..index + 1));
        if wal.active.header.id == last_segment {
            break;
        }
        if wal.closed.len() == 1 {
            wal.compact(position(index - 1, 1)).unwrap();
            model = model.above(index - 1);
        }
    }
    if is_recycled {
        // The first write to a block pads the block with zeros. A power cut can undo the padding,
        // so put old frames back into the unused sectors.
        let path = segment_path(last_segment);
        let mut bytes = disk.content(&path).unwrap();
        let unused = HEADER_BYTES as usize + 2 * SECTOR_BYTES..;
        bytes[unused.clone()].copy_from_slice(&disk.content(&segment_path(2)).unwrap()[unused]);
        disk.set_content(&path, bytes);
    }
    (disk, model)
}

/// Returns the disks that a power cut during this append can leave: one for each subset of the
/// sectors that it changes. The last disk has all of them.
fn tears(disk: &MemoryDisk, append: &Append) -> Vec<MemoryDisk> {
    let path = segment_path(*segment::ids(disk, &options().dir).unwrap().last().unwrap());
    let stale = disk.content(&path).unwrap();
    let disk = disk.fork();
    let (mut wal, _) = reopen(&disk).unwrap();
    // Opening the log has written a frame, and zeros after it. Keep the frame, but not the zeros.
    let used = wal.active.tail_offset().next_multiple_of(SECTOR_BYTES as u64) as usize;
    let old = [&disk.content(&path).unwrap()[..used], &stale[used..]].concat();
    wal.append(std::slice::from_ref(append)).unwrap();
    let new = disk.content(&path).unwrap();

    let frame = frame_ranges(&new).pop().unwrap();
    assert!(frame.len() > 1600 && !frame.start.is_multiple_of(SECTOR_BYTES), "the frame is at {frame:?}");
    let sectors = frame.start / SECTOR_BYTES..frame.end.div_ceil(SECTOR_BYTES);
    let tear = |subset: u32| {
        let mut bytes = old.clone();
        for (nth, sector) in sectors.clone().enumerate() {
            let range = sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES;
            if subset >> nth & 1 == 1 {
                bytes[range.clone()].copy_from_slice(&new[range]);
            }
        }
        let torn = disk.fork();
        torn.set_content(&path, bytes);
        torn
    };
    (0..1 << sectors.len()).map(tear).collect()
}

/// Recovers a log and returns its content, which must equal the content either before or after the
/// torn append.
fn must_recover(disk: &MemoryDisk, before: &Model, torn: &Append, case: &str) -> Model {
    let (_, recovered) = reopen(&disk.fork()).unwrap_or_else(|error| panic!("{case}: {error}"));
    let found = Model::from(&recovered);
    assert!(found == *before || found == before.with(torn), "{case}: {found:?}");
    found
}

#[test]
fn torn_frame_is_discarded_also_over_an_earlier_one() {
    for Case { name, disk, model, last } in cases() {
        let mut discarded = 0;
        for (first, disk) in tears(&disk, &last).iter().enumerate() {
            let case = format!("{name}, sectors {first:b}");
            if must_recover(disk, &model, &last, &case) != model {
                continue;
            }
            discarded += 1;
            let again = large_append(&model, 9);
            let disks = tears(disk, &again);
            for (second, disk) in disks.iter().enumerate() {
                let found = must_recover(disk, &model, &again, &format!("{case}, and then {second:b}"));
                assert_eq!(found == model, second + 1 < disks.len(), "{case}, and then {second:b}");
            }
        }
        assert!(discarded >= 8, "{name}: {discarded} torn frames");
    }
}

#[test]
fn flipped_bit_in_the_last_frame_is_corruption() {
    for Case { name, disk, model, last } in cases() {
        let disk = tears(&disk, &last).pop().unwrap();
        let path = segment_path(*segment::ids(&disk, &options().dir).unwrap().last().unwrap());
        let frame = frame_ranges(&disk.content(&path).unwrap()).pop().unwrap();
        for byte in frame.clone() {
            let disk = disk.fork();
            disk.flip(&path, (8 * byte + byte % 8) as u64);
            match reopen(&disk) {
                Err(Error::Corrupt { file, offset, .. }) => assert_eq!((&file, offset), (&path, frame.start as u64)),
                Err(error) => panic!("{name}, byte {byte}: {error}"),
                Ok((_, recovered)) => {
                    assert!(byte % SECTOR_BYTES >= SECTOR_BYTES - 4, "{name}: byte {byte} is no sector's checksum");
                    assert_eq!(Model::from(&recovered), model.with(&last), "{name}, byte {byte}");
                }
            }
        }
    }
}

/// No write has ever reached the flipped sector, so it cannot hold an acknowledged frame.
#[test]
fn flipped_bit_beyond_the_next_header_is_harmless() {
    for Case { disk, model, .. } in cases() {
        let path = segment_path(*segment::ids(&disk, &options().dir).unwrap().last().unwrap());
        disk.flip(&path, 8 * (HEADER_BYTES + 3 * SECTOR_BYTES as u64));
        assert_eq!(Model::from(&reopen(&disk).unwrap().1), model);
    }
}
