//! Tests the commands with what people really type and save, and in pipes.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

use crate::harness::{Cluster, KillOnDrop, raftkv, run, wait_for};
use crate::shell::{PASSWORD, Shell};

/// Returns a text as Notepad and PowerShell save it.
fn windows_forms(text: &str) -> [Vec<u8>; 2] {
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    [text.clone().into(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()]
}

#[test]
fn files_saved_on_windows_are_read() {
    let cluster = Cluster::start_secured(1, &[]);
    let (shell, root) = (Shell::new(&cluster), Shell::root(&cluster));
    root.add_user("ann", "app/");
    root.must_run("cert user ann");
    let txn = r#"{"then": [{"put": {"key": "app/a", "value": "é"}}]}"#;
    root.must_run("put app/a é");
    root.export_ca();
    for (text, line) in [
        (txn, "txn --file saved --secret-file secret"),
        (&root.must_run("export app/ --prefix"), "import saved --secret-file secret"),
        (&shell.read("secret"), "get app/a --secret-file saved"),
        (&shell.read("ca.crt"), "get app/a --cacert saved --cert ann.crt --key ann.key"),
        (&shell.read("ann.key"), "get app/a --cacert ca.crt --cert ann.crt --key saved"),
        (&format!("{PASSWORD}\n"), "get app/a --cacert ca.crt --user ann --password-file saved"),
        ("name = 'é'\n", "config --config saved"),
    ] {
        for bytes in windows_forms(text) {
            fs::write(shell.dir.join("saved"), bytes).unwrap();
            shell.must_run(line);
            assert_eq!(root.must_run("get app/a"), "é");
        }
    }
}

#[test]
fn value_is_stored_unchanged_or_refused() {
    let cluster = Cluster::start(1);
    let (node, shell) = (&cluster.nodes[0], Shell::new(&cluster));
    for bytes in windows_forms("a\n") {
        fs::write(shell.dir.join("notes"), &bytes).unwrap();
        shell.must_run("put k --file notes");
        assert_eq!(node.must_get("k"), bytes);
    }
    for value in ["@notes", "-", "--file=notes", "-file=notes"] {
        shell.must_fail(&format!("put new {value}"), 2, &["--file", "'--'"]);
        shell.must_fail("get new", 1, &[]);
        let is_flag = value.contains("file=");
        for line in ["put k --", "put -- k"].into_iter().chain((!is_flag).then_some("put --literal k")) {
            shell.must_run("put k old");
            shell.must_run(&format!("{line} {value}"));
            assert_eq!(shell.must_run("get k"), value);
        }
    }
    // The key of `put "$key" -- "$value"` must not name a file either.
    shell.must_fail("put --file=notes -- new", 2, &["ambiguous"]);
    shell.must_fail("put k --file /dev/zero", 2, &["limit of 4 MiB"]);
    shell.must_fail("put k -- two words", 2, &["quote a value"]);
    shell.must_fail("txn notes", 2, &["--file notes"]);
    shell.must_fail(r#"txn {"then":[{"put":{"key":"a","value":"1"}}],"then":[]}"#, 2, &["duplicate field"]);
    shell.with("RAFTKV_TOKEN", "token\r").must_fail("get k", 2, &["Windows line ending"]);
    shell.must_fail("backup nas:/kv/", 2, &["HOST:PATH"]);
}

/// Scripts rely on these codes, which `docs/cli.md` lists.
#[test]
fn unreadable_source_has_its_documented_exit_code() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    shell.must_run("backup good.backup");
    shell.write("notes", "no backup, export or key");
    for file in ["missing", "notes"] {
        for source in [file, &format!("good.backup --identity {file}")] {
            shell.must_fail(&format!("import {source}"), 3, &[file]);
            shell.must_fail(&format!("restore {source} --data-dir new"), 1, &[file]);
        }
    }
}

#[test]
fn import_of_a_plain_directory_suggests_files() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    fs::create_dir_all(shell.dir.join("site/css")).unwrap();
    shell.write("site/css/main.css", "p {}");
    shell.must_fail("import site --prefix web/", 3, &["has no backups", "--files site"]);
    shell.must_run("import --files site --prefix web/");
    assert_eq!(shell.must_run("get web/css/main.css"), "p {}");
}

#[test]
fn error_shows_no_key_and_no_escape_sequence() {
    let pem = "-----BEGIN PRIVATE KEY-----\nHIDDEN==\n-----END PRIVATE KEY-----";
    for args in [
        &["get", "k", "--from", "backup", "--identity", "AGE-SECRET-KEY-1HIDDEN"][..],
        &["get", "k", "--cert", "a", "--key", pem],
        &["get", "k", &format!("--key={pem}")],
        &["config", "--tls-cert", "a", "--tls-key", "AGE-SECRET-KEY-1HIDDEN"],
        &["put", "k", "--file", "\x1b[2J"],
        &["txn", "@\x1b[2J"],
        &["get", "k", "\x07"],
    ] {
        let (code, out, err) = run(args);
        assert!(code != Some(0) && !err.is_empty(), "{args:?}");
        assert!(!(out + &err).contains("HIDDEN") && !err.contains(['\x1b', '\x07']), "{err:?}");
    }
}

#[test]
fn watch_ends_when_its_reader_is_gone() {
    let cluster = Cluster::start(1);
    cluster.nodes[0].must_put("db/host", "db1");
    let mut watch = raftkv(&["watch", "db/host", "--initial", "--endpoints", &cluster.nodes[0].endpoint()]);
    let mut watch = KillOnDrop(watch.stdout(Stdio::piped()).spawn().unwrap());
    let first = BufReader::new(watch.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    assert!(first.ends_with("db1"), "{first}");
    assert!(wait_for("the watch ends", || watch.0.try_wait().unwrap()).success());
}

#[test]
fn watch_survives_a_new_secret() {
    let mut cluster = Cluster::start_secured(1, &[]);
    let root = Shell::root(&cluster);
    root.must_run("put color red");
    let endpoint = cluster.nodes[0].endpoint();
    let mut watch = raftkv(&["watch", "color", "--initial", "--secret-file", "secret", "--endpoints", &endpoint]);
    let mut watch = KillOnDrop(watch.current_dir(&root.dir).stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(watch.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.next().unwrap().ends_with("red"));

    cluster.nodes[0].kill();
    root.write("secret", &root.must_run("secret new"));
    cluster.nodes[0].start();
    root.must_run("put color blue");
    assert!(lines.next().expect("the watch still runs").ends_with("blue"));
}
