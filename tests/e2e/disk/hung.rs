//! Tests disks that hang without an error, like a stalled network volume.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::{Duration, Instant};

use raftkv_etcd_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, WatchRequest};
use raftkv_test_support::grpc;
use rustix::process::{Pid, Signal, kill_process};

use super::loop_disk::{LoopDisk, run};
use crate::harness::{
    Cluster, KillOnDrop, Node, StopOnDrop, block_on, command, raftkv, request, wait_for, wait_for_or, write_until,
};
use crate::requirements::{require, require_program};

/// Mounts a disk that can be frozen. Returns `None` if the test is skipped.
fn mount_freezable(dir: &Path) -> Option<LoopDisk> {
    let disk = LoopDisk::mount(dir, "ext4")?;
    // Some containers permit mounting but not freezing.
    require("fsfreeze, and the permission to use it", disk.freeze().is_some()).then_some(disk)
}

fn get(node: &Node, path: &str) -> (u16, String) {
    let response = request("GET", node.port, path, b"").unwrap();
    (response.status, response.text())
}

#[test]
fn leader_with_hung_disk_transfers_leadership() {
    // A disk can be unmounted only after its process has exited, so the disks are dropped last.
    let (root, mut disks) = (tempfile::tempdir().unwrap(), Vec::new());
    let mut cluster = Cluster::new(3);
    for node in &mut cluster.nodes {
        let dir = root.path().join(format!("disk-{}", node.id));
        let Some(disk) = mount_freezable(&dir) else { return };
        node.dir = dir.join("data");
        disks.push(disk);
    }
    cluster.start_all();
    let leader = cluster.leader();
    let (hung_id, other) = (cluster.nodes[leader].id, (leader + 1) % 3);
    cluster.nodes[leader].must_put("before", "x");

    let frozen = disks[leader].freeze().expect("it was frozen before");
    let (hung, healthy) = (&cluster.nodes[leader], &cluster.nodes[other]);
    wait_for_or(
        || format!("a leader other than {hung_id}\n{}", hung.log()),
        || {
            healthy.must_put("meanwhile", "x");
            let leader = healthy.status()?["leader"].as_u64()?;
            (leader != 0 && leader != hung_id).then_some(())
        },
    );
    // The write waits for the disk until its timeout.
    let rejected = hung.put("rejected", "x").unwrap();
    let reason = "not applied: the disk does not respond; try another member\n";
    assert_eq!((rejected.status, &rejected.text()[..]), (503, reason));
    let (ready, why) = get(hung, "/readyz");
    assert!(ready == 503 && why.contains("the disk does not respond"), "{ready} {why}");
    assert_eq!(get(hung, "/livez").0, 200);
    assert_eq!(hung.status().unwrap()["wal"]["hung"], true);
    assert!(get(hung, "/metrics").1.contains("\nraftkv_wal_disk_hung 1\n"));
    assert_eq!(hung.log().matches("the disk is not responding: a WAL write").count(), 1, "{}", hung.log());

    // The node shuts down without the disk. The kernel may hold the process until the disk
    // responds.
    hung.signal(Signal::TERM);
    hung.wait_logged(" stopped", 1);
    drop(frozen);
    assert_eq!(cluster.nodes[leader].wait().code(), Some(0));
    cluster.nodes[leader].start();
    cluster.nodes[leader].wait_ready();
    cluster.must_agree();
    assert_eq!(cluster.nodes[leader].get("rejected").unwrap().status, 404);
}

/// Go's client requires a leader on each keep-alive stream.
#[test]
fn lagging_member_keeps_its_keep_alive_streams() {
    let root = tempfile::tempdir().unwrap();
    let Some(disk) = mount_freezable(&root.path().join("disk")) else { return };
    let mut cluster = Cluster::with_flags(3, &["--request-timeout=2s"]);
    cluster.nodes[0].dir = disk.mounted.join("data");
    cluster.start_all();
    let (lagging, other) = (&cluster.nodes[0], &cluster.nodes[1]);
    for (path, status) in [("/v1/leases?ttl=1m&id=7", 201), ("/v1/leases/7", 200)] {
        assert_eq!(request("POST", lagging.port, path, b"").unwrap().status, status);
    }

    let reports = lagging.log().matches("has lagged behind").count();
    let _frozen = disk.freeze().expect("it was frozen before");
    other.must_put("missed", "x");
    lagging.wait_logged("has lagged behind", reports + 1);
    // If the lagging member was the leader, this is the lease's first renewal after the handover.
    assert_eq!(request("POST", other.port, "/v1/leases/7", b"").unwrap().status, 200);
    let renewed: LeaseKeepAliveResponse = block_on(async {
        let client = grpc::Client::connect(lagging.port).await.unwrap().with_header("hasleader", "true");
        let watch = client.open("/etcdserverpb.Watch/Watch", &[WatchRequest::default()]).await.unwrap();
        assert_eq!(watch.end().await, Err(grpc::Error::Status(14, "etcdserver: no leader".to_owned())));
        let renewal = [LeaseKeepAliveRequest { id: 7 }];
        client.open("/etcdserverpb.Lease/LeaseKeepAlive", &renewal).await.unwrap().must_next().await
    });
    assert_eq!(renewed.ttl, 60);
}

