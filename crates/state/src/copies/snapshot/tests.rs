//! `tests/simulation/store/` checks round trips. These tests check invalid input.

use std::io;

use raftkv_base::blocking::WriteFn;

use super::*;
use crate::clocks::StoreInstant;
use crate::command::{
    Access, AuthChange, Block, Bounds, Command, Envelope, JournalChange, KeyRange, LeaseOption, Op, PasswordHash, ROOT,
    TTL_FORMAT,
};
use crate::deletions::DeletedSpan;
use crate::{State, Token};

fn state(large_bytes: usize) -> State {
    let put = |key: &'static str, lease| {
        let key = key.as_bytes().into();
        let value = Some(b"value"[..].into());
        Op::Put { key, value, lease, prev: false }
    };
    let txn = |then| Command::Txn(vec![Block { then, ..Block::default() }]);
    let once = txn(vec![Op::Add { key: b"n"[..].into(), by: 1 }]);
    let large = vec![7; large_bytes];
    let commands = [
        Command::Put { key: b"a", value: b"1" },
        Command::Put { key: b"large", value: &large },
        Command::Grant { lease: 1, ttl_millis: 9 },
        txn(vec![put("c", LeaseOption::Lease(1)), put("b", LeaseOption::TtlMillis(500))]),
        txn(vec![Op::Delete { keys: KeyRange::One(b"a"[..].into()), prev: false }]),
        Command::RecordBackup { term: 1, record: "{}", journal: JournalChange::Reset { bytes_max: 1 << 20 }.into() },
        Command::Put { key: b"large", value: &large },
    ];
    let mut state = State::bootstrapped(1);
    for command in commands {
        state.apply_one(command);
    }
    state.apply_after(3, Envelope { idempotency_key: Some(b"id"), ..once.into() });
    state
}

fn state_with_users(large_bytes: usize) -> State {
    let root = || ROOT.to_owned();
    let role = || "app".to_owned();
    let keys = Bounds::of(&KeyRange::Prefix(b"app/".into()));
    let changes = [
        AuthChange::AddUser { user: root(), password: Some(PasswordHash("hash".into())) },
        AuthChange::GrantRole { user: root(), role: root() },
        AuthChange::AddRole { role: role() },
        AuthChange::GrantPermission { role: role(), keys, access: Access::Write },
        AuthChange::Enable,
    ];
    let mut state = state(large_bytes);
    for change in changes {
        state.auth.change(change).unwrap();
    }
    state.auth.tokens.add([7; 32], Token { user: root(), auth_version: 5, deadline: StoreInstant(5) });
    state
}

fn encode(state: &State) -> Vec<u8> {
    let mut data = Vec::new();
    write_snapshot(state, &mut data).unwrap();
    data
}

/// Snapshots on disks contain these bytes, so the format must not change.
#[test]
fn snapshot_keeps_its_format() {
    let data = encode(&state_with_users(10_000));
    assert_eq!(read_snapshot(&data[..]).unwrap(), state_with_users(10_000));
    assert_eq!((data[0], data.len(), xxhash_rust::xxh3::xxh3_64(&data)), (PLAIN_SNAPSHOT, GOLDEN.0, GOLDEN.1));
}

const GOLDEN: (usize, u64) = (51_224, 11_697_506_985_769_503_194);

#[test]
fn additions_of_format_12_keep_their_bytes() {
    let put = |key: &'static [u8], value: Option<&'static [u8]>, lease| {
        let then = vec![Op::Put { key: key.into(), value: value.map(Into::into), lease, prev: false }];
        Envelope { format: TTL_FORMAT, ..Command::Txn(vec![Block { then, ..Block::default() }]).into() }
    };
    let mut state = State::bootstrapped(1);
    state.apply_one(Command::Put { key: b"kept", value: &[7; 300] });
    state.apply_one(put(b"kept", None, LeaseOption::None));
    state.apply_after(100, put(b"absolute", Some(&b"v"[..]), LeaseOption::UnixMillis(500)));
    let data = encode(&state);
    assert_eq!((data[0], read_snapshot(&data[..]).unwrap()), (12, state));

    // The count of kept versions, and the length and the four varints of each.
    let kept: [u8; 24] = [2, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 2, 0, 1, 0, 4, 0, 0, 0, 2, 1, 2, 0];
    // The TTL of the lease, its kind, its absolute deadline and its term.
    let lease = [400, 3, 500, u64::MAX].map(u64::to_le_bytes);
    for part in [&kept[..], lease.as_flattened()] {
        assert!(data.windows(part.len()).any(|window| window == part), "the snapshot lacks {part:?}");
    }
}

