//! Corrupts one file of a data directory and restarts the node. The node must either serve every
//! acknowledged write or exit with an error that names the file.
//!
//! The WAL tests check what each byte means. This test checks what an operator sees.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use raftkv_wal::frame_ranges;

use crate::disk::data_directory::{Content, Directory};
use crate::harness::{Cluster, Node, free_port, run, wait_for};
use crate::requirements::require_strace;

const FLAGS: &[&str] = &["--tick=10ms", "--max-value-bytes=4MiB", "--snapshot-count=12", "--snapshot-log-bytes=256MiB"];
const FIRST_SEGMENT: &str = "wal/0000000000000001.wal";
const SECOND_SEGMENT: &str = "wal/0000000000000002.wal";
const LAST_SEGMENT: &str = "wal/0000000000000003.wal";
const HEADER_BYTES: u64 = 4096;
/// A fixed seed, so that each run corrupts the same offsets.
const SEED: u64 = 0x5eed_0008;

#[derive(Debug, Clone, Copy)]
enum Corruption {
    Flip(u64),
    Truncate(u64),
    Delete,
}

impl Corruption {
    fn apply(self, directory: &mut Directory, file: &str) {
        if let Corruption::Delete = self {
            directory.files.remove(file);
            return;
        }
        let mut bytes = directory.files[file].bytes();
        match self {
            Corruption::Flip(at) => bytes[at as usize] ^= 1 << (at % 8),
            Corruption::Truncate(at) => bytes.truncate(at as usize),
            Corruption::Delete => unreachable!("dealt with above"),
        }
        directory.files.insert(file.to_owned(), Content::of(&bytes));
    }
}

/// A data directory, and the writes that its node acknowledged.
struct Sample {
    directory: Directory,
    writes: BTreeMap<String, Vec<u8>>,
    cluster: String,
}

/// Makes a directory with two snapshots and three log segments that are all needed: 18 small
/// writes, 7 of 4 MiB, 5 small ones.
fn sample(root: &Path) -> Sample {
    let cluster = format!("http://127.0.0.1:{}", free_port());
    let mut node = Node::at(1, &cluster, &root.join("original"), FLAGS);
    node.start();
    node.wait_ready();
    let mut writes = BTreeMap::new();
    for n in 0..30 {
        let (key, value) = match n {
            18..25 => ("large".to_owned(), vec![0; (4 << 20) - n]),
            _ => (format!("key-{}", n % 20), format!("value {n}").into_bytes()),
        };
        node.must_put(&key, &value);
        writes.insert(key, value);
        if n % 12 == 11 {
            wait_for("a snapshot", || (node.status()?["snapshot"]["index"].as_u64()? + 12 > n as u64).then_some(()));
        }
    }
    node.must_put("key-9", "the last one");
    writes.insert("key-9".to_owned(), b"the last one".to_vec());
    node.kill();
    let directory = Directory::read(&node.dir);
    let names: Vec<&str> = directory.files.keys().map(String::as_str).collect();
    for segment in [FIRST_SEGMENT, SECOND_SEGMENT, LAST_SEGMENT] {
        assert!(names.contains(&segment), "{names:?}");
    }
    assert_eq!(names.iter().filter(|name| name.ends_with(".snap")).count(), 2, "{names:?}");
    Sample { directory, writes, cluster }
}

/// Returns corruptions of every file: at its start, middle and end, and in its unused space.
fn corruptions(sample: &Sample) -> Vec<(String, Corruption)> {
    let mut rng = fastrand::Rng::with_seed(SEED);
    let mut corruptions = Vec::new();
    for (name, content) in &sample.directory.files {
        let (used, size) = (content.used_bytes(), content.size_bytes);
        let mut add = |corruption| corruptions.push((name.clone(), corruption));
        add(Corruption::Delete);
        // The spare segment may still have been in preparation. All of it is zeros.
        if name == "LOCK" || name.starts_with("wal/spare") {
            continue;
        }
        let mut flip = |from, to| add(Corruption::Flip(rng.u64(from..to)));
        flip(0, 40.min(used));
        flip(used / 3, used / 2);
        flip(used - 20, used);
        if name.ends_with(".wal") {
            flip(40, 56);
            flip(HEADER_BYTES, HEADER_BYTES + 16);
            flip(HEADER_BYTES + 16, HEADER_BYTES + 100);
        }
        add(Corruption::Truncate(rng.u64(0..40)));
        add(Corruption::Truncate(rng.u64(used / 2..used)));
        if used < size {
            add(Corruption::Truncate(rng.u64(used..size)));
        }
    }
    for frame in frame_ranges(&sample.directory.files[LAST_SEGMENT].bytes()) {
        corruptions.push((LAST_SEGMENT.to_owned(), Corruption::Truncate(frame.start as u64)));
        corruptions.push((LAST_SEGMENT.to_owned(), Corruption::Flip(frame.start as u64 + 4)));
    }
    corruptions
}

#[derive(Debug, PartialEq, Eq, Clone, Copy)]
enum Startup {
    Served,
    Rejected,
}

