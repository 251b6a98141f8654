//! A segment: one file of the log. It holds a header, and then sectors with frames.
//! `docs/design/formats.md` has the byte map.
//!
//! A new segment is preallocated, so that a full disk is detected early. It has a temporary name
//! until its header and first frame are durable. Then it is renamed to `<id>.wal`. Its file may
//! be the [spare](crate::spare), which is new or *recycled* from an obsolete segment.

use std::ops::Range;
use std::path::{Path, PathBuf};

use raftkv_base::rare_paths::Threshold;
use raftkv_cluster::parse_hex;

use crate::disk::{Disk, DiskFile};
use crate::error::Error;
use crate::record::{FRAME_HEADER_BYTES, read_frame, seal_frame};
use crate::sector;
use crate::sector::SectorWriter;

/// The minimum WAL segment size: 16 MiB, twice the maximum frame length.
pub const SEGMENT_BYTES_MIN: u64 = 16 << 20;
/// The header has its own block, so that no frame shares a disk sector with it.
pub const HEADER_BYTES: u64 = sector::FIRST_OFFSET;
/// The ID of the first segment of a log.
pub const FIRST_ID: u64 = 1;
/// Frames below this size zero-fill the space ahead of the tail.
///
/// A sync is slower if the file system must also mark preallocated blocks as written. Zero-filling
/// pays that cost once for many small frames. Large frames skip it, because it would write each
/// byte twice.
const SMALL_FRAME_BYTES: Threshold<u64> = Threshold { normal: 16 << 10, tiny: 200 };
/// The segment is dropped from the page cache after this many bytes of large frames. The next
/// frames then reuse the freed pages, which is much faster than allocating new ones.
const CACHED_BYTES_MAX: Threshold<u64> = Threshold { normal: 4 << 20, tiny: 4 << 10 };
/// The usual block size of a file system.
const BLOCK_BYTES: u64 = 4096;
/// The length of the first zero-fill in a run of small frames. The first zero-fill is short,
/// because large frames may follow. Each further zero-fill is twice as long, up to the maximum.
const ZERO_AHEAD_BYTES_MIN: u64 = 16 << 10;
const ZERO_AHEAD_BYTES_MAX: u64 = 1 << 20;

const MAGIC: [u8; 8] = *b"raftkvW\n";
const VERSION: u32 = 6;
/// Offset of the checksum. It covers the other bytes of the header.
const CRC_AT: usize = 12;
const CRC_END: usize = CRC_AT + 4;
/// Magic, version, checksum, ID, salt, first sequence number and size.
const FIELDS_BYTES: usize = 48;
/// Offset of the end marker, a copy of the salt that indicates that another segment follows. The
/// marker is written when the header is already durable, so it has its own sector.
const END_MARKER_AT: usize = 512;
const SUFFIX: &str = ".wal";
/// Name of a segment whose first frame is not durable yet.
const DRAFT: &str = "segment.new";
/// Zeros are written in pieces of this size. Linux caches each write as one group of pages (a
/// folio), and a sync walks all blocks of a dirty folio. So larger pieces would slow every sync.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// An open segment. Frames are appended at its tail.
pub struct Segment {
    file: Box<dyn DiskFile>,
    pub header: SegmentHeader,
    sectors: SectorWriter,
    /// The sequence number of the next frame.
    pub next_sequence: u64,
    /// The position of the last frame. It is 0 until this process has written one.
    pub last_frame: u64,
    /// Up to this offset, the file contains written zeros or old frames. Beyond it, disk space is
    /// only reserved.
    written: u64,
    /// The length of the last zero-fill.
    zero_ahead_bytes: u64,
    /// The bytes of large frames written since the segment was last dropped from the page cache.
    cached_bytes: u64,
    /// The highest entry index in the segment that is still needed, or 0 if there is none.
    pub last_index: u64,
}

