//! A data directory as a value. It can be read from disk, compared, and written back as sparse
//! files.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Zeros are skipped in blocks of this size first, because nearly all of a segment is zeros.
const BLOCK_BYTES: usize = 4096;
/// The length of a *line*, the unit in which a file's content is kept.
const LINE_BYTES: usize = 32;

/// A file's size and its nonzero lines, by offset.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Content {
    pub size_bytes: u64,
    pub lines: BTreeMap<u64, Vec<u8>>,
}

/// The files of a directory, by relative path.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Directory {
    pub files: BTreeMap<String, Content>,
}

impl Content {
    pub fn of(bytes: &[u8]) -> Self {
        let mut lines = BTreeMap::new();
        for (nth, block) in bytes.chunks(BLOCK_BYTES).enumerate() {
            if *block == [0; BLOCK_BYTES][..block.len()] {
                continue;
            }
            for (at, line) in block.chunks(LINE_BYTES).enumerate().filter(|(_, line)| line.iter().any(|b| *b != 0)) {
                lines.insert((nth * BLOCK_BYTES + at * LINE_BYTES) as u64, line.to_vec());
            }
        }
        Content { size_bytes: bytes.len() as u64, lines }
    }

    pub fn bytes(&self) -> Vec<u8> {
        let mut bytes = vec![0; self.size_bytes as usize];
        for (at, line) in &self.lines {
            bytes[*at as usize..][..line.len()].copy_from_slice(line);
        }
        bytes
    }

    /// Returns the offset after the last byte that is not zero.
    pub fn used_bytes(&self) -> u64 {
        let last = self.lines.last_key_value();
        let used = |line: &Vec<u8>| line.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1);
        last.map_or(0, |(at, line)| at + used(line))
    }
}

impl Directory {
    pub fn read(dir: &Path) -> Self {
        let mut directory = Directory::default();
        directory.read_below(dir, dir);
        directory
    }

    fn read_below(&mut self, root: &Path, dir: &Path) {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                self.read_below(root, &path);
            } else {
                let name = path.strip_prefix(root).unwrap().to_str().unwrap().to_owned();
                self.files.insert(name, Content::of(&fs::read(&path).unwrap()));
            }
        }
    }

    /// Writes the directory. Deletes what it held before.
    pub fn write(&self, dir: &Path) {
        if dir.exists() {
            fs::remove_dir_all(dir).unwrap();
        }
        for (name, content) in &self.files {
            let path = dir.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let file = File::create(&path).unwrap();
            file.set_len(content.size_bytes).unwrap();
            for (at, line) in &content.lines {
                file.write_all_at(line, *at).unwrap();
            }
        }
    }
}

#[test]
fn directory_survives_a_round_trip() {
    let mut bytes = vec![0; 3 * BLOCK_BYTES + 7];
    (bytes[5], bytes[BLOCK_BYTES + 100], bytes[3 * BLOCK_BYTES + 6]) = (1, 2, 3);
    let mut directory = Directory::default();
    directory.files.insert("LOCK".to_owned(), Content::of(b""));
    directory.files.insert("wal/x".to_owned(), Content::of(&bytes));
    assert_eq!(directory.files["wal/x"].used_bytes(), bytes.len() as u64);
    let root = tempfile::tempdir().unwrap();
    directory.write(&root.path().join("data"));
    assert_eq!(fs::read(root.path().join("data/wal/x")).unwrap(), bytes);
    assert_eq!(Directory::read(&root.path().join("data")), directory);
}
