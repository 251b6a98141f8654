//! Tests that this version reads the data directories of every release.
//!
//! `tests/formats/<version>/<scenario>/` has a manifest of the content, and the files of each
//! member as text.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::subdirectories;
use crate::disk::data_directory::{Content, Directory};
use crate::harness::{Node, free_port, lock_port, request, wait_for};
use crate::requirements::require_loopback_addresses;

/// The log contains the members' addresses, so a recorded cluster must always listen on this port.
const PEER_PORT: u16 = 7021;
const INITIAL_MEMBERS: &str = "http://127.0.1.1:7021,http://127.0.1.2:7021,http://127.0.1.3:7021,http://127.0.1.4:7021";
const SINGLE: &str = "http://127.0.1.1:7021";
/// The member that was removed from the recorded cluster.
const REMOVED: u64 = 4;
const SMALL: &[&str] = &["--snapshot-count=12", "--snapshot-log-bytes=8KiB", "--max-value-bytes=4MiB"];
const LARGE: &[&str] = &["--snapshot-count=1000", "--snapshot-log-bytes=1GiB", "--max-value-bytes=4MiB"];

/// Content of a recorded directory, or of the directories of a cluster.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Manifest {
    /// The value of `--cluster` for all members.
    cluster: String,
    members: Vec<u64>,
    removed: Vec<u64>,
    values: BTreeMap<String, Value>,
    term: u64,
    applied: u64,
    revision: u64,
    state_hash: String,
    segments: u64,
    /// Index of the newest snapshot, and the first index in the log.
    snapshot: u64,
    log_from: u64,
}

/// Large values are zeros, which take no space as text.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(untagged)]
enum Value {
    Text(String),
    Zeros(usize),
}

impl Value {
    fn bytes(&self) -> Vec<u8> {
        match self {
            Value::Text(text) => text.clone().into_bytes(),
            Value::Zeros(len) => vec![0; *len],
        }
    }
}

/// The directories of one scenario, recorded by one version.
struct Recorded {
    dir: PathBuf,
    manifest: Manifest,
}

impl Recorded {
    fn read(dir: PathBuf) -> Self {
        let manifest = fs::read(dir.join("manifest.json")).unwrap();
        Recorded { manifest: serde_json::from_slice(&manifest).unwrap(), dir }
    }

    fn directory(&self, id: u64) -> Directory {
        Directory::from_text(&fs::read_to_string(self.dir.join(format!("{id}.hex"))).unwrap())
    }

    /// Writes the directory of a member below `root` and returns the member. It is not started.
    fn member(&self, id: u64, root: &Path) -> Node {
        let dir = root.join(id.to_string());
        self.directory(id).write(&dir);
        let mut node = Node::at(id, &self.manifest.cluster, &dir, SMALL);
        if self.manifest.members.len() == 1 {
            node.use_free_peer_port();
        }
        node
    }

    /// Checks that the member serves exactly the content of the manifest.
    fn must_serve(&self, node: &Node) {
        let context = format!("{} of {}\n{}", node.id, self.dir.display(), node.log());
        let Manifest { values, term, applied, revision, state_hash, members, .. } = &self.manifest;
        for (key, value) in values {
            assert!(node.must_get(key) == value.bytes(), "{key} at {context}");
        }
        assert_eq!(node.get("no-such-key").unwrap().status, 404, "{context}");
        let status = node.status().unwrap();
        assert_eq!(status["state_hash"], **state_hash, "{context}");
        assert_eq!((&status["revision"], &status["keys"]), (&(*revision).into(), &values.len().into()), "{context}");
        assert_eq!(&ids(&status), members, "{context}");
        // Each new leader appends one entry, and so does each new process. A single node had one
        // new leader and moved to a new port; a cluster may have had several. The leader may also
        // still have to set the limit of the history. A member of 0.1 logs its settings after its upgrade.
        let (now, terms) = (&status["applied"], status["term"].as_u64().unwrap() - term);
        let expected = if members.len() == 1 { 1..6 } else { 1..15 };
        assert!(expected.contains(&(now.as_u64().unwrap() - applied)) && terms >= 1, "{applied}, now {now}: {context}");
    }
}

