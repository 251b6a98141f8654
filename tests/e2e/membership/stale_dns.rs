//! Tests members that restart with new addresses, while their names still resolve to the old ones.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use super::startup::NAMES;
use crate::harness::{Cluster, Node, block_on, command, must_run, wait_for, wait_for_or, write_private};
use crate::machines::{publish_names, remove_address, set_address, shell, shell_on, three_machines};

/// Restarts a member at the address 10.0.0.`last`, and waits only as long as Kubernetes would.
fn restart_at(node: &mut Node, last: u8) {
    assert_eq!(node.stop(), Some(0), "{}", node.log());
    set_address(node, last);
    node.start();
    node.wait_ready();
}

fn must_write(node: &Node) {
    wait_for_or(|| format!("a write\n{}", node.log()), || block_on(node.client().put("k", "v")).ok());
}

/// The names never get the new addresses. So each member that restarts reaches only `kv-0` by name.
fn restart_two_and_stop_the_third(mut cluster: Cluster) {
    publish_names(&cluster, "");
    cluster.start_all();
    // In the second round, the hints of the first are stale too. In the third, each member takes
    // an address at which the other one has been seen.
    for addresses in [[13, 12], [23, 22], [12, 23]] {
        restart_at(&mut cluster.nodes[2], addresses[0]);
        restart_at(&mut cluster.nodes[1], addresses[1]);
        assert_eq!(cluster.nodes[0].stop(), Some(0));
        cluster.nodes[1..].iter().for_each(must_write);
        cluster.nodes[0].start();
        cluster.nodes[0].wait_ready();
    }
    cluster.must_agree();
}

#[test]
fn rolling_restart_keeps_the_quorum() {
    let Some(cluster) = three_machines(&[NAMES]) else { return };
    restart_two_and_stop_the_third(cluster);
}

#[test]
fn rolling_restart_with_tls_keeps_the_quorum() {
    let names = NAMES.replace("http://", "https://");
    // The tests connect to the client port by its address.
    let addresses = "--tls-name=10.0.0.1,10.0.0.2,10.0.0.3,10.0.0.12,10.0.0.13,10.0.0.22,10.0.0.23";
    let Some(mut cluster) = three_machines(&[&names, addresses]) else { return };
    let secret = cluster.root.path().join("secret");
    write_private(&secret, &must_run(&["secret", "new"]));
    cluster.nodes.iter_mut().for_each(|node| node.secret = Some(secret.clone()));
    restart_two_and_stop_the_third(cluster);
}

/// A process with a member's directory starts at the member's hinted address, and cannot resolve its
/// peers. It may run on a copy, and a peer that accepted its boot number would reject the original.
#[test]
fn hint_leads_only_to_the_process_that_was_seen() {
    let Some(mut cluster) = three_machines(&[NAMES]) else { return };
    publish_names(&cluster, "");
    cluster.start_all();
    let node = &mut cluster.nodes[2];
    restart_at(node, 13);
    node.kill();
    let connections_before = node.log().matches("connected to peer").count();

    fs::write("/run/own-hosts", "10.0.0.13 kv-2\n").unwrap();
    let mut launcher = command(&node.launcher[0]);
    launcher.args(&node.launcher[1..]).args(["unshare", "--mount"]);
    node.prepare_with(launcher, "mount --bind /run/own-hosts /etc/hosts");
    node.start();
    node.wait_started();
    let accepted_before = accepted_connections(node);
    wait_for("several attempts of each peer", || (accepted_connections(node) >= accepted_before + 6).then_some(()));
    assert_eq!(node.log().matches("connected to peer").count(), connections_before, "{}", node.log());
}

/// Returns how many TCP connections a member's machine has accepted.
fn accepted_connections(node: &Node) -> u64 {
    let counters = fs::read_to_string(format!("/proc/{}/net/snmp", node.pid().as_raw_nonzero())).unwrap();
    let mut rows = counters.lines().filter(|line| line.starts_with("Tcp:")).map(str::split_whitespace);
    let mut columns = rows.next().unwrap().zip(rows.next().unwrap());
    columns.find(|(name, _)| *name == "PassiveOpens").unwrap().1.parse().unwrap()
}

/// Another program gets the address of a stopped member. If that were an empty raftkv process, a
/// request with the cluster's ID would make it join this cluster.
#[test]
fn program_at_a_hinted_address_is_only_pinged() {
    let Some(mut cluster) = three_machines(&[NAMES]) else { return };
    publish_names(&cluster, "");
    cluster.start_all();
    restart_at(&mut cluster.nodes[2], 13);
    cluster.nodes[2].kill();
    remove_address(&cluster.nodes[2]);
    shell("ip address add 10.0.0.13/24 dev lan");
    cluster.nodes[..2].iter().for_each(|node| shell_on(node, "ip neighbour flush all"));
    let other_program = TcpListener::bind("10.0.0.13:9021").unwrap();
    other_program.set_nonblocking(true).unwrap();
    let mut pings = 0;
    while pings < 4 {
        let (mut connection, _) = wait_for("an attempt at the hinted address", || other_program.accept().ok());
        let lines = BufReader::new(&connection).lines().map_while(Result::ok);
        let request = lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join("\n");
        // The stream to the killed member may have left a connection attempt behind.
        if request.starts_with("GET /raft/probing") && !request.contains("x-raft-") {
            pings += 1;
        } else {
            assert_eq!(pings, 0, "{request}");
        }
        write!(connection, "HTTP/1.1 410 Gone\r\nx-raft-rejection: removed\r\ncontent-length: 0\r\n\r\n").ok();
    }

    set_address(&mut cluster.nodes[2], 3);
    cluster.nodes[2].start();
    cluster.nodes.iter().for_each(must_write);
}
