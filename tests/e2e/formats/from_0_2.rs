//! Tests the move from version 0.2, as `docs/upgrade-from-0.2.md` describes it.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::thread;

use serde_json::{Value, json};

use crate::disk::data_directory::Directory;
use crate::harness::{Cluster, free_port};
use crate::pages::root;
use crate::shell::{PASSWORD, Shell};

const GUIDE: &str = "docs/upgrade-from-0.2.md";

/// The identity file of a member of 0.2.
const IDENTITY: &str = "raftkv identity, format 5\nbootstrap-hash 00000000000000c1\nmember 3\n\
                        directory-id 0123456789abcdef\ncluster-id 00000000000000a7\n\
                        replaces 0000000000000000\nlog 1\ncrc32c 9cfbcc24\n";
/// The start of a log segment of 0.2.
const SEGMENT_HEADER: &[u8] =
    b"raftkvW\n\x04\0\0\0\x4d\x66\xf6\x91\x02\0\0\0\0\0\0\0\x17\x5a\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\0\x20\0\0\0\0\0\0";
const SEGMENT: &str = "wal/0000000000000002.wal";
const SNAPSHOT: &str = "snap/0000000000000002-0000000000000018.snap";

fn backup() -> Vec<u8> {
    fs::read(root().join("tests/formats/0.2.backup")).unwrap()
}

/// Version 0.2 wrote the backup at revision 9. Its user `app` may read and write `app/`.
#[test]
fn full_backup_restores_keys_leases_and_users() {
    const LEASE: u64 = 5_982_894_116_466_504;
    let mut cluster = Cluster::secured(1, &[]);
    fs::write(cluster.root.path().join("old.backup"), backup()).unwrap();
    Shell::root(&cluster).must_run("restore old.backup --data-dir raftkv-1");
    cluster.start_all();

    let user = Shell::root(&cluster).with("RAFTKV_USER", "app").with("RAFTKV_PASSWORD", PASSWORD);
    let listed = user.must_run("list app/ --output json");
    let found = Vec::from_iter(listed.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()));
    let expected = [
        json!({ "key": "app/changed", "value": "new",
                "create_revision": 2, "mod_revision": 3, "version": 2, "lease": 0 }),
        json!({ "key": "app/expiring", "value": "value",
                "create_revision": 6, "mod_revision": 6, "version": 1, "lease": 7_684_153_258_650_589_u64 }),
        json!({ "key": "app/leased", "value": "value",
                "create_revision": 7, "mod_revision": 7, "version": 1, "lease": LEASE }),
        json!({ "key_base64": "YXBwL/8A", "value_base64": "AP/+",
                "create_revision": 8, "mod_revision": 8, "version": 1, "lease": 0 }),
    ];
    assert_eq!(found, expected);
    user.must_fail("get other", 3, &["permission"]);
    assert_eq!(Shell::root(&cluster).must_run("get other"), "value");

    user.must_run(&format!("lease revoke {LEASE}"));
    user.must_fail("get app/leased", 1, &[]);
}

