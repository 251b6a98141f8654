//! Tests that this version reads the files of every release, as `docs/upgrade.md` promises.
//! `tests/release/formats/record` has recorded them.

use std::fs;

use serde_json::Value;

use crate::harness::{Cluster, Node, command, free_port, raftkv, stdout_of};
use crate::pages::root;
use crate::shell::Shell;

const RELEASES: [&str; 7] = ["0.3", "0.4", "0.5", "0.6", "0.7", "0.8", "0.9"];

/// The releases from 0.8 on, whose recordings also have marks and directories of `raftkv etcd`.
const RELEASES_WITH_MARKS: &[&str] = RELEASES.split_at(5).1;

/// Returns a member that is not started, with the recorded files of a release.
fn unpack(release: &str) -> (Cluster, Shell) {
    let mut cluster = Cluster::secured(1, &[]);
    let files = root().join("tests/release/formats").join(release).join("files.tar.gz");
    stdout_of(command("tar").arg("-xzf").arg(files).current_dir(&cluster.root));
    cluster.nodes[0].set_cluster("https://127.0.0.1:7021");
    cluster.nodes[0].use_free_peer_port();
    let shell = Shell::root(&cluster);
    (cluster, shell)
}

fn json_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Checks that a command prints what the release printed. It may have gained fields since.
fn must_print(shell: &Shell, line: &str, recorded_file: &str) {
    let (printed, recorded) = (json_lines(&shell.must_run(line)), json_lines(&shell.read(recorded_file)));
    assert!(recorded.len() > 80, "{recorded_file} is incomplete");
    assert_eq!(printed.len(), recorded.len(), "{line}");
    for (printed, recorded) in printed.iter().zip(&recorded) {
        for (field, value) in recorded.as_object().unwrap() {
            assert!(printed[field] == *value, "{line}: the {field} of {} differs", recorded["key"]);
        }
    }
}

/// Checks the keys, and that the recorded CA, passwords and permissions still work.
fn must_serve_the_recording(cluster: &Cluster) {
    must_print(&Shell::root(cluster), "list --output json", "expected-keys.jsonl");
    let client = Shell::new(cluster).with("RAFTKV_CACERT", "ca.crt").with("RAFTKV_PASSWORD", "password");
    for name in ["full", "recent"] {
        let user = client.with("RAFTKV_USER", name);
        assert_ne!(user.must_run(&format!("ttl {name}/leased")).trim(), "none");
        user.must_fail("get other", 3, &["permission"]);
    }
}

#[test]
fn data_directory_of_each_release_starts() {
    for release in RELEASES {
        let (mut cluster, shell) = unpack(release);
        cluster.start_all();
        must_serve_the_recording(&cluster);
        must_print(&shell, "history --limit 1000 --output json", "expected-history.jsonl");
        shell.must_run("verify");

        // After a write, the log has entries of both versions.
        shell.must_run("incr recent/counter");
        cluster.nodes[0].kill();
        cluster.start_all();
        assert_eq!(shell.must_run("get recent/counter"), "8");
    }
}

#[test]
fn backups_of_each_release_restore() {
    for release in RELEASES {
        for source in ["backups", "manual.backup.age --identity age.key"] {
            let (mut cluster, shell) = unpack(release);
            fs::remove_dir_all(&cluster.nodes[0].dir).unwrap();
            shell.must_run(&format!("restore {source} --data-dir raftkv-1"));
            cluster.start_all();
            must_serve_the_recording(&cluster);
        }
    }
}

#[test]
fn export_of_each_release_imports() {
    for release in RELEASES {
        let (mut cluster, shell) = unpack(release);
        fs::remove_dir_all(&cluster.nodes[0].dir).unwrap();
        cluster.start_all();
        shell.must_run("import export.jsonl --yes --exclude-leased");

        // An import assigns new revisions, and skips the keys with a lease.
        let contents = |lines: &str| {
            let permanent = json_lines(lines).into_iter().filter(|entry| entry["lease"] == 0);
            Vec::from_iter(permanent.map(|entry| ["key", "key_base64", "value"].map(|field| entry[field].clone())))
        };
        let recorded = contents(&shell.read("expected-keys.jsonl"));
        assert!(recorded.len() > 80 && contents(&shell.must_run("list --output json")) == recorded);
    }
}

/// Starts the recorded member `name` with etcd's flags. It listens on free ports.
fn start_as_etcd<'a>(cluster: &'a mut Cluster, name: &str, recorded_peer_port: u16) -> &'a mut Node {
    let node = &mut cluster.nodes[0];
    let client = format!("http://{}", node.address());
    let peer = format!("http://127.0.0.1:{recorded_peer_port}");
    let line = format!(
        "etcd --name {name} --data-dir {name}.etcd --initial-cluster {name}={peer} --initial-advertise-peer-urls {peer} \
         --listen-peer-urls http://127.0.0.1:{} --listen-client-urls {client} --advertise-client-urls {client}",
        free_port()
    );
    let mut server = raftkv(&Vec::from_iter(line.split(' ')));
    server.current_dir(cluster.root.path()).env("RAFTKV_WAL_SEGMENT_BYTES", "16MiB");
    node.secret = None;
    node.start_command(server);
    node
}

#[test]
fn nested_directory_of_each_release_starts() {
    for release in RELEASES_WITH_MARKS {
        let (mut cluster, _) = unpack(release);
        let node = start_as_etcd(&mut cluster, "nested", 7021);
        node.wait_ready();
        assert_eq!(node.must_get("nested"), b"value");
    }
}

/// The rest of `member` shows that there was a store, so the member must not serve an empty one.
#[test]
fn nested_directory_without_its_store_only_joins() {
    for release in RELEASES_WITH_MARKS {
        let (mut cluster, shell) = unpack(release);
        fs::remove_dir_all(shell.dir.join("nested.etcd/member/raftkv")).unwrap();
        start_as_etcd(&mut cluster, "nested", 7021).wait_logged("will join a cluster but not bootstrap one", 1);
    }
}

#[test]
fn marked_directory_of_each_release_does_not_start() {
    for release in RELEASES_WITH_MARKS {
        let (mut cluster, shell) = unpack(release);
        let removed = start_as_etcd(&mut cluster, "removed", 7020);
        removed.wait();
        assert!(removed.log().contains("mark.removed"), "{}", removed.log());

        let node = &mut cluster.nodes[0];
        node.dir = shell.dir.join("unfinished");
        node.secret = Some(shell.dir.join("secret"));
        node.start();
        assert!(!node.wait().success() && node.log().contains("did not finish"), "{}", node.log());
    }
}

/// A version that missed a renamed mark would start with an unsafe directory.
#[test]
fn every_mark_of_each_release_is_recognized() {
    for release in RELEASES_WITH_MARKS {
        let (_cluster, shell) = unpack(release);
        let marks = shell.read("marks.txt");
        assert!(marks.lines().count() >= 12, "marks.txt is incomplete");
        for mark in marks.lines() {
            let file = shell.dir.join("nested.etcd/member/raftkv").join(mark);
            fs::write(&file, "").unwrap();
            // `unmark` clears any mark that it knows, except that of an unfinished operation.
            let (code, out, err) = shell.run("unmark --data-dir nested.etcd --yes");
            let is_unfinished = mark.starts_with("mark.unfinished-");
            assert_eq!((code, file.exists()), (Some(is_unfinished.into()), is_unfinished), "{mark}: {out}{err}");
            if is_unfinished {
                fs::remove_file(file).unwrap();
            }
        }
    }
}
