//! Reads and writes snapshot files. `docs/design/formats.md` has the byte map.
//!
//! A file has a header, the metadata, the snapshot data in blocks, and an end block with the total
//! length. It is read and written as a stream, with one block in memory.
//!
//! Each block's checksum covers the file's random salt and the block number, so a block from
//! another file or position is rejected.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use raftkv_base::rare_paths::Threshold;

use super::meta::Meta;
use super::synced_appender::Destination;
use crate::disk::{DiskError, DiskFile};
use crate::error::Error;

/// The maximum length of the data in a block.
pub const BLOCK_BYTES_MAX: Threshold = Threshold { normal: 256 << 10, tiny: 500 };
/// The maximum length of the metadata. It allows about 100,000 removed members.
const META_BYTES_MAX: usize = 4 << 20;

/// The first bytes of every snapshot and backup.
pub const MAGIC: [u8; 8] = *b"raftkvS\n";
const VERSION: u32 = 6;
/// The header before its CRC: magic at offset 0, version u32 at 8, salt u64 at 12, and the length
/// of the metadata, a u32, at 20.
const CHECKED_BYTES: usize = 24;
/// The whole header: the fields above, followed by a CRC u32 of those fields and of the metadata.
const HEADER_BYTES: usize = CHECKED_BYTES + 4;
/// Length u32, CRC u32. The end block has the length 0.
const BLOCK_HEADER_BYTES: usize = 8;
/// The content of the end block: data length u64, data CRC u32.
const END_BYTES: usize = 12;

/// What may follow the end of a snapshot in its file. Any other bytes there count as corruption.
///
/// This crate never writes a trailer, but a tool that downloads a backup may append one.
#[derive(Debug, Clone, Copy)]
pub enum Trailer {
    /// The file must end with the snapshot.
    Forbidden,
    /// The file may have a trailer, whose content is ignored. The function takes the length of the
    /// snapshot, and returns the exact length of the trailer.
    Optional(fn(u64) -> u64),
}

impl Trailer {
    fn allows(self, snapshot_bytes: u64, trailing_bytes: u64) -> bool {
        match self {
            Trailer::Forbidden => trailing_bytes == 0,
            Trailer::Optional(length) => trailing_bytes == 0 || trailing_bytes == length(snapshot_bytes),
        }
    }
}

/// Writes a snapshot file. The state machine supplies the data through [`Write`].
pub struct SnapshotWriter<'a> {
    out: &'a mut dyn Destination,
    salt: u64,
    /// The current block. It begins with space for its header.
    block: Vec<u8>,
    block_number: u64,
    data_bytes: u64,
    data_crc: u32,
    /// The first disk error, which [`SnapshotWriter::end`] returns. If the disk is full, later
    /// writes still appear to succeed and are only counted. The error can then say how much space
    /// the whole snapshot needs.
    failed: Option<DiskError>,
    /// Bytes that did not fit on the disk. Counting continues to the end of the snapshot data.
    missing_bytes: u64,
}

impl<'a> SnapshotWriter<'a> {
    pub fn begin(out: &'a mut dyn Destination, meta: &Meta, salt: u64) -> Result<Self, Error> {
        let meta = serde_json::to_vec(meta).map_err(|error| Error::SnapshotData(error.into()))?;
        if meta.len() > META_BYTES_MAX {
            let why = format!("the snapshot metadata has {} bytes, but the limit is {META_BYTES_MAX}", meta.len());
            return Err(Error::SnapshotData(io::Error::other(why)));
        }

        let mut header = Vec::with_capacity(HEADER_BYTES + meta.len());
        header.extend_from_slice(&MAGIC);
        header.extend_from_slice(&VERSION.to_le_bytes());
        header.extend_from_slice(&salt.to_le_bytes());
        header.extend_from_slice(&(meta.len() as u32).to_le_bytes());
        let crc = crc32c::crc32c_append(crc32c::crc32c(&header), &meta);
        header.extend_from_slice(&crc.to_le_bytes());
        header.extend_from_slice(&meta);

        let failed = out.append(&header).err();
        let missing_bytes = if failed.is_some() { header.len() as u64 } else { 0 };
        let block = vec![0; BLOCK_HEADER_BYTES];
        Ok(SnapshotWriter { out, salt, block, block_number: 0, data_bytes: 0, data_crc: 0, failed, missing_bytes })
    }

    /// Writes the end block, without a sync. `result` is the state machine's result of writing the
    /// data.
    pub fn end(mut self, result: io::Result<()>) -> Result<(), Error> {
        if self.failed.is_none() {
            result.map_err(Error::SnapshotData)?;
            self.failed = self.write_end().err();
        }
        match self.failed {
            None => Ok(()),
            Some(source) if source.is_disk_full() => {
                let missing_bytes = self.missing_bytes;
                let needed_bytes = self.out.size_bytes() + missing_bytes;
                Err(Error::SnapshotTooLarge { needed_bytes, missing_bytes, source })
            }
            Some(error) => Err(error.into()),
        }
    }

