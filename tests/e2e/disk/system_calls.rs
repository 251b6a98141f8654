//! Traces the system calls of a real member, and checks that it relies only on what is durable.
//!
//! The other crash tests replace the disk with a model, so they cannot notice if the code between
//! the log and the kernel syncs the wrong file. This one applies the rules of POSIX to the trace: a
//! file's content is durable after a sync of that file, and its name after a sync of its directory.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use raftkv_test_support::segments::{SECTOR_BYTES, flip, segments};

use crate::harness::{Cluster, Node, run, wait_for};
use crate::requirements::require_strace;

/// The tracer detaches itself, so that signals reach the member. It prints each successful call
/// when that returns, with the paths of its files, and all strings in hexadecimal.
const STRACE: &str = "strace -D -f --seccomp-bpf -z -y -xx -s 2048 -A -e signal=none \
    -e trace=/^(openat|mkdir(at)?|renameat2?|unlinkat|pwrite64|f(data)?sync|writev?|sendto)$ -o";

/// The value of the n-th write begins with this, and the byte n.
const MARKER: &[u8] = b"traced write ";
/// The type and the length of the record for a compaction. Its index, its term and the last index
/// follow.
const COMPACTED: &[u8] = b"\x06\x18\0\0\0";
/// This test's indexes and terms stay far below this.
const INDEX_MAX: u64 = 1 << 16;

#[test]
#[ignore = "slow"]
fn member_relies_only_on_synced_files_and_names() {
    if !require_strace() {
        return;
    }
    let mut cluster =
        Cluster::with_flags(3, &["--snapshot-log-bytes=4MiB", "--snapshot-keep=1", "--history-bytes=1MiB"]);
    let trace = cluster.root.path().join("trace");
    cluster.nodes[2].launcher = STRACE.split_whitespace().chain(trace.to_str()).map(str::to_owned).collect();
    cluster.start_all();
    let [first, second, traced] = &mut cluster.nodes[..] else { unreachable!() };
    let mut writes = 0;
    let mut write = |node: &Node, size_bytes: usize| {
        let mut value = [MARKER, &[writes]].concat();
        value.resize(size_bytes, b'x');
        node.must_put("key", value);
        writes += 1;
    };

    // The member begins a new segment, takes snapshots, and releases the old segment.
    while !traced.log().contains("purged a WAL segment") {
        write(traced, 1 << 20);
    }
    stop(traced, &trace);

    // The others drop the entries that it misses, from the memory and from the WAL.
    first.put_with_retries("key", "missed");
    let missed = first.status().unwrap()["applied"].as_u64();
    wait_for("the compaction", || {
        first.put_with_retries("key", &"x".repeat(1 << 20));
        let log_from = |node: &Node| node.status()?["snapshot"]["log_from"].as_u64();
        (log_from(first).min(log_from(second)) > missed).then_some(())
    });
    traced.start_with_snapshot();
    traced.wait_ready();
    write(traced, 100);

    // A repair sets a bad segment aside, and replaces it.
    flip(&segments(&traced.dir).pop().unwrap(), 4096 + 30);
    for code in [1, 0] {
        wait_for("the repair", || (run(&["verify", "--endpoints", &traced.endpoint()]).0 == Some(code)).then_some(()));
    }
    write(traced, 100);
    stop(traced, &trace);

    let mut disk = Disk { data_dir: traced.dir.canonicalize().unwrap(), ..Disk::default() };
    fs::read_to_string(&trace).unwrap().lines().for_each(|line| disk.apply(line));
    assert_eq!(disk.acknowledged, writes);
    assert!(Some(disk.compacted) > missed, "the trace has no compaction after {missed:?}");
    assert!(disk.released_segments >= 2 && disk.files.iter().any(|path| is_set_aside(path)), "{:?}", disk.files);
    disk.files.iter().filter(|path| is_final(path)).for_each(|path| disk.require_name(path, "the exit"));
}

/// Stops the traced member, and waits until its trace is complete.
fn stop(node: &mut Node, trace: &Path) {
    let pid = node.pid().as_raw_nonzero().to_string();
    assert_eq!(node.stop(), Some(0), "{}", node.log());
    let is_exit = |line: &str| line.split_whitespace().take(3).eq([&pid, "+++", "exited"]);
    wait_for("the end of the trace", || fs::read_to_string(trace).unwrap().lines().any(is_exit).then_some(()));
}

/// What a power cut would leave of the data directory.
#[derive(Default)]
struct Disk {
    data_dir: PathBuf,
    files: BTreeSet<PathBuf>,
    unsynced_contents: BTreeSet<PathBuf>,
    unsynced_names: BTreeSet<PathBuf>,
    /// The first copy of each value in the log, by the number of its write.
    values: BTreeMap<u8, Value>,
    acknowledged: u8,
    /// The log needs a snapshot at this index or a later one.
    compacted: u64,
    released_segments: usize,
}

struct Value {
    file: PathBuf,
    is_synced: bool,
}

impl Disk {
    /// Applies a line such as `77 fsync(9<\x2f\x64>) = 0`.
    fn apply(&mut self, line: &str) {
        let Some((call, arguments)) = line.split_once('(') else { return };
        let strings = Vec::from_iter(arguments.split(['<', '>', '"']).filter_map(decode));
        let path = |at: usize| PathBuf::from(OsStr::from_bytes(&strings[at]));
        match call.split_whitespace().last().unwrap() {
            "openat" if arguments.contains("O_CREAT") => self.create(path(0).join(path(1))),
            "mkdirat" => self.create(path(0).join(path(1))),
            "mkdir" => self.create(path(0)),
            "renameat" | "renameat2" => self.rename(&path(0).join(path(1)), path(2).join(path(3))),
            "unlinkat" => self.remove(&path(0).join(path(1))),
            "pwrite64" => self.write(path(0), &strings[1]),
            "fsync" | "fdatasync" => self.sync(&path(0)),
            _ if strings.iter().any(|bytes| is_acknowledgment(bytes)) => self.acknowledge(),
            _ => {}
        }
    }

