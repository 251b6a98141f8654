//! Tests `history`, `revert`, `export` and `import` as a user runs them.

mod bulk;
mod endpoint;
mod hints;
mod migration;
mod model;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::Stdio;

use raftkv_client::{Op, Range, Txn};
use serde_json::{Value, json};

use crate::harness::{Cluster, KillOnDrop, Node, block_on, command, request, wait_for};
use crate::requirements::require_terminal;
use crate::shell::{PASSWORD, Shell};

/// Returns all keys with their values.
pub fn keys(exported: &str) -> BTreeMap<String, String> {
    let lines = exported.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    lines.map(|line| ["key", "value"].map(|field| line[field].as_str().unwrap().to_owned()).into()).collect()
}

fn revision(node: &Node) -> u64 {
    node.status().unwrap()["revision"].as_u64().unwrap()
}

/// Writes `count` keys with a prefix.
fn fill(node: &Node, prefix: &str, count: usize) {
    fill_with(node, prefix, count, b"old");
}

/// Like [`fill`], with this value.
fn fill_with(node: &Node, prefix: &str, count: usize, value: &[u8]) {
    let keys = Vec::from_iter((0..count).map(|n| format!("{prefix}{n:04}")));
    for keys in keys.chunks(((1 << 20) / value.len()).min(2000)) {
        match keys {
            [key] => node.must_put(key, value),
            _ => {
                let then = keys.iter().map(|key| Op::put(key, value)).collect();
                block_on(node.client().txn(&Txn { then, ..Txn::new() })).unwrap();
            }
        }
    }
}

fn count(node: &Node, prefix: &str) -> u64 {
    block_on(node.client().count(&Range::Prefix(prefix.into()))).unwrap()
}

/// Runs a command on a terminal, and calls `meanwhile` before it confirms. Returns the exit code,
/// and the output after the question.
pub fn confirm_after(node: &Node, line: &str, meanwhile: impl FnOnce()) -> (Option<i32>, String) {
    let mut terminal = command("script");
    terminal.args(["-qec", &format!("'{}' {line}", env!("CARGO_BIN_EXE_raftkv")), "/dev/null"]);
    terminal.env("RAFTKV_ENDPOINTS", node.endpoint()).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut terminal = KillOnDrop(terminal.spawn().unwrap());
    let (mut screen, mut printed) = (BufReader::new(terminal.0.stdout.take().unwrap()), Vec::new());
    while !String::from_utf8_lossy(&printed).contains("Type yes") {
        assert!(screen.read_until(b':', &mut printed).unwrap() > 0, "{}", printed.escape_ascii());
    }
    meanwhile();
    writeln!(terminal.0.stdin.as_mut().unwrap(), "yes").unwrap();
    let mut printed = String::new();
    screen.read_to_string(&mut printed).unwrap();
    (terminal.0.wait().unwrap().code(), printed)
}

#[test]
fn history_names_time_and_user_within_permissions() {
    let cluster = Cluster::start_secured(1, &[]);
    let root = Shell::root(&cluster);
    root.add_user("ann", "app/");
    let ann = root.with("RAFTKV_USER", "ann").with("RAFTKV_PASSWORD", PASSWORD);
    ann.must_run("put app/k one");
    root.must_run("put private secret");
    root.must_run("del app/k");
    ann.must_run("put app/session two --ttl 1ms");
    let printed =
        wait_for("the expiry", || Some(ann.must_run("history app/ --prefix")).filter(|out| out.contains("expire")));
    let rows = Vec::from_iter(printed.lines().map(|line| Vec::from_iter(line.split('\t'))));
    let changes = Vec::from_iter(rows.iter().map(|row| format!("{} {}", row[0], row[2..].join(" "))));
    assert_eq!(
        changes,
        ["6 - expire app/session", "5 ann put app/session two", "4 root delete app/k", "2 ann put app/k one"]
    );

    let written = rows[3][1];
    assert_eq!(ann.must_run(&format!("get app/k --at {written}")), "one");
    assert_eq!(ann.must_run(&format!("history app/k --since {written}")).lines().count(), 1);
    ann.must_fail(&format!("get app/k --at {}", rows[2][1]), 1, &["does not exist"]);
    for forbidden in ["history", "history private", "get private --at 3", "revert private --to 1 --yes"] {
        ann.must_fail(forbidden, 3, &["permission"]);
    }
    root.must_fail("get app/k --at 1h", 3, &["it starts at revision 1, at 2", "--from"]);
    root.must_fail("get app/k --at 2999-01-01T00:00:00Z", 3, &["in the future"]);
    root.must_fail("get app/k --at yesterday", 2, &["a duration ago"]);
}

