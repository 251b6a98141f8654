//! Absolute deadlines across restarts, restores and upgrades, and the cost of a new TTL.

use std::net::TcpStream;
use std::path::Path;
use std::process::Stdio;
use std::time::UNIX_EPOCH;

use crate::harness::*;
use crate::redis_port::{connect, query, start};
use crate::requirements::require_program;

/// The keys that [`set_deadlines`] writes. All but the last have an absolute deadline.
const READ_ALL: &str = "MGET exat pxat expireat pexpireat getex script multi renamed relative";
const ALL_PRESENT: &str = "[v v v v v v v v v]";
const ONLY_RELATIVE: &str = "[nil nil nil nil nil nil nil nil v]";

fn unix_seconds() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs()
}

/// Sets a deadline in every way that Redis has, and returns it in Unix seconds.
fn set_deadlines(port: u16) -> u64 {
    let mut connection = connect(port);
    assert_eq!(query(&mut connection, "MSET expireat v pexpireat v getex v"), "OK");
    let deadline = unix_seconds() + 8;
    for command in [
        "SET old v EX 600".to_owned(),
        "RENAME old relative".to_owned(),
        format!("SET old v EXAT {deadline}"),
        "RENAME old renamed".to_owned(),
        format!("SET exat v EXAT {deadline}"),
        format!("SET pxat v PXAT {deadline}000"),
        format!("EXPIREAT expireat {deadline}"),
        format!("PEXPIREAT pexpireat {deadline}000"),
        format!("GETEX getex EXAT {deadline}"),
        format!("EVAL return(redis.call('SET',KEYS[1],'v','EXAT',{deadline})) 1 script"),
        "MULTI".to_owned(),
        format!("SET multi v EXAT {deadline}"),
        "EXEC".to_owned(),
    ] {
        assert_ne!(query(&mut connection, &command), "error", "{command}");
    }
    assert_eq!(query(&mut connection, READ_ALL), ALL_PRESENT);
    assert_eq!(query(&mut connection, "PEXPIRETIME exat"), format!("{deadline}000"));
    deadline
}

fn wait_until_after(deadline: u64) {
    wait_for("the deadline", || (unix_seconds() > deadline).then_some(()));
}

/// Returns the first reply that a server gives after its start.
fn first_read(port: u16) -> String {
    wait_for("the Redis port", || TcpStream::connect(("127.0.0.1", port)).ok());
    wait_for("a reply", || Some(query(&mut connect(port), READ_ALL)).filter(|reply| reply != "error"))
}

#[test]
fn deadline_passes_while_all_members_are_down() {
    let (mut cluster, ports) = start(3);
    let deadline = set_deadlines(ports[0]);
    cluster.nodes.iter_mut().for_each(Node::kill);
    wait_until_after(deadline);
    cluster.nodes.iter_mut().for_each(Node::start);
    for port in ports {
        assert_eq!(first_read(port), ONLY_RELATIVE);
    }
}

#[test]
fn restore_brings_back_no_expired_key() {
    let (mut cluster, ports) = start(1);
    let shell = crate::shell::Shell::new(&cluster);
    let deadline = set_deadlines(ports[0]);
    let later = deadline + 1000;
    assert_eq!(query(&mut connect(ports[0]), &format!("SET later v EXAT {later}")), "OK");
    shell.must_run("backup saved");
    let node = &mut cluster.nodes[0];
    node.wipe();
    shell.must_run(&format!("restore saved --data-dir {}", node.dir.display()));
    wait_until_after(deadline);
    node.start();
    assert_eq!(first_read(ports[0]), ONLY_RELATIVE);

    // etcd's format has no deadlines, so the export must apply them.
    let exported = unix_seconds();
    shell.must_run("export --format etcd --from saved --file saved.db");
    node.wipe();
    shell.must_run(&format!("restore saved.db --data-dir {}", node.dir.display()));
    node.start();
    assert_eq!(first_read(ports[0]), ONLY_RELATIVE);
    let json = |line: &str| shell.must_run(&format!("{line} -o json")).parse::<serde_json::Value>().unwrap();
    let lease = json(&format!("lease get {}", json("list later")["lease"]));
    let ttl_seconds = lease["ttl_ms"].as_u64().unwrap() / 1000;
    assert!((later - unix_seconds()..=later - exported).contains(&ttl_seconds), "{lease}");
}

#[test]
fn redis_server_drops_the_same_keys_at_a_restart() {
    if !require_program("redis-server") {
        return;
    }
    let start_in = |dir: &Path, port: u16| {
        let mut redis = command("redis-server");
        // By default, Redis replies before it writes its log while an earlier fsync is in progress.
        redis.args(["--appendonly", "yes", "--appendfsync", "always"]);
        redis.args(["--bind", "127.0.0.1", "--port", &port.to_string()]);
        KillOnDrop(redis.current_dir(dir).stdout(Stdio::null()).spawn().unwrap())
    };
    let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
    let redis = start_in(dir.path(), port);
    first_read(port);
    let deadline = set_deadlines(port);
    drop(redis);
    wait_until_after(deadline);
    let _redis = start_in(dir.path(), port);
    assert_eq!(first_read(port), ONLY_RELATIVE);
}

/// An application refreshes a session on every request.
#[test]
fn refreshed_ttl_leaves_the_history_alone() {
    let (cluster, ports) = start(1);
    let mut connection = connect(ports[0]);
    let value = "v".repeat(200_000);
    assert_eq!(query(&mut connection, &format!("SET session {value}")), "OK");
    let mut refreshes = redis::pipe();
    for _ in 0..400 {
        refreshes.expire("session", 600).ignore();
    }
    refreshes.exec(&mut connection).unwrap();
    let status = cluster.nodes[0].status().unwrap();
    assert_eq!((status["compacted"].as_u64(), status["revision"].as_u64()), (Some(1), Some(402)));
    assert_eq!(query(&mut connection, "GET session"), value);
}
