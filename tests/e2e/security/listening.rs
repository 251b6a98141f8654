//! Tests where a member listens without `--listen`, on machines with a private and a public interface.

use std::fs;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpStream};

use crate::harness::{Cluster, Node, binary, block_on, must_run, wait_for, write_private};
use crate::machines::{publish_names, remove_address, set_address, shell, shell_on, three_machines};
use crate::membership::startup::{ADDRESSES, NAMES, must_have_data, start_with_data};

const PEER_PORT: u16 = 9021;

/// Returns three machines that also have the addresses 203.0.113.1 to 203.0.113.3, with the default
/// route.
fn machines_with_public_addresses(flags: &[&str]) -> Option<Cluster> {
    let cluster = three_machines(flags)?;
    shell("ip link add wan up type bridge; ip address add 203.0.113.254/24 dev wan");
    for (number, node) in cluster.nodes.iter().enumerate() {
        shell(&format!("ip link add wan-{number} up master wan type veth peer eth1 netns kv-{number}"));
        shell_on(node, &format!("ip link set eth1 up; ip address add {}/24 dev eth1", public_address(node)));
        shell_on(node, "ip route add default via 203.0.113.254");
    }
    Some(cluster)
}

fn public_address(node: &Node) -> Ipv4Addr {
    Ipv4Addr::new(203, 0, 113, node.id as u8)
}

/// Returns whether the client port and the peer port accept connections at an address.
fn open_ports(node: &Node, address: Ipv4Addr) -> [bool; 2] {
    [node.port, PEER_PORT].map(|port| TcpStream::connect((address, port)).is_ok())
}

fn must_be_private(cluster: &Cluster) {
    for node in &cluster.nodes {
        assert_eq!(open_ports(node, node.host), [true; 2], "{}", node.log());
        assert_eq!(open_ports(node, public_address(node)), [false; 2], "{}", node.log());
    }
}

/// Gives a member a `/etc/hosts` of its own, in which its name has these addresses.
fn resolve_own_name_to(node: &mut Node, addresses: &[&str]) {
    let own = format!("kv-{}", node.id - 1);
    let shared = fs::read_to_string("/run/hosts").unwrap();
    let others = shared.lines().filter(|line| !line.ends_with(&own)).map(str::to_owned);
    let lines = Vec::from_iter(addresses.iter().map(|address| format!("{address} {own}")).chain(others));
    fs::write(format!("/run/hosts-{own}"), lines.join("\n")).unwrap();
    let script = format!("mount --bind /run/hosts-{own} /etc/hosts && exec \"$@\"");
    let script_path = format!("/run/with-hosts-{own}");
    fs::write(&script_path, script).unwrap();
    node.launcher.extend(["unshare", "--mount", "sh", &script_path].map(str::to_owned));
}

#[test]
fn plaintext_stays_on_the_peer_urls_network() {
    let Some(mut cluster) = machines_with_public_addresses(&[ADDRESSES]) else { return };
    start_with_data(&mut cluster);
    must_be_private(&cluster);

    // A secret opens the client port only once plaintext is off.
    let secret = cluster.root.path().join("secret");
    write_private(&secret, &must_run(&["secret", "new"]));
    for (flags, is_public) in [(&[ADDRESSES, "--allow-plain"][..], false), (&[ADDRESSES], true)] {
        cluster.nodes.iter_mut().for_each(Node::kill);
        for node in &mut cluster.nodes {
            node.secret = Some(secret.clone());
            node.set_flags(flags);
        }
        cluster.start_all();
        assert_eq!(open_ports(&cluster.nodes[0], public_address(&cluster.nodes[0])), [is_public, false]);
    }
}

/// One machine is a Debian installation, and another has a stale record of itself.
#[test]
fn misleading_host_name_finds_the_private_network() {
    let Some(mut cluster) = machines_with_public_addresses(&[NAMES]) else { return };
    publish_names(&cluster, "");
    resolve_own_name_to(&mut cluster.nodes[1], &["127.0.1.1"]);
    resolve_own_name_to(&mut cluster.nodes[2], &["10.0.0.77"]);
    start_with_data(&mut cluster);
    must_be_private(&cluster);
    must_have_data(&cluster);
}

/// Moves each machine into a subnet of its own, as in a cloud with one subnet for each zone.
fn spread_over_zones(cluster: &mut Cluster) {
    shell("echo 1 > /proc/sys/net/ipv4/ip_forward");
    for node in &mut cluster.nodes {
        remove_address(node);
        node.host = Ipv4Addr::new(10, 10 + node.id as u8, 0, 5);
        let gateway = Ipv4Addr::new(10, 10 + node.id as u8, 0, 1);
        shell(&format!("ip address add {gateway}/24 dev lan"));
        shell_on(node, &format!("ip address add {}/24 dev eth0; ip route add 10.0.0.0/8 via {gateway}", node.host));
    }
}

