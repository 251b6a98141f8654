//! Checks small histories with a known result: valid ones that look wrong, and one of each kind of
//! violation with the operations that contradict each other.

use super::{delete, get, history, operation, put};
use crate::{Call, Operation, Outcome, Violation, http, pipelines};

#[track_caller]
fn passes(operations: &[Operation]) {
    if let Err(violation) = history(operations).check() {
        panic!("{violation}");
    }
}

/// Returns the positions of the operations that contradict each other. Panics if the history
/// passes.
#[track_caller]
fn contradict(operations: &[Operation]) -> Vec<usize> {
    let violation = history(operations).check().expect_err("an injected violation");
    assert!(!violation.gave_up(), "{violation}");
    let found = violation.contradict();
    assert!(found.iter().all(|one| operations.contains(one)));
    (0..operations.len()).filter(|at| found.contains(&operations[*at])).collect()
}

#[test]
fn empty_history_passes() {
    passes(&[]);
    passes(&[get(1, "", 0, 1), get(2, "", 0, 1)]);
}

#[test]
fn concurrent_operations_pass_in_any_order() {
    // After two concurrent writes, either value may stay.
    passes(&[put(1, "a", 0, 10), put(2, "b", 0, 10), get(3, "a", 20, 30), get(3, "a", 40, 50)]);
    passes(&[put(1, "a", 0, 10), put(2, "b", 0, 10), get(3, "b", 20, 30), get(3, "b", 40, 50)]);
    // A write takes effect before its response. Another client may still read the old value while
    // the write is in progress.
    passes(&[put(1, "a", 0, 100), get(2, "", 10, 20), get(3, "a", 30, 40), get(2, "a", 50, 60)]);
    // Three writes take effect in a different order than they were called.
    passes(&[
        put(1, "a", 0, 100),
        put(2, "b", 1, 100),
        put(3, "c", 2, 100),
        get(4, "c", 10, 20),
        get(4, "a", 30, 40),
        get(4, "b", 50, 60),
    ]);
}

/// The clock may be too coarse to tell which came first.
#[test]
fn response_and_call_at_same_time_are_concurrent() {
    passes(&[put(1, "a", 0, 10), get(2, "", 10, 20)]);
    assert_eq!(contradict(&[put(1, "a", 0, 10), get(2, "", 11, 20)]), [0, 1]);
}

#[test]
fn unknown_write_applies_later_or_never() {
    let unknown = operation(1, Call::Put("u".into()), 0, Outcome::Unknown);
    let put_b = put(2, "b", 10, 20);
    passes(&[unknown.clone(), put_b.clone(), get(3, "b", 30, 40), get(3, "b", 50, 60)]);
    passes(&[unknown.clone(), put_b.clone(), get(3, "b", 30, 40), get(3, "u", 50, 60)]);
    passes(&[unknown.clone(), put_b.clone(), get(3, "u", 30, 40), get(3, "u", 50, 60)]);
    // It takes effect at most once, and not before its call.
    assert_eq!(
        contradict(&[unknown.clone(), put_b, get(3, "u", 12, 14), get(3, "b", 30, 40), get(3, "u", 50, 60)]).len(),
        3
    );
    let late = operation(1, Call::Put("u".into()), 100, Outcome::Unknown);
    assert_eq!(contradict(&[get(3, "u", 50, 60), late]), [0]);
    // An unknown Delete can explain one absence. The second absence needs another Delete.
    let unknown = operation(4, Call::Delete, 0, Outcome::Unknown);
    let came_back = [put(1, "a", 1, 2), get(1, "", 3, 4), put(1, "b", 5, 6), get(1, "", 7, 8)];
    passes(&[&[unknown.clone(), unknown.clone()], &came_back[..]].concat());
    assert!(!contradict(&[&[unknown], &came_back[..]].concat()).is_empty());
}

#[test]
fn read_without_response_passes() {
    passes(&[put(1, "a", 0, 1), operation(2, Call::Get, 2, Outcome::Unknown), get(2, "a", 3, 4)]);
}

#[test]
fn keys_are_checked_independently() {
    let mut other = put(1, "x", 0, 1);
    other.key = b"other".to_vec();
    passes(&[other, get(1, "", 2, 3)]);
}

