//! Changes of the secret while the members run.

use std::time::UNIX_EPOCH;

use raftkv_tls::Secret;
use rustix::process::Signal;
use serde_json::json;

use super::{TlsCluster, lines, root, secret_file, write_private};
use crate::harness::{Cluster, Node, wait_for};

fn set_secrets(node: &Node, secrets: &[&Secret]) {
    let reloads = node.log().matches("reloaded the secret").count();
    write_private(&secret_file(node), &lines(secrets));
    node.signal(Signal::HUP);
    node.wait_logged("reloaded the secret", reloads + 1);
}

#[test]
fn new_secret_shuts_out_holders_of_the_old() {
    let TlsCluster { cluster, secret: old, root: old_root } = TlsCluster::start(3, &[]);
    let (new, [one, two, left_behind]) = (Secret::generate().unwrap(), &cluster.nodes[..]) else { unreachable!() };
    let (new_root, mut old_session) = (root(&[&new, &old]), old_root.connect(one.port).unwrap());
    assert_eq!(old_session.request("GET /v1/members", "").unwrap().0, 200);
    for secrets in [[&old, &new], [&new, &old]] {
        cluster.nodes.iter().for_each(|node| set_secrets(node, &secrets));
        let expected = vec![json!(secrets.map(Secret::fingerprint)); 3];
        wait_for("all members report the step", || (new_root.members(one, "secrets") == expected).then_some(()));
        assert_eq!(old_session.request("GET /v1/members", "").unwrap().0, 200, "connections stay");
    }

    // The connections between members still have certificates from the old secret.
    write_private(&secret_file(left_behind), &lines(&[&old]));
    for node in [one, two] {
        set_secrets(node, &[&new]);
    }
    assert!(old_session.request("GET /v1/members", "").is_err());
    assert!(root(&[&old, &new]).request(one.port, "GET /v1/members", "").is_err());
    left_behind.wait_logged("the secret or the CA file is wrong", 1);
    new_root.put(two, "after", "rotation");
    let expected = [json!([new.fingerprint()]), json!([new.fingerprint()]), json!(null)];
    wait_for("the list shows the member that is out", || (new_root.members(one, "secrets") == expected).then_some(()));
}

#[test]
fn bad_file_keeps_old_secret_and_is_reported() {
    let TlsCluster { cluster, secret, root } = TlsCluster::start(1, &[]);
    let node = &cluster.nodes[0];
    write_private(&secret_file(node), "half a secr");
    node.wait_logged("still using the previously loaded version", 1);
    node.signal(Signal::HUP);
    node.wait_logged("received SIGHUP", 1);
    root.put(node, "key", "value");
    let wait_verdict = |text| wait_for(text, || root.get(node, "v1/verdict").contains(text).then_some(()));
    wait_verdict("TlsReloadFailing");
    set_secrets(node, &[&secret, &Secret::generate().unwrap()]);
    wait_verdict("The cluster is healthy");
    assert_eq!(node.log().matches("still using the previously loaded version").count(), 1);

    let end = root.metric(node, r#"raftkv_tls_certificate_expiry_timestamp_seconds{certificate="server"}"#).unwrap();
    assert_eq!((end + 3600 - UNIX_EPOCH.elapsed().unwrap().as_secs()) / (24 * 3600), 90);
}

#[test]
fn hangup_leaves_plain_member_running() {
    let cluster = Cluster::start(1);
    cluster.nodes[0].signal(Signal::HUP);
    cluster.nodes[0].wait_logged("received SIGHUP", 1);
    cluster.nodes[0].must_put("key", "value");
}
