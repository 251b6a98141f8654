//! Reads a [bbolt](https://github.com/etcd-io/bbolt) database, the file format of etcd's snapshots.
//! A database has named *buckets*, each of which is a B+ tree in pages. All numbers are
//! little-endian.
//!
//! ```text
//! page      ID u64, flags u16, count u16, overflow pages u32, then the elements
//! meta      magic u32, version u32, page size u32, flags u32, root bucket, free list u64,
//!           pages u64, transaction ID u64, FNV-1a u64
//! branch    offset u32, key length u32, child page u64
//! leaf      flags u32, offset u32, key length u32, value length u32
//! bucket    root page u64, sequence u64, then a page if the root is 0
//! ```
//!
//! Pages 0 and 1 are meta pages, which point to the bucket that lists all top-level buckets.
//! `branch` and `leaf` are the elements of the tree's pages. An element's offset leads from the
//! element to its key, and in a leaf the value follows the key.
//!
//! The Rust ports of bbolt map the file and trust its content. This reader checks every offset.

mod writer;

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

pub use self::writer::{BoltWriter, write};

pub const MAGIC: [u8; 4] = 0xED0C_DAED_u32.to_le_bytes();
pub const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
/// The kinds of pages, as their flags.
const BRANCH: u64 = 1;
const LEAF: u64 = 2;

/// The part of a meta page that its checksum covers.
const META_BYTES: usize = 56;

/// Far more levels than a tree of 2^64 keys has.
const DEPTH_MAX: usize = 64;

/// The fields of a meta page, followed by their checksum.
type MetaPage = [u8; META_BYTES + 8];

/// Receives a key and its value.
type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> io::Result<()>;

pub struct BoltDatabase {
    file: File,
    page_bytes: u64,
    root: u64,
    /// How many more pages the current visit may read. A visit reads each page at most once, so
    /// this stops a cycle in a corrupt file.
    pages_left: Cell<u64>,
}

impl BoltDatabase {
    /// Opens the last complete transaction, which the newer of the two valid meta pages describes.
    pub fn open(file: File) -> io::Result<Self> {
        let first = read_meta(&file, 0)?;
        let page_bytes = number(&first, 8, 4)?;
        let second = read_meta(&file, page_bytes)?;
        let transaction_id = |meta: &MetaPage| number(meta, 48, 8).ok();
        let root = match [first, second].into_iter().filter(is_valid).max_by_key(transaction_id) {
            Some(newest) if page_bytes >= 512 => number(&newest, 16, 8)?,
            _ => return Err(corrupt("it has no valid bbolt meta page")),
        };
        Ok(BoltDatabase { file, page_bytes, root, pages_left: Cell::new(0) })
    }

    /// Visits the keys and values of a top-level bucket in order. Fails if the bucket is missing.
    pub fn visit(&self, name: &[u8], visit: Visit<'_>) -> io::Result<()> {
        let exists = self.visit_if_exists(name, visit)?;
        if !exists {
            return Err(corrupt(&format!("it is corrupt: the bucket \"{}\" is missing", name.escape_ascii())));
        }
        Ok(())
    }

    /// Like [`BoltDatabase::visit`], but returns whether the bucket exists.
    pub fn visit_if_exists(&self, name: &[u8], visit: Visit<'_>) -> io::Result<bool> {
        self.pages_left.set(self.file.metadata()?.len() / self.page_bytes);
        let mut bucket = None;
        self.walk(&self.page(self.root)?, 0, &mut |key, value| {
            if bucket.is_none() && key == name {
                bucket = Some(value.to_vec());
            }
            Ok(())
        })?;
        let Some(bucket) = bucket else { return Ok(false) };

        let mut last = Vec::new();
        let visit = &mut |key: &[u8], value: &[u8]| {
            if *key <= *last {
                return Err(corrupt("it is corrupt: its keys are out of order"));
            }
            key.clone_into(&mut last);
            visit(key, value)
        };
        match number(&bucket, 0, 8)? {
            // A small bucket is inline: its only page follows its header.
            0 => self.walk(bucket.get(16..).unwrap_or_default(), 0, visit)?,
            root => self.walk(&self.page(root)?, 0, visit)?,
        }
        Ok(true)
    }

