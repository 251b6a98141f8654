//! Checks small histories of requests whose responses include a revision.

use crate::revisions::{Changes, Exchange, Operation, Request, State, TxnOutcome, View, check, check_views};

/// Returns a request with one operation, and its only result.
fn one(operation: Operation, result: Option<&str>, revision: u64, invoked: u64, at: u64) -> Exchange {
    let request = Request { conditions: Vec::new(), operations: vec![operation] };
    let outcome = TxnOutcome::Done(vec![result.map(Into::into)]);
    Exchange { client: 1, request, invoked, at, revision, outcome }
}

fn put(value: &str, revision: u64, invoked: u64, at: u64) -> Exchange {
    one(Operation::Put("a".into(), value.into()), None, revision, invoked, at)
}

fn get(value: Option<&str>, revision: u64, invoked: u64, at: u64) -> Exchange {
    one(Operation::Get("a".into()), value, revision, invoked, at)
}

fn changes(changes: &[(u64, &str, Option<&str>)]) -> Changes {
    let mut all = Changes::new();
    for (revision, key, value) in changes {
        all.entry(*revision).or_default().insert((*key).into(), value.map(Into::into));
    }
    all
}

#[track_caller]
fn fails(exchanges: &[Exchange], changes: &Changes, why: &str) {
    let error = check(exchanges, changes).unwrap_err();
    assert!(error.contains(why), "{error}");
}

#[test]
fn all_operations_pass() {
    let add = |sum, revision, at| one(Operation::Add("n".into(), 2), Some(sum), revision, at, at);
    let transfer = Exchange {
        client: 2,
        request: Request {
            conditions: vec![("a".into(), 2), ("b".into(), 0)],
            operations: vec![Operation::Delete("a".into()), Operation::Put("b".into(), "1".into())],
        },
        invoked: 10,
        at: 20,
        revision: 5,
        outcome: TxnOutcome::Done(vec![Some("1".into()), None]),
    };
    let late = Exchange { revision: 6, invoked: 30, at: 40, outcome: TxnOutcome::Rejected, ..transfer.clone() };
    let exchanges = [
        put("1", 2, 0, 1),
        add("2", 3, 3),
        add("4", 4, 4),
        get(Some("1"), 4, 5, 15),
        transfer,
        get(None, 5, 5, 15),
        put("3", 6, 25, 35),
        late,
    ];
    let made = changes(&[
        (2, "a", Some("1")),
        (3, "n", Some("2")),
        (4, "n", Some("4")),
        (5, "a", None),
        (5, "b", Some("1")),
        (6, "a", Some("3")),
    ]);
    assert_eq!(check(&exchanges, &made), Ok(()));
}

#[test]
fn lost_and_duplicate_changes_are_found() {
    let made = changes(&[(2, "a", Some("1"))]);
    fails(&[], &made, "no request made this change");
    fails(&[put("1", 2, 0, 1), put("2", 3, 2, 3)], &made, "this write changed None");
    fails(&[put("2", 2, 0, 1)], &made, "this write changed Some");
    let twice = changes(&[(2, "a", Some("1")), (3, "a", Some("1"))]);
    fails(&[put("1", 2, 0, 1), get(Some("1"), 3, 2, 3)], &twice, "two made it");
}

#[test]
fn wrong_results_are_found() {
    let made = changes(&[(2, "a", Some("1")), (3, "a", Some("2"))]);
    let writes = [put("1", 2, 0, 1), put("2", 3, 2, 3)];
    let with = |read| [&writes[..], &[read]].concat();
    fails(&with(get(Some("1"), 3, 4, 5)), &made, "this outcome should be");
    fails(&with(get(Some("1"), 2, 4, 5)), &made, "which misses it");
    assert_eq!(check(&with(get(Some("1"), 2, 3, 5)), &made), Ok(()), "it began before the second write completed");
}

#[test]
fn reordered_writes_are_found() {
    let made = changes(&[(2, "a", Some("1")), (3, "a", Some("2"))]);
    fails(&[put("2", 3, 0, 1), put("1", 2, 2, 3)], &made, "which misses it");
}

#[test]
fn view_must_equal_the_writes_up_to_its_revision() {
    let exchanges = [put("new", 4, 2, 3), put("old", 2, 0, 1)];
    let view =
        |revision, written, value: &str| View::new(revision, &State::from([("a".into(), (written, value.into()))]));
    let empty = |revision| View::new(revision, &State::new());
    assert_eq!(check_views(&exchanges, &[view(5, 4, "new"), empty(1), view(2, 2, "old"), view(3, 2, "old")]), Ok(()));

    for wrong in [empty(2), view(4, 2, "old"), view(3, 4, "new"), view(4, 2, "new")] {
        assert!(check_views(&exchanges, &[wrong]).is_err());
    }
}
