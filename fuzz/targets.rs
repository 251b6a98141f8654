//! The fuzz targets. Each function accepts any input and must not panic. The checks are in the
//! `testing::fuzzing` module of each crate.
//!
//! `main.rs` passes them to the fuzzer. `cargo test` runs them with all inputs in `corpus` and
//! `regressions`, so a fixed bug stays fixed without a fuzzer.
//!
//! `corpus/TARGET.txt` has one input per line, in Base64. To add the input in `FILE`:
//!
//! ```sh
//! (base64 <FILE | tr -d '\n'; echo) >>fuzz/corpus/TARGET.txt
//! ```
//!
//! An input that has found a bug is a plain file in `regressions/TARGET/`, named after the bug.

use raftkv_etcd::testing::fuzzing as etcd;
use raftkv_http::testing::fuzzing as http;
use raftkv_node::testing::fuzzing as node;
use raftkv_redis::testing::fuzzing as redis;
use raftkv_state::testing::fuzzing as store;
use raftkv_tls::testing::fuzzing as tls;
use raftkv_transport::testing::fuzzing as transport;
use raftkv_wal::testing::fuzzing as wal;

/// A target's name, which is also that of its file in `fuzz/corpus`, and its function.
type Target = (&'static str, fn(&[u8]));

pub const TARGETS: [Target; 11] = [
    ("validate_step", validate_step),
    ("api_body", api_body),
    ("etcd_request", etcd_request),
    ("http_target", http_target),
    ("propose_body", propose_body),
    ("redis_commands", redis_commands),
    ("snapshot_file", snapshot_file),
    ("tls_handshake", tls_handshake),
    ("transport_frame", transport_frame),
    ("wal_frame", wal_frame),
    ("wal_recover", wal_recover),
];

/// Reads WAL frames and whole segments.
fn wal_frame(bytes: &[u8]) {
    wal::frame(bytes);
}

/// Recovers the log from corrupt segments.
fn wal_recover(bytes: &[u8]) {
    wal::recover(bytes);
}

/// Reads TLS handshakes and certificates.
fn tls_handshake(bytes: &[u8]) {
    tls::handshake(bytes);
    tls::certificate(bytes);
}

/// Reads peer frames and handshake headers.
fn transport_frame(bytes: &[u8]) {
    transport::frame(bytes);
    transport::handshake(bytes);
}

/// Sends arbitrary peer messages to a node in a random state.
fn validate_step(bytes: &[u8]) {
    node::validate_step(bytes);
}

/// Reads snapshot files and the states in them.
fn snapshot_file(bytes: &[u8]) {
    wal::snapshot(bytes);
    store::state_snapshot(bytes);
    node::start_from_meta(bytes);
}

/// Parses HTTP request heads: paths, keys, queries and credentials.
fn http_target(bytes: &[u8]) {
    http::authorization(bytes);
    http::target(bytes);
}

/// Parses HTTP request bodies and store commands.
fn api_body(bytes: &[u8]) {
    http::addresses_body(bytes);
    store::command(bytes);
}

/// Reads what members send each other outside of raft: forwarded writes, membership changes and
/// discovery reports.
fn propose_body(bytes: &[u8]) {
    node::forward(bytes);
    node::foreign_change(bytes);
}

/// Decodes etcd requests as protobuf or JSON, and runs them on a store.
fn etcd_request(bytes: &[u8]) {
    etcd::call(bytes);
}

/// Parses Redis commands.
fn redis_commands(bytes: &[u8]) {
    redis::commands(bytes);
}

#[cfg(test)]
mod tests {
    //! Runs the fuzz targets with the stored inputs.

    use std::collections::BTreeSet;
    use std::fs::{self, File};
    use std::io::{self, Write};
    use std::path::{Path, PathBuf};

    use base64::prelude::{BASE64_STANDARD, Engine};

    use super::*;

    fn fuzz_dir(name: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz").join(name)
    }

    fn corpus_path(name: &str) -> PathBuf {
        fuzz_dir("corpus").join(format!("{name}.txt"))
    }

    /// Returns the files of a directory, sorted by name. A missing directory has no files.
    fn files(dir: &Path) -> Vec<PathBuf> {
        let entries = fs::read_dir(dir).into_iter().flatten();
        let mut files: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
        files.sort();
        files
    }

    /// Runs a target with its stored inputs. If one panics, its location is the line before the
    /// panic message.
    fn replay((name, target): Target) {
        let path = corpus_path(name);
        let corpus = fs::read_to_string(&path).unwrap();
        assert!(!corpus.is_empty(), "{name} has no corpus");
        for (line, number) in corpus.lines().zip(1..) {
            eprintln!("{}:{number}", path.display());
            target(&BASE64_STANDARD.decode(line).unwrap());
        }
        for path in files(&fuzz_dir("regressions").join(name)) {
            eprintln!("{}", path.display());
            target(&fs::read(path).unwrap());
        }
    }

    /// Adds inputs to a target's corpus, and stores each input only once.
    fn record(name: &str, inputs: &[Vec<u8>]) {
        let mut file = File::options().read(true).append(true).create(true).open(corpus_path(name)).unwrap();
        let corpus = io::read_to_string(&file).unwrap();
        let mut lines = BTreeSet::from_iter(corpus.lines().map(str::to_owned));
        for line in inputs.iter().map(|input| BASE64_STANDARD.encode(input)) {
            if lines.insert(line.clone()) {
                writeln!(file, "{line}").unwrap();
            }
        }
    }

    #[test]
    fn stored_inputs_pass() {
        TARGETS.into_iter().for_each(replay);
    }

    /// `RAFTKV_RECORD_CORPUS=1 cargo test --test fuzz` also writes the inputs into the corpus.
    #[test]
    fn initial_inputs_pass() {
        let [validate_step, metas, requests] = node::seeds();
        let [wal_frame, wal_recover, files] = wal::seeds();
        let [commands, states] = store::seeds();
        let [frames, headers] = transport::seeds();
        let [http_target, addresses] = http::seeds();
        let seeds = [
            ("validate_step", validate_step),
            ("api_body", [addresses, commands].concat()),
            ("etcd_request", etcd::seeds()),
            ("http_target", http_target),
            ("propose_body", requests),
            ("redis_commands", redis::seeds()),
            ("snapshot_file", [files, states, metas].concat()),
            ("tls_handshake", tls::seeds()),
            ("transport_frame", [frames, headers].concat()),
            ("wal_frame", wal_frame),
            ("wal_recover", wal_recover),
        ];
        for ((name, target), (recorded, seeds)) in TARGETS.into_iter().zip(seeds) {
            assert_eq!(name, recorded);
            for seed in &seeds {
                target(seed);
            }
            if std::env::var_os("RAFTKV_RECORD_CORPUS").is_some() {
                record(name, &seeds);
            }
        }
    }
}