fn ids(status: &serde_json::Value) -> Vec<u64> {
    let mut ids: Vec<u64> =
        status["members"].as_array().unwrap().iter().map(|member| member["id"].as_u64().unwrap()).collect();
    ids.sort_unstable();
    ids
}

/// Returns everything recorded, oldest version first.
fn recorded() -> Vec<Recorded> {
    super::versions().iter().flat_map(|version| subdirectories(version)).map(Recorded::read).collect()
}

#[test]
fn directories_of_all_versions_are_readable() {
    let recorded = recorded();
    let scenarios: BTreeSet<_> =
        recorded.iter().map(|recorded| recorded.dir.file_name().unwrap().to_str().unwrap()).collect();
    assert_eq!(Vec::from_iter(scenarios), ["cluster", "segments", "snapshot"]);
    for recorded in recorded {
        println!("{}", recorded.dir.display());
        let root = tempfile::tempdir().unwrap();
        let is_cluster = recorded.manifest.members.len() > 1;
        if is_cluster && !require_loopback_addresses() {
            continue;
        }
        let _lock = is_cluster.then(|| lock_port(PEER_PORT));
        let mut nodes: Vec<Node> =
            recorded.manifest.members.iter().map(|id| recorded.member(*id, root.path())).collect();
        nodes.iter_mut().for_each(Node::start);
        nodes.iter().for_each(Node::wait_ready);
        nodes.iter().for_each(|node| recorded.must_serve(node));
        for id in &recorded.manifest.removed {
            let mut removed = recorded.member(*id, root.path());
            removed.start();
            assert_eq!(removed.wait().code(), Some(0), "{}", removed.log());
            assert!(removed.log().contains("was removed from the cluster"), "{}", removed.log());
            let again = nodes[0].add(*id, "http://127.0.1.4:7021");
            assert_eq!((again.status, again.text().contains("never used again")), (409, true), "{}", again.text());
        }
        // The directory now holds writes of both versions. The node must read them all after a
        // restart.
        nodes[0].must_put("new", "of the present version");
        nodes.iter_mut().for_each(|node| assert_eq!(node.stop(), Some(0), "{}", node.log()));
        nodes.iter_mut().for_each(Node::start);
        nodes.iter().for_each(Node::wait_ready);
        for node in &nodes {
            assert_eq!(node.must_get("new"), b"of the present version");
            recorded
                .manifest
                .values
                .iter()
                .for_each(|(key, value)| assert!(node.must_get(key) == value.bytes(), "{key}"));
        }
    }
}

/// Records the directories of the current version.
pub fn record(version: &Path) {
    let root = tempfile::tempdir().unwrap();
    record_single_node(&root.path().join("segments"), &version.join("segments"), LARGE, 7);
    record_single_node(&root.path().join("snapshot"), &version.join("snapshot"), SMALL, 1);
    record_cluster(root.path(), &version.join("cluster"));
}

/// Records a single node with small values and `large` values of 4 MiB, some of them overwritten.
fn record_single_node(dir: &Path, to: &Path, flags: &[&str], large: usize) {
    let mut node = Node::at(1, SINGLE, dir, flags);
    node.use_free_peer_port();
    node.start();
    node.wait_ready();
    let mut values = BTreeMap::new();
    for n in 0..30 {
        put(&node, &mut values, format!("key-{}", n % 10), Value::Text(format!("value {n}")));
    }
    for n in 0..large {
        put(&node, &mut values, "large".to_owned(), Value::Zeros((4 << 20) - n));
    }
    for key in ["empty", "%C3%A9%00%2Fkey"] {
        put(&node, &mut values, key.to_owned(), Value::Text(String::new()));
    }
    values.extend(put_concurrently(&node));
    stop_and_record(&mut [node], SINGLE, flags, Vec::new(), values, to);
}

