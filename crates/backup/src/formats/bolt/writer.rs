//! Writes a bbolt database as a stream, from the leaves of each bucket up to its root.
//!
//! The meta pages come first, and need the size of the database. So the content is produced twice:
//! once to count the pages, and once to write them. The [parent module](super) describes the page
//! layout.

use std::io::{self, Write};
use std::mem;

use super::{BRANCH, ELEMENT_BYTES, HEADER_BYTES, LEAF, MAGIC, fnv1a};

const PAGE_BYTES: usize = 4096;
const VERSION: u32 = 2;
/// Two more kinds of pages, besides `BRANCH` and `LEAF`.
const META: u64 = 4;
const FREE_LIST: u64 = 16;

/// The free list follows the two meta pages. It stays empty.
const FREE_LIST_PAGE: u64 = 2;

/// The flag of a leaf element whose value is a bucket.
const IS_BUCKET: u32 = 1;

/// With etcd's revisions as keys, this many children fill a page.
const CHILDREN_MAX: usize = 120;

/// A key and its value.
type Pair = (Vec<u8>, Vec<u8>);

/// A page, as the branch above it refers to it.
struct Child {
    first_key: Vec<u8>,
    page_id: u64,
}

/// Writes the database that `fill` produces, and returns its size in bytes. `fill` runs twice, and
/// must produce the same each time.
pub fn write(out: &mut dyn Write, fill: impl Fn(&mut BoltWriter<'_>) -> io::Result<()>) -> io::Result<u64> {
    let layout = BoltWriter::new(&mut io::sink()).write_buckets(&fill)?;
    let mut writer = BoltWriter::new(out);
    writer.write_start(layout)?;
    assert_eq!(writer.write_buckets(&fill)?, layout, "the data changed while the etcd snapshot was being written");
    Ok(layout.pages * PAGE_BYTES as u64)
}

/// The ID of the root page and the number of pages, which the meta pages record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PageLayout {
    root: u64,
    pages: u64,
}

/// Receives the buckets of a database, one after the other.
pub struct BoltWriter<'a> {
    out: &'a mut dyn Write,
    next_page: u64,
    /// The name and the header of each finished bucket.
    buckets: Vec<Pair>,
    /// The written leaves of the current bucket.
    leaves: Vec<Child>,
    /// The content of the current bucket's next leaf.
    pairs: Vec<Pair>,
    pair_bytes: usize,
}

impl<'a> BoltWriter<'a> {
    fn new(out: &'a mut dyn Write) -> Self {
        let next_page = FREE_LIST_PAGE + 1;
        BoltWriter { out, next_page, buckets: Vec::new(), leaves: Vec::new(), pairs: Vec::new(), pair_bytes: 0 }
    }