#[test]
fn history_since_fails_only_if_changes_are_gone() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    node.must_put("k", "one");
    node.must_put("k", "two");
    let ask =
        || ["1h", "2001-01-01T00:00:00Z", "0"].map(|since| node.get(&format!("v1/history?since={since}")).unwrap());
    assert_eq!(ask().map(|page| page.json()["changes"].as_array().map(Vec::len)), [Some(2); 3]);
    block_on(node.client().compact(3)).unwrap();
    assert_eq!(ask().map(|page| page.status), [410; 3]);
}

#[test]
fn history_pages_notice_a_compaction() {
    let cluster = Cluster::start(1);
    let (node, shell) = (&cluster.nodes[0], Shell::new(&cluster));
    fill(node, "k/", 1199);
    node.must_put("k/last", "");
    assert_eq!(shell.must_run("history k/ --prefix").lines().count(), 1200);
    let page = node.get("v1/history?prefix=k/&limit=500").unwrap().json();
    request("POST", node.port, &format!("/v1/compact?revision={}", revision(node)), b"").unwrap();
    let next = node.get(&format!("v1/history?prefix=k/&cursor={}", page["cursor"].as_str().unwrap())).unwrap();
    assert_eq!((next.status, next.json()["code"].as_str()), (410, Some("compacted")));
    shell.must_fail("revert k/ --prefix --to 2 --yes", 3, &["it starts at revision 3", "--from"]);
}

#[test]
fn small_revert_is_atomic_and_can_be_reverted() {
    let cluster = Cluster::start(1);
    let (node, shell) = (&cluster.nodes[0], Shell::new(&cluster));
    for line in ["put a/deleted 1", "put a/same 1", "put b/changed 1", "put a/lock 1 --ttl 1h", "put other 1"] {
        shell.must_run(line);
    }
    for line in ["del a/deleted", "del a/lock", "put b/changed 2", "put b/new 2", "put other 2"] {
        shell.must_run(line);
    }
    let (revert, damaged) = ("revert b/ a/ a/s --prefix --to 6 --exclude-leased", shell.must_run("export"));
    assert_eq!(
        shell.must_run(&format!("{revert} --dry-run")),
        "delete\tb/new\t\"2\"\ncreate\ta/deleted\t\"1\"\nupdate\tb/changed\t\"2\" -> \"1\"\n\
         skip\ta/lock\tnot created: it has a lease or a TTL; see --include-leased\n\
         dry run: 1 created, 1 updated, 1 deleted, 1 with a lease left alone\n"
    );
    shell.must_fail(revert, 2, &["deleting 1 key requires confirmation"]);
    shell.must_fail("revert  --prefix --to 6 --yes", 2, &["is empty"]);
    shell.must_fail("revert --to 6 --yes", 2, &["--all"]);
    assert_eq!(revision(node), 11);

    shell.must_run(&format!("{revert} --yes"));
    let expected = [("a/deleted", "1"), ("a/same", "1"), ("b/changed", "1"), ("other", "2")];
    assert_eq!(
        (keys(&shell.must_run("export")), revision(node)),
        (expected.map(|(k, v)| (k.into(), v.into())).into(), 12)
    );
    let (_, _, warning) = shell.run(&format!("{} --yes", revert.replace("exclude", "include")));
    assert!(warning.contains("If one is a lock") && node.must_get("a/lock") == b"1", "{warning}");
    shell.must_run("revert --all --to 11 --yes");
    assert_eq!(keys(&shell.must_run("export")), keys(&damaged));
}

#[test]
fn import_names_only_leased_keys_it_would_change() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    let file = cluster.root.path().join("export");
    shell.must_run("put config/a 1");
    std::fs::write(&file, shell.must_run("export config/ --prefix")).unwrap();
    let keys = ["config/a", "config/new", "logins/1"];
    for key in keys {
        shell.must_run(&format!("put {key} 2 --ttl 1h"));
    }
    for (flags, named) in [("--yes", 1), ("--dry-run", 1), ("--delete --yes", 2)] {
        let line = format!("import {} {flags}", file.display());
        shell.must_fail(&line, 1, &["--exclude-leased"]);
        let printed = shell.must_run(&format!("{line} --exclude-leased"));
        assert_eq!(Vec::from_iter(keys.into_iter().filter(|key| printed.contains(key))), keys[..named], "{flags}");
    }
}