/// Records four members. One of them is removed, and its directory is recorded too.
fn record_cluster(root: &Path, to: &Path) {
    let _lock = lock_port(PEER_PORT);
    let mut nodes: Vec<Node> =
        (1..=4).map(|id| Node::at(id, INITIAL_MEMBERS, &root.join(format!("member-{id}")), SMALL)).collect();
    nodes.iter_mut().for_each(Node::start);
    nodes.iter().for_each(Node::wait_ready);
    let mut values = BTreeMap::new();
    for n in 0..40 {
        put(&nodes[n % 3], &mut values, format!("key-{}", n % 10), Value::Text(format!("value {n}")));
        if n == 10 {
            nodes[0].must_remove(REMOVED);
            assert_eq!(nodes[3].wait().code(), Some(0), "{}", nodes[3].log());
        }
    }
    stop_and_record(&mut nodes, INITIAL_MEMBERS, SMALL, vec![REMOVED], values, to);
}

fn put(node: &Node, values: &mut BTreeMap<String, Value>, key: String, value: Value) {
    node.must_put(&key, value.bytes());
    values.insert(key, value);
}

/// Writes some keys concurrently until at least two writes share a log entry.
fn put_concurrently(node: &Node) -> BTreeMap<String, Value> {
    let values: BTreeMap<_, _> = (0..16).map(|n| (format!("at-once-{n}"), Value::Text(format!("value {n}")))).collect();
    wait_for("at least two writes share an entry", || {
        let before = node.status()?;
        std::thread::scope(|scope| {
            values.iter().for_each(|(key, value)| drop(scope.spawn(|| node.must_put(key, value.bytes()))));
        });
        let after = node.status()?;
        let more = |field: &str| after[field].as_u64().unwrap() - before[field].as_u64().unwrap();
        (more("applied") < more("revision")).then_some(())
    });
    values
}

/// Waits until the members agree and have taken their snapshots, stops them and records their
/// directories.
fn stop_and_record(
    nodes: &mut [Node],
    cluster: &str,
    flags: &[&str],
    removed: Vec<u64>,
    values: BTreeMap<String, Value>,
    to: &Path,
) {
    let running: Vec<&Node> = nodes.iter().filter(|node| !removed.contains(&node.id)).collect();
    let status = wait_for("equal state and a snapshot on all members", || {
        let all: Vec<_> = running.iter().map(|node| node.status()).collect::<Option<_>>()?;
        let is_done = |status: &serde_json::Value| {
            let taken = flags == LARGE || status["snapshot"]["index"].as_u64() > Some(20);
            taken && status["state_hash"] == all[0]["state_hash"] && status["applied"] == all[0]["applied"]
        };
        all.iter().all(is_done).then(|| all[0].clone())
    });
    let number = |field: &str| status.pointer(field).unwrap().as_u64().unwrap();
    let manifest = Manifest {
        cluster: cluster.to_owned(),
        members: ids(&status),
        removed,
        values,
        term: number("/term"),
        applied: number("/applied"),
        revision: number("/revision"),
        state_hash: status["state_hash"].as_str().unwrap().to_owned(),
        segments: number("/wal/segments"),
        snapshot: number("/snapshot/index"),
        log_from: number("/snapshot/log_from"),
    };
    fs::create_dir_all(to).unwrap();
    for node in nodes {
        if node.is_running() {
            assert_eq!(node.stop(), Some(0), "{}", node.log());
        }
        fs::write(to.join(format!("{}.hex", node.id)), Directory::read(&node.dir).to_text()).unwrap();
    }
    fs::write(to.join("manifest.json"), serde_json::to_string_pretty(&manifest).unwrap() + "\n").unwrap();
}

/// Returns the formats in the files of a directory with their version numbers.
/// `docs/design/formats.md` gives the offsets.
fn versions(directory: &Directory) -> BTreeSet<(&'static str, u32)> {
    let mut versions = BTreeSet::new();
    for (name, content) in &directory.files {
        let bytes = content.bytes();
        if name == "identity" {
            let title = std::str::from_utf8(&bytes).unwrap().lines().next().unwrap();
            versions.insert(("identity", title.strip_prefix("raftkv identity, format ").unwrap().parse().unwrap()));
        } else if name.ends_with(".wal") {
            versions.insert(("segment", u32_at(&bytes, 8)));
            for entry in entries(&bytes) {
                let has_several_writes = u32_at(&bytes, entry + 17) > 41;
                versions.insert(("entry", has_several_writes.into()));
                versions.insert(("command", bytes[command(&bytes, entry)].into()));
            }
        } else if name.ends_with(".snap") {
            versions.insert(("snapshot", u32_at(&bytes, 8)));
            versions.insert(("snapshot data", bytes[state_at(&bytes)].into()));
        }
    }
    versions
}