fn write_files(dir: &Path, files: &[(&str, &[u8])]) {
    for (name, content) in files {
        let path = dir.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
}

/// The other two members have a quorum, so a directory that counted as corrupt would be set aside.
#[test]
fn directory_is_refused_and_stays_unchanged() {
    let mut cluster = Cluster::new(3);
    cluster.start_all();
    cluster.nodes[2].stop();
    let shell = Shell::new(&cluster);
    fs::write(shell.dir.join("old.backup"), backup()).unwrap();

    let identity = IDENTITY.as_bytes();
    let mut segment = SEGMENT_HEADER.to_vec();
    segment.resize(8192, 0);
    let snapshot = backup();
    let cases: [&[(&str, &[u8])]; 7] = [
        &[("identity", identity), ("wal/identity", identity), (SEGMENT, &segment), (SNAPSHOT, &snapshot)],
        &[("identity", identity), (SEGMENT, &segment), ("mark.corrupt", b"")],
        &[("identity", identity), (SEGMENT, &segment), ("mark.unfinished-restore", b"")],
        &[("identity", b"corrupt"), ("wal/identity", identity)],
        &[(SEGMENT, &segment)],
        &[(SNAPSHOT, &snapshot)],
        &[("set-aside/identity", identity)],
    ];
    let node = &mut cluster.nodes[2];
    for files in cases {
        fs::remove_dir_all(&node.dir).unwrap();
        write_files(&node.dir, files);
        let before = Directory::read(&node.dir);

        node.start();
        assert_eq!(node.wait().code(), Some(1), "{}", node.log());
        let log = node.log();
        let error = log.lines().last().unwrap();
        assert!(error.contains(GUIDE), "{error}");
        for line in [
            "restore old.backup --data-dir raftkv-3".to_owned(),
            "recover --data-dir raftkv-3 --yes".to_owned(),
            "unmark --data-dir raftkv-3 --yes".to_owned(),
            "inspect raftkv-3".to_owned(),
            format!(
                "etcd --data-dir raftkv-3 --listen-client-urls http://127.0.0.1:{0} \
                 --advertise-client-urls http://127.0.0.1:{0}",
                free_port()
            ),
        ] {
            shell.must_fail(&line, 1, &[GUIDE]);
        }
        assert_eq!(Directory::read(&node.dir), before);
    }
}

/// Responds to all requests with a report of version 0.2, and returns the URL.
fn start_member_of_0_2() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let members = json!([{ "id": 1, "urls": [url] }]);
    let report = json!({ "member": {
        "id": 1, "boot": 1, "urls": [url], "is_moving": false, "cluster_id": 7, "leader": 1, "commit": 9,
        "command_format": 12, "initial_members": members, "members": members, "voters": [1],
        "directories": { "1": 1 }, "requirements": { "state_bytes": 0, "values": {} },
    } });
    let response = format!("HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{report}");
    thread::spawn(move || {
        for mut connection in listener.incoming().map(Result::unwrap) {
            BufReader::new(&connection).lines().map_while(Result::ok).find(String::is_empty);
            // The member may have stopped meanwhile.
            connection.write_all(response.as_bytes()).ok();
        }
    });
    url
}

#[test]
fn empty_or_restored_member_waits_beside_old_peers() {
    let old = start_member_of_0_2();
    for (is_restored, joins) in [(false, false), (false, true), (true, false)] {
        let mut cluster = Cluster::new(1);
        if is_restored {
            fs::write(cluster.root.path().join("old.backup"), backup()).unwrap();
            Shell::new(&cluster).must_run("restore old.backup --data-dir raftkv-1");
        }
        let node = &mut cluster.nodes[0];
        if joins {
            node.add_flag(&format!("--join={old}"));
        } else {
            node.set_cluster(&format!("{},{old}", node.url()));
        }
        node.start();
        node.wait_logged(&format!("{old} runs raftkv 0.2"), 1);
        let log = node.log();
        let line = log.lines().find(|line| line.contains("runs raftkv 0.2")).unwrap();
        assert!(line.contains("waiting to start") && line.contains(GUIDE), "{log}");
    }
}

#[test]
fn old_peer_is_rejected_and_logged() {
    let old = start_member_of_0_2();
    let mut cluster = Cluster::new(1);
    cluster.start_all();
    let node = &cluster.nodes[0];
    let mut connection = TcpStream::connect(("127.0.0.1", node.peer_port)).unwrap();
    let request = format!(
        "GET /raft/stream/message HTTP/1.1\r\nhost: raft\r\nconnection: close\r\nx-raft-version: 6\r\n\
         x-raft-cluster-id: 0000000000000007\r\nx-raft-peer-urls: {old}\r\n\r\n"
    );
    connection.write_all(request.as_bytes()).unwrap();
    let response = std::io::read_to_string(connection).unwrap();
    let (head, reason) = response.split_once("\r\n\r\n").unwrap();
    assert!(head.starts_with("HTTP/1.1 412") && head.contains("x-raft-rejection: version"), "{head}");
    // Version 0.2 quotes only 200 bytes.
    assert!(reason.len() <= 200 && reason.contains(GUIDE), "{reason}");
    node.wait_logged(&format!("{old} runs raftkv 0.2"), 1);
}