impl Segment {
    /// Creates a segment under its temporary name. Nothing is durable yet. A spare segment is used
    /// if there is one.
    pub fn draft(
        disk: &dyn Disk,
        dir: &Path,
        spare: Option<Box<dyn DiskFile>>,
        size_bytes: u64,
        id: u64,
        first_sequence: u64,
    ) -> Result<Segment, Error> {
        let salt = disk.random().map_err(Error::Random)?;
        let header = SegmentHeader { id, salt, first_sequence, size_bytes };
        let (mut file, written) = match spare {
            Some(file) => {
                let mut magic = [0; MAGIC.len()];
                file.read_at(0, &mut magic)?;
                // Every block of a recycled segment was written before.
                (file, if magic == MAGIC { size_bytes } else { HEADER_BYTES })
            }
            None => {
                let mut file = disk.create(&draft_path(dir))?;
                file.allocate(size_bytes)?;
                (file, HEADER_BYTES)
            }
        };
        file.write_at(0, &header.encode())?;
        Ok(Segment {
            file,
            header,
            sectors: SectorWriter::default(),
            next_sequence: first_sequence,
            last_frame: 0,
            written,
            zero_ahead_bytes: 0,
            cached_bytes: 0,
            last_index: 0,
        })
    }

    /// Makes a new segment with its first frame durable, then gives it its final name.
    pub fn publish(&mut self, disk: &dyn Disk, dir: &Path) -> Result<(), Error> {
        self.file.sync_data()?;
        let named = path(dir, self.header.id);
        disk.rename(&draft_path(dir), &named)?;
        self.file.renamed(&named);
        disk.sync_dir(dir)?;
        Ok(())
    }

    /// Writes and syncs the end marker of a full segment, once the next segment has its final name.
    /// The marker lets recovery detect the loss of that segment.
    pub fn close(mut self) -> Result<(), Error> {
        self.file.write_at(END_MARKER_AT as u64, &self.header.salt.to_le_bytes())?;
        Ok(self.file.sync_data()?)
    }

    /// Reopens the last segment for appending, at the position that recovery found.
    pub fn resume(
        file: Box<dyn DiskFile>,
        header: SegmentHeader,
        tail: u64,
        next_sequence: u64,
        last_index: u64,
    ) -> Result<Segment, Error> {
        let sectors = SectorWriter::resume(file.as_ref(), tail)?;
        // It is unknown which blocks after the tail were written before, so they are zero-filled
        // again.
        let written = sector::covering(0..tail).end;
        Ok(Segment {
            file,
            header,
            sectors,
            next_sequence,
            last_frame: 0,
            written,
            zero_ahead_bytes: 0,
            cached_bytes: 0,
            last_index,
        })
    }

    /// Returns the offset in the file at which the next frame begins.
    pub fn tail_offset(&self) -> u64 {
        sector::offset(self.sectors.position())
    }

    /// Returns the space left for frames.
    pub fn available_bytes(&self) -> u64 {
        sector::capacity(self.header.size_bytes) - self.sectors.position()
    }

    /// Seals a frame and writes it at the tail. It is durable only after [`Segment::sync`].
    pub fn write(&mut self, frame: &mut Vec<u8>) -> Result<(), Error> {
        seal_frame(frame, self.header.salt, self.next_sequence);
        let len = frame.len();
        let tail = self.sectors.position();
        let end = sector::covering(tail..tail + len as u64).end;
        let size_bytes = self.header.size_bytes;
        assert!(end <= size_bytes, "a frame ends at {end} in a segment of {size_bytes} bytes");

        let is_small = (len as u64) < SMALL_FRAME_BYTES.get();
        let enters_new_block = end > self.tail_offset().next_multiple_of(BLOCK_BYTES);
        let block_end = end.next_multiple_of(BLOCK_BYTES);
        let mut padding_bytes = 0;
        if end > self.written {
            // The frame reaches space that was never written. Only a small frame zero-fills the
            // space after it.
            let longer = (2 * self.zero_ahead_bytes).clamp(ZERO_AHEAD_BYTES_MIN, ZERO_AHEAD_BYTES_MAX);
            self.zero_ahead_bytes = if is_small { longer } else { 0 };
            self.written = (end + self.zero_ahead_bytes).min(size_bytes);
            write_zeros(self.file.as_mut(), end, self.written)?;
        } else if enters_new_block && block_end <= size_bytes {
            // Pad the write to the end of its last block. For a partial write, the kernel would
            // first read that block from the disk.
            padding_bytes = block_end - end;
        }
        self.sectors.append(self.file.as_mut(), frame, padding_bytes as usize)?;

        if !is_small {
            self.cached_bytes += len as u64;
        }
        self.next_sequence += 1;
        self.last_frame = tail;
        Ok(())
    }