    fn write_end(&mut self) -> Result<(), DiskError> {
        if self.block.len() > BLOCK_HEADER_BYTES {
            self.write_block()?;
        }
        self.block.extend_from_slice(&self.data_bytes.to_le_bytes());
        self.block.extend_from_slice(&self.data_crc.to_le_bytes());
        seal(&mut self.block, self.salt, self.block_number, 0);
        self.append_block()
    }

    fn append_block(&mut self) -> Result<(), DiskError> {
        let appended = self.out.append(&self.block);
        if appended.is_err() {
            self.missing_bytes = self.block.len() as u64;
        }
        appended
    }

    fn write_block(&mut self) -> Result<(), DiskError> {
        let bytes = &self.block[BLOCK_HEADER_BYTES..];
        self.data_bytes += bytes.len() as u64;
        self.data_crc = crc32c::crc32c_append(self.data_crc, bytes);
        let len = bytes.len() as u32;
        seal(&mut self.block, self.salt, self.block_number, len);
        self.append_block()?;
        self.block.truncate(BLOCK_HEADER_BYTES);
        self.block_number += 1;
        Ok(())
    }
}

impl Write for SnapshotWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &self.failed {
            Some(error) if error.is_disk_full() => {
                self.missing_bytes += bytes.len() as u64;
                return Ok(bytes.len());
            }
            Some(_) => return Err(io::Error::other("an earlier write to the snapshot failed")),
            None => {}
        }

        let room_bytes = BLOCK_HEADER_BYTES + BLOCK_BYTES_MAX.get() - self.block.len();
        let accepted = bytes.len().min(room_bytes);
        self.block.extend_from_slice(&bytes[..accepted]);
        if accepted == room_bytes
            && let Err(error) = self.write_block()
        {
            let copy = io::Error::new(error.source.kind(), error.to_string());
            let is_disk_full = error.is_disk_full();
            self.failed = Some(error);
            if !is_disk_full {
                return Err(copy);
            }
        }
        Ok(accepted)
    }

    /// Does nothing, because every block except the last one must be full.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes the header of a block into the reserved space.
fn seal(block: &mut [u8], salt: u64, number: u64, len: u32) {
    let crc = block_crc(salt, number, len, &block[BLOCK_HEADER_BYTES..]);
    block[0..4].copy_from_slice(&len.to_le_bytes());
    block[4..8].copy_from_slice(&crc.to_le_bytes());
}

fn block_crc(salt: u64, number: u64, len: u32, bytes: &[u8]) -> u32 {
    let mut head = [0; 20];
    head[..8].copy_from_slice(&salt.to_le_bytes());
    head[8..16].copy_from_slice(&number.to_le_bytes());
    head[16..].copy_from_slice(&len.to_le_bytes());
    crc32c::crc32c_append(crc32c::crc32c(&head), bytes)
}

/// Fills a buffer with the bytes at an offset.
type ReadAt = Box<dyn FnMut(u64, &mut [u8]) -> Result<(), Error> + Send>;

/// Reads the data of a snapshot file.
///
/// Each block is verified before its data is returned. Reading reaches the end only if the file is
/// complete. Otherwise it returns an error.
pub struct SnapshotReader {
    read_at: ReadAt,
    path: PathBuf,
    file_bytes: u64,
    trailer: Trailer,
    /// Offset of the next block.
    offset: u64,
    salt: u64,
    block_number: u64,
    block: Vec<u8>,
    /// How many bytes of `block` were returned.
    consumed: usize,
    data_bytes: u64,
    data_crc: u32,
    finished: bool,
}

impl SnapshotReader {
    /// Returns the size of the whole file.
    pub fn size_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Opens a snapshot file in a member's data directory, and reads its metadata.
    pub fn open(file: Box<dyn DiskFile>, path: &Path) -> Result<(Meta, SnapshotReader), Error> {
        SnapshotReader::open_backup(file, path, Trailer::Forbidden)
    }

    /// Opens a backup, or a snapshot file that is used as a backup, and reads its metadata.
    pub fn open_backup(
        file: Box<dyn DiskFile>,
        path: &Path,
        trailer: Trailer,
    ) -> Result<(Meta, SnapshotReader), Error> {
        let file_bytes = file.size()?;
        let read_at: ReadAt = Box::new(move |offset, buffer| Ok(file.read_at(offset, buffer)?));
        SnapshotReader::begin(read_at, file_bytes, path, trailer)
    }

