//! `raftkv status` explains a member that is running, but takes no part in its cluster.

use raftkv_test_support::shell::Shell;

use crate::harness::{Cluster, Node, free_port, request, run, wait_for, wait_for_or};
use crate::machines::{publish_names, shell_on, three_machines};

/// A starting member rejects its clients only after the request timeout.
const IMPATIENT: &str = "--request-timeout=100ms";

/// Waits until `raftkv status` prints all `parts` for these endpoints, and returns its output.
fn wait_status(nodes: &[&Node], parts: &[&str]) -> String {
    let endpoints = Vec::from_iter(nodes.iter().map(|node| node.endpoint())).join(",");
    let status = || {
        let (_, stdout, stderr) = run(&["status", "--output=plain", "--endpoints", &endpoints]);
        stdout + &stderr
    };
    let what = || format!("{parts:?} in\n{}", status());
    wait_for_or(what, || Some(status()).filter(|printed| parts.iter().all(|part| printed.contains(part))))
}

#[test]
fn first_start_names_the_missing_peers() {
    let mut cluster = Cluster::new(3);
    cluster.nodes[0].add_flag(IMPATIENT);
    cluster.nodes[0].start();
    let [waiting, second, third] = &cluster.nodes[..] else { unreachable!() };
    let reason = "this member is waiting to start: a new cluster needs 2 of its 3 members";
    wait_status(&[waiting], &[&format!("is unavailable: {reason}"), &second.peer_address(), &third.peer_address()]);

    let (code, printed, _) = run(&["health", "--endpoints", &format!("{},{}", waiting.endpoint(), second.endpoint())]);
    let lines = Vec::from_iter(printed.lines());
    assert_eq!(code, Some(1));
    assert!(lines[0].starts_with(&format!("{}\t{reason}", waiting.endpoint())), "{printed}");
    assert!(lines[1].starts_with(&format!("{}\tConnection refused", second.endpoint())), "{printed}");
}

#[test]
fn restored_member_names_the_working_cluster() {
    let mut cluster = Cluster::start(3);
    let shell = Shell::new(&cluster);
    shell.must_run("backup saved");
    cluster.nodes[2].wipe();
    shell.must_run("restore saved --data-dir raftkv-3");
    cluster.nodes[2].add_flag(IMPATIENT);
    cluster.nodes[2].start();
    wait_status(&[&cluster.nodes[0], &cluster.nodes[2]], &["was restored, but", "belongs to a working cluster"]);
}

/// Each member quotes the response of the other, which must not quote its own reason in turn.
#[test]
fn members_that_join_each_other_give_a_short_reason() {
    let mut cluster = Cluster::new(2);
    for (index, other) in [(0, 1), (1, 0)] {
        let join = format!("--join={}", cluster.nodes[other].endpoint());
        let node = &mut cluster.nodes[index];
        node.set_cluster("");
        node.set_flags(&[IMPATIENT, &join, &format!("--advertise-peer={}", node.url())]);
        node.start();
    }
    for node in &cluster.nodes {
        let printed = wait_status(&[node], &["found no cluster to join", "503"]);
        assert_eq!(printed.matches("found no cluster to join").count(), 1, "{printed}");
    }
}

#[test]
fn reason_over_tls_needs_the_certificate_of_root() {
    const REASON: &str = "a new cluster needs";
    const HIDDEN: &str = "its log says why";
    let [plain, metrics] = [free_port(), free_port()];
    let ports = [format!("--listen-plain=127.0.0.1:{plain}"), format!("--listen-metrics=127.0.0.1:{metrics}")];
    let mut cluster = Cluster::secured(3, &[IMPATIENT, &ports[0], &ports[1]]);
    cluster.nodes[0].start();
    let root = Shell::root(&cluster).with("RAFTKV_ENDPOINTS", &cluster.nodes[0].endpoint());
    let wait_for_error = |shell: &Shell, line: &str, text: &str| {
        wait_for_or(|| format!("{text:?} in {:?}", shell.run(line)), || shell.run(line).2.contains(text).then_some(()));
    };
    wait_for_error(&root, "status -o plain", REASON);

    root.export_ca();
    root.must_run("cert user ann");
    let other = Shell::new(&cluster).with("RAFTKV_ENDPOINTS", &cluster.nodes[0].endpoint());
    for login in ["", " --user root", " --cert ann.crt --key ann.key"] {
        let line = format!("status -o plain --cacert ca.crt{login}");
        let error = other.with("RAFTKV_PASSWORD", "any").must_fail(&line, 1, &[HIDDEN]);
        assert!(!error.contains(REASON), "{line}: {error}");
    }
    root.must_run("cert user root");
    other.must_fail("status -o plain --cacert ca.crt --cert root.crt --key root.key", 1, &[REASON]);
    let readiness = |port: u16| request("GET", port, "/readyz", b"").unwrap().text();
    assert!(readiness(plain).contains(REASON) && readiness(metrics).contains(HIDDEN));

    // The name in a certificate proves nothing if certificates are no logins.
    cluster.nodes[0].kill();
    cluster.nodes[0].set_flags(&[IMPATIENT, "--tls-cert-login=false", &ports[0]]);
    cluster.nodes[0].start();
    wait_for("the reason", || request("GET", plain, "/readyz", b"").ok().filter(|got| got.text().contains(REASON)));
    root.must_fail("status -o plain", 1, &[HIDDEN]);
}