/// Another client writes while the user reads the differences.
#[test]
fn revert_never_overwrites_an_unseen_change() {
    if !require_terminal() {
        return;
    }
    let cluster = Cluster::start(1);
    let (node, shell) = (&cluster.nodes[0], Shell::new(&cluster));
    for (prefix, count, written) in [("small/", 3, 0), ("large/", 2100, 2099)] {
        fill(node, prefix, count);
        let revert = format!("revert {prefix} --prefix --to {}", revision(node));
        shell.must_run(&format!("del {prefix} --prefix"));
        let (code, printed) = confirm_after(node, &revert, || node.must_put(&format!("{prefix}0001"), "theirs"));
        assert_eq!(code, Some(1), "{printed}");
        assert!(printed.contains("0001\tnot updated: another client has changed it"), "{printed}");
        assert_eq!(node.must_get(&format!("{prefix}0001")), b"theirs");
        assert_eq!(keys(&shell.must_run(&format!("export {prefix} --prefix"))).len(), written + 1);
        shell.must_run(&format!("{revert} --yes"));
        assert_eq!(node.must_get(&format!("{prefix}0001")), b"old");
    }
}

#[test]
fn import_deletes_only_when_asked() {
    let (from, to) = (Cluster::start(1), Cluster::start(1));
    let (source, target) = (Shell::new(&from), Shell::new(&to));
    block_on(from.nodes[0].client().put(b"\xff", &b"\0\xfe"[..])).unwrap();
    target.write("all.jsonl", &source.must_run("export"));
    target.must_run("put revoked token");
    let (code, printed, why) = target.run("import all.jsonl");
    assert!(code == Some(1) && printed.contains("revoked\tnot deleted") && why.contains("--delete"), "{printed}{why}");
    assert_eq!(block_on(to.nodes[0].client().get(b"\xff")).unwrap().unwrap().value, &b"\0\xfe"[..]);
    target.must_fail("import all.jsonl --delete", 2, &["requires confirmation"]);
    assert_eq!(
        target.must_run("import all.jsonl --delete --yes"),
        "delete\trevoked\n0 created, 0 updated, 1 deleted\n"
    );
    target.must_fail("import missing.jsonl", 3, &["missing.jsonl", "No such file"]);
    target.must_fail("import http://10.0.0.7:2379", 2, &["only files", "etcdctl snapshot save"]);
}

#[test]
fn export_of_a_prefix_imports_with_its_permission() {
    let cluster = Cluster::start_secured(1, &[]);
    let root = Shell::root(&cluster);
    root.add_user("ann", "app/");
    let ann = root.with("RAFTKV_USER", "ann").with("RAFTKV_PASSWORD", PASSWORD);
    ann.must_run("put app/db/host old");
    ann.write("app.jsonl", &ann.must_run("export app/ --prefix"));
    ann.must_run("del app/db/host");
    ann.must_run("put app/extra new");
    let (code, printed, why) = ann.run("import app.jsonl");
    assert!(code == Some(1) && printed.contains("app/extra\tnot deleted"), "{printed}{why}");
    assert_eq!(ann.must_run("get app/db/host"), "old");
    root.must_run("del app/extra");
    root.must_run("import app.jsonl --exclude other");
}

#[test]
fn truncated_export_needs_a_flag_and_deletes_nothing() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    fill(&cluster.nodes[0], "k/", 3);
    shell.write("cut", &String::from_iter(shell.must_run("export").split_inclusive('\n').take(2)));
    for line in ["revert --all --from cut --yes", "import cut --delete --yes"] {
        shell.must_run("put k/0000 wrong");
        shell.must_fail(line, 2, &["not a complete export", "--allow-incomplete"]);
        assert_eq!(shell.must_run("get k/0000"), "wrong");
        shell.must_fail(&format!("{line} --allow-incomplete"), 1, &["not a complete export of their range"]);
        assert_eq!(shell.must_run("list"), "k/0000\told\nk/0001\told\nk/0002\told\n");
    }
}

#[test]
fn import_keeps_the_history() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    shell.must_run("put k old");
    shell.write("all.jsonl", &shell.must_run("export"));
    shell.must_run("put k new");
    shell.must_run("import all.jsonl");
    assert_eq!(shell.must_run("get k --at 3"), "new");
}