#[test]
fn stale_read_is_found() {
    let operations = [put(1, "a", 0, 10), put(1, "b", 20, 30), get(2, "a", 40, 50), get(2, "b", 60, 70)];
    assert_eq!(contradict(&operations), [0, 1, 2]);
}

#[test]
fn lost_write_is_found() {
    assert_eq!(contradict(&[put(1, "a", 0, 10), get(2, "", 20, 30), get(2, "", 40, 50)]).len(), 2);
}

#[test]
fn write_lost_after_a_read_is_found() {
    let operations = [put(1, "a", 0, 10), get(2, "a", 20, 30), get(2, "", 40, 50)];
    assert_eq!(contradict(&operations).len(), 2);
}

#[test]
fn read_of_unapplied_write_is_found() {
    let rejected = operation(1, Call::Put("x".into()), 0, Outcome::NotApplied);
    let operations = [rejected, put(2, "b", 5, 10), get(3, "x", 20, 30), get(3, "b", 40, 50)];
    assert_eq!(contradict(&operations), [2]);
    let text = history(&operations).check().unwrap_err().to_string();
    assert!(text.contains("read x, but the only write of it was not applied: client 1"), "{text}");
    // If another write of the same value was acknowledged, the read returns that one.
    passes(&[operations[0].clone(), put(2, "x", 5, 10), get(3, "x", 20, 30)]);
}

#[test]
fn read_of_unwritten_value_is_found() {
    let operations = [put(1, "a", 0, 10), get(2, "z", 5, 30)];
    assert_eq!(contradict(&operations), [1]);
    assert!(history(&operations).check().unwrap_err().to_string().contains("read z, which no client wrote"));
}

#[test]
fn read_before_its_write_is_found() {
    let operations = [get(2, "a", 0, 10), put(1, "a", 20, 30)];
    assert_eq!(contradict(&operations), [0]);
    assert!(
        history(&operations).check().unwrap_err().to_string().contains("before any client had called a write of it")
    );
}

#[test]
fn opposite_orders_at_two_readers_are_found() {
    let operations = [
        put(1, "a", 0, 100),
        put(2, "b", 0, 100),
        get(3, "a", 10, 20),
        get(3, "b", 30, 40),
        get(4, "b", 10, 20),
        get(4, "a", 30, 40),
    ];
    // Either write could be the one that seems to take effect twice, so the contradiction needs
    // only one of them.
    let found = contradict(&operations);
    assert_eq!(found.iter().filter(|at| **at >= 2).count(), 4, "all four reads: {found:?}");
}

#[test]
fn overwritten_value_that_returns_is_found() {
    let operations =
        [put(1, "a", 0, 100), put(2, "b", 0, 100), get(3, "a", 1, 2), get(3, "b", 3, 4), get(3, "a", 5, 6)];
    assert_eq!(contradict(&operations), [2, 3, 4]);
}

#[test]
fn write_applied_twice_is_found() {
    let operations = [
        put(1, "a", 0, 10),
        get(3, "a", 12, 14),
        put(2, "b", 20, 30),
        get(3, "b", 40, 50),
        get(3, "a", 60, 70),
        put(1, "c", 80, 90),
        get(3, "c", 100, 110),
    ];
    let found = contradict(&operations);
    assert!(found.len() == 3 && found.contains(&4), "{found:?}");
}

#[test]
fn lost_delete_is_found() {
    let operations = [put(1, "a", 0, 10), delete(1, 20, 30), get(2, "a", 40, 50)];
    assert_eq!(contradict(&operations), [0, 1, 2]);
    passes(&[put(1, "a", 0, 10), delete(1, 20, 30), get(2, "", 40, 50), put(1, "b", 60, 70), get(2, "b", 80, 90)]);
}

#[test]
fn reordered_pipeline_is_found() {
    let reordered = [
        // A read misses an earlier delete, a read sees a later put, and two puts are swapped.
        [put(2, "a", 0, 1), delete(1, 10, 20), get(1, "a", 10, 20)],
        [put(2, "a", 0, 1), get(1, "b", 10, 20), put(1, "b", 10, 20)],
        [put(1, "a", 10, 20), put(1, "b", 10, 20), get(2, "a", 30, 40)],
    ];
    for operations in reordered {
        passes(&operations);
        let error = pipelines::check(&history(&operations)).unwrap_err();
        assert!(error.contains("out of order"), "{error}");
    }
}

