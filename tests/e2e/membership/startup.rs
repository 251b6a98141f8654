//! Tests members that start with the same flags on the first day and after an accident, as they do
//! under a supervisor. A member that cannot start safely waits, and logs why.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::AtomicBool;

use serde_json::Value;

use crate::etcd::flags::{spawn, wait_logged};
use crate::harness::*;
use crate::machines::{publish_names, remove_address, set_address, shell_on, three_machines};

pub const NAMES: &str = "--cluster=http://kv-0:9021,http://kv-1:9021,http://kv-2:9021";
pub const ADDRESSES: &str = "--cluster=http://10.0.0.1:9021,http://10.0.0.2:9021,http://10.0.0.3:9021";
/// A waiting member responds to clients only after the request timeout.
const SHORT_TIMEOUT: &str = "--request-timeout=500ms";

/// Returns the ID of each member, which must be running.
pub fn ids(cluster: &Cluster) -> Vec<u64> {
    cluster.nodes.iter().map(|node| node.status().unwrap()["id"].as_u64().unwrap()).collect()
}

fn members(node: &Node) -> Vec<Value> {
    node.status().unwrap()["members"].as_array().unwrap().clone()
}

pub fn voters(node: &Node) -> Vec<u64> {
    members(node).iter().filter(|member| member["votes"] == true).map(|member| member["id"].as_u64().unwrap()).collect()
}

/// Checks that a member waits for this reason, without a raft log and without serving.
pub fn must_wait(node: &Node, reason: &str) {
    node.wait_logged(reason, 1);
    node.wait_alive();
    for path in ["readyz", "k?consistency=stale"] {
        assert_eq!(node.get(path).unwrap().status, 503, "{path}\n{}", node.log());
    }
    assert!(!node.dir.join("wal").exists(), "{}", node.log());
}

/// Starts all members and writes the key that [`must_have_data`] reads.
pub fn start_with_data(cluster: &mut Cluster) {
    cluster.start_all();
    cluster.nodes[0].put_with_retries("k", "v");
}

pub fn must_have_data(cluster: &Cluster) {
    for node in &cluster.nodes {
        node.wait_ready();
        let read = wait_for("a read", || Some(node.get("k").unwrap()).filter(|response| response.status != 503));
        assert_eq!((read.status, &*read.text()), (200, "v"), "{}", node.log());
    }
}

/// Starts `kv-0` as a single node, and lets the other machines join it.
fn grow_from_single_node() -> Option<Cluster> {
    let mut cluster = three_machines(&["--join=http://kv-0:9021,http://kv-1:9021,http://kv-2:9021"])?;
    cluster.nodes[0].set_flags(&["--advertise-peer=http://kv-0:9021"]);
    publish_names(&cluster, "");
    start_with_data(&mut cluster);
    cluster.must_agree();
    Some(cluster)
}

/// Kubernetes publishes the name of a pod only after the pod has started.
#[test]
fn pods_find_their_entries_before_names_resolve() {
    let list = NAMES.replace(":9021", ".kv.default.svc:9021");
    let Some(mut cluster) = three_machines(&[&list]) else { return };
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.nodes.iter().for_each(|node| node.wait_logged(".kv.default.svc does not resolve", 1));
    publish_names(&cluster, ".kv.default.svc");
    cluster.nodes.iter().for_each(Node::wait_ready);
    assert_eq!(ids(&cluster), [1, 2, 3]);
}

/// Kubernetes sets these variables in every pod if a Service has the name `raftkv`.
#[test]
fn service_variables_are_ignored() {
    let (root, port) = (tempfile::tempdir().unwrap(), free_port());
    let _node =
        raftkv(&[&format!("--listen=127.0.0.1:{port}"), "--listen-peer=127.0.0.1:0", "--wal-segment-bytes=16MiB"])
            .envs(["RAFTKV_PORT", "RAFTKV_PORT_9121_TCP"].map(|name| (name, "tcp://10.96.0.5:9121")))
            .envs([("RAFTKV_SERVICE_HOST", "10.96.0.5"), ("RAFTKV_SERVICE_PORT", "9121"), ("RUST_LOG", "off")])
            .current_dir(root.path())
            .spawn()
            .map(KillOnDrop)
            .unwrap();
    wait_ready(port);
}

