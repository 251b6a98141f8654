//! Runs a workload under callgrind, which counts its instructions. `scripts/test instructions`
//! runs this program and computes the instructions per operation.
//!
//! The workloads are each step of a write alone, and the whole write path in one thread without
//! sockets. Every run does the same work, because a workload has no threads and no randomness.

mod codec;
mod core;
mod disk;
mod node;
mod store;
mod wal;

use std::process::ExitCode;

use bytes::Bytes;
use raft::eraftpb::Entry;
use raftkv_channels::RequestId;
use raftkv_cluster::MemberId;
use raftkv_store::command::Command;

/// The approximate number of operations to count. Enough to average out the growth of buffers, and
/// few enough for valgrind, which is slow.
const OPERATIONS: u64 = 4096;

/// The value of every write. `scripts/bench` uses the same size.
const VALUE: [u8; 128] = [b'v'; 128];

/// The number of entries after which a workload compacts its log. Without that, a long measurement
/// would fill the memory.
const COMPACT_EVERY: u64 = 1 << 14;

pub struct Workload {
    pub name: &'static str,
    /// The number of operations in a run. Results are per operation.
    pub operations: u64,
    /// Prepares the state that the runs need.
    pub prepare: fn() -> Run,
}

/// One run of a workload.
pub type Run = Box<dyn FnMut()>;

pub const ALL: &[Workload] = &[
    Workload { name: "codec/encode-command", operations: codec::COMMANDS, prepare: codec::encode_commands },
    Workload { name: "codec/decode-command", operations: codec::COMMANDS, prepare: codec::decode_commands },
    Workload { name: "codec/encode-message/1", operations: 1, prepare: || codec::encode_message(1) },
    Workload { name: "codec/encode-message/64", operations: 64, prepare: || codec::encode_message(64) },
    Workload { name: "codec/decode-message/1", operations: 1, prepare: || codec::decode_message(1) },
    Workload { name: "codec/decode-message/64", operations: 64, prepare: || codec::decode_message(64) },
    Workload { name: "wal/encode-frame/1", operations: 1, prepare: || wal::encode_frame(1) },
    Workload { name: "wal/encode-frame/64", operations: 64, prepare: || wal::encode_frame(64) },
    Workload { name: "wal/append/1", operations: 1, prepare: || wal::append(1) },
    Workload { name: "wal/append/16", operations: 16, prepare: || wal::append(16) },
    Workload { name: "wal/append/64", operations: 64, prepare: || wal::append(64) },
    Workload { name: "core/lone/1", operations: 1, prepare: || core::lead(1, 1) },
    Workload { name: "core/lone/16", operations: 16, prepare: || core::lead(1, 16) },
    Workload { name: "core/lone/64", operations: 64, prepare: || core::lead(1, 64) },
    Workload { name: "core/three/1", operations: 1, prepare: || core::lead(3, 1) },
    Workload { name: "core/three/16", operations: 16, prepare: || core::lead(3, 16) },
    Workload { name: "core/three/64", operations: 64, prepare: || core::lead(3, 64) },
    Workload { name: "store/apply", operations: store::APPLIED, prepare: store::apply },
    Workload { name: "store/write-snapshot", operations: store::KEYS, prepare: store::write_snapshot },
    Workload { name: "store/read-snapshot", operations: store::KEYS, prepare: store::read_snapshot },
    Workload { name: "node/write/1", operations: node::WRITES, prepare: || node::write(1) },
    Workload { name: "node/write/64", operations: node::WRITES, prepare: || node::write(64) },
];

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["--list"] => {
            for Workload { name, operations, .. } in ALL {
                println!("{name} {} {operations}", (OPERATIONS / operations).max(1));
            }
        }
        [name, runs] => {
            let workload = ALL.iter().find(|workload| workload.name == name);
            let (Some(workload), Ok(runs)) = (workload, runs.parse()) else {
                eprintln!("unknown workload {name}, or invalid number of runs {runs}");
                return ExitCode::from(2);
            };
            let mut run = (workload.prepare)();
            // The first run also fills caches and buffers, so it is not counted.
            run();
            counted(&mut run, runs);
        }
        _ => {
            eprintln!("usage: instructions --list       print name, runs, and operations per run of each workload");
            eprintln!("       instructions NAME RUNS   run a workload");
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}

/// Callgrind counts while this function runs. `scripts/test instructions` passes its name.
#[inline(never)]
fn counted(run: &mut Run, runs: u64) {
    for _ in 0..runs {
        run();
    }
}

/// Returns the `n`th of `keys` keys. Their order differs from the store's.
fn key(n: u64, keys: u64) -> Vec<u8> {
    const STRIDE: u64 = 7919;
    format!("key-{:08}", n * STRIDE % keys).into_bytes()
}

/// Returns the `n`th write to a store with `keys` keys.
fn command(n: u64, keys: u64) -> Bytes {
    Command::Put { key: &key(n, keys), value: &VALUE }.encode().expect("the command is small")
}

fn request(n: u64) -> RequestId {
    RequestId { node: MemberId(1), boot: 1, counter: n }
}

/// Returns a log entry, as the leader creates it.
fn entry(index: u64, command: &Bytes) -> Entry {
    let context = Bytes::copy_from_slice(&request(index).to_bytes());
    Entry { term: 1, index, data: command.clone(), context, ..Entry::default() }
}
