//! Stores the frames of a segment in sectors that carry their own checksums.
//!
//! A power cut leaves each sector of a write either old or new. Both versions match their checksum,
//! while a sector with a flipped bit does not. That is how recovery tells a torn write from
//! corruption. InnoDB's redo log has such blocks, too.
//!
//! The frames form one stream of bytes. A *position* counts the bytes of that stream, and an
//! *offset* counts the bytes of the file, including its header and the checksums. For example,
//! position 508 is the first byte of the second sector, at offset 4096 + 512.

use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64;

use crate::disk::{DiskError, DiskFile};

/// The offset of the first sector. The segment's header comes before it.
pub const FIRST_OFFSET: u64 = 4096;
/// A disk writes this many bytes completely or not at all.
pub const SECTOR_BYTES: usize = 512;
/// The bytes of the stream in one sector. The checksum follows them.
pub const DATA_BYTES: usize = SECTOR_BYTES - 4;
/// A long frame is written in pieces of this size, which stay in the CPU's cache. Each piece ends
/// at a multiple of this size, because the kernel would read a partly written block from the disk.
const PIECE_BYTES: u64 = 256 << 10;

/// Returns the length of the stream in a file of this size.
pub fn capacity(file_bytes: u64) -> u64 {
    file_bytes.saturating_sub(FIRST_OFFSET) / SECTOR_BYTES as u64 * DATA_BYTES as u64
}

/// Returns the offset of the byte at `position`.
pub fn offset(position: u64) -> u64 {
    sector_start(position) + position % DATA_BYTES as u64
}

/// Returns the offsets of the whole sectors that hold the bytes at `positions`.
pub fn covering(positions: Range<u64>) -> Range<u64> {
    sector_start(positions.start)..sector_start(positions.end.next_multiple_of(DATA_BYTES as u64))
}

fn sector_start(position: u64) -> u64 {
    FIRST_OFFSET + position / DATA_BYTES as u64 * SECTOR_BYTES as u64
}

/// Returns the checksum of the sector at `offset`. The checksum has no salt, so the old sectors of
/// a recycled file remain valid. The checksum covers the offset, so it detects a sector that was
/// written to the wrong place.
fn checksum(data: &[u8], offset: u64) -> [u8; 4] {
    ((xxh3_64(data) ^ offset) as u32).to_le_bytes()
}

/// Fills `buffer` from the stream, starting at `position`.
///
/// This ignores the sectors' checksums, because each frame has its own.
pub fn read(file: &dyn DiskFile, position: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
    let start = offset(position);
    let mut stored = vec![0; (offset(position + buffer.len() as u64) - start) as usize];
    file.read_at(start, &mut stored)?;

    // Copy the data without the checksums. The read may begin in the middle of the first sector.
    let first_len = buffer.len().min(DATA_BYTES - position as usize % DATA_BYTES);
    let (first, rest) = buffer.split_at_mut(first_len);
    first.copy_from_slice(&stored[..first_len]);
    let later_sectors = stored.get(first_len + SECTOR_BYTES - DATA_BYTES..).unwrap_or_default();
    for (data, sector) in rest.chunks_mut(DATA_BYTES).zip(later_sectors.chunks(SECTOR_BYTES)) {
        data.copy_from_slice(&sector[..data.len()]);
    }
    Ok(())
}

/// Returns the offset of the first corrupt sector among those that hold the bytes at `positions`.
///
/// A sector is intact if it matches its checksum, or if it has only zeros, like unused space.
pub fn find_corrupt(file: &dyn DiskFile, positions: Range<u64>) -> Result<Option<u64>, DiskError> {
    let offsets = covering(positions);
    let mut stored = vec![0; (offsets.end - offsets.start) as usize];
    file.read_at(offsets.start, &mut stored)?;
    for (offset, sector) in offsets.step_by(SECTOR_BYTES).zip(stored.chunks(SECTOR_BYTES)) {
        let (data, found) = sector.split_at(DATA_BYTES);
        if found != checksum(data, offset) && sector != [0; SECTOR_BYTES] {
            return Ok(Some(offset));
        }
    }
    Ok(None)
}

/// Appends to the stream. The writer always writes whole sectors. If the last sector is only partly
/// filled, the next append writes it again, with more data and a new checksum.
#[derive(Default)]
pub struct SectorWriter {
    position: u64,
    /// The sectors that are about to be written. Between two appends, the buffer holds the data of
    /// a partly filled last sector.
    buffer: Vec<u8>,
}

impl SectorWriter {
    /// Continues a stream that ends at `position`.
    pub fn resume(file: &dyn DiskFile, position: u64) -> Result<Self, DiskError> {
        let mut buffer = vec![0; position as usize % DATA_BYTES];
        read(file, position - buffer.len() as u64, &mut buffer)?;
        Ok(SectorWriter { position, buffer })
    }

