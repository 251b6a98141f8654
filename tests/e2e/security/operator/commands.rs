//! Tests the commands for secrets, certificates, users and roles, and `bench` with TLS.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

use serde_json::{Value, json};

use crate::harness::{Cluster, KillOnDrop, command, wait_for};
use crate::requirements::require_terminal;
use crate::shell::Shell;

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

#[test]
fn users_and_roles_are_listed_and_deleted() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    let selections = ["a", "b/ --prefix", "c --end e", "x --no-end"];
    shell.must_run("role add a/é");
    for (access, keys) in ["read", "write", "readwrite", "read"].iter().zip(selections) {
        shell.must_run(&format!("role grant a/é {access} {keys}"));
    }
    let listed = "a/é\tread a\twrite b/ --prefix\treadwrite c --end e\tread x --no-end\n";
    assert_eq!(shell.must_run("role get a/é -o plain"), listed);
    let permission = &json(&shell.must_run("role get a/é -o json"))["permissions"][2];
    assert_eq!(permission, &json!({ "access": "readwrite", "start": "c", "end": "e" }));
    assert!(shell.must_run("role list").contains("| write b/ --prefix "));
    selections.iter().for_each(|keys| drop(shell.must_run(&format!("role revoke a/é {keys}"))));
    assert_eq!(shell.must_run("role get a/é -o plain"), "a/é\t\n");

    shell.must_run("user add web? --no-password");
    shell.must_fail("user add web? --no-password", 3, &["exists"]);
    shell.must_run("user grant web? a/é");
    let user = json!({ "name": "web?", "roles": ["a/é"], "has_password": false });
    assert_eq!(json(&shell.must_run("user get web? -o json")), user);
    shell.must_run("role delete a/é");
    assert_eq!(shell.must_run("user list -o plain"), "web?\t\n");
    shell.must_run("user delete web?");
    shell.must_fail("user get web?", 1, &[]);
    shell.must_fail("auth enable", 3, &["root"]);
}

#[test]
fn user_key_is_private_and_never_replaced() {
    let cluster = Cluster::new(1);
    let root = Shell::root(&cluster);
    root.write("secret", &root.must_run("secret new"));
    assert_eq!(root.must_run("cert user web"), "wrote ./web.crt and ./web.key\n");
    assert_eq!(fs::metadata(root.dir.join("web.key")).unwrap().permissions().mode() & 0o777, 0o600);
    let key = root.read("web.key");
    fs::remove_file(root.dir.join("web.crt")).unwrap();
    root.must_fail("cert user web", 3, &["web.key exists"]);
    assert_eq!((root.read("web.key"), root.dir.join("web.crt").exists()), (key, false));
}

#[test]
fn new_password_is_typed_twice() {
    if !require_terminal() {
        return;
    }
    let cluster = Cluster::start(1);
    let line =
        format!("exec '{}' user add ann --endpoints {}", env!("CARGO_BIN_EXE_raftkv"), cluster.nodes[0].endpoint());
    for (repeated, code) in [("typo", 2), ("hidden", 0)] {
        let mut script = command("script");
        script.args(["-qec", &line, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let terminal = &mut KillOnDrop(script.spawn().unwrap()).0;
        let mut shown = Vec::new();
        for (prompt, typed) in [("New password of ann: ", "hidden"), ("Repeat the password: ", repeated)] {
            while !shown.ends_with(prompt.as_bytes()) {
                let mut byte = [0];
                terminal.stdout.as_mut().unwrap().read_exact(&mut byte).unwrap();
                shown.extend(byte);
            }
            writeln!(terminal.stdin.as_mut().unwrap(), "{typed}").unwrap();
        }
        assert_eq!(wait_for("the command exits", || terminal.try_wait().unwrap()).code(), Some(code));
    }
    assert_eq!(json(&Shell::new(&cluster).must_run("user get ann -o json"))["has_password"], true);
}

#[test]
fn bench_uses_tls_and_credentials() {
    let cluster = Cluster::start_secured(1, &[]);
    let (shell, root) = (Shell::new(&cluster), Shell::root(&cluster));
    root.export_ca();
    root.add_user("bench", "_bench/");
    let load = "--connections 2 --reads 50 --value-bytes 100KiB --stop-after 40 --warm-up 0s --output json";
    for protocol in ["http", "etcd --pipeline 2"] {
        let bench = format!("bench {} --protocol {protocol} {load}", cluster.nodes[0].endpoint());
        for flags in ["--secret-file secret", "--cacert ca.crt --user bench --password-file password"] {
            let report = json(&shell.must_run(&format!("{bench} {flags}")));
            assert_eq!((&report["operations"], &report["failed"]), (&json!(40), &json!(0)), "{protocol}: {report}");
        }
        let wrong = shell.with("RAFTKV_PASSWORD", "wrong");
        wrong.must_fail(&format!("{bench} --cacert ca.crt --user bench"), 1, &["--user"]);
    }
}
