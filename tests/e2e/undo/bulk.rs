//! Tests `undo`, `revert` and `import` with many keys, large values and interruptions.

use std::io::{self, Read};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, thread};

use raftkv_client::{Op, Txn};
use serde_json::json;

use super::{count, fill, fill_with, revision};
use crate::harness::{Cluster, Node, block_on, request};
use crate::shell::Shell;

/// Returns an endpoint for `node` that fails for good once a connection has sent `bytes`. A
/// connection receives up to `response_bytes`.
fn failing_endpoint(node: &Node, bytes: u64, response_bytes: u64) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (endpoint, member) = (format!("http://{}", listener.local_addr().unwrap()), node.address());
    let has_failed = Arc::new(AtomicBool::new(false));
    thread::spawn(move || {
        for client in listener.incoming().map(Result::unwrap).take_while(|_| !has_failed.load(Ordering::SeqCst)) {
            let server = TcpStream::connect(member).unwrap();
            let (responses, mut receiver) = (server.try_clone().unwrap(), client.try_clone().unwrap());
            thread::spawn(move || io::copy(&mut responses.take(response_bytes), &mut receiver));
            let has_failed = has_failed.clone();
            thread::spawn(move || {
                if io::copy(&mut (&client).take(bytes), &mut &server).is_ok_and(|sent| sent == bytes) {
                    has_failed.store(true, Ordering::SeqCst);
                }
                [client, server].map(|socket| socket.shutdown(Shutdown::Both))
            });
        }
    });
    endpoint
}

/// The deletion and later writes fill the history, so the first transaction pushes the source out.
#[test]
fn interrupted_command_finds_its_displaced_source() {
    let mut cluster = Cluster::with_flags(1, &["--history-bytes=32MiB"]);
    cluster.start_all();
    let node = &cluster.nodes[0];
    let state = cluster.root.path().join("state");
    let shell = Shell::new(&cluster).with("XDG_STATE_HOME", state.to_str().unwrap());
    let saved = || Vec::from_iter(fs::read_dir(state.join("raftkv")).unwrap().map(Result::unwrap));
    fill_with(node, "k/", 6, &vec![b'v'; 1 << 20]);
    for command in ["undo", "revert"] {
        let before = revision(node);
        shell.must_run("del k/ --prefix");
        fill_with(node, &format!("{command}/"), 23, &vec![b'v'; 1 << 20]);
        let line = match command {
            "undo" => format!("undo {} --yes --timeout 30s", before + 1),
            _ => format!("revert k/ --prefix --to {before} --yes --timeout 30s"),
        };
        shell.with("XDG_STATE_HOME", "/dev/null").must_fail(&line, 3, &["nothing was written", "XDG_STATE_HOME"]);
        assert_eq!(count(node, "k/"), 0);

        let failing = shell.with("RAFTKV_ENDPOINTS", &failing_endpoint(node, 6 << 20, u64::MAX));
        let (code, _, why) = failing.run(&line.replace("30s", "15s"));
        assert!(code == Some(4) && why.contains("not atomic") && why.contains("wrote 4 keys"), "{why}");
        assert!(node.status().unwrap()["compacted"].as_u64() > Some(before + 1));
        assert_eq!(saved()[0].metadata().unwrap().permissions().mode() & 0o777, 0o600);

        shell.must_fail(&format!("revert k/0005 --to {before}"), 3, &["an unfinished command has saved"]);
        assert!(shell.must_run(&line).ends_with("2 created, 0 updated, 0 deleted\n"));
        assert_eq!((count(node, "k/"), node.must_get("k/0005").len(), saved().len()), (6, 1 << 20, 0));
    }
}

/// The connection would break if the command sent the values itself.
#[test]
fn undo_command_lets_the_member_write() {
    let cluster = Cluster::start(1);
    let (node, shell) = (&cluster.nodes[0], Shell::new(&cluster));
    fill_with(node, "k/", 6, &vec![b'v'; 1 << 20]);
    shell.must_run("del k/ --prefix");
    let undo = format!("undo {} --exclude k/0002 --yes --timeout 30s", revision(node));
    let printed = shell.with("RAFTKV_ENDPOINTS", &failing_endpoint(node, 100_000, u64::MAX)).must_run(&undo);
    assert!(printed.ends_with("5 created, 0 updated, 0 deleted\n") && !printed.contains("k/0002"), "{printed}");
    assert_eq!(count(node, "k/"), 5);
}

