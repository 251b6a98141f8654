//! A store with many keys: applying commands, and writing and reading a snapshot. The disk is in
//! memory.

use std::hint::black_box;
use std::sync::Arc;

use bytes::Bytes;
use raftkv_channels::Payload;
use raftkv_cluster::{BOOTSTRAP, LogPosition, MemberId};
use raftkv_log::testing::apply_entry;
use raftkv_log::{Entry, StateMachine};
use raftkv_store::{Store, state as store};
use raftkv_wal::snapshot::{Meta, Snapshots};

use super::disk::PlainDisk;
use super::{Run, command, request};

pub const KEYS: u64 = 100_000;
/// Commands applied in one run.
pub const APPLIED: u64 = 1000;

const TERM: u64 = 1;

/// The number of writes in an entry. A leader with 64 clients has about as many.
const WRITES_PER_ENTRY: usize = 25;

/// Applies `commands` in entries of `WRITES_PER_ENTRY` writes.
fn apply_all(state: &mut Store, commands: &[Bytes]) {
    for commands in commands.chunks(WRITES_PER_ENTRY) {
        let writes = (state.summary().revision..).map(request).zip(commands.iter().cloned());
        for payload in Payload::pack(Default::default(), &writes.collect::<Vec<_>>()) {
            let entry = Entry::new(LogPosition { index: state.summary().applied + 1, term: TERM }, &payload);
            let envelopes = entry.decode::<Store>().expect("the commands are valid");
            apply_entry(state, &entry, envelopes, |results| drop(black_box(results)));
        }
    }
}

fn commands(count: u64) -> Vec<Bytes> {
    (0..count).map(|n| command(n, KEYS)).collect()
}

/// Returns a store in which every key is written.
fn filled_state() -> Store {
    let mut state = Store::initial(BOOTSTRAP.index);
    apply_all(&mut state, &commands(KEYS));
    assert_eq!(state.summary().keys as u64, KEYS, "every key is written once");
    state
}

pub fn apply() -> Run {
    let mut state = filled_state();
    let commands = commands(APPLIED);
    Box::new(move || apply_all(&mut state, &commands))
}

struct SnapshotFixture {
    state: Store,
    meta: Meta,
    snapshots: Snapshots,
}

impl SnapshotFixture {
    fn new() -> Self {
        let state = filled_state();
        let meta = Meta { index: state.summary().applied, term: TERM, voters: vec![MemberId(1)], ..Meta::default() };
        let snapshots =
            Snapshots::open(Arc::new(PlainDisk::default()), "/data".as_ref()).expect("the disk has no faults");
        SnapshotFixture { state, meta, snapshots }
    }

    /// Writes the snapshot file, and replaces an earlier one.
    fn write(&self) {
        self.snapshots
            .write(&self.meta, |out| store::write_snapshot(self.state.expect_loaded(), out))
            .expect("the disk has no faults");
    }
}

pub fn write_snapshot() -> Run {
    let fixture = SnapshotFixture::new();
    Box::new(move || fixture.write())
}

pub fn read_snapshot() -> Run {
    let fixture = SnapshotFixture::new();
    fixture.write();
    Box::new(move || {
        let (_, data) = fixture.snapshots.read(fixture.meta.position()).expect("the snapshot was written");
        black_box(store::read_snapshot(data).expect("the snapshot is complete"));
    })
}