/// Returns the offsets of the entries that hold commands.
fn entries(bytes: &[u8]) -> Vec<usize> {
    let length = |at: usize| bytes.get(at..at + 4).map_or(0, |_| u32_at(bytes, at) as usize);
    let mut found = Vec::new();
    let mut frame = 4096;
    while length(frame) > 0 {
        let (mut record, end) = (frame + 24, frame + 24 + length(frame));
        while record < end {
            let entry = record + 5;
            let is_entry = bytes[record] == 2;
            // Only commands have request IDs in their context.
            if is_entry && bytes[entry + 16] == 0 && u32_at(bytes, entry + 17) > 0 {
                found.push(entry);
            }
            record = entry + length(record + 1);
        }
        frame = end.next_multiple_of(8);
    }
    found
}

/// Returns the offset of the first command of an entry.
fn command(bytes: &[u8], entry: usize) -> usize {
    entry + 25 + u32_at(bytes, entry + 17) as usize
}

/// Returns the offset of the first block of a snapshot.
fn block_at(bytes: &[u8]) -> usize {
    28 + u32_at(bytes, 20) as usize
}

/// Returns the offset of the store's state in the first block of a snapshot. It follows the table
/// of applied requests.
fn state_at(bytes: &[u8]) -> usize {
    let data = block_at(bytes) + 8;
    data + 8 + u32_at(bytes, data) as usize * (3 + 1024) * 8
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap())
}

#[test]
fn every_written_format_has_been_recorded() {
    let root = tempfile::tempdir().unwrap();
    let url = format!("http://127.0.0.1:{}", free_port());
    let mut node = Node::at(1, &url, &root.path().join("data"), &["--snapshot-count=2"]);
    node.start();
    node.wait_ready();
    // An earlier snapshot would have the format of 0.1.
    wait_for("the size of the cluster", || node.status()?["size"].as_u64());
    (0..4).for_each(|n| node.must_put("key", n.to_string()));
    put_concurrently(&node);
    wait_for("a snapshot", || (node.status()?["snapshot"]["index"].as_u64()? > 0).then_some(()));
    node.kill();
    let written = versions(&Directory::read(&node.dir));
    let kinds: Vec<&str> = written.iter().map(|(kind, _)| *kind).collect();
    assert_eq!(kinds, ["command", "entry", "entry", "identity", "segment", "snapshot", "snapshot data"]);
    let members = |recorded: &Recorded| recorded.manifest.members.clone();
    let recorded: BTreeSet<_> = recorded()
        .iter()
        .flat_map(|recorded| members(recorded).into_iter().map(|id| versions(&recorded.directory(id))))
        .flatten()
        .collect();
    let missing: Vec<_> = written.difference(&recorded).collect();
    assert!(
        missing.is_empty(),
        "no recorded directory has {missing:?}: record this version as formats/mod.rs explains"
    );
}

/// The recorded directories must cover several segments, a snapshot and a compacted log.
#[test]
fn recorded_directories_cover_all_log_states() {
    for Recorded { dir, manifest } in recorded() {
        let files = Recorded::read(dir.clone()).directory(1).files;
        let count = |suffix: &str| files.keys().filter(|name| name.ends_with(suffix)).count();
        let scenario = dir.file_name().unwrap().to_str().unwrap();
        assert_eq!(count(".wal") as u64, manifest.segments, "{}", dir.display());
        match scenario {
            "segments" => assert!(count(".wal") == 3 && count(".snap") == 0 && manifest.log_from == 2, "{manifest:?}"),
            _ => assert!(count(".snap") > 0 && manifest.snapshot > 20 && manifest.log_from > 10, "{manifest:?}"),
        }
        assert_eq!(manifest.removed.is_empty(), scenario != "cluster", "{manifest:?}");
    }
}