/// DHCP is slower than the service manager, both at the first start and at a restart.
#[test]
fn machine_waits_for_its_address() {
    let Some(mut cluster) = three_machines(&[ADDRESSES, SHORT_TIMEOUT]) else { return };
    cluster.nodes[..2].iter_mut().for_each(Node::start);
    must_wait(&cluster.nodes[0], "a new cluster needs 3 of its 3 members");
    for reason in ["matches the host name kv-2", "does not have the address of 10.0.0.3:9021"] {
        remove_address(&cluster.nodes[2]);
        cluster.nodes[2].start();
        cluster.nodes[2].wait_logged(reason, 1);
        set_address(&mut cluster.nodes[2], 3);
        cluster.nodes.iter().for_each(Node::wait_ready);
        assert_eq!(ids(&cluster), [1, 2, 3]);
        cluster.nodes[2].kill();
    }
}

#[test]
fn listen_flags_wait_for_their_address() {
    let Some(mut cluster) = three_machines(&[]) else { return };
    for (at, flag) in ["--listen-peer=10.0.0.1:9021", "--listen-redis=kv-1:6379"].into_iter().enumerate() {
        let node = &mut cluster.nodes[at];
        remove_address(node);
        node.set_flags(&[flag]);
        node.start();
        node.wait_logged("waiting to listen at", 1);
        assert_eq!(node.stop(), Some(0), "{}", node.log());
        node.start();
        node.wait_logged("waiting to listen at", 2);
        set_address(node, at as u8 + 1);
        publish_names(&cluster, "");
        cluster.nodes[at].wait_logged("started in", 1);
        fs::write("/run/hosts", "").unwrap();
    }
}

/// keepalived and HAProxy setups allow binding any address. The listed one is a secondary address.
#[test]
fn member_finds_its_entry_with_nonlocal_bind() {
    let Some(mut cluster) = three_machines(&[&ADDRESSES.replace("0.0.0.2:", "0.0.0.12:")]) else { return };
    shell_on(&cluster.nodes[1], "ip address add 10.0.0.12/24 dev eth0");
    cluster.nodes[1].host = [10, 0, 0, 12].into();
    cluster.nodes.iter().for_each(|node| shell_on(node, "echo 1 > /proc/sys/net/ipv4/ip_nonlocal_bind"));
    cluster.start_all();
    assert_eq!(ids(&cluster), [1, 2, 3]);
}

#[test]
fn loopback_list_without_id_is_rejected() {
    let mut cluster = Cluster::new(2);
    let list = format!("--cluster={},{}", cluster.nodes[0].url(), cluster.nodes[1].url());
    let node = &mut cluster.nodes[0];
    node.set_cluster("");
    node.set_flags(&[&list]);
    node.start();
    assert_eq!(node.wait().code(), Some(2));
    node.wait_logged("set --id to this member's position", 1);
}

/// The first member restarts while it waits, and the third misses the bootstrap.
#[test]
fn majority_with_ids_bootstraps_and_keeps_ids() {
    let mut cluster = Cluster::with_flags(3, &[SHORT_TIMEOUT]);
    cluster.nodes[0].start();
    must_wait(&cluster.nodes[0], "a new cluster needs 2 of its 3 members");
    cluster.nodes[0].wait_logged(&cluster.nodes[2].peer_address(), 1);
    cluster.nodes[0].kill();
    cluster.nodes[..2].iter_mut().for_each(Node::start);
    cluster.nodes[0].put_with_retries("k", "v");
    cluster.nodes[2].start();
    must_have_data(&cluster);
    assert_eq!(ids(&cluster), [1, 2, 3]);
}

/// The order of the list is part of the bootstrap hash, so each list defines a different cluster.
#[test]
fn lists_in_different_order_are_explained_in_log() {
    let mut cluster = Cluster::new(3);
    let urls: Vec<String> = cluster.nodes.iter().map(Node::url).collect();
    let other_order = format!("{},{},{}", urls[1], urls[0], urls[2]);
    cluster.nodes[2].set_cluster(&other_order);
    cluster.nodes[0].start();
    cluster.nodes[2].start();
    let complaint = format!("[{}], and this member with [{other_order}]", urls.join(","));
    cluster.nodes[2].wait_logged(&complaint.replace("http://", ""), 1);
}