/// Starts a node from a corrupt copy. Panics if the node serves a wrong value, or refuses to start
/// without naming the file.
fn start_corrupt(sample: &Sample, dir: &Path, file: &str, corruption: Corruption) -> Startup {
    let mut directory = sample.directory.clone();
    corruption.apply(&mut directory, file);
    directory.write(dir);
    let mut node = Node::at(1, &sample.cluster, dir, FLAGS);
    node.use_free_peer_port();
    node.start();
    let served = wait_for(&format!("{file} with {corruption:?}: the node serves or exits"), || {
        let ready = node.status().is_some_and(|status| status["role"] == "leader" && node.get("key-9").is_ok());
        if ready { Some(true) } else { (!node.is_running()).then_some(false) }
    });
    if !served {
        let (code, log) = (node.wait().code(), node.log());
        let error = log.lines().last().unwrap();
        assert_eq!(code, Some(1), "{file} with {corruption:?}: {log}");
        // The log cannot know the file name of a missing snapshot.
        let named = if file.starts_with("snap/") && matches!(corruption, Corruption::Delete) {
            "/snap holds no snapshot"
        } else {
            file
        };
        assert!(error.starts_with("raftkv: ") && error.contains(named), "{file} with {corruption:?}: {log}");
        return Startup::Rejected;
    }
    for (key, value) in &sample.writes {
        let found = node.must_get(key);
        assert!(found == *value, "{file} with {corruption:?}: {key} is {found:?}");
    }
    node.must_put("more", "x");
    Startup::Served
}

#[test]
#[ignore = "slow"]
fn corrupt_directory_is_recovered_or_rejected() {
    let root = tempfile::tempdir().unwrap();
    let sample = sample(root.path());
    let corruptions = corruptions(&sample);
    assert!(corruptions.len() >= 40, "{} corruptions", corruptions.len());
    let next = AtomicUsize::new(0);
    let outcomes = std::thread::scope(|scope| {
        let workers = [0, 1].map(|worker| {
            let (sample, corruptions, next, root) = (&sample, &corruptions, &next, root.path());
            scope.spawn(move || {
                let mut outcomes = Vec::new();
                while let Some((file, corruption)) = corruptions.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let dir = root.join(format!("copy-{worker}"));
                    let outcome = start_corrupt(sample, &dir, file, *corruption);
                    outcomes.push((file.clone(), *corruption, outcome));
                    // Each case starts with an empty log file.
                    std::fs::remove_file(dir.with_extension("log")).unwrap();
                }
                outcomes
            })
        });
        workers.map(|worker| worker.join().unwrap()).concat()
    });
    for (file, corruption, outcome) in &outcomes {
        println!("{outcome:?}: {file} with {corruption:?}");
    }
    let count = |wanted| outcomes.iter().filter(|(.., outcome)| *outcome == wanted).count();
    let counts = [Startup::Served, Startup::Rejected].map(count);
    println!("served and rejected: {counts:?}");
    assert!(counts[0] >= 5 && counts[1] >= 25, "{counts:?}");
}

/// Its identity file has the member ID 0.
#[test]
fn directory_of_waiting_member_has_nothing_to_export() {
    let mut cluster = Cluster::new(3);
    let node = &mut cluster.nodes[0];
    node.start();
    node.wait_logged("waiting to start", 1);
    node.kill();
    let (code, _, stderr) = run(&["export", "--from", node.dir.to_str().unwrap()]);
    assert!(code == Some(3) && stderr.contains("has no readable entries"), "{code:?}: {stderr}");
}

#[test]
fn unusable_data_directory_gets_a_remedy() {
    if !require_strace() {
        return;
    }
    let mut cluster = Cluster::with_flags(1, &[]);
    let node = &mut cluster.nodes[0];
    for (errno, remedy) in [
        ("EACCES", "make this user the owner"),
        ("EROFS", "needs a writable volume"),
        ("ENOTDIR", "names a directory"),
        ("ENOSPC", "enlarge the volume"),
    ] {
        let strace = format!("strace -f -qq -o /dev/null -e inject=/mkdir:error={errno}");
        node.launcher = strace.split(' ').map(str::to_owned).collect();
        node.start();
        let (code, log) = (node.wait().code(), node.log());
        let error = log.lines().last().unwrap();
        assert!(code == Some(1) && error.contains("cannot create") && error.contains(remedy), "{log}");
    }
}

/// A loose cable causes the same error as a bad sector, so the member must keep its files.
#[test]
fn read_error_names_the_file_and_starts_no_repair() {
    if !require_strace() {
        return;
    }
    let mut cluster = Cluster::with_flags(1, &["--snapshot-count=2"]);
    cluster.start_all();
    let node = &mut cluster.nodes[0];
    node.must_put("key", "value");
    wait_for("a snapshot", || (node.status()?["snapshot"]["index"].as_u64()? > 0).then_some(()));
    node.stop();
    let snapshot = Directory::read(&node.dir).files.into_keys().rfind(|name| name.ends_with(".snap")).unwrap();

    for (file, failing_reads) in [("identity", "1+"), (FIRST_SEGMENT, "1+"), (FIRST_SEGMENT, "2+"), (&snapshot, "2+")] {
        let strace = format!("strace -f -qq -o /dev/null -e inject=pread64:error=EIO:when={failing_reads} -P");
        node.launcher = strace.split(' ').chain(node.dir.join(file).to_str()).map(str::to_owned).collect();
        node.start();
        let (code, log) = (node.wait().code(), node.log());
        let error = log.lines().last().unwrap();
        assert_eq!(code, Some(1), "{log}");
        for expected in [file, "check the disk", "empty data directory to rejoin"] {
            assert!(error.contains(expected), "{expected}: {error}");
        }
    }
    node.launcher.clear();
    node.start();
    node.wait_ready();
    assert_eq!(node.must_get("key"), b"value");
}
