//! Gives a test several machines on a private network, each with its own address and host name.
//!
//! Each machine is a network namespace and a UTS namespace. They share `/etc/hosts`, which stands
//! in for DNS.

use std::net::Ipv4Addr;
use std::{env, fs, thread};

use crate::harness::{Cluster, Node, command, stdout_of};
use crate::requirements::require_network_namespace;

/// This variable is set in a test process that has its own namespaces.
const ISOLATED: &str = "CLUSTER_TEST_ISOLATED";

/// Returns true if the calling test has a network of its own, with only the loopback interface.
///
/// A process with threads cannot enter a user namespace. So this runs the test again in a child
/// process, and returns false in the parent once the test has passed or is skipped.
#[must_use = "only the child process may continue"]
pub fn isolate() -> bool {
    if env::var_os(ISOLATED).is_some() {
        shell("ip link set lo up");
        return true;
    }
    if let Some(mut unshare) = require_network_namespace() {
        unshare.arg(env::current_exe().unwrap()).args(["--exact", thread::current().name().unwrap()]);
        let report = stdout_of(unshare.envs([(ISOLATED, "1"), ("NO_PROXY", "*")]));
        assert!(report.contains(" 1 passed"), "{report}");
    }
    false
}

/// Returns three machines with these flags: `kv-0` at 10.0.0.1 to `kv-2` at 10.0.0.3. Their servers
/// are not started, and their names do not resolve yet.
///
/// Returns `None` if the test must end; see [`isolate`].
pub fn three_machines(flags: &[&str]) -> Option<Cluster> {
    if !isolate() {
        return None;
    }
    shell(
        "mount -t tmpfs tmpfs /run
         touch /run/hosts
         echo 'hosts: files' > /run/nsswitch.conf
         for file in hosts nsswitch.conf; do mount --bind /run/$file /etc/$file; done
         ip link add lan up address 02:00:00:00:00:fe type bridge
         ip address add 10.0.0.254/24 dev lan",
    );
    let root = tempfile::tempdir().unwrap();
    let machine = |number: u8| {
        let name = format!("kv-{number}");
        let mut node = Node::at(u64::from(number) + 1, "", &root.path().join(&name), flags);
        node.launcher = vec!["nsenter".to_owned(), format!("--net=/run/netns/{name}"), format!("--uts=/run/{name}")];
        shell(&format!(
            "ip netns add {name}
             ip link add {name} up master lan type veth peer eth0 netns {name}
             touch /run/{name}
             unshare --uts=/run/{name} hostname {name}"
        ));
        shell_on(&node, "ip link set lo up; ip link set eth0 up");
        set_address(&mut node, number + 1);
        node
    };
    Some(Cluster { nodes: (0..3).map(machine).collect(), root })
}

/// Moves a machine to the address 10.0.0.`last`.
pub fn set_address(node: &mut Node, last: u8) {
    remove_address(node);
    node.host = Ipv4Addr::new(10, 0, 0, last);
    // The MAC address follows the IP address, so that ARP caches stay valid.
    shell_on(
        node,
        &format!("ip link set eth0 address 02:00:00:00:00:{last:02x}; ip address add {}/24 dev eth0", node.host),
    );
}

pub fn remove_address(node: &Node) {
    shell_on(node, "ip -4 address flush dev eth0");
}

/// Makes each host name, followed by `suffix`, resolve to the machine's current address.
pub fn publish_names(cluster: &Cluster, suffix: &str) {
    let lines = cluster.nodes.iter().enumerate().map(|(number, node)| format!("{} kv-{number}{suffix}\n", node.host));
    fs::write("/run/hosts", lines.collect::<String>()).unwrap();
}

/// Runs a script on the machine of the test itself.
pub fn shell(script: &str) {
    stdout_of(command("sh").args(["-ec", script]));
}

/// Runs a script on a machine.
pub fn shell_on(node: &Node, script: &str) {
    shell(&format!("{} sh -ec '{script}'", node.launcher.join(" ")));
}