/// Changes one file of a recorded directory, starts the node and returns its error.
fn rejection(file: &str, change: impl FnOnce(&mut Vec<u8>)) -> String {
    let root = tempfile::tempdir().unwrap();
    let recorded = recorded().into_iter().find(|recorded| recorded.dir.ends_with("snapshot")).unwrap();
    let mut node = recorded.member(1, root.path());
    let mut directory = recorded.directory(1);
    let name = directory.files.keys().rfind(|name| name.contains(file) && *name != "wal/identity").unwrap().clone();
    let mut bytes = directory.files[&name].bytes();
    change(&mut bytes);
    directory.files.insert(name.clone(), Content::of(&bytes));
    directory.write(&node.dir);
    node.start();
    assert_eq!(node.wait().code(), Some(1), "{}", node.log());
    assert!(request("GET", node.port, "/key-1", b"").is_err());
    let log = node.log();
    let error = log.lines().last().unwrap();
    assert!(error.starts_with("raftkv: ") && error.contains("format 9"), "{error}");
    error.replace(&name, "the file")
}

fn put_crc(bytes: &mut [u8], at: usize, crc: u32) {
    bytes[at..at + 4].copy_from_slice(&crc.to_le_bytes());
}

#[test]
fn other_format_is_rejected_for_each_file_kind() {
    let error = rejection("identity", |bytes| {
        let lines = "raftkv identity, format 9\nsomething else\n";
        *bytes = format!("{lines}crc32c {:08x}\n", crc32c::crc32c(lines.as_bytes())).into_bytes();
    });
    assert!(error.contains("the file has format 9"), "{error}");

    let error = rejection(".wal", |bytes| {
        bytes[8] = 9;
        let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes[..12]), &bytes[16..48]);
        put_crc(bytes, 12, crc);
    });
    assert!(error.contains("the file has format 9"), "{error}");

    let error = rejection(".snap", |bytes| {
        bytes[8] = 9;
        let meta = 28..block_at(bytes);
        let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes[..24]), &bytes[meta]);
        put_crc(bytes, 24, crc);
    });
    assert!(error.contains("the file has format 9"), "{error}");

    let error = rejection(".snap", |bytes| {
        let state = state_at(bytes);
        bytes[state] = 99;
        let first = block_at(bytes);
        fix_block_checksums(bytes, first);
    });
    assert!(error.contains("the state has format 99") && !error.contains("remove"), "{error}");

    let error = rejection(".wal", |bytes| {
        let command = command(bytes, *entries(bytes).last().unwrap());
        bytes[command] = 99;
        fix_frame_checksum(bytes, command);
    });
    assert!(error.contains("a command has format 99"), "{error}");
}

/// Recomputes the checksums of the blocks of a snapshot. The first block is at `at`.
fn fix_block_checksums(bytes: &mut [u8], mut at: usize) {
    let salt = bytes[12..20].to_vec();
    let mut data_crc = 0;
    for number in 0u64.. {
        let len = u32_at(bytes, at) as usize;
        let end = at + 8 + if len == 0 { 12 } else { len };
        if len == 0 {
            put_crc(bytes, end - 4, data_crc);
        } else {
            data_crc = crc32c::crc32c_append(data_crc, &bytes[at + 8..end]);
        }
        let head = [&salt[..], &number.to_le_bytes(), &(len as u32).to_le_bytes()].concat();
        let crc = crc32c::crc32c_append(crc32c::crc32c(&head), &bytes[at + 8..end]);
        put_crc(bytes, at + 4, crc);
        at = end;
        if len == 0 {
            break;
        }
    }
}

/// Recomputes the checksum of the frame that contains `offset`.
fn fix_frame_checksum(bytes: &mut [u8], offset: usize) {
    let salt = u64::from_le_bytes(bytes[24..32].try_into().unwrap());
    let end = |bytes: &[u8], at: usize| at + 24 + u32_at(bytes, at) as usize;
    let mut at = 4096;
    while end(bytes, at) <= offset {
        at = end(bytes, at).next_multiple_of(8);
    }
    let crc = crc32c::crc32c(&bytes[at + 24..end(bytes, at)]);
    put_crc(bytes, at + 4, crc);
    let check = xxh3_64_with_seed(&bytes[at..at + 16], salt);
    bytes[at + 16..at + 24].copy_from_slice(&check.to_le_bytes());
}