    fn create(&mut self, path: PathBuf) {
        if self.files.insert(path.clone()) {
            self.unsynced_names.insert(path);
        }
    }

    fn write(&mut self, file: PathBuf, bytes: &[u8]) {
        if file.starts_with(self.data_dir.join("wal")) {
            // Each write of the log begins at a sector, and each sector ends with a checksum.
            let sectors = bytes.chunks_exact(SECTOR_BYTES).map(|sector| &sector[..SECTOR_BYTES - 4]);
            let frames = Vec::from_iter(sectors).concat();
            for [number] in following(&frames, MARKER) {
                self.values.entry(number).or_insert(Value { file: file.clone(), is_synced: false });
            }
            for index in following(&frames, COMPACTED).into_iter().filter_map(compacted_index) {
                self.compacted = self.compacted.max(index);
                self.require_snapshot("a compaction");
            }
        }
        self.unsynced_contents.insert(file);
    }

    fn sync(&mut self, path: &Path) {
        self.unsynced_contents.remove(path);
        self.unsynced_names.retain(|name| name.parent() != Some(path));
        self.values.values_mut().filter(|value| value.file == path).for_each(|value| value.is_synced = true);
    }

    fn rename(&mut self, from: &Path, to: PathBuf) {
        if self.unsynced_contents.contains(from) {
            assert!(!is_final(&to), "{to:?} gets its name before its content is synced");
            self.unsynced_contents.insert(to.clone());
        }
        self.values.values_mut().filter(|value| value.file == from).for_each(|value| value.file = to.clone());
        self.files.insert(to.clone());
        self.unsynced_names.insert(to);
        self.remove(from);
    }

    fn remove(&mut self, path: &Path) {
        self.files.remove(path);
        self.unsynced_contents.remove(path);
        self.unsynced_names.remove(path);
        if has_extension(path, "snap") {
            self.require_snapshot("the removal of a snapshot");
        }
        if has_extension(path, "wal") {
            self.released_segments += 1;
            for file in self.files.iter().filter(|file| has_extension(file, "wal") || is_set_aside(file)) {
                assert!(!self.unsynced_contents.contains(file), "{path:?} is released before {file:?} is synced");
                self.require_name(file, "the release of a segment");
            }
        }
    }

    /// The client sends one write at a time, so the responses are in the order of the writes.
    fn acknowledge(&mut self) {
        let number = self.acknowledged;
        let value = self.values.get(&number).filter(|value| value.is_synced);
        let value = value.unwrap_or_else(|| panic!("write {number} is acknowledged before it is synced"));
        assert!(has_extension(&value.file, "wal"), "write {number} is acknowledged in {:?}", value.file);
        self.require_name(&value.file, "an acknowledgment");
        self.require_name(&self.data_dir.join("identity"), "an acknowledgment");
        self.acknowledged += 1;
    }

    fn has_durable_name(&self, path: &Path) -> bool {
        path.ancestors().all(|name| !self.unsynced_names.contains(name))
    }

    fn require_name(&self, path: &Path, by: &str) {
        assert!(self.has_durable_name(path), "{by} needs {path:?}, but {:?} are not synced", self.unsynced_names);
    }

    fn require_snapshot(&self, by: &str) {
        let index_of = |path: &PathBuf| {
            let (_term, index) = path.file_name()?.to_str()?.strip_suffix(".snap")?.split_once('-')?;
            u64::from_str_radix(index, 16).ok()
        };
        // The initial state, at index 1, has no file.
        let newest = self.files.iter().filter(|path| self.has_durable_name(path)).filter_map(index_of).max();
        let needed = self.compacted;
        assert!(newest.unwrap_or(1) >= needed, "{by} needs a snapshot at {needed}, but only {newest:?} is durable");
    }
}

/// Returns the index in the body of a compaction's record, or `None` if these are other bytes. Any
/// field with the number 6,150 begins like that record.
fn compacted_index(body: [u8; 24]) -> Option<u64> {
    let [index, term, last] = [0, 1, 2].map(|field| u64::from_le_bytes(body.as_chunks().0[field]));
    (index <= last && last < INDEX_MAX && term < INDEX_MAX).then_some(index)
}

/// Whether these bytes are the response to a client's write. Responses to peers have no revision.
fn is_acknowledgment(bytes: &[u8]) -> bool {
    bytes.starts_with(b"HTTP/1.1 204") && String::from_utf8_lossy(bytes).to_lowercase().contains("etag: ")
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|found| found == extension)
}

fn is_set_aside(path: &Path) -> bool {
    path.parent().is_some_and(|dir| dir.ends_with("set-aside-corrupt")) && !has_extension(path, "new")
}

/// Whether a start or an operator would trust a file of this name.
fn is_final(path: &Path) -> bool {
    has_extension(path, "wal") || has_extension(path, "snap") || path.ends_with("identity") || is_set_aside(path)
}

/// Decodes a string such as `\x2f\x64`. Returns `None` for any other text.
fn decode(text: &str) -> Option<Vec<u8>> {
    text.strip_prefix(r"\x")?.split(r"\x").map(|byte| u8::from_str_radix(byte.get(..2)?, 16).ok()).collect()
}

/// Returns the `N` bytes after each occurrence of `prefix`.
fn following<const N: usize>(bytes: &[u8], prefix: &[u8]) -> Vec<[u8; N]> {
    bytes.windows(prefix.len() + N).filter_map(|window| window.strip_prefix(prefix)?.try_into().ok()).collect()
}
