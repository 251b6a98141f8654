//! Reads the frames of a segment in order. Only a part of the file is in memory at a time.
//!
//! The *tail* of a [segment](crate::segment) is the [position](sector) after the last valid
//! [frame](crate::record) that was read. All reads of the log use this reader.

use raftkv_base::rare_paths::Threshold;

use crate::disk::{DiskError, DiskFile};
use crate::record::{FRAME_HEADER_BYTES, WalFrame, read_frame, read_frame_header};
use crate::sector;

/// The number of bytes to read at a time. A longer frame is still read as a whole. Tests use a
/// small value, so that frames cross the end of the buffer in every way.
pub const READ_BYTES: Threshold = Threshold { normal: if cfg!(test) { 8 } else { 1 << 20 }, tiny: 512 };

/// A reader for the frames of one segment.
pub struct FrameReader {
    file: Box<dyn DiskFile>,
    /// The position after the last sector.
    capacity: u64,
    /// The segment's seed for the checksums of frame headers.
    salt: u64,
    tail: u64,
    /// Bytes that were read from the segment, starting at `buffer_position`.
    buffer: Vec<u8>,
    buffer_position: u64,
}

impl FrameReader {
    pub fn new(file: Box<dyn DiskFile>, salt: u64, file_bytes: u64) -> Self {
        let capacity = sector::capacity(file_bytes);
        FrameReader { file, capacity, salt, tail: 0, buffer: Vec::new(), buffer_position: 0 }
    }

    /// Moves the reader to `position`, which must be the start of a frame.
    pub fn seek(&mut self, position: u64) {
        self.tail = position;
        self.buffer_position = position;
        self.buffer.clear();
    }

    /// Returns the next frame, or `None` if the bytes at the tail are not a complete frame with a
    /// valid checksum. After `None`, every call returns `None`.
    pub fn next(&mut self) -> Result<Option<WalFrame<'_>>, DiskError> {
        let salt = self.salt;
        let Some(header) = read_frame_header(self.fill(FRAME_HEADER_BYTES)?, salt) else { return Ok(None) };
        self.fill(header.frame_bytes())?;
        let at = self.buffer.len() - self.buffered().len();
        let frame = read_frame(&self.buffer[at..], salt);
        if let Some(frame) = &frame {
            self.tail += frame.size_bytes() as u64;
        }
        Ok(frame)
    }

    /// Returns the length of a torn write, a frame that a crash has left incomplete. Returns 0 if
    /// there is no intact frame header at the tail. Call it after `next` has returned `None`.
    pub fn torn_bytes(&self) -> u64 {
        read_frame_header(self.buffered(), self.salt).map_or(0, |header| header.frame_bytes() as u64)
    }

    /// Returns the offset of a corrupt sector that belongs to the invalid frame at the tail.
    /// Call it after `next` has returned `None`.
    ///
    /// If the frame has no intact header, only the sectors that would hold the header are checked.
    /// If those sectors are intact, the header never reached the disk. The frame was then never
    /// acknowledged, so its later sectors do not matter.
    pub fn find_corrupt_sector(&self) -> Result<Option<u64>, DiskError> {
        let end = self.tail + self.torn_bytes().max(FRAME_HEADER_BYTES as u64);
        sector::find_corrupt(self.file.as_ref(), self.tail..end.min(self.capacity))
    }

    /// Returns the position after the last valid frame.
    pub fn tail(&self) -> u64 {
        self.tail
    }

    /// Returns the file.
    pub fn into_file(self) -> Box<dyn DiskFile> {
        self.file
    }

    /// Returns at least `len` bytes starting at the tail, or fewer if the file ends first.
    fn fill(&mut self, len: usize) -> Result<&[u8], DiskError> {
        let left_in_file = self.capacity.saturating_sub(self.tail) as usize;
        let unread = self.buffered().len();
        if unread >= len.min(left_in_file) {
            return Ok(self.buffered());
        }

        // Move the unread bytes to the front of the buffer, and read more behind them.
        let consumed = self.buffer.len() - unread;
        self.buffer.copy_within(consumed.., 0);
        self.buffer_position = self.tail;

        let wanted = READ_BYTES.get().max(len).min(left_in_file);
        if wanted > self.buffer.len() {
            // In a debug build, `resize` would write the zeros one by one.
            let mut larger = vec![0; wanted];
            larger[..unread].copy_from_slice(&self.buffer[..unread]);
            self.buffer = larger;
        }
        self.buffer.truncate(wanted);
        sector::read(self.file.as_ref(), self.tail + unread as u64, &mut self.buffer[unread..])?;
        Ok(self.buffered())
    }

    /// Returns the buffered bytes starting at the tail.
    fn buffered(&self) -> &[u8] {
        // The padding of the last frame may not be in the buffer.
        self.buffer.get((self.tail - self.buffer_position) as usize..).unwrap_or_default()
    }
}