#[test]
fn debian_machines_start_in_three_zones() {
    let Some(mut cluster) = machines_with_public_addresses(&[NAMES]) else { return };
    spread_over_zones(&mut cluster);
    publish_names(&cluster, "");
    cluster.nodes.iter_mut().for_each(|node| resolve_own_name_to(node, &["127.0.1.1"]));
    start_with_data(&mut cluster);
    must_be_private(&cluster);
}

#[test]
fn debian_machine_with_docker_can_grow() {
    let Some(mut cluster) = machines_with_public_addresses(&[]) else { return };
    cluster.nodes.truncate(2);
    publish_names(&cluster, "");
    for (number, node) in cluster.nodes.iter_mut().enumerate() {
        shell_on(node, "ip link add docker0 up type bridge; ip address add 172.17.0.1/16 dev docker0");
        shell_on(node, "ip link add guest up master docker0 type veth peer inside; ip link set inside up");
        resolve_own_name_to(node, &["127.0.1.1"]);
        node.add_flag(&format!("--advertise-peer=http://kv-{number}:9021"));
        if number > 0 {
            node.add_flag("--join=http://kv-0:9021");
        }
    }
    for node in &mut cluster.nodes {
        node.start();
        node.wait_ready();
    }
    cluster.wait_voter(2);
    must_be_private(&cluster);
}

/// A provider's hosts file has the public address, and the other machines know the private one.
#[test]
fn machine_at_a_provider_can_grow() {
    let Some(mut cluster) = machines_with_public_addresses(&[]) else { return };
    cluster.nodes.truncate(2);
    publish_names(&cluster, "");
    resolve_own_name_to(&mut cluster.nodes[0], &["203.0.113.1"]);
    cluster.nodes[0].add_flag("--advertise-peer=http://kv-0:9021");
    cluster.nodes[1].add_flag("--join=http://kv-0:9021");
    for node in &mut cluster.nodes {
        node.start();
        node.wait_ready();
    }
    cluster.wait_voter(2);
    let first = &cluster.nodes[0];
    wait_for("closed public ports", || (open_ports(first, public_address(first)) == [false; 2]).then_some(()));
    must_be_private(&cluster);
}

#[test]
fn machine_on_two_private_networks_grows_by_its_ip_address() {
    let Some(mut cluster) = machines_with_public_addresses(&[]) else { return };
    publish_names(&cluster, "");
    cluster.nodes[2].add_flag("--join=http://kv-0:9021");
    for (number, own) in ["203.0.113.1", "127.0.1.1"].into_iter().enumerate() {
        let node = &mut cluster.nodes[number];
        shell_on(node, "ip address add 10.8.0.7/24 dev eth0");
        resolve_own_name_to(node, &[own]);
        node.set_flags(&[&format!("--advertise-peer=http://kv-{number}:9021")]);
        node.start();
        node.wait_logged("advertise this machine's IP address with --advertise-peer http://ADDRESS:9021", 1);
        node.kill();
        node.set_flags(&[&format!("--advertise-peer=http://{}:9021", node.host)]);
        node.start();
        node.wait_ready();
    }
    cluster.nodes[0].must_put("k", "v");
    cluster.nodes[2].start();
    cluster.nodes[2].wait_ready();
    cluster.nodes[2].must_get("k");
    must_be_private(&cluster);
}

#[test]
fn global_ipv6_address_stays_closed_beside_a_private_network() {
    let Some(mut cluster) = machines_with_public_addresses(&[NAMES]) else { return };
    shell("ip address add 2001:db8::fe/64 dev lan nodad");
    let mut hosts = String::new();
    for (number, node) in cluster.nodes.iter().enumerate() {
        shell_on(node, &format!("ip address add 2001:db8::{}/64 dev eth0 nodad", node.id));
        hosts += &format!("2001:db8::{} kv-{number}\n{} kv-{number}\n", node.id, node.host);
    }
    fs::write("/run/hosts", hosts).unwrap();
    start_with_data(&mut cluster);
    must_be_private(&cluster);
    for node in &cluster.nodes {
        for port in [node.port, PEER_PORT] {
            let error = TcpStream::connect(format!("[2001:db8::{}]:{port}", node.id)).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
        }
    }
}