/// A loopback URL points each machine to itself.
#[test]
fn unreachable_members_are_rejected() {
    let cluster = Cluster::start(1);
    let rejected = cluster.nodes[0].add(2, "http://192.0.2.1:9021");
    assert_eq!(rejected.status, 409, "{}", rejected.text());
    assert!(rejected.text().contains("member 1 has the loopback URL"), "{}", rejected.text());

    let dir = cluster.root.path().join("new");
    let list = format!("http://127.0.0.1:{},http://192.0.2.1:9021", free_port());
    let started = raftkv(&["--port", "0", "--cluster", &list, "--data-dir", dir.to_str().unwrap()]).output().unwrap();
    let error = String::from_utf8_lossy(&started.stderr);
    assert_eq!(started.status.code(), Some(2), "{error}");
    assert!(error.contains("member 1 has the loopback URL"), "{error}");
    // The failed start has not tied the directory to its list.
    let mut corrected = Node::at(1, &format!("http://127.0.0.1:{}", free_port()), &dir, &[]);
    corrected.start();
    corrected.wait_ready();
}

/// The operator has not added the machine, and has given it no `--join`.
#[test]
fn machine_appended_to_the_list_joins() {
    let mut cluster = Cluster::new(1);
    start_with_data(&mut cluster);
    let new = cluster.new_member(2);
    cluster.nodes[new].set_flags(&[]);
    cluster.nodes[new].start();
    must_have_data(&cluster);
    assert_eq!(voters(&cluster.nodes[new]), [1, 2]);
}

/// Each machine loses its disk as soon as the previous one is ready again.
#[test]
fn losing_every_disk_in_turn_loses_no_write() {
    let Some(mut cluster) = three_machines(&[NAMES]) else { return };
    publish_names(&cluster, "");
    start_with_data(&mut cluster);
    assert_eq!(ids(&cluster), [1, 2, 3]);
    let (stop, addresses) = (AtomicBool::new(false), cluster.nodes.iter().map(Node::address).collect::<Vec<_>>());
    let acknowledged = std::thread::scope(|scope| {
        let load = StopOnDrop(&stop);
        let writer = scope.spawn(|| write_until(&stop, "w", |n| addresses[n % 3]));
        for (node, new_id) in cluster.nodes.iter_mut().zip(4..) {
            let revision = || node.status().unwrap()["revision"].as_u64().unwrap();
            let before = revision();
            wait_for("more writes", || (revision() > before + 5).then_some(()));
            node.wipe();
            node.start();
            node.wait_ready();
            assert_eq!(voters(node), [new_id - 2, new_id - 1, new_id]);
        }
        drop(load);
        writer.join().unwrap()
    });
    cluster.must_agree();
    cluster.must_hold(&acknowledged.into_iter().collect());
}

/// The wiped member has forgotten its votes, so it must not complete a quorum under its old ID.
#[test]
fn wiped_member_waits_for_quorum_of_the_others() {
    let mut cluster = Cluster::with_flags(3, &[SHORT_TIMEOUT]);
    start_with_data(&mut cluster);
    // The leader is certain to know the old directory.
    let leader = cluster.leader();
    let (wiped, down) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.nodes[down].kill();
    cluster.nodes[wiped].wipe();
    cluster.nodes[wiped].start();
    must_wait(&cluster.nodes[wiped], "has data, but its cluster has no leader");
    cluster.nodes[down].start();
    must_have_data(&cluster);
    assert_eq!((ids(&cluster)[wiped], members(&cluster.nodes[wiped]).len()), (4, 3));
}

/// The two empty members are a majority of the list, but must not bootstrap a second cluster.
#[test]
fn wiped_majority_waits_for_recovery() {
    let mut cluster = Cluster::with_flags(3, &[SHORT_TIMEOUT]);
    start_with_data(&mut cluster);
    let leader = cluster.leader();
    cluster.nodes.swap(0, leader);
    let (survivor, wiped) = cluster.nodes.split_first_mut().unwrap();
    wiped.iter_mut().for_each(Node::wipe);
    wiped.iter_mut().for_each(Node::start);
    wiped.iter().for_each(|node| must_wait(node, "recover the cluster from that member"));
    survivor.kill();
    wiped.iter().for_each(|node| must_wait(node, "has data from an existing cluster, but is unreachable"));
    // The survivor's machine boots without its volume.
    let unmounted = survivor.dir.with_extension("unmounted");
    let volume = std::mem::replace(&mut survivor.dir, unmounted);
    survivor.start();
    wiped.iter().chain([&*survivor]).for_each(|node| must_wait(node, "check that their volumes are mounted"));
    survivor.kill();
    survivor.dir = volume;
    must_run(&["recover", "--yes", "--data-dir", survivor.dir.to_str().unwrap()]);
    survivor.start();
    must_have_data(&cluster);
}