    /// Rewrites existing bytes. `Wal::open` explains why.
    pub fn rewrite(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        Ok(self.file.write_at(offset, bytes)?)
    }

    /// Makes all written frames durable.
    pub fn sync(&mut self) -> Result<(), Error> {
        self.file.sync_data()?;
        if self.cached_bytes >= CACHED_BYTES_MAX.get() {
            self.cached_bytes = 0;
            self.file.drop_from_page_cache(self.tail_offset());
        }
        Ok(())
    }
}

/// A full segment, which accepts no more frames.
#[derive(Debug)]
pub struct ClosedSegment {
    pub id: u64,
    /// The highest entry index in the segment that is still needed, or 0 if there is none.
    pub last_index: u64,
    pub size_bytes: u64,
}

/// The header of a segment, in its first block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentHeader {
    pub id: u64,
    /// A random seed for the checksums of frame headers. A recycled file gets a new one, which
    /// invalidates its old frames.
    pub salt: u64,
    /// The sequence number of the first frame.
    pub first_sequence: u64,
    /// The size of the whole file. A shorter file was truncated.
    pub size_bytes: u64,
}

/// Why a block is not a valid header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BadHeader {
    Corrupt,
    OtherFormat { version: u32 },
}

impl SegmentHeader {
    pub fn encode(&self) -> Vec<u8> {
        let SegmentHeader { id, salt, first_sequence, size_bytes } = *self;
        let mut block = Vec::with_capacity(HEADER_BYTES as usize);
        block.extend_from_slice(&MAGIC);
        block.extend_from_slice(&VERSION.to_le_bytes());
        block.extend_from_slice(&[0; CRC_END - CRC_AT]);
        for field in [id, salt, first_sequence, size_bytes] {
            block.extend_from_slice(&field.to_le_bytes());
        }
        let crc = crc(&block);
        block[CRC_AT..CRC_END].copy_from_slice(&crc);
        block.resize(HEADER_BYTES as usize, 0);
        block
    }

    pub fn decode(block: &[u8]) -> Result<SegmentHeader, BadHeader> {
        let fields = block.get(..FIELDS_BYTES).ok_or(BadHeader::Corrupt)?;
        let number = |at: usize| u64::from_le_bytes(fields[at..at + 8].try_into().expect("eight bytes"));
        if fields[..8] != MAGIC || fields[CRC_AT..CRC_END] != crc(fields) {
            return Err(BadHeader::Corrupt);
        }
        let version = u32::from_le_bytes(fields[MAGIC.len()..CRC_AT].try_into().expect("four bytes"));
        if version != VERSION {
            return Err(BadHeader::OtherFormat { version });
        }
        Ok(SegmentHeader { id: number(16), salt: number(24), first_sequence: number(32), size_bytes: number(40) })
    }

    /// Returns whether the header block has an end marker, which means that another segment
    /// follows. Anything other than the marker or zeros is corruption.
    pub fn is_full(&self, block: &[u8]) -> Result<bool, BadHeader> {
        match block.get(END_MARKER_AT..END_MARKER_AT + 8) {
            Some([0, 0, 0, 0, 0, 0, 0, 0]) => Ok(false),
            Some(marker) if *marker == self.salt.to_le_bytes() => Ok(true),
            _ => Err(BadHeader::Corrupt),
        }
    }
}

/// Returns the checksum of the header's fields.
fn crc(fields: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(&fields[..CRC_AT]), &fields[CRC_END..FIELDS_BYTES]).to_le_bytes()
}

/// Returns the path of a segment.
pub fn path(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("{id:016x}{SUFFIX}"))
}

/// Returns the path of a segment whose first frame is not durable yet.
pub fn draft_path(dir: &Path) -> PathBuf {
    dir.join(DRAFT)
}