#[test]
fn undo_brings_back_what_is_still_missing() {
    let cluster = Cluster::start(1);
    let (node, shell) = (&cluster.nodes[0], Shell::new(&cluster));
    fill(node, "k/", 2006);
    shell.must_run("del k/ --prefix");
    let deletion = revision(node);
    (0..41).for_each(|n| node.must_put(&format!("k/{:04}", n * 50), "newer"));
    shell.must_fail(&format!("undo {deletion} --yes"), 1, &["41 keys", "--exclude-changed"]);
    let printed = shell.must_run(&format!("undo {deletion} --yes --exclude-changed"));
    assert!(printed.ends_with("1965 created, 0 updated, 0 deleted, 41 with a newer write left alone\n"), "{printed}");
    assert_eq!((count(node, "k/"), node.must_get("k/2000")), (2006, b"newer".to_vec()));
    assert_eq!(revision(node), deletion + 42);
}

#[test]
fn change_of_2000_keys_and_4_mb_is_one_revision() {
    let cluster = Cluster::start(1);
    let (node, shell) = (&cluster.nodes[0], Shell::new(&cluster));
    let line = |n| format!("{}\n", json!({ "key": format!("config/service/{n:015}"), "value": "v".repeat(1970) }));
    shell.write("keys", &String::from_iter((0..2000).map(line)));
    for (line, expected) in
        [("import keys --allow-incomplete", 2), ("revert --all --to 1 --yes", 3), ("undo 3 --yes", 4)]
    {
        let (code, _, notes) = shell.run(&format!("{line} --timeout 30s"));
        assert!(code == Some(0) && !notes.contains("not atomic") && revision(node) == expected, "{line}: {notes}");
    }
    node.must_put("one-more", "");
    let (_, printed, notes) = shell.run("revert --all --to 1 --dry-run -o json");
    assert!(notes.contains("not atomic") && printed.contains(r#""atomic":false"#), "{notes}");
}

#[test]
fn undo_of_one_key_reads_no_other_later_change() {
    let cluster = Cluster::start(1);
    let (node, shell) = (&cluster.nodes[0], Shell::new(&cluster));
    shell.must_run("put k v");
    shell.must_run("del k");
    fill_with(node, "other/", 1, &vec![b'v'; 1 << 20]);
    shell.with("RAFTKV_ENDPOINTS", &failing_endpoint(node, u64::MAX, 100_000)).must_run("undo 3 --yes");
    assert_eq!(node.must_get("k"), b"v");
}

#[test]
fn appended_value_above_the_size_limit_comes_back() {
    let mut cluster = Cluster::with_flags(1, &["--max-value-bytes=1024"]);
    cluster.start_all();
    let (node, shell) = (&cluster.nodes[0], Shell::new(&cluster));
    let pieces = ["a", "b", "c"].map(|letter| letter.repeat(1000));
    let then = pieces.iter().map(|piece| Op::append("log", piece)).collect();
    block_on(node.client().txn(&Txn { then, ..Txn::new() })).unwrap();
    let restores: [&dyn Fn(); 3] =
        [&|| drop(shell.must_run("undo 3 --yes")), &|| drop(shell.must_run("revert log --to 2 --yes")), &|| {
            drop(request("POST", node.port, "/v1/undo?revision=7", b"").unwrap())
        }];
    for restore in restores {
        shell.must_run("del log");
        restore();
        assert_eq!(node.must_get("log"), pieces.concat().as_bytes());
    }
}

#[test]
fn preview_says_when_a_change_is_irreversible() {
    let mut cluster = Cluster::with_flags(1, &["--history-bytes=32MiB"]);
    cluster.start_all();
    let (node, shell) = (&cluster.nodes[0], Shell::new(&cluster));
    fill_with(node, "k/", 32, &vec![b'v'; 1 << 20]);
    let line = |n| format!("{}\n", json!({ "key": format!("k/{n:04}"), "value": "" }));
    for (keys, warns) in [(32, true), (8, false)] {
        shell.write("keys", &String::from_iter((0..keys).chain(100..2100).map(line)));
        let (code, _, notes) = shell.run("import keys --allow-incomplete --dry-run --timeout 30s");
        assert_eq!((code, notes.contains("too large for the history")), (Some(0), warns), "{notes}");
    }
}