fn assert_damage_is_rejected(whole: &[u8], step: usize) {
    for at in (0..whole.len()).step_by(step) {
        assert!(read_snapshot(&whole[..at]).is_err(), "cut at {at}");
        let mut flipped = whole.to_vec();
        flipped[at] ^= 1 << (at % 8);
        assert!(read_snapshot(&flipped[..]).is_err(), "flipped at {at}");
    }
}

#[test]
fn cut_or_flipped_snapshot_is_rejected() {
    // The history shares values of both sizes. Nearly all of the larger snapshot is their
    // bytes.
    let whole = encode(&state_with_users(300));
    assert_damage_is_rejected(&whole, 1);
    assert_damage_is_rejected(&encode(&state_with_users(10_000)), 997);
    let longer = [&whole[..], &[0]].concat();
    assert!(read_snapshot(&longer[..]).unwrap_err().to_string().contains("trailing bytes"));
    let other = [&[TTL_SNAPSHOT + 1], &whole[1..]].concat();
    assert!(read_snapshot(&other[..]).unwrap_err().to_string().contains("use the version that wrote it"));
}

#[test]
#[ignore = "a long run, for scripts/check"]
fn long_cut_or_flipped_large_snapshot_is_rejected() {
    assert_damage_is_rejected(&encode(&state_with_users(10_000)), 7);
}

/// A bug in the sender can produce invalid content with a valid checksum.
#[test]
fn check_rejects_exactly_what_loading_rejects() {
    let whole = encode(&state_with_users(300));
    let mut errors = Vec::new();
    for at in 0..whole.len() - 8 {
        let mut data = whole[..whole.len() - 8].to_vec();
        data[at] ^= 2;
        data.extend(xxhash_rust::xxh3::xxh3_64(&data).to_le_bytes());
        let loaded = read_snapshot(&data[..]).map(|state| state.applied()).map_err(|error| error.to_string());
        assert_eq!(check_snapshot(&data[..]).map_err(|error| error.to_string()), loaded, "flipped at {at}");
        errors.extend(loaded.err());
    }
    for part in ["lease of a key is missing", "continuous backup", "history", "content hash"] {
        assert!(errors.iter().any(|error| error.contains(part)), "{part}");
    }
}

/// The key `large` has two versions, in one chunk or in two.
#[test]
fn loaded_history_shares_its_values() {
    for large_bytes in [1000, 100_000] {
        let loaded = read_snapshot(&encode(&state(large_bytes))[..]).unwrap();
        let values = loaded.chunks_from(0).flat_map(|chunk| &chunk.large);
        assert_eq!(Vec::from_iter(values.map(|value| value.owners())), [2; 3]);
    }
}

#[test]
fn copy_does_not_change_under_later_writes() {
    let mut state = state(10_000);
    let copy = state.clone();
    let before = encode(&state);
    state.apply_one(Command::Put { key: b"large", value: b"2" });
    assert_eq!(encode(&copy), before);
    assert_ne!(encode(&state), before);
}

#[test]
fn unordered_results_or_deletions_are_rejected() {
    let mut state = state(1);
    state.stored_results.keep(b"later ID", 0, &[], StoreInstant(0));
    let mut data = encode(&state);
    let at = data.windows(8).position(|bytes| bytes == b"later ID").unwrap();
    data[at] = b'a';
    assert!(read_snapshot(&data[..]).unwrap_err().to_string().contains("idempotent requests are not in order"));
    state.deletions.insert(DeletedSpan { first: b"b", last: b"a", revision: 1 });
    assert!(read_snapshot(&encode(&state)[..]).unwrap_err().to_string().contains("deletions are not in order"));
}

/// Another hash would look like a corrupt state during an upgrade.
#[test]
fn content_hash_keeps_its_format() {
    let restored = read_snapshot(&encode(&state(10_000))[..]).unwrap();
    for state in [state(10_000), restored] {
        assert_eq!(state.content_hash(), 7_499_451_079_387_803_801);
    }
}

#[test]
fn state_that_fails_its_hash_gives_no_snapshot() {
    let mut state = state(1);
    let mut data = Vec::new();
    state.content_hash ^= 1;
    assert_eq!(write_snapshot(&state, &mut data).unwrap_err().kind(), io::ErrorKind::InvalidData);
    assert!(read_snapshot(&data[..]).is_err());
}

#[test]
fn abort_frees_the_copy_while_its_writer_waits() {
    let state = state(1 << 20);
    let copy = SnapshotCopy::new(state.clone());
    let written = copy.write(&mut WriteFn(|bytes| {
        assert!(state.has_copies(), "the writer stops after this block");
        copy.abort("memory is short");
        assert!(!state.has_copies());
        Ok(bytes.len())
    }));
    assert_eq!(written.unwrap_err().to_string(), "memory is short");
}