#[test]
fn undo_reverts_only_the_keys_of_its_revision() {
    let backups = tempfile::TempDir::new().unwrap();
    let backups = backups.path().to_str().unwrap();
    let mut cluster = Cluster::with_flags(1, &["--backup-to", backups]);
    cluster.start_all();
    let (node, shell) = (&cluster.nodes[0], Shell::new(&cluster));
    let wait_archived = |revision: u64| {
        let export = format!("export --at {revision} --from {backups}");
        wait_for("the archive", || (shell.run(&export).0 == Some(0)).then_some(()));
    };
    fill(node, "k/", 4);
    wait_archived(2);
    let put = |key: &str| Op::put(key, "wrong");
    let mistake = Txn::new().then(put("k/0000")).then(put("k/0001")).then(put("new")).then(Op::delete("k/0003"));
    block_on(node.client().txn(&mistake)).unwrap();
    node.must_put("k/0001", "later");
    node.must_put("k/0002", "later");
    shell.must_fail("undo 3 --yes", 1, &["changed again", "--exclude"]);
    let preview = shell.must_run("undo 3 --exclude k/0001 --dry-run");

    wait_archived(5);
    shell.must_run("compact 5");
    shell.must_fail("undo 3 --yes", 3, &["--from"]);
    let undo = format!("undo 3 --yes --from {backups}");
    shell.must_fail(&undo, 1, &["changed again"]);
    assert_eq!(shell.must_run(&format!("{undo} --exclude k/0001 --dry-run")), preview);
    shell.must_run(&format!("{undo} --exclude k/0001"));
    assert_eq!(shell.must_run("list"), "k/0000\told\nk/0001\tlater\nk/0002\tlater\nk/0003\told\n");
    assert_eq!(revision(node), 6);

    // The key is missing again, as after revision 3. Only the archive shows that it was back.
    shell.must_run("del k/0003");
    wait_archived(7);
    shell.must_run("compact 7");
    shell.must_fail(&format!("{undo} --prefix k/0003"), 1, &["changed again"]);
}

#[test]
fn large_undo_notices_a_key_that_came_and_went() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    fill(&cluster.nodes[0], "k/", 200);
    for line in ["del k/ --prefix", "put k/0007 again", "del k/0007", "put k/0100-between 1"] {
        shell.must_run(line);
    }
    shell.must_fail("undo 3 --yes", 1, &["changed again"]);
    let undo = "undo 3 --yes --exclude k/0007";
    assert!(shell.must_run(undo).ends_with("199 created, 0 updated, 0 deleted\n"));
    assert!(shell.run(undo).2.contains("already undone: 199 keys"));
}

#[test]
fn large_undo_checks_permissions_before_it_writes() {
    let cluster = Cluster::start_secured(1, &[]);
    let root = Shell::root(&cluster);
    root.add_user("ann", "k/a");
    root.must_run("role grant ann read k/ --prefix");
    let names = (0..2100).map(|n| format!("k/a{n}")).chain(["k/b".to_owned()]);
    root.write("keys", &String::from_iter(names.map(|key| format!("{}\n", json!({ "key": key, "value": "" })))));
    root.must_run("import keys --allow-incomplete");
    root.must_run("del k/ --prefix");
    let ann = root.with("RAFTKV_USER", "ann").with("RAFTKV_PASSWORD", PASSWORD);
    ann.must_fail("undo 4 --prefix k/ --dry-run", 1, &["1 key: the user lacks"]);
    let (code, printed, why) = ann.run("undo 4 --prefix k/ --yes");
    assert!(code == Some(1) && printed.contains("skip\tk/b\t") && why.contains("1 key: the user lacks"), "{why}");
    assert_eq!(root.must_run("list --count"), "0\n");
    assert!(ann.must_run("undo 4 --prefix k/ --yes --exclude k/b").ends_with("2100 created, 0 updated, 0 deleted\n"));
}