/// The node's flags name no other member, so it learns of its cluster only when they connect.
#[test]
fn wiped_single_node_rejoins_former_peers() {
    let Some(mut cluster) = grow_from_single_node() else { return };
    cluster.nodes[0].wipe();
    cluster.nodes[0].start();
    must_have_data(&cluster);
    assert_eq!(voters(&cluster.nodes[0]), [2, 3, 4]);
}

/// The former peers are down while the wiped node starts, so it bootstraps a second cluster.
#[test]
fn displaced_node_stays_stopped_and_keeps_files() {
    let mut cluster = Cluster::new(1);
    let machines = [cluster.new_machine(0), cluster.new_machine(0)];
    start_with_data(&mut cluster);
    cluster.wait_joined(&machines);
    let (node, peers) = cluster.nodes.split_first_mut().unwrap();
    peers.iter_mut().for_each(Node::kill);
    node.wipe();
    node.start();
    node.put_with_retries("k", "second cluster");

    // Without a leader, the old cluster may be the obsolete one.
    peers[0].start();
    node.wait_logged("belongs to another cluster", 1);
    peers[1].start();
    assert_eq!(node.wait().code(), Some(1), "{}", node.log());
    node.wait_logged("has a leader and lists this address", 1);
    assert_eq!(peers[0].must_get("k"), b"v");

    peers.iter_mut().for_each(Node::kill);
    node.start();
    assert_eq!(node.wait().code(), Some(1), "{}", node.log());
    node.wait_logged("mark.displaced", 1);
    node.unmark();
    node.start();
    node.wait_ready();
    assert_eq!(node.must_get("k"), b"second cluster");
}

/// One URL in the list of a new cluster is mistyped, and belongs to another cluster.
#[test]
fn one_wrong_url_does_not_join_a_foreign_cluster() {
    let (foreign, mut cluster) = (Cluster::start(3), Cluster::with_flags(3, &[SHORT_TIMEOUT]));
    let mut urls = Vec::from_iter(cluster.nodes.iter().map(Node::url));
    let list = urls.join(",");
    urls[2] = foreign.nodes[0].url();
    cluster.nodes[0].set_cluster(&urls.join(","));
    cluster.nodes[0].start();
    must_wait(&cluster.nodes[0], "add --join to join that cluster");
    assert_eq!(voters(&foreign.nodes[0]).len(), members(&foreign.nodes[0]).len());

    cluster.nodes[0].kill();
    cluster.nodes[0].set_cluster(&list);
    cluster.start_all();
    assert_eq!(ids(&cluster), [1, 2, 3]);
}

#[test]
fn restored_member_waits_beside_a_working_cluster() {
    let mut cluster = Cluster::with_flags(3, &[SHORT_TIMEOUT]);
    start_with_data(&mut cluster);
    let backup = cluster.root.path().join("backup");
    let (node, others) = cluster.nodes.split_first_mut().unwrap();
    must_run(&["backup", backup.to_str().unwrap(), "--endpoints", &node.endpoint()]);
    node.wipe();
    must_run(&["restore", backup.to_str().unwrap(), "--data-dir", node.dir.to_str().unwrap()]);
    others[0].put_with_retries("k", "newer");
    node.start();
    node.wait_logged("belongs to a working cluster", 1);
    node.wait_alive();
    assert_eq!(node.get("k?consistency=stale").unwrap().status, 503);

    others.iter_mut().for_each(Node::kill);
    node.wait_ready();
    assert_eq!(node.must_get("k"), b"v");
}

/// The member serves over reverse connections. The log keeps its old URL, so the operator only has
/// to fix the flag.
#[test]
fn wrong_advertised_url_does_no_lasting_harm() {
    let mut cluster = Cluster::new(3);
    start_with_data(&mut cluster);
    let urls = |node: &Node| Vec::from_iter(members(node).iter().map(|member| member["urls"].clone()));
    let (before, node) = (urls(&cluster.nodes[0]), &mut cluster.nodes[2]);
    node.kill();
    let advertise = format!("--advertise-peer=http://127.0.0.1:{}", free_port());
    node.set_flags(&[&advertise, &format!("--listen-peer=127.0.0.1:{}", free_port())]);
    node.start();
    node.wait_logged("cannot change this member's peer URL", 1);
    node.put_with_retries("through", "reverse connections");
    assert_eq!(node.wait_reported("MemberUnreachable: member 3 advertises"), Some(1));
    assert_eq!(urls(node), before);

    node.kill();
    node.set_flags(&[]);
    node.start();
    must_have_data(&cluster);
}