/// Without `--id`, the member knows its own entry only once it has started.
#[test]
fn waiting_member_has_a_certificate_for_its_address() {
    let list = "--cluster=https://10.0.0.1:9021,https://10.0.0.2:9021,https://10.0.0.3:9021";
    let Some(mut cluster) = three_machines(&[IMPATIENT, list]) else { return };
    let shell = Shell::new(&cluster);
    shell.write("secret", &shell.must_run("secret new"));
    let node = &mut cluster.nodes[0];
    node.secret = Some(shell.dir.join("secret"));
    node.start();
    let status = || shell.run(&format!("status -o plain --secret-file secret --endpoints {}", node.endpoint())).2;
    wait_for_or(status, || status().contains("a new cluster needs 3").then_some(()));
}

#[test]
fn lost_majority_gets_advice_about_its_disks() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[0].put_with_retries("k", "v");
    cluster.must_agree();
    cluster.nodes[1..].iter_mut().for_each(Node::wipe);
    wait_status(&[&cluster.nodes[0]], &["no quorum", "start it"]);
    cluster.nodes[1..].iter_mut().for_each(Node::start);
    let [second, third] = [2, 3].map(|id| format!("(member-{id}) is running, but is not in service yet: it has no"));
    let printed = wait_status(&[&cluster.nodes[0]], &[&second, &third, "check that its volume is mounted"]);
    assert!(!printed.contains("start it") && !printed.contains("overloaded"), "{printed}");
}

#[test]
fn cut_off_member_is_not_described_as_down() {
    let Some(mut cluster) = three_machines(&["--cluster=http://kv-0:9021,http://kv-1:9021,http://kv-2:9021"]) else {
        return;
    };
    publish_names(&cluster, "");
    cluster.start_all();
    let leader = cluster.leader();
    cluster.nodes.rotate_left(leader);
    let [leader, cut_off, third] = &cluster.nodes[..] else { unreachable!() };
    let must_be_running = |nodes: &[&Node], parts: &[&str]| {
        let printed = wait_status(nodes, parts);
        assert!(!printed.contains("start it") && !printed.contains("member remove"), "{printed}");
    };

    // The third member still reaches both, so one endpoint is enough.
    shell_on(leader, &format!("ip route add blackhole {}", cut_off.host));
    must_be_running(&[leader], &[&format!("is running, but is cut off from member {}", leader.id)]);
    must_be_running(&[cut_off], &[&format!("is running, but is cut off from member {}", cut_off.id)]);
    assert_ne!(cut_off.put("k", "v").unwrap().status, 204);
    cut_off.wait_logged("this member had no leader", 1);

    // Now only its own endpoint shows that the member runs.
    shell_on(third, &format!("ip route add blackhole {}", cut_off.host));
    let peers = format!("cannot reach member {} and member {}", leader.id.min(third.id), leader.id.max(third.id));
    must_be_running(&[leader, cut_off, third], &["It is running and responds to clients", &peers, "\tdisconnected\t"]);
    let (_, json, _) =
        run(&["status", "-o=json", "--endpoints", &format!("{},{}", leader.endpoint(), cut_off.endpoint())]);
    assert!(json.contains("It is running") && !json.contains("member remove"), "{json}");
}

/// The member listens at a port that no peer dials, as if it were behind a firewall.
#[test]
fn blocked_peer_port_is_noted_at_every_endpoint() {
    let mut cluster = Cluster::start(3);
    let restart = |node: &mut Node, flags: &[&str]| {
        node.kill();
        node.set_flags(flags);
        node.start();
    };
    restart(&mut cluster.nodes[2], &[&format!("--listen-peer=127.0.0.1:{}", free_port())]);
    for node in &cluster.nodes {
        wait_status(&[node], &["is healthy", "could not connect to the peer port of member 3"]);
    }

    restart(&mut cluster.nodes[2], &[]);
    let printed = wait_status(&[&cluster.nodes[0]], &["is healthy"]);
    assert!(!printed.contains("peer port of member 3"), "{printed}");
}

/// URLs on disk and between members always have `http://`, so a message must not show that scheme.
#[test]
fn secured_members_print_no_plain_peer_url() {
    let mut cluster = Cluster::start_secured(3, &[]);
    let shell = Shell::root(&cluster);
    shell.must_run("put k v");
    let secure = |url: String| url.replace("http:", "https:");

    let moved = format!("https://127.0.0.1:{}", free_port());
    cluster.nodes[2].kill();
    cluster.nodes[2].add_flag(&format!("--advertise-peer={moved}"));
    cluster.nodes[2].start();
    cluster.nodes[0].wait_logged("members changed: move member 3", 1);

    cluster.nodes[1].wipe();
    cluster.nodes[1].start();
    cluster.nodes[0].wait_logged("members changed: replace member 2", 1);
    cluster.nodes[1].wait_ready();
    let mut printed =
        shell.must_fail(&format!("member add {}", secure(cluster.nodes[0].url())), 3, &["is the address"]);

    cluster.nodes[1..].iter_mut().for_each(Node::wipe);
    cluster.nodes[1].start();
    cluster.nodes[1].wait_logged("no leader", 1);
    cluster.nodes[0].kill();
    let (_, stdout, stderr) = shell.run("recover --data-dir raftkv-1 --yes");
    assert!(stderr.contains(&moved.replace("https://", "member 3 at ")), "{stderr}");
    printed.extend([stdout, stderr]);

    printed.extend(cluster.nodes.iter().map(Node::log));
    assert_eq!(Vec::from_iter(printed.lines().filter(|line| line.contains("http://"))), [""; 0]);
}