/// Returns the IDs of the segments in a directory, lowest first.
pub fn ids(disk: &dyn Disk, dir: &Path) -> Result<Vec<u64>, Error> {
    let names = disk.list(dir)?;
    let mut ids: Vec<u64> = names.iter().filter_map(|name| parse_hex(name.strip_suffix(SUFFIX)?)).collect();
    ids.sort_unstable();
    Ok(ids)
}

/// Returns the offsets of the header and the payload of each valid frame in a segment file. Tests
/// use them to choose where to inject a fault.
pub fn frame_ranges(file: &[u8]) -> Vec<Range<usize>> {
    let Ok(header) = SegmentHeader::decode(file) else { return Vec::new() };
    let sectors = file.get(HEADER_BYTES as usize..).unwrap_or_default().chunks_exact(sector::SECTOR_BYTES);
    let stream = Vec::from_iter(sectors.map(|sector| &sector[..sector::DATA_BYTES])).concat();
    let offset = |position: usize| sector::offset(position as u64) as usize;

    let mut ranges = Vec::new();
    let mut start = 0;
    while let Some(frame) = stream.get(start..).and_then(|rest| read_frame(rest, header.salt)) {
        let last = start + FRAME_HEADER_BYTES + frame.payload.len() - 1;
        ranges.push(offset(start)..offset(last) + 1);
        start += frame.size_bytes();
    }
    ranges
}

