//! Compares `revert` with a model: each kind of difference against each kind of concurrent change.

use self::Key::{Absent, Leased, Plain};
use super::{confirm_after, revision};
use crate::harness::{Cluster, Node, request};
use crate::requirements::require_terminal;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Key {
    Absent,
    Plain(&'static str),
    Leased(&'static str),
}

/// A key at the target moment, and at the time of the preview.
const DIFFERENCES: &[(Key, Key)] = &[
    (Absent, Absent),
    (Absent, Plain("new")),
    (Absent, Leased("new")),
    (Plain("old"), Absent),
    (Plain("old"), Plain("old")),
    (Plain("old"), Plain("new")),
    (Plain("old"), Leased("old")),
    (Leased("old"), Absent),
    (Leased("old"), Leased("new")),
];

/// What another client writes between the preview and the confirmation.
const CHANGES: &[&[Key]] =
    &[&[], &[Absent], &[Plain("old")], &[Plain("new")], &[Leased("new")], &[Plain("new"), Absent]];

/// Returns what an undisturbed revert makes of a key.
fn reverted(wanted: Key, found: Key, includes_leased: bool) -> Key {
    match (wanted, found) {
        (Leased(_), _) | (_, Leased(_)) if !includes_leased => found,
        (Leased(value), Absent | Plain(_)) => Plain(value),
        _ => wanted,
    }
}

fn write(node: &Node, name: &str, key: Key) {
    let (method, query, value) = match key {
        Absent => ("DELETE", "", ""),
        Plain(value) => ("PUT", "", value),
        Leased(value) => ("PUT", "?ttl=1h", value),
    };
    let status = request(method, node.port, &format!("/v1/kv/{name}{query}"), value.as_bytes()).unwrap().status;
    assert!(status < 300 || status == 404, "{name}: {status}");
}

fn read(node: &Node, name: &str) -> Key {
    let page = node.get(&format!("v1/kv?key={name}")).unwrap().json();
    let Some(entry) = page["kvs"].get(0) else { return Absent };
    let value = ["old", "new"].into_iter().find(|value| entry["value"] == *value).unwrap();
    if entry["lease"] == 0 { Plain(value) } else { Leased(value) }
}

fn check(node: &Node, (wanted, found): (Key, Key), changes: &[Key], includes_leased: bool) {
    // The second key shows whether the revert is atomic.
    write(node, "k/subject", wanted);
    write(node, "k/second", Plain("old"));
    let flag = if includes_leased { "--include-leased" } else { "--exclude-leased" };
    let line = format!("revert k/ --prefix --to {} {flag}", revision(node));
    write(node, "k/subject", found);
    write(node, "k/second", Plain("new"));
    let (code, printed) = confirm_after(node, &line, || changes.iter().for_each(|key| write(node, "k/subject", *key)));

    let planned = reverted(wanted, found, includes_leased);
    let theirs = changes.last().copied().unwrap_or(found);
    let has_changed = !changes.is_empty() && (found, theirs) != (Absent, Absent);
    let expected = if planned == found {
        let differs = reverted(wanted, theirs, includes_leased) != theirs;
        (theirs, Plain("old"), Some(i32::from(differs)))
    } else if has_changed {
        (theirs, Plain("new"), Some(1))
    } else {
        (planned, Plain("old"), Some(0))
    };
    let case = format!("{line}: {wanted:?}, then {found:?}, then {changes:?}: {printed}");
    assert_eq!((read(node, "k/subject"), read(node, "k/second"), code), expected, "{case}");
    assert_eq!(printed.contains("leave keys out with --exclude"), code == Some(1), "{case}");
    let is_aborted = planned != found && has_changed;
    assert_eq!(printed.contains("k/second\tnot updated: another key of the same"), is_aborted, "{case}");
    let counts = match (found, planned) {
        _ if is_aborted => "0 created, 0 updated, 0 deleted",
        _ if planned == found => "0 created, 1 updated, 0 deleted",
        (Absent, _) => "1 created, 1 updated, 0 deleted",
        (_, Absent) => "0 created, 1 updated, 1 deleted",
        _ => "0 created, 2 updated, 0 deleted",
    };
    assert!(printed.contains(counts), "{case}");
}

#[test]
fn revert_with_concurrent_change_matches_model() {
    if !require_terminal() {
        return;
    }
    let cluster = Cluster::start(1);
    for &difference in DIFFERENCES {
        for changes in CHANGES {
            check(&cluster.nodes[0], difference, changes, false);
            if matches!(difference, (Leased(_), _) | (_, Leased(_))) {
                check(&cluster.nodes[0], difference, changes, true);
            }
        }
    }
}