/// Both followers listen at ports that no member dials, as if they were behind firewalls.
#[test]
fn followers_that_cannot_connect_are_reported() {
    let mut cluster = Cluster::start(3);
    let restart = |node: &mut Node, flags: &[&str]| {
        node.kill();
        node.set_flags(flags);
        node.start();
        node.wait_ready();
    };
    let leader = cluster.leader();
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    for follower in followers {
        restart(&mut cluster.nodes[follower], &[&format!("--listen-peer=127.0.0.1:{}", free_port())]);
    }
    for node in &cluster.nodes {
        assert_eq!(node.wait_reported("responds to the leader, but not to member"), Some(1));
    }
    cluster.nodes[leader].wait_reported("It accepts writes, but tolerates no failure");

    restart(&mut cluster.nodes[followers[0]], &[]);
    assert_eq!(cluster.nodes[leader].wait_reported("is healthy. It accepts writes, and tolerates 1 failure"), Some(0));
}

/// Containers keep their names and volumes. They first get new addresses, and then each other's.
#[test]
fn members_follow_their_addresses() {
    let Some(mut cluster) = grow_from_single_node() else { return };
    let before = ids(&cluster);
    for addresses in [[11, 12, 13], [11, 13, 12]] {
        cluster.nodes.iter_mut().for_each(Node::kill);
        cluster.nodes.iter_mut().zip(addresses).for_each(|(node, last)| set_address(node, last));
        publish_names(&cluster, "");
        cluster.start_all();
        must_have_data(&cluster);
        assert_eq!(ids(&cluster), before);
        // The machines that joined advertise an address instead of a name.
        for (node, id) in cluster.nodes.iter().zip(&before).skip(1) {
            let url = format!("http://{}:9021", node.host);
            let has_moved = |member: &Value| member["id"] == *id && member["urls"][0] == url;
            let is_listed = || members(&cluster.nodes[0]).iter().any(has_moved).then_some(());
            wait_for_or(|| format!("member {id} is listed at {url}\n{}", node.log()), is_listed);
        }
    }
}

/// The log has the address with which the machine joined, and the flags now have its name.
#[test]
fn wiped_member_replaces_its_ip_url() {
    let Some(mut cluster) = grow_from_single_node() else { return };
    cluster.nodes[1].wipe();
    cluster.nodes[1].set_flags(&[NAMES]);
    cluster.nodes[1].start();
    must_have_data(&cluster);
    assert_eq!(members(&cluster.nodes[1]).len(), 3);
    let is_named = |member: &Value| member["urls"][0] == "http://kv-1:9021";
    wait_for("the log has the name", || members(&cluster.nodes[0]).iter().any(is_named).then_some(()));
}

#[test]
fn joining_member_admits_no_client() {
    let mut cluster = Cluster::new(1);
    start_with_data(&mut cluster);
    cluster.new_member(2);
    cluster.nodes[0].must_add(2, &cluster.nodes[1].url());
    check_last_member_waits_for_users(cluster);
}

#[test]
fn late_initial_member_admits_no_client() {
    let mut cluster = Cluster::new(3);
    cluster.nodes[..2].iter_mut().for_each(Node::start);
    cluster.nodes[..2].iter().for_each(Node::wait_ready);
    cluster.nodes[0].put_with_retries("k", "v");
    check_last_member_waits_for_users(cluster);
}

