//! The clients' member freezes, goes silent or is cut off, first as a follower and then as the leader.
//!
//! Writers, followers and lock holders are separate clients, so each must notice the fault itself.
//! With `--nocapture`, the tests print how long each client has stalled.

use std::time::{Duration, Instant};

use raftkv_client::Client;
use rustix::process::Signal;
use serde_json::json;

use super::driver::{Driver, hex};
use super::{Apps, TIMEOUT, admit_app, endpoints_from};
use crate::harness::{Cluster, Node, block_on, must_run, wait_for, write_private};
use crate::machines::{shell, shell_on, three_machines};

/// A client that does not notice the fault waits for its member's share of the timeout, or longer.
/// One that does takes about a tenth of this time, which leaves room for a busy machine.
const STALL_MAX: Duration = TIMEOUT.checked_div(3).unwrap();
const TTL: Duration = Duration::from_secs(16);

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// The process stops, but its kernel still accepts connections and data.
    Frozen,
    /// The machine drops all packets, as after a power cut.
    Silent,
    /// The clients reach the member, but the other members do not.
    CutOff,
}

impl Fault {
    fn set(self, cluster: &Cluster, member: &Node, is_on: bool) {
        match self {
            Fault::Frozen => member.signal(if is_on { Signal::STOP } else { Signal::CONT }),
            Fault::Silent => {
                // With a permanent ARP entry, the clients' kernel cannot report the machine as gone.
                let (host, last) = (member.host, member.host.octets()[3]);
                shell(&format!("ip neighbor replace {host} lladdr 02:00:00:00:00:{last:02x} dev lan nud permanent"));
                shell(&format!("ip link set kv-{} {}", last - 1, if is_on { "nomaster" } else { "master lan" }));
            }
            Fault::CutOff => {
                for peer in cluster.nodes.iter().filter(|peer| peer.id != member.id) {
                    shell_on(
                        member,
                        &format!("ip route {} blackhole {}", if is_on { "add" } else { "del" }, peer.host),
                    );
                }
            }
        }
    }
}

#[test]
fn clients_leave_a_frozen_member() {
    survive(Fault::Frozen, Cluster::start_secured(3, &[]));
}

#[test]
fn clients_leave_a_silent_machine() {
    let Some(cluster) = secured_machines() else { return };
    survive(Fault::Silent, cluster);
}

#[test]
fn clients_leave_a_member_that_is_cut_off() {
    let Some(cluster) = secured_machines() else { return };
    survive(Fault::CutOff, cluster);
}

fn secured_machines() -> Option<Cluster> {
    let mut cluster = three_machines(&["--cluster=https://10.0.0.1:9021,https://10.0.0.2:9021,https://10.0.0.3:9021"])?;
    let secret = cluster.root.path().join("secret");
    write_private(&secret, &must_run(&["secret", "new"]));
    cluster.nodes.iter_mut().for_each(|node| node.secret = Some(secret.clone()));
    cluster.start_all();
    Some(cluster)
}

fn survive(fault: Fault, mut cluster: Cluster) {
    let ca = admit_app(&cluster);
    let [mut writers, mut followers, mut holders] = [(); 3].map(|()| Apps::start(ca.clone()));
    for role in ["follower", "leader"] {
        let lost = if role == "leader" { cluster.leader() } else { cluster.follower() };
        let healthy = cluster.nodes[(lost + 1) % 3].client();
        let count = format!("{role}/count");
        for apps in [&mut writers, &mut followers, &mut holders] {
            apps.connect(&endpoints_from(&cluster, lost));
        }
        writers.each(|app| assert_eq!(app.incr(&count), 1));
        followers.each(|app| app.follow(&count));
        holders.each(|app| assert!(app.lock(TTL, Duration::ZERO).is_u64()));

        fault.set(&cluster, &cluster.nodes[lost], true);
        let began = Instant::now();
        let check_stall = |app: &Driver, what: &str| {
            let stall = began.elapsed();
            println!("{fault:?} {role}: the {what} of the {} client took {stall:.2?}", app.name);
            assert!(stall < STALL_MAX, "the {what} took {stall:?}");
        };
        writers.each(|app| {
            assert_eq!(app.incr(&count), 2);
            check_stall(app, "write");
            assert_eq!(app.get(&count), hex("2"));
        });
        followers.each(|app| {
            app.wait_followed(&[(&count, b"2")]);
            check_stall(app, "watch");
        });
        holders.each(|app| {
            wait_renewed(&healthy, &app.key("lock"));
            assert!(app.is_holding());
            app.unlock();
        });

        // The member now gets to the attempts that it has missed.
        fault.set(&cluster, &cluster.nodes[lost], false);
        cluster.nodes[lost].wait_ready();
        writers.connect(&[cluster.nodes[lost].endpoint()]);
        writers.each(|app| assert_eq!(app.incr(&count), 3));
    }
    [writers, followers, holders].into_iter().for_each(Apps::finish);
}

/// Waits until a renewal of a lock's lease reaches the cluster.
fn wait_renewed(operator: &Client, name: &str) {
    let lease = block_on(operator.lock_holder(name)).unwrap().lease;
    let mut least = Duration::MAX;
    wait_for("a renewal", || {
        let left = block_on(operator.time_left(lease)).unwrap();
        least = least.min(left);
        (left > least + TTL / 16).then_some(())
    });
}

/// The frozen member has a copy of each request, and applies it after the client has moved on.
#[test]
fn late_attempts_at_a_thawed_member_do_nothing() {
    let mut cluster = Cluster::start_secured(3, &[]);
    let ca = admit_app(&cluster);
    let [mut writers, mut holders, mut waiters] = [(); 3].map(|()| Apps::start(ca.clone()));
    let frozen = cluster.follower();
    let (member, operator) = (&cluster.nodes[frozen], cluster.nodes[(frozen + 1) % 3].client());
    let keys = || block_on(operator.count(&raftkv_client::Range::Prefix("app/".into()))).unwrap();
    writers.connect(&endpoints_from(&cluster, frozen));
    waiters.connect(&endpoints_from(&cluster, frozen));
    holders.connect(&endpoints_from(&cluster, (frozen + 1) % 3));
    writers.each(|app| drop(app.put("name", "taken")));
    holders.each(|app| assert!(app.lock(TTL, Duration::ZERO).is_u64()));

    std::thread::scope(|scope| {
        scope.spawn(|| {
            waiters.each(|app| {
                assert!(app.lock(TTL, TIMEOUT).is_u64());
                app.unlock();
            });
        });
        wait_for("the waiters", || (keys() == 3 * writers.drivers.len() as u64).then_some(()));
        member.signal(Signal::STOP);
        writers.each(|app| {
            let mut create = app.put_request("name", "late");
            create["if_absent"] = true.into();
            app.must_fail(create, "condition");
            app.must(json!({ "op": "delete", "key": app.key("name") }));
        });
        holders.each(Driver::unlock);
    });

    member.signal(Signal::CONT);
    block_on(member.client().put("later", "")).unwrap();
    assert_eq!((keys(), block_on(operator.leases()).unwrap()), (0, vec![]));
    [writers, holders, waiters].into_iter().for_each(Apps::finish);
}