/// The holder is `etcdctl lock`, and so the Go client. It exits when a TTL passes without a
/// renewal.
#[test]
fn lock_outlasts_a_stall_of_shared_storage() {
    const TTL: Duration = Duration::from_secs(6);
    if !require_program("etcdctl") {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let Some(disk) = mount_freezable(&root.path().join("disk")) else { return };
    let mut cluster = Cluster::new(3);
    for node in &mut cluster.nodes {
        node.dir = disk.mounted.join(node.id.to_string());
    }
    cluster.start_all();
    let leader = cluster.leader();
    let (leader, follower) = (&cluster.nodes[leader], &cluster.nodes[(leader + 1) % 3]);

    let mut etcdctl = command("etcdctl");
    etcdctl.env("ETCDCTL_API", "3").args(["--endpoints", &follower.endpoint(), "lock", "job"]);
    etcdctl.args(["--ttl", &TTL.as_secs().to_string()]).stdout(Stdio::piped());
    let mut holder = KillOnDrop(etcdctl.spawn().unwrap());
    let key = BufReader::new(holder.0.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap();
    let lease = u64::from_str_radix(key.strip_prefix("job/").unwrap(), 16).unwrap();
    let mut left_millis = u64::MAX;
    wait_for("a renewal", || {
        let response = request("GET", leader.port, &format!("/v1/leases/{lease}"), b"").unwrap();
        let previous = std::mem::replace(&mut left_millis, response.json()["left_ms"].as_u64().unwrap());
        (left_millis > previous).then_some(())
    });
    assert_eq!(request("POST", leader.port, "/v1/leases?ttl=1m&id=7", b"").unwrap().status, 201);

    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        let port = leader.port;
        let stop = &stop;
        scope.spawn(move || write_until(stop, "writer", |_| port));
        let revision = || leader.status().unwrap()["revision"].as_u64().unwrap();
        let before = revision();
        wait_for("the writer", || (revision() > before + 3).then_some(()));
        let _frozen = disk.freeze().expect("it was frozen before");
        let frozen_at = Instant::now();

        // The first renewal of lease 7 needs the log. It must not hold up the other one.
        let requests = [7, lease.cast_signed()].map(|id| LeaseKeepAliveRequest { id });
        let first: LeaseKeepAliveResponse = block_on(async {
            let client = grpc::Client::connect(port).await.unwrap();
            client.open("/etcdserverpb.Lease/LeaseKeepAlive", &requests).await.unwrap().must_next().await
        });
        assert_eq!((first.id.cast_unsigned(), first.ttl.cast_unsigned()), (lease, TTL.as_secs()));
        wait_for("the end of the stall", || (frozen_at.elapsed() > TTL * 4 / 3).then_some(()));
    });

    follower.put_with_retries("after", "x");
    assert_eq!(holder.0.try_wait().unwrap(), None, "etcdctl has lost its lock\n{}", leader.log());
    assert_eq!(follower.get(&key).unwrap().status, 200);
}

/// The first start waits for the disk, too.
#[test]
fn start_on_hung_disk_can_be_stopped() {
    let root = tempfile::tempdir().unwrap();
    let Some(disk) = mount_freezable(&root.path().join("disk")) else { return };
    let mut node = Node::at(1, "http://127.0.0.1:9021", &root.path().join("node"), &[]);
    node.use_free_peer_port();
    node.dir = root.path().join("disk/data");
    let frozen = disk.freeze().expect("it was frozen before");
    node.start();
    // It opens its port before it writes anything.
    wait_for("the client port is open", || TcpStream::connect(("127.0.0.1", node.port)).ok());
    node.signal(Signal::TERM);
    node.wait_logged("stopped during startup", 1);
    drop(frozen);
    assert_eq!(node.wait().code(), Some(0));
}

/// A FIFO stands for a file on a volume that hangs, because opening it blocks.
#[test]
fn hung_file_at_start_obeys_the_first_signal() {
    for (name, signal) in [("secured", Signal::INT), ("LOCK", Signal::TERM)] {
        let mut cluster = Cluster::with_flags(1, &["--request-timeout", "100ms", "--worker-threads", "1"]);
        let node = &mut cluster.nodes[0];
        fs::create_dir_all(&node.dir).unwrap();
        assert!(run("mkfifo", &[&node.dir.join(name)]));
        node.start();
        node.wait_logged("rejecting clients until startup completes", 1);
        let probe = wait_for("a response", || request("GET", node.port, "/readyz", b"").ok());
        assert_eq!(probe.status, 503);
        node.signal(signal);
        assert_eq!(node.wait().code(), Some(0), "{name}");
    }
}

#[test]
fn temporary_member_on_hung_disk_can_be_stopped() {
    let root = tempfile::tempdir().unwrap();
    let Some(disk) = mount_freezable(&root.path().join("disk")) else { return };
    let log = root.path().join("log");
    let mut server = raftkv(&["--temporary"]);
    let frozen = disk.freeze().expect("it was frozen before");
    let mut server =
        KillOnDrop(server.env("TMPDIR", &disk.mounted).stderr(File::create(&log).unwrap()).spawn().unwrap());
    // After a failure, the disk must thaw before the test waits for the process.
    let frozen = std::convert::identity(frozen);
    let threads = format!("/proc/{}/task", server.0.id());
    let is_supervisor =
        |thread: PathBuf| fs::read_to_string(thread.join("comm")).is_ok_and(|name| name == "supervisor\n");
    wait_for("the start", || {
        fs::read_dir(&threads).unwrap().find(|thread| is_supervisor(thread.as_ref().unwrap().path()))
    })
    .unwrap();
    kill_process(Pid::from_child(&server.0), Signal::INT).unwrap();
    wait_for("the stop", || fs::read_to_string(&log).unwrap().contains("stopped during startup").then_some(()));
    drop(frozen);
    assert_eq!(server.0.wait().unwrap().code(), Some(0));
}