/// A single Debian machine grows, gets a standby on the internet, and restarts.
#[test]
fn standby_changes_no_listen_address() {
    let Some(mut cluster) = machines_with_public_addresses(&["--advertise-peer=http://kv-0:9021"]) else { return };
    cluster.nodes.truncate(1);
    fs::write("/run/hosts", "127.0.1.1 kv-0\n198.51.100.2 standby\n").unwrap();
    let node = &mut cluster.nodes[0];
    node.start();
    node.wait_ready();
    block_on(node.client().add_member("http://standby:9021", true)).unwrap();
    assert_eq!(node.stop(), Some(0));
    node.start();
    node.wait_ready();
    must_be_private(&cluster);
}

/// The private network is a VPN. It is down when a Debian machine restarts.
#[test]
fn member_without_its_network_serves_on_loopback() {
    let Some(mut cluster) = machines_with_public_addresses(&[NAMES]) else { return };
    publish_names(&cluster, "");
    resolve_own_name_to(&mut cluster.nodes[2], &["127.0.1.1"]);
    start_with_data(&mut cluster);
    let node = &mut cluster.nodes[2];
    node.must_get("k");
    assert_eq!(node.stop(), Some(0));
    remove_address(node);
    node.start();
    node.wait_logged("Until then, accepting plaintext only on loopback", 1);
    shell_on(node, &format!("{} get k --stale --endpoints 127.0.0.1:{}", binary(), node.port));
    assert_eq!(open_ports(node, public_address(node)), [false; 2]);

    set_address(node, 3);
    wait_for("both ports", || (open_ports(node, node.host) == [true; 2]).then_some(()));
    must_be_private(&cluster);
    must_have_data(&cluster);
}

/// The floating address and a public one arrive later, on the interface of the peer URL.
#[test]
fn floating_address_opens_when_it_arrives() {
    let Some(mut cluster) = three_machines(&["--advertise-peer=http://10.0.0.1:9021"]) else { return };
    let node = &mut cluster.nodes[0];
    node.start();
    node.wait_ready();
    shell("ip address add 203.0.113.254/24 dev lan");
    shell_on(node, "ip address add 203.0.113.1/24 dev eth0; ip address add 10.0.0.100/32 dev eth0");
    wait_for("the floating address", || TcpStream::connect(("10.0.0.100", node.port)).ok());
    assert_eq!(open_ports(node, public_address(node)), [false; 2]);
    shell_on(node, &format!("{} health --endpoints 127.0.1.1:{}", binary(), node.port));
}

#[test]
fn name_behind_nat_asks_for_listen_addresses() {
    let list = "--cluster=http://kv-0:9021";
    let Some(mut cluster) = machines_with_public_addresses(&[list, "--request-timeout=500ms"]) else { return };
    fs::write("/run/hosts", "10.77.0.1 kv-0\n").unwrap();
    let node = &mut cluster.nodes[0];
    node.start();
    node.wait_logged("kv-0 resolves to 10.77.0.1, which does not identify one network", 1);
    node.wait_logged("set --listen and --listen-peer", 1);
    assert_eq!(open_ports(node, public_address(node)), [false; 2]);

    node.kill();
    node.set_flags(&[list, &format!("--listen=0.0.0.0:{}", node.port), "--listen-peer=0.0.0.0:9021"]);
    node.start();
    node.wait_ready();

    // A restored member waits too, because an unreachable one would not find its old cluster.
    let backup = cluster.root.path().join("backup");
    must_run(&["backup", backup.to_str().unwrap(), "--endpoints", &node.endpoint()]);
    node.wipe();
    must_run(&["restore", backup.to_str().unwrap(), "--data-dir", node.dir.to_str().unwrap()]);
    node.set_flags(&[list]);
    let waiting = "waiting to start: cannot tell at which address";
    let before = node.log().matches(waiting).count();
    node.start();
    node.wait_logged(waiting, before + 1);
}

#[test]
fn one_usable_peer_url_is_enough() {
    let Some(mut cluster) = three_machines(&["--advertise-peer=http://kv-0:9021+http://kv-0-b:9021"]) else { return };
    publish_names(&cluster, "");
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    cluster.nodes[0].wait_logged("kv-0-b does not resolve", 1);
}

#[test]
fn running_member_follows_its_new_address() {
    let Some(mut cluster) = machines_with_public_addresses(&[NAMES]) else { return };
    publish_names(&cluster, "");
    start_with_data(&mut cluster);
    set_address(&mut cluster.nodes[2], 13);
    publish_names(&cluster, "");
    let moved = &cluster.nodes[2];
    wait_for("both ports at the new address", || (open_ports(moved, moved.host) == [true; 2]).then_some(()));
    must_be_private(&cluster);
    must_have_data(&cluster);
}