/// The others die after the new member has read a report, and before they have sent the log. So it
/// cannot know whether the cluster has authentication.
fn check_last_member_waits_for_users(mut cluster: Cluster) {
    let (node, others) = cluster.nodes.split_last_mut().unwrap();
    let report = others[0].get("v1/discovery").unwrap().text();
    others.iter_mut().for_each(Node::kill);
    let peer_port = TcpListener::bind(("127.0.0.1", others[0].peer_port)).unwrap();
    let redis_port = free_port();
    node.add_flag(&format!("--listen-redis=127.0.0.1:{redis_port}"));
    node.add_flag(SHORT_TIMEOUT);
    node.start();
    let (mut connection, _) = peer_port.accept().unwrap();
    BufReader::new(&connection).lines().find(|line| line.as_ref().unwrap().is_empty());
    write!(connection, "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{report}", report.len()).unwrap();
    drop((connection, peer_port));

    // Redis connections end at this point, so it must not come during the checks.
    node.wait_logged("waiting to catch up with the cluster", 1);
    for (method, path, status) in [
        ("GET", "/k?consistency=stale", 503),
        ("GET", "/v1/members?consistency=stale", 503),
        ("GET", "/status", 503),
        ("POST", "/v1/verify", 503),
        ("POST", "/v3/maintenance/status", 503),
        ("GET", "/livez", 200),
        ("GET", "/metrics", 200),
    ] {
        assert_eq!(request(method, node.port, path, b"").unwrap().status, status, "{path}\n{}", node.log());
    }
    for command in ["AUTH app guess", "INFO"] {
        let mut redis = TcpStream::connect(("127.0.0.1", redis_port)).unwrap();
        write!(redis, "{command}\r\n").unwrap();
        let reply = BufReader::new(redis).lines().next().unwrap().unwrap();
        assert!(reply.starts_with("-TRYAGAIN"), "{command}: {reply}");
    }

    others.iter_mut().for_each(Node::start);
    node.wait_ready();
    assert_eq!(node.must_get("k?consistency=stale"), b"v");
    // With its data, the member needs no quorum after a restart. The write makes it store its
    // commit index.
    node.put_with_retries("later", "v");
    node.stop();
    others.iter_mut().for_each(Node::kill);
    node.start();
    node.wait_logged("started in", 2);
    assert_eq!(node.must_get("k?consistency=stale"), b"v");
}

#[test]
fn restore_on_second_machine_needs_no_new_flags() {
    let Some(mut cluster) = three_machines(&[NAMES]) else { return };
    publish_names(&cluster, "");
    start_with_data(&mut cluster);
    check_restore_on_second_machine(cluster);
}

/// The first machine's flags name no other member. It must join instead of bootstrapping again.
#[test]
fn restored_member_invites_former_single_node() {
    let Some(cluster) = grow_from_single_node() else { return };
    check_restore_on_second_machine(cluster);
}

fn check_restore_on_second_machine(mut cluster: Cluster) {
    let backup = cluster.root.path().join("backup");
    let backup = backup.to_str().unwrap();
    must_run(&["backup", backup, &format!("--endpoints=http://{}", cluster.nodes[0].address())]);
    cluster.nodes.iter_mut().for_each(Node::wipe);
    must_run(&["restore", backup, "--data-dir", cluster.nodes[1].dir.to_str().unwrap()]);
    for at in [1, 0, 2] {
        cluster.nodes[at].start();
        cluster.nodes[at].wait_ready();
    }
    // The machines now have other member IDs, which must not affect a restart.
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.start_all();
    must_have_data(&cluster);
    assert_eq!(voters(&cluster.nodes[1]).len(), 3);
}

#[test]
fn advice_for_a_busy_peer_port_keeps_the_store() {
    let root = tempfile::tempdir().unwrap();
    let (log, port, peer_port) = (root.path().join("log"), free_port(), free_port());
    let start = |flags: &str| {
        let flags = format!("--port {port} {flags}");
        spawn(raftkv(&Vec::from_iter(flags.split(' '))).current_dir(&root), &log)
    };
    let first_flags = format!("--advertise-peer http://127.0.0.1:{peer_port}");
    let member = start(&first_flags);
    wait_ready(port);
    assert_eq!(request("PUT", port, "/key", b"value").unwrap().status, 204);
    drop(member);

    let _other_program = TcpListener::bind(("127.0.0.1", peer_port)).unwrap();
    assert_eq!(start(&first_flags).0.wait().unwrap().code(), Some(1));
    wait_logged(&log, "add `--data-dir raftkv-default`");

    let member = start(&format!("--cluster http://127.0.0.1:{}", free_port()));
    wait_logged(&log, "empty store in raftkv-1, although raftkv-default has data");
    drop(member);

    let _member = start(&format!("--data-dir raftkv-default --advertise-peer http://127.0.0.1:{}", free_port()));
    wait_ready(port);
    assert_eq!(request("GET", port, "/key", b"").unwrap().status, 200);
}
