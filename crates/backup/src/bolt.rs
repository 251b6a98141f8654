//! Reads the buckets of a [bbolt](https://github.com/etcd-io/bbolt) database, which is a B+ tree in
//! pages. All numbers are little-endian.
//!
//! ```text
//! page      ID u64, flags u16, count u16, overflow pages u32, then the elements
//! branch    offset u32, key length u32, child page u64
//! leaf      flags u32, offset u32, key length u32, value length u32
//! bucket    root page u64, sequence u64, then a page if the root is 0
//! ```
//!
//! The Rust ports of bbolt map the file and trust its content. This reader checks every offset.

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

pub const MAGIC: [u8; 4] = 0xED0C_DAED_u32.to_le_bytes();
pub const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
const BRANCH: u64 = 1;
const LEAF: u64 = 2;

/// The part of a meta page that its checksum covers.
const META_BYTES: usize = 56;

/// Far more levels than a tree of 2^64 keys has.
const DEPTH_MAX: usize = 64;

type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> io::Result<()>;

pub struct Database {
    file: File,
    page_bytes: u64,
    root: u64,
    /// A walk reads each page once, so a longer one has met a cycle.
    pages_left: Cell<u64>,
}

impl Database {
    /// Opens the last complete transaction, which the newer of the two valid meta pages describes.
    pub fn open(file: File) -> io::Result<Self> {
        let meta = |offset: u64| {
            let mut meta = [0; META_BYTES + 8];
            file.read_exact_at(&mut meta, offset + HEADER_BYTES as u64).map(|()| meta)
        };
        let first = meta(0)?;
        let page_bytes = number(&first, 8, 4)?;
        let is_valid = |meta: &[u8; _]| meta.starts_with(&MAGIC) && meta[META_BYTES..] == fnv1a(&meta[..META_BYTES]);
        let newest =
            [first, meta(page_bytes)?].into_iter().filter(is_valid).max_by_key(|meta| number(meta, 48, 8).ok());
        let newest = newest.filter(|_| page_bytes >= 512).ok_or_else(|| corrupt("it has no valid meta page"))?;
        Ok(Database { file, page_bytes, root: number(&newest, 16, 8)?, pages_left: Cell::new(0) })
    }

    /// Visits the keys and values of a top-level bucket in order. Returns whether the bucket
    /// exists.
    pub fn visit(&self, name: &[u8], visit: Visit<'_>) -> io::Result<bool> {
        self.pages_left.set(self.file.metadata()?.len() / self.page_bytes);
        let mut bucket = None;
        self.walk(&self.page(self.root)?, 0, &mut |key, value| {
            bucket = bucket.take().or((key == name).then(|| value.to_vec()));
            Ok(())
        })?;
        let Some(bucket) = bucket else { return Ok(false) };
        match number(&bucket, 0, 8)? {
            0 => self.walk(bucket.get(16..).unwrap_or_default(), 0, visit)?,
            root => self.walk(&self.page(root)?, 0, visit)?,
        }
        Ok(true)
    }

    fn walk(&self, page: &[u8], depth: usize, visit: Visit<'_>) -> io::Result<()> {
        let kind = number(page, 8, 2)?;
        for at in (HEADER_BYTES..).step_by(ELEMENT_BYTES).take(number(page, 10, 2)? as usize) {
            match kind {
                BRANCH if depth < DEPTH_MAX => self.walk(&self.page(number(page, at + 8, 8)?)?, depth + 1, visit)?,
                LEAF => {
                    let [offset, key_len, value_len] = [4, 8, 12].map(|field| number(page, at + field, 4));
                    let (start, key_len) = (at + offset? as usize, key_len? as usize);
                    visit(slice(page, start, key_len)?, slice(page, start + key_len, value_len? as usize)?)?;
                }
                _ => return Err(corrupt("a page of its tree is invalid")),
            }
        }
        Ok(())
    }

    /// Reads a page with its overflow pages.
    fn page(&self, id: u64) -> io::Result<Vec<u8>> {
        let (offset, mut header) = (id.saturating_mul(self.page_bytes), [0; HEADER_BYTES]);
        self.file.read_exact_at(&mut header, offset).map_err(|_| corrupt("it is truncated"))?;
        let pages = 1 + number(&header, 12, 4)?;
        let left = self.pages_left.get().checked_sub(pages).filter(|_| header[..8] == id.to_le_bytes());
        self.pages_left.set(left.ok_or_else(|| corrupt("a page of its tree is misplaced"))?);
        let mut page = vec![0; (pages * self.page_bytes) as usize];
        self.file.read_exact_at(&mut page, offset).map_err(|_| corrupt("it is truncated"))?;
        Ok(page)
    }
}

fn slice(bytes: &[u8], start: usize, len: usize) -> io::Result<&[u8]> {
    bytes.get(start..start + len).ok_or_else(|| corrupt("an element exceeds its page"))
}

fn number(bytes: &[u8], start: usize, len: usize) -> io::Result<u64> {
    Ok(slice(bytes, start, len)?.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

fn fnv1a(bytes: &[u8]) -> [u8; 8] {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step).to_le_bytes()
}

pub fn corrupt(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}