#[test]
fn large_revert_checks_permissions_before_it_asks() {
    let cluster = Cluster::start_secured(1, &[]);
    let root = Shell::root(&cluster);
    root.add_user("ann", "k/a");
    root.must_run("role grant ann read k/ --prefix");
    let names = (0..2100).map(|n| format!("k/a{n}")).chain(["k/b".to_owned()]);
    root.write("keys", &String::from_iter(names.map(|key| format!("{}\n", json!({ "key": key, "value": "" })))));
    root.must_run("import keys --allow-incomplete");

    let ann = root.with("RAFTKV_USER", "ann").with("RAFTKV_PASSWORD", PASSWORD);
    let revert = "revert k/ --prefix --to 1";
    root.write("changed", &root.read("keys").replace(r#""value":"""#, r#""value":"new""#));
    for line in [&format!("{revert} --yes"), revert, "import changed --prefix k/ --allow-incomplete"] {
        let (code, printed, why) = ann.run(line);
        assert!(code == Some(3) && printed.contains("skip\tk/b\t") && why.contains("nothing was written"), "{why}");
        assert_eq!((root.must_run("list --count"), root.must_run("get k/a0")), ("2101\n".into(), "".into()));
    }
    assert!(ann.must_run(&format!("{revert} --yes --exclude k/b")).ends_with("2100 deleted\n"));
}

#[test]
fn oversized_key_prevents_all_writes() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    let line = |key: &str, bytes: usize| json!({ "key": key, "value": "v".repeat(bytes) }).to_string();
    shell.write("file", &[line("small", 1), line("large", 2 << 20), line(&"k".repeat(5000), 1)].join("\n"));
    for flag in ["--dry-run", "--yes"] {
        let (code, printed, _) = shell.run(&format!("revert --all --from file --allow-incomplete {flag}"));
        assert_eq!((code, printed.matches("skip\t").count()), (Some(1), 2), "{printed}");
    }
    assert_eq!(shell.must_run("list"), "");
}

#[test]
fn import_honors_a_ttl_and_refuses_other_settings() {
    let cluster = Cluster::start(1);
    let (node, shell) = (&cluster.nodes[0], Shell::new(&cluster));
    let import = "import file --allow-incomplete";
    let sessions = r#"{"key":"new","value":"v","ttl":"1h"} {"key":"exported","value":"v","lease":7,"ttl":"1h"}
        {"key":"permanent","value":"v","ttl":"1h"}"#;
    shell.must_run("put permanent v");
    shell.write("file", &format!(r#"{sessions} {{"key":"z","value":"v","expires_in":60}}"#));
    shell.must_fail(import, 3, &["entry 4", "expires_in"]);
    assert_eq!(revision(node), 2);

    shell.write("file", sessions);
    assert!(shell.must_run(import).ends_with("2 created, 1 updated, 0 deleted\n"));
    for key in ["new", "exported", "permanent"] {
        assert_ne!(shell.must_run(&format!("ttl {key}")).trim(), "none", "{key}");
    }
    assert_eq!(shell.must_run(import), "0 created, 0 updated, 0 deleted\n");
}

#[test]
fn preview_shows_the_changed_line_of_a_file() {
    let cluster = Cluster::start(1);
    let (node, shell) = (&cluster.nodes[0], Shell::new(&cluster));
    let file = |port| format!("# {}\nport = {port}\n", "-".repeat(60));
    node.must_put("site.conf", file(7777));
    node.must_put("site.conf", file(8888));
    assert!(shell.must_run("undo 3 --dry-run").contains("\n\t-port = 8888\n\t+port = 7777\n"));
    assert!(shell.must_run("undo 3 --dry-run -o json").contains(r"\n-port = 8888\n+port = 7777"));
    assert!(!shell.must_run("undo 3 --yes").contains("port"), "a script's log must not have values");
}

#[test]
fn exclude_matches_a_name_and_its_escaped_form() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    shell.must_run(r"put CORP\ann good");
    for name in [r"CORP\ann", r"CORP\\ann"] {
        shell.must_run(&format!("revert --all --to 1 --yes --exclude {name}"));
        assert_eq!(shell.must_run(r"get CORP\ann"), "good");
    }
}

#[test]
fn mistyped_exclude_does_not_go_unnoticed() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    shell.must_run("put app/db good");
    shell.must_fail("revert app/ --prefix --to 1 --yes --exclude db", 2, &["full name"]);
    assert!(shell.run("undo 2 --dry-run --exclude app/DB").2.contains("matches no key"));
}

#[test]
fn revert_reports_a_key_that_has_lost_its_ttl() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    shell.must_run("put session v --ttl 1h");
    shell.must_run("put session v");
    shell.must_fail("revert session --to 2 --yes", 1, &["--exclude-leased"]);
}