    /// Adds a key to the current bucket. Keys must ascend.
    pub fn put(&mut self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> io::Result<()> {
        let key = key.into();
        let value = value.into();
        assert!(self.pairs.last().is_none_or(|(last, _)| *last < key), "the key {key:?} is out of order");
        let bytes = ELEMENT_BYTES + key.len() + value.len();
        // Like bbolt, put two keys into a leaf even if they need overflow pages.
        if self.pairs.len() >= 2 && HEADER_BYTES + self.pair_bytes + bytes > PAGE_BYTES {
            self.end_leaf()?;
        }
        self.pairs.push((key, value));
        self.pair_bytes += bytes;
        Ok(())
    }

    /// Finishes the current bucket, and gives it a name.
    pub fn end_bucket(&mut self, name: &[u8]) -> io::Result<()> {
        self.end_leaf()?;
        let mut level = mem::take(&mut self.leaves);
        while level.len() > 1 {
            // bbolt panics on a branch with one child, so the branches share the children evenly.
            let branches = level.len().div_ceil(CHILDREN_MAX);
            let start = |nth| nth * level.len() / branches;
            let parents = (0..branches).map(|nth| self.write_branch(&level[start(nth)..start(nth + 1)]));
            level = parents.collect::<io::Result<_>>()?;
        }
        let root = level[0].page_id;
        let sequence = 0;
        self.buckets.push((name.to_vec(), [root, sequence].map(u64::to_le_bytes).concat()));
        Ok(())
    }

    /// Writes all pages after the free list.
    fn write_buckets(mut self, fill: impl Fn(&mut BoltWriter<'_>) -> io::Result<()>) -> io::Result<PageLayout> {
        fill(&mut self)?;
        let mut buckets = mem::take(&mut self.buckets);
        buckets.sort();
        let root = self.write_leaf(&buckets, IS_BUCKET)?.page_id;
        Ok(PageLayout { root, pages: self.next_page })
    }

    fn write_start(&mut self, PageLayout { root, pages }: PageLayout) -> io::Result<()> {
        // Write both meta pages. Each uses its page ID as the transaction ID. The two zeros in
        // `meta` are the flags and the root bucket's sequence.
        for id in 0..FREE_LIST_PAGE {
            let mut meta = MAGIC.to_vec();
            meta.extend([VERSION, PAGE_BYTES as u32, 0].map(u32::to_le_bytes).concat());
            meta.extend([root, 0, FREE_LIST_PAGE, pages, id].map(u64::to_le_bytes).concat());
            meta.extend(fnv1a(&meta));
            self.write_page(id, META, 0, &meta)?;
        }
        self.write_page(FREE_LIST_PAGE, FREE_LIST, 0, &[]).map(drop)
    }

    fn end_leaf(&mut self) -> io::Result<()> {
        let pairs = mem::take(&mut self.pairs);
        self.pair_bytes = 0;
        let leaf = self.write_leaf(&pairs, 0)?;
        self.leaves.push(leaf);
        Ok(())
    }

    fn write_leaf(&mut self, pairs: &[Pair], flags: u32) -> io::Result<Child> {
        let mut body = vec![0; pairs.len() * ELEMENT_BYTES];
        for (nth, (key, value)) in pairs.iter().enumerate() {
            let at = nth * ELEMENT_BYTES;
            let element = [flags, (body.len() - at) as u32, key.len() as u32, value.len() as u32];
            body[at..at + ELEMENT_BYTES].copy_from_slice(element.map(u32::to_le_bytes).as_flattened());
            body.extend_from_slice(key);
            body.extend_from_slice(value);
        }
        let first_key = pairs.first().map(|(key, _)| key.clone()).unwrap_or_default();
        let page_id = self.append_page(LEAF, pairs.len(), &body)?;
        Ok(Child { first_key, page_id })
    }

    fn write_branch(&mut self, children: &[Child]) -> io::Result<Child> {
        let mut body = vec![0; children.len() * ELEMENT_BYTES];
        for (nth, Child { first_key: key, page_id }) in children.iter().enumerate() {
            let at = nth * ELEMENT_BYTES;
            let location = [(body.len() - at) as u32, key.len() as u32].map(u32::to_le_bytes);
            body[at..at + ELEMENT_BYTES].copy_from_slice(&[location.as_flattened(), &page_id.to_le_bytes()].concat());
            body.extend_from_slice(key);
        }
        let page_id = self.append_page(BRANCH, children.len(), &body)?;
        Ok(Child { first_key: children[0].first_key.clone(), page_id })
    }

    /// Returns the ID of the new page.
    fn append_page(&mut self, kind: u64, count: usize, body: &[u8]) -> io::Result<u64> {
        let id = self.next_page;
        self.next_page += self.write_page(id, kind, count, body)?;
        Ok(id)
    }

    /// Returns the number of pages written, including overflow pages.
    fn write_page(&mut self, id: u64, kind: u64, count: usize, body: &[u8]) -> io::Result<u64> {
        let pages = (HEADER_BYTES + body.len()).div_ceil(PAGE_BYTES);
        let mut header = id.to_le_bytes().to_vec();
        header.extend([kind as u16, count as u16].map(u16::to_le_bytes).concat());
        header.extend((pages as u32 - 1).to_le_bytes());
        let padding = vec![0; pages * PAGE_BYTES - HEADER_BYTES - body.len()];
        for part in [&header, body, &padding] {
            self.out.write_all(part)?;
        }
        Ok(pages as u64)
    }
}