    fn walk(&self, page: &[u8], depth: usize, visit: Visit<'_>) -> io::Result<()> {
        let kind = number(page, 8, 2)?;
        let count = number(page, 10, 2)? as usize;
        if !has_count(page, kind, count, depth)? {
            return Err(corrupt("it is corrupt: entries of a page are missing"));
        }
        for nth in 0..count {
            let at = HEADER_BYTES + nth * ELEMENT_BYTES;
            match kind {
                BRANCH if depth < DEPTH_MAX => {
                    let child = self.page(number(page, at + 8, 8)?)?;
                    self.walk(&child, depth + 1, visit)?;
                }
                LEAF => {
                    let key_start = at + number(page, at + 4, 4)? as usize;
                    let key_len = number(page, at + 8, 4)? as usize;
                    let value_len = number(page, at + 12, 4)? as usize;
                    let key = slice(page, key_start, key_len)?;
                    let value = slice(page, key_start + key_len, value_len)?;
                    visit(key, value)?;
                }
                _ => return Err(corrupt("it is corrupt: a bbolt page is invalid")),
            }
        }
        Ok(())
    }

    /// Reads a page with its overflow pages.
    fn page(&self, id: u64) -> io::Result<Vec<u8>> {
        let offset = id.saturating_mul(self.page_bytes);
        let mut header = [0; HEADER_BYTES];
        self.file.read_exact_at(&mut header, offset).map_err(|_| corrupt("it is truncated"))?;
        let pages = 1 + number(&header, 12, 4)?;
        if number(&header, 0, 8)? != id || pages > self.pages_left.get() {
            return Err(corrupt("it is corrupt: a bbolt page is at the wrong offset"));
        }
        self.pages_left.set(self.pages_left.get() - pages);
        let mut page = vec![0; (pages * self.page_bytes) as usize];
        self.file.read_exact_at(&mut page, offset).map_err(|_| corrupt("it is truncated"))?;
        Ok(page)
    }
}

/// Checks that the element count of a page is plausible, because no checksum covers it.
///
/// The first key must directly follow the last element, and only the root page of a bucket may be
/// empty.
fn has_count(page: &[u8], kind: u64, count: usize, depth: usize) -> io::Result<bool> {
    if count == 0 {
        return Ok(depth == 0 && page.iter().skip(HEADER_BYTES).take(ELEMENT_BYTES).all(|byte| *byte == 0));
    }
    let offset_at = if kind == LEAF { HEADER_BYTES + 4 } else { HEADER_BYTES };
    Ok(number(page, offset_at, 4)? as usize == count * ELEMENT_BYTES)
}

fn read_meta(file: &File, page_offset: u64) -> io::Result<MetaPage> {
    let mut meta = [0; _];
    file.read_exact_at(&mut meta, page_offset + HEADER_BYTES as u64)?;
    Ok(meta)
}

fn is_valid(meta: &MetaPage) -> bool {
    let (content, checksum) = meta.split_at(META_BYTES);
    content.starts_with(&MAGIC) && checksum == fnv1a(content)
}

fn slice(bytes: &[u8], start: usize, len: usize) -> io::Result<&[u8]> {
    bytes.get(start..start + len).ok_or_else(|| corrupt("it is corrupt: an entry extends beyond its bbolt page"))
}

/// Reads a number of `len` bytes, at most 8. The callers take `start` and `len` from the layout at
/// the top of this file.
fn number(bytes: &[u8], start: usize, len: usize) -> io::Result<u64> {
    let mut padded = [0; 8];
    padded[..len].copy_from_slice(slice(bytes, start, len)?);
    Ok(u64::from_le_bytes(padded))
}

fn fnv1a(bytes: &[u8]) -> [u8; 8] {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step).to_le_bytes()
}

pub fn corrupt(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}