/// Writes zeros from offset `from` up to offset `to`.
fn write_zeros(file: &mut dyn DiskFile, from: u64, to: u64) -> Result<(), Error> {
    for at in (from..to).step_by(ZEROS.len()) {
        let len = (to - at).min(ZEROS.len() as u64);
        file.write_at(at, &ZEROS[..len as usize])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{self, Receiver, Sender};

    use super::*;
    use crate::disk::DiskError;
    use crate::testing::MemoryDisk;

    const HEADER: SegmentHeader = SegmentHeader { id: 2, salt: 0x5a17, first_sequence: 9, size_bytes: 0x2000 };

    #[test]
    fn header_encoding_matches_golden_bytes() {
        let block = HEADER.encode();
        let hex: Vec<String> =
            block[..56].chunks(8).map(|line| line.iter().map(|byte| format!("{byte:02x}")).collect()).collect();
        assert_eq!(hex, GOLDEN, "the format changed: describe it in docs/design/formats.md");
        assert_eq!(block.len() as u64, HEADER_BYTES);
        assert_eq!(SegmentHeader::decode(&block), Ok(HEADER));
    }

    const GOLDEN: [&str; 7] = [
        "726166746b76570a",
        "0600000035116ff6",
        "0200000000000000",
        "175a000000000000",
        "0900000000000000",
        "0020000000000000",
        "0000000000000000",
    ];

    #[test]
    fn header_with_any_flipped_bit_is_corrupt() {
        let block = HEADER.encode();
        for bit in 0..FIELDS_BYTES * 8 {
            let mut block = block.clone();
            block[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SegmentHeader::decode(&block), Err(BadHeader::Corrupt), "bit {bit}");
        }
        assert_eq!(SegmentHeader::decode(&block[..10]), Err(BadHeader::Corrupt));
    }

    #[test]
    fn end_marker_with_any_flipped_bit_is_corrupt() {
        let mut block = HEADER.encode();
        assert_eq!(HEADER.is_full(&block), Ok(false));
        block[END_MARKER_AT..END_MARKER_AT + 8].copy_from_slice(&HEADER.salt.to_le_bytes());
        assert_eq!(HEADER.is_full(&block), Ok(true));
        for bit in END_MARKER_AT * 8..(END_MARKER_AT + 8) * 8 {
            let mut block = block.clone();
            block[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(HEADER.is_full(&block), Err(BadHeader::Corrupt), "bit {bit}");
        }
    }

    #[test]
    fn header_of_another_format_is_not_corrupt() {
        let mut block = HEADER.encode();
        block[8] = 9;
        let crc = crc(&block);
        block[CRC_AT..CRC_END].copy_from_slice(&crc);
        assert_eq!(SegmentHeader::decode(&block), Err(BadHeader::OtherFormat { version: 9 }));
    }

    #[test]
    fn ids_ignore_other_file_names() {
        let disk = MemoryDisk::new();
        for name in ["00000000000000ff.wal", "0000000000000002.wal", "spare", "2.wal", "segment.new", "x.wal"] {
            disk.set_content(&Path::new("/wal").join(name), Vec::new());
        }
        assert_eq!(ids(&disk, Path::new("/wal")).unwrap(), [2, 255]);
        assert_eq!(path(Path::new("/wal"), 255), Path::new("/wal/00000000000000ff.wal"));
    }

    #[derive(Debug, PartialEq)]
    enum Call {
        Write(u64, u64),
        DropCache(u64),
    }

    /// A file that reports the start and end of each write, and each drop from the page cache.
    struct TracedFile(Sender<Call>);

    impl DiskFile for TracedFile {
        fn size(&self) -> Result<u64, DiskError> {
            unreachable!("the header has the size")
        }

        fn read_at(&self, _: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
            assert_eq!(buffer.len(), 0, "an append reads nothing");
            Ok(())
        }

        fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
            self.0.send(Call::Write(offset, offset + bytes.len() as u64)).unwrap();
            Ok(())
        }

        fn allocate(&mut self, _: u64) -> Result<(), DiskError> {
            Ok(())
        }

        fn sync_data(&mut self) -> Result<(), DiskError> {
            Ok(())
        }

        fn drop_from_page_cache(&mut self, len: u64) {
            self.0.send(Call::DropCache(len)).unwrap();
        }

        fn renamed(&mut self, _: &Path) {}
    }

    fn traced_segment() -> (Segment, Receiver<Call>) {
        let (sender, calls) = mpsc::channel();
        let header = SegmentHeader { size_bytes: SEGMENT_BYTES_MIN, ..HEADER };
        (Segment::resume(Box::new(TracedFile(sender)), header, 0, 1, 0).unwrap(), calls)
    }

    #[test]
    fn frame_size_decides_zero_fill_and_padding() {
        use Call::Write;

        let (mut segment, calls) = traced_segment();
        for (frame_bytes, expected, case) in [
            (1000, vec![Write(5120, 21_504), Write(4096, 5120)], "16 KiB of zeros ahead"),
            (1000, vec![Write(4608, 6144)], "within a block, from the start of its first sector"),
            (15_272, vec![Write(5632, 24_576)], "up to the last zero, padded to a block"),
            (1000, vec![Write(22_528, 55_296), Write(21_504, 22_528)], "twice as many zeros"),
            (40_000, vec![Write(22_016, 62_976)], "a large frame"),
            (16_384, vec![Write(62_464, 79_360)], "the shortest large frame"),
            (16_376, vec![Write(96_256, 112_640), Write(78_848, 96_256)], "16 KiB of zeros again"),
        ] {
            segment.write(&mut vec![7; frame_bytes]).unwrap();
            assert_eq!(Vec::from_iter(calls.try_iter()), expected, "{case}");
        }
    }

    #[test]
    fn cache_is_dropped_after_4_mib_of_large_frames() {
        let (mut segment, calls) = traced_segment();
        for (kib, drops) in [(4080, false), (8, false), (8, false), (16, true), (16, false)] {
            segment.write(&mut vec![7; kib * 1024]).unwrap();
            segment.sync().unwrap();
            let last = calls.try_iter().last().unwrap();
            assert_eq!(last == Call::DropCache(segment.tail_offset()), drops, "{kib} KiB: {last:?}");
        }
    }

    #[test]
    fn recycled_segment_needs_no_zero_fill() {
        for (content, writes) in [(HEADER.encode(), 1), (vec![0; 4096], 2)] {
            let disk = MemoryDisk::new();
            let dir = Path::new("/wal");
            disk.set_content(&draft_path(dir), content.repeat(2));
            let spare = disk.open(&draft_path(dir)).unwrap();
            let mut segment = Segment::draft(&disk, dir, Some(spare), 8192, 3, 1).unwrap();
            let before = disk.operations();
            segment.write(&mut vec![7; 64]).unwrap();
            assert_eq!(disk.operations() - before, writes);
        }
    }
}