    /// Returns the position after the last byte.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Writes `bytes` to the stream, and `zero_bytes` zeros after the last sector. Nothing is
    /// synced.
    pub fn append(&mut self, file: &mut dyn DiskFile, mut bytes: &[u8], zero_bytes: usize) -> Result<(), DiskError> {
        let mut buffer_offset = sector_start(self.position);
        while !bytes.is_empty() {
            let is_end_of_piece =
                self.buffer.len() >= SECTOR_BYTES && sector_start(self.position).is_multiple_of(PIECE_BYTES);
            if is_end_of_piece {
                file.write_at(buffer_offset, &self.buffer)?;
                self.buffer.clear();
                buffer_offset = sector_start(self.position);
            }
            let free_bytes = DATA_BYTES - self.position as usize % DATA_BYTES;
            let (data, rest) = bytes.split_at(free_bytes.min(bytes.len()));
            self.buffer.extend_from_slice(data);
            self.seal_sector();
            self.position += data.len() as u64;
            bytes = rest;
        }

        let kept_bytes = self.position as usize % DATA_BYTES;
        let last_sector = self.buffer.len().saturating_sub(SECTOR_BYTES);
        self.buffer.resize(self.buffer.len() + zero_bytes, 0);
        file.write_at(buffer_offset, &self.buffer)?;
        // Keep the data of a partly filled last sector, which the next append rewrites.
        self.buffer.copy_within(last_sector..last_sector + kept_bytes, 0);
        self.buffer.truncate(kept_bytes);
        Ok(())
    }

    /// Fills up the last sector in the buffer with zeros, and adds its checksum.
    fn seal_sector(&mut self) {
        let start = self.buffer.len() / SECTOR_BYTES * SECTOR_BYTES;
        self.buffer.resize(start + DATA_BYTES, 0);
        let checksum = checksum(&self.buffer[start..], sector_start(self.position));
        self.buffer.extend_from_slice(&checksum);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use proptest::prelude::*;

    use super::*;
    use crate::disk::Disk;
    use crate::testing::MemoryDisk;

    const FILE: &str = "/segment";

    fn new_file(disk: &MemoryDisk) -> Box<dyn DiskFile> {
        let mut file = disk.create(Path::new(FILE)).unwrap();
        file.allocate(1 << 20).unwrap();
        file
    }

    #[test]
    fn sector_encoding_matches_golden_bytes() {
        let disk = MemoryDisk::new();
        SectorWriter::default().append(new_file(&disk).as_mut(), &[7; 510], 0).unwrap();
        let expected = [&[7; 508][..], &GOLDEN[0], &[7; 2], &[0; 506], &GOLDEN[1], &[0; 512]].concat();
        let found = &disk.content(Path::new(FILE)).unwrap()[4096..][..expected.len()];
        assert_eq!(found, expected, "the format changed: describe it in docs/design/formats.md");
    }

    const GOLDEN: [[u8; 4]; 2] = [[173, 162, 20, 115], [249, 96, 214, 115]];

    #[test]
    fn sector_in_another_place_is_corrupt() {
        let disk = MemoryDisk::new();
        let mut file = new_file(&disk);
        SectorWriter::default().append(file.as_mut(), &[7; 2 * DATA_BYTES], 0).unwrap();
        let first = disk.content(Path::new(FILE)).unwrap()[4096..][..SECTOR_BYTES].to_vec();
        file.write_at(4096 + 512, &first).unwrap();
        assert_eq!(find_corrupt(file.as_ref(), 0..508).unwrap(), None);
        assert_eq!(find_corrupt(file.as_ref(), 0..509).unwrap(), Some(4096 + 512));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// The lengths include whole sectors, and more than a piece.
        #[test]
        fn stream_is_read_back_across_restarts(
            appends in prop::collection::vec(
                (prop_oneof![1..1200usize, Just(DATA_BYTES), Just(150_000)], any::<bool>()), 1..6,
            ),
            from: prop::sample::Index,
        ) {
            let mut file = new_file(&MemoryDisk::new());
            let mut writer = SectorWriter::default();
            let mut stream = Vec::new();
            for (len, restarts) in appends {
                let bytes = Vec::from_iter((0..=250).cycle().take(len));
                writer.append(file.as_mut(), &bytes, 100).unwrap();
                stream.extend(bytes);
                if restarts {
                    writer = SectorWriter::resume(file.as_ref(), writer.position()).unwrap();
                }
            }
            let from = from.index(stream.len());
            let mut found = vec![0; stream.len() - from];
            read(file.as_ref(), from as u64, &mut found).unwrap();
            prop_assert!(found == stream[from..]);
            prop_assert_eq!(find_corrupt(file.as_ref(), 0..writer.position() + 1000).unwrap(), None);
        }
    }
}
