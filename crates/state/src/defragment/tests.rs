use std::collections::BTreeSet;

use super::super::history::Version;
use super::*;
use crate::clocks::StoreInstant;
use crate::leases::Lease;
use crate::map::relocation::{MOVED_BYTES_MAX, VISIT_BYTES};

const KEYS: usize = 3000;

/// Too long to be stored inline.
fn key(number: usize) -> Vec<u8> {
    format!("{number:040}").into_bytes()
}

fn delete(state: &mut State, key: &[u8]) {
    if let Some(value) = state.keys.remove(key) {
        state.revision += 1;
        state.record_change(&key.into(), Some(&value), None);
    }
}

/// Returns a state whose history has replaced some values, deleted some, and forgotten the rest.
fn used_state() -> State {
    let mut state = State::bootstrapped(1);
    state.leases.add(7, Lease::renewable(5, StoreInstant(0), 1));
    for number in 0..KEYS {
        state.put(&key(number), &[1; 300]);
        state.leases.attach(7, &key(number));
    }
    state.forget_history();
    (0..KEYS).step_by(2).for_each(|number| state.put(&key(number), &[2; 400]));
    (0..KEYS).step_by(3).for_each(|number| state.put(&key(number), &[3; 500]));
    (0..KEYS).step_by(5).for_each(|number| delete(&mut state, &key(number)));
    state
}

/// Returns the address of each key and value, once for each owner.
fn addresses(state: &State) -> Vec<*const u8> {
    let mut addresses = Vec::new();
    for slot in state.keys.iter() {
        addresses.extend([std::ptr::from_ref(slot).cast(), slot.0.as_ptr(), slot.1.packed().as_ptr()]);
    }
    for version in state.changes(0, 0).flat_map(|change| [change.before, change.after]) {
        if let Version::Shared(value) = version {
            addresses.push(value.packed().as_ptr());
        }
    }
    addresses.extend(state.tombstones.iter().map(|(key, _)| key.as_ptr()));
    addresses.extend(state.leases.keys(7).map(<[u8]>::as_ptr));
    addresses
}

/// Runs a whole pass, and returns the number of its steps.
fn defragment(state: &mut State, step_bytes: usize) -> usize {
    let mut pass = Defragmentation::default();
    (1..).find(|_| state.defragment(&mut pass, step_bytes)).unwrap()
}

#[test]
fn pass_moves_everything_and_keeps_values_shared() {
    for step_bytes in [1, 10_000, usize::MAX] {
        let mut state = used_state();
        let before = addresses(&state);
        defragment(&mut state, step_bytes);
        let after = addresses(&state);
        assert!(state == used_state());
        assert_eq!(before.iter().zip(&after).filter(|(old, new)| old == new).count(), 0, "{step_bytes}");
        assert_eq!(BTreeSet::from_iter(after).len(), BTreeSet::from_iter(before).len());
    }
}

#[test]
fn pass_moves_nothing_that_a_snapshot_shares() {
    let mut state = used_state();
    let snapshot = state.clone();
    // This copies a leaf, whose other values stay shared.
    state.put(&key(1), &[4; 300]);
    let address = |state: &State, number| state.keys.get(&key(number)).map(|value| value.packed().as_ptr());
    let new = address(&state, 1);
    defragment(&mut state, 10_000);
    assert_ne!(address(&state, 1), new);
    assert!((2..KEYS).all(|number| address(&state, number) == address(&snapshot, number)));
    assert!(state.has_copies());
    drop(snapshot);
    assert!(!state.has_copies());
}

#[test]
fn step_ends_inside_a_leaf_with_large_values() {
    for (value_bytes, steps) in [(MOVED_BYTES_MAX, 10), (MOVED_BYTES_MAX + 1, 1)] {
        let mut state = State::bootstrapped(1);
        (0..10).for_each(|number| state.put(&key(number), &vec![0; value_bytes]));
        state.forget_history();
        assert_eq!(defragment(&mut state, 64 << 10), steps);
    }
}

#[test]
fn pass_does_not_chase_new_changes() {
    let (mut state, mut pass) = (State::bootstrapped(1), Defragmentation::default());
    assert!((0..1000).any(|_| {
        (0..3).for_each(|number| state.put(&key(number), &[0; 300]));
        state.defragment(&mut pass, 1)
    }));
}

#[test]
fn pass_ends_while_clients_write_between_its_steps() {
    let (mut state, mut control) = (used_state(), used_state());
    let mut pass = Defragmentation::default();
    for step in 0.. {
        assert!(step < 50_000, "the pass is stuck at {pass:?}");
        if state.defragment(&mut pass, 8 * VISIT_BYTES) {
            break;
        }
        let (written, deleted, bytes) = (key(step * 7 % KEYS), key(step * 11 % KEYS), step * 13 % 600);
        for state in [&mut state, &mut control] {
            state.put(&written, &vec![4; bytes]);
            delete(state, &deleted);
            if step % 100 == 0 {
                state.history.drop_oldest(|_| true);
            }
        }
    }
    assert!(state == control);
}
