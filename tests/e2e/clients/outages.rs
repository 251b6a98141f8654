//! The clients have no member at all for a while.

use std::thread;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::json;

use super::{Apps, admit_app, endpoints_from};
use crate::harness::{Cluster, Node, block_on};
use crate::shell::PASSWORD;

#[test]
fn clients_outlast_a_restart_of_all_members() {
    let mut cluster = Cluster::start_secured(3, &[]);
    let mut apps = Apps::start(admit_app(&cluster));
    apps.connect(&endpoints_from(&cluster, 0));
    apps.each(|app| {
        app.follow("count");
        assert!(app.lock(Duration::from_secs(120), Duration::ZERO).is_u64());
        assert_eq!(app.incr("count"), 1);
    });

    cluster.nodes.iter_mut().for_each(Node::kill);
    thread::scope(|scope| {
        scope.spawn(|| apps.each(|app| assert_eq!(app.incr("count"), 2)));
        cluster.start_all();
    });
    apps.each(|app| {
        app.wait_followed(&[("count", b"2")]);
        assert!(app.is_holding());
        app.unlock();
    });
    apps.finish();
}

/// The followers know only one member, and the changes that they miss are compacted while it is down.
#[test]
fn followed_copy_is_repaired_after_a_compaction() {
    let mut cluster = Cluster::start_secured(3, &[]);
    let ca = admit_app(&cluster);
    let [mut writers, mut followers] = [(); 2].map(|()| Apps::start(ca.clone()));
    writers.connect(&endpoints_from(&cluster, 1));
    followers.connect(&[cluster.nodes[0].endpoint()]);
    writers.each(|app| drop(["kept", "changed", "deleted"].map(|name| app.put(name, "old"))));
    followers.each(|app| app.follow(""));

    cluster.nodes[0].kill();
    writers.each(|app| {
        app.put("changed", "new");
        app.put("added", "new");
        app.must(json!({ "op": "delete", "key": app.key("deleted") }));
    });
    let operator = cluster.nodes[1].client();
    block_on(async { operator.compact(operator.put("later", "").await?).await }).unwrap();

    cluster.nodes[0].start();
    followers.each(|app| app.wait_followed(&[("kept", b"old"), ("changed", b"new"), ("added", b"new")]));
    [writers, followers].into_iter().for_each(Apps::finish);
}

#[test]
fn clients_tell_a_lost_write_from_a_refused_one() {
    let mut cluster = Cluster::start_secured(1, &[]);
    let mut apps = Apps::start(admit_app(&cluster));
    apps.connect_with(&endpoints_from(&cluster, 0), PASSWORD, Duration::from_secs(5));
    apps.each(|app| drop(app.put("k", "opens a connection")));

    cluster.nodes[0].signal(Signal::STOP);
    apps.each(|app| app.must_fail(app.put_request("k", "sent"), "unknown"));

    // The kernel accepts a new connection, but the TLS handshake never ends.
    apps.connect_with(&endpoints_from(&cluster, 0), PASSWORD, Duration::from_secs(1));
    apps.each(|app| app.must_fail(app.put_request("k", "not sent"), "not_applied"));

    cluster.nodes[0].kill();
    apps.each(|app| app.must_fail(app.put_request("k", "refused"), "not_applied"));
    apps.finish();
}