    /// Opens a backup from a stream, which can only be read sequentially.
    pub fn open_stream(
        mut file: impl Read + Send + 'static,
        file_bytes: u64,
        trailer: Trailer,
    ) -> Result<(Meta, SnapshotReader), Error> {
        let read_next: ReadAt = Box::new(move |_, buffer| file.read_exact(buffer).map_err(Error::SnapshotData));
        SnapshotReader::begin(read_next, file_bytes, Path::new("the snapshot"), trailer)
    }

    fn begin(read_at: ReadAt, file_bytes: u64, path: &Path, trailer: Trailer) -> Result<(Meta, SnapshotReader), Error> {
        let mut reader = SnapshotReader {
            read_at,
            path: path.to_owned(),
            file_bytes,
            trailer,
            offset: 0,
            salt: 0,
            block_number: 0,
            block: Vec::new(),
            consumed: 0,
            data_bytes: 0,
            data_crc: 0,
            finished: false,
        };

        let header = reader.read_next(HEADER_BYTES)?;
        let (checked, crc) = header.split_at(CHECKED_BYTES);
        if checked[..8] != MAGIC {
            let why = "its format is unknown. It may be another kind of file, such as a compressed backup or an export";
            return Err(reader.corrupt(0, why));
        }
        let version = u32_at(checked, 8);
        let salt = u64_at(checked, 12);
        let len = u32_at(checked, 20) as usize;
        if len > META_BYTES_MAX {
            return Err(reader.corrupt(20, "the metadata is too long"));
        }

        let meta = reader.read_next(len)?;
        if crc32c::crc32c_append(crc32c::crc32c(checked), &meta) != u32_at(crc, 0) {
            return Err(reader.corrupt(0, "the header checksum does not match"));
        }
        if version != VERSION {
            return Err(Error::OtherFormat { file: reader.path, version });
        }
        let meta: Meta = serde_json::from_slice(&meta)
            .map_err(|error| reader.corrupt(HEADER_BYTES as u64, format!("the metadata is invalid: {error}")))?;
        meta.check().map_err(|why| reader.corrupt(HEADER_BYTES as u64, why))?;
        reader.salt = salt;
        Ok((meta, reader))
    }

    /// Verifies the rest of the file.
    pub fn verify(mut self) -> Result<(), Error> {
        while !self.finished {
            self.next_block()?;
        }
        Ok(())
    }

    /// Reads and verifies the next block or the end block.
    fn next_block(&mut self) -> Result<(), Error> {
        let start = self.offset;
        let result = self.read_block(start);
        if result.is_err() {
            // Rewind, so that a second call returns the same error.
            self.offset = start;
        }
        result
    }

    fn read_block(&mut self, start: u64) -> Result<(), Error> {
        let header = self.read_next(BLOCK_HEADER_BYTES)?;
        let len = u32_at(&header, 0);
        let crc = u32_at(&header, 4);
        let is_end_block = len == 0;
        if len as usize > BLOCK_BYTES_MAX.get() {
            return Err(self.corrupt(start, "a block is too long"));
        }
        let bytes = self.read_next(if is_end_block { END_BYTES } else { len as usize })?;
        if block_crc(self.salt, self.block_number, len, &bytes) != crc {
            return Err(self.corrupt(start, "a block checksum does not match"));
        }

        if is_end_block {
            if u64_at(&bytes, 0) != self.data_bytes || u32_at(&bytes, 8) != self.data_crc {
                return Err(self.corrupt(start, "the end block does not match the data before it"));
            }
            if !self.trailer.allows(self.offset, self.file_bytes - self.offset) {
                return Err(self.corrupt(self.offset, "the file has missing or extra bytes after its end block"));
            }
            self.finished = true;
            return Ok(());
        }

        self.data_bytes += u64::from(len);
        self.data_crc = crc32c::crc32c_append(self.data_crc, &bytes);
        self.block_number += 1;
        self.block = bytes;
        self.consumed = 0;
        Ok(())
    }

    /// Reads the next `len` bytes, or fails if the file ends first. The caller bounds `len`.
    fn read_next(&mut self, len: usize) -> Result<Vec<u8>, Error> {
        if len as u64 > self.file_bytes - self.offset {
            return Err(self.corrupt(self.file_bytes, "the file is truncated"));
        }
        let mut bytes = vec![0; len];
        (self.read_at)(self.offset, &mut bytes)?;
        self.offset += len as u64;
        Ok(bytes)
    }

    fn corrupt(&self, offset: u64, why: impl Into<String>) -> Error {
        Error::Corrupt { file: self.path.clone(), offset, why: why.into() }
    }
}

impl Read for SnapshotReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.consumed == self.block.len() && !self.finished {
            self.next_block().map_err(io::Error::other)?;
        }
        let left = &self.block[self.consumed..];
        let len = left.len().min(buffer.len());
        buffer[..len].copy_from_slice(&left[..len]);
        self.consumed += len;
        Ok(len)
    }
}

/// Reads a little-endian number. The caller has checked the length.
fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}
