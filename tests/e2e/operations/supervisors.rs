//! Tests what service managers and packages rely on: notifications, health checks and man pages.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::harness::{Cluster, KillOnDrop, free_port, must_run, raftkv, run, wait_for};

#[test]
fn systemd_start_does_not_wait_for_a_quorum() {
    let directory = TempDir::new().unwrap();
    let socket = UnixDatagram::bind(directory.path().join("notify")).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let receive = || {
        let mut message = [0; 200];
        let length = socket.recv(&mut message).expect("a notification");
        String::from_utf8_lossy(&message[..length]).into_owned()
    };
    let cluster = format!("http://127.0.0.1:{},http://127.0.0.1:{}", free_port(), free_port());
    let member = |id| {
        let mut command = raftkv(&["--id", id, "--cluster", &cluster, "--port", "0"]);
        command.current_dir(&directory).stderr(Stdio::null());
        command
    };

    let first = KillOnDrop(member("1").env("NOTIFY_SOCKET", directory.path().join("notify")).spawn().unwrap());
    let waiting = receive();
    assert!(waiting.contains("READY=1") && waiting.contains("waiting for other members"), "{waiting}");

    let _second = KillOnDrop(member("2").spawn().unwrap());
    // A change of leader must not repeat `READY=1`, which could then follow `STOPPING=1`.
    let leading = std::iter::repeat_with(receive).find(|message| message.contains("in term")).unwrap();
    assert!(!leading.contains("READY=1"), "{leading}");
    kill_process(Pid::from_child(&first.0), Signal::TERM).unwrap();
    while !receive().contains("STOPPING=1") {}
}

#[test]
fn health_passes_while_a_quorum_remains() {
    let mut cluster = Cluster::start(3);
    let endpoint = cluster.nodes[0].endpoint();
    let health = || run(&["health", "--endpoints", &endpoint]);
    cluster.nodes[2].kill();
    wait_for("the member is ready", || (health().0 == Some(0)).then_some(()));
    cluster.nodes[1].kill();
    let (code, stdout, _) = health();
    assert!(code == Some(1) && stdout.contains("not ready"), "{code:?} {stdout}");
}

/// The kernel accepts the connections for a frozen process.
#[test]
fn health_reports_frozen_members_within_seconds() {
    let frozen = [(); 4].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let endpoints = Vec::from_iter(frozen.iter().map(|member| member.local_addr().unwrap().to_string())).join(",");
    let began = std::time::Instant::now();
    let (code, stdout, _) = run(&["health", "--endpoints", &endpoints]);
    assert_eq!((code, stdout.matches("timed out").count()), (Some(1), 4), "{stdout}");
    assert!(began.elapsed().as_secs() < 10, "{:?}", began.elapsed());
}

#[test]
fn man_writes_a_page_for_each_command() {
    let directory = TempDir::new().unwrap();
    let pages = directory.path().join("man1");
    must_run(&["man", pages.to_str().unwrap()]);
    for (page, text) in [("raftkv", "raftkv\\-serve"), ("raftkv-serve", "election"), ("raftkv-member-add", "learner")] {
        assert!(fs::read_to_string(pages.join(format!("{page}.1"))).unwrap().contains(text), "{page}");
    }
}