#[test]
fn write_between_pipelined_commands_passes() {
    let operations = [put(1, "a", 10, 20), get(1, "b", 10, 20), put(2, "b", 0, 15)];
    assert_eq!(pipelines::check(&history(&operations)), Ok(()));
}

/// A violation on one key is reported even if the search gave up on another key. Without a
/// violation, the error says that the search gave up.
#[test]
fn search_beyond_step_limit_gives_up() {
    let mut history = history(&[put(1, "a", 0, 10), get(2, "a", 20, 30)]);
    let gave_up = history.check_within(2).unwrap_err();
    assert!(gave_up.gave_up() && gave_up.contradict().is_empty());
    assert!(gave_up.to_string().contains("gave up"), "{gave_up}");
    assert!(history.check_within(10).is_ok());
    let mut stuck = get(1, "z", 0, 1);
    stuck.key = b"later".to_vec();
    history.push(stuck);
    assert!(matches!(history.check_within(2), Err(Violation::NotLinearizable(_))));
}

#[test]
fn violation_is_explained_and_drawn() {
    let operations = [
        put(1, "a", 0, 10),
        put(2, "b", 20, 30),
        operation(4, Call::Put("c".into()), 25, Outcome::Unknown),
        operation(5, Call::Put("d".into()), 26, Outcome::NotApplied),
        get(3, "a", 40, 50),
        get(1, "b", 45, 60),
    ];
    let violation = history(&operations).check().unwrap_err();
    let expected = "\
key key: not linearizable (3 of 6 operations were ordered)
These operations contradict each other:
  client 1  put a  0..10
  client 2  put b  20..30
  client 3  get = a  40..50
The longest valid order of them and the writes that they saw:
  client 1  put a  0..10
  client 2  put b  20..30
This operation does not fit anywhere in it:
  client 3  get = a  40..50
";
    let text = violation.to_string();
    assert!(text.starts_with(expected), "\n{text}");
    let drawing = "
* client 1  put a    |=====|
* client 2  put b                |=================|
  client 4  put c                      |.........................................>
  client 5  put d                            |...................................x
* client 3  get = a                                      |===========|
  client 1  get = b                                            |===========|
";
    assert_eq!(text[expected.len()..].trim_end(), drawing[1..].trim_end(), "\n{text}");

    let svg = violation.svg();
    assert!(svg.starts_with("<svg ") && svg.ends_with("</svg>\n"), "{svg}");
    assert_eq!(svg.matches("#d33").count(), 3, "three operations are marked: {svg}");
    assert_eq!(svg.matches("<title>").count(), 6, "{svg}");
}

#[test]
fn http_status_gives_the_outcome() {
    let (put, get) = (Call::Put("v".into()), Call::Get);
    let done = |read: Option<&str>| Outcome::Done { at: 7, read: read.map(Into::into) };
    let outcome = |call, status, body: &str| http::outcome(call, Some((status, body.as_bytes())), 7);
    assert_eq!(outcome(&put, 204, ""), done(None));
    assert_eq!(
        outcome(&put, 503, "not applied: no leader within the request timeout; try again\n"),
        Outcome::NotApplied
    );
    assert_eq!(outcome(&put, 507, "not applied: the disk is full\n"), Outcome::NotApplied);
    assert_eq!(outcome(&put, 504, "outcome unknown: …\n"), Outcome::Unknown);
    assert_eq!(outcome(&put, 500, ""), Outcome::Unknown);
    assert_eq!(outcome(&get, 200, "v"), done(Some("v")));
    assert_eq!(outcome(&get, 404, ""), done(None));
    assert_eq!(outcome(&Call::Delete, 404, ""), done(None));
    assert_eq!(outcome(&get, 503, ""), Outcome::Unknown);
    assert_eq!(http::outcome(&put, None, 7), Outcome::Unknown);
}
