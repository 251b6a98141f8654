//! Adds and removes members with raftexample's requests.

use std::collections::BTreeMap;
use std::fs;

use crate::harness::{Cluster, free_port};

/// Follows steps 5 and 6 of the raftexample walkthrough without a pause between them.
#[test]
fn fourth_member_joins_and_third_leaves() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[0].must_put("my-key", "hello");
    let fourth = cluster.new_member(4);
    let url = cluster.nodes[fourth].url();
    cluster.nodes[0].must_add(4, &url);
    cluster.nodes[fourth].start();
    cluster.nodes[fourth].wait_started();
    assert_eq!(cluster.nodes[fourth].must_get("my-key"), b"hello");
    cluster.nodes[fourth].must_put("from-the-fourth", "hi");
    assert_eq!(cluster.nodes[0].must_get("from-the-fourth"), b"hi");
    cluster.wait_voter(4);
    cluster.nodes[0].must_remove(3);
    assert_eq!(cluster.nodes[2].wait().code(), Some(0), "{}", cluster.nodes[2].log());
    assert!(cluster.nodes[2].log().contains("was removed from the cluster"), "{}", cluster.nodes[2].log());
    cluster.nodes[1].must_put("after", "x");
    cluster.must_agree();
}

/// A single node grows to a cluster of three, which then shrinks to one member.
#[test]
fn cluster_grows_to_three_and_shrinks_to_one() {
    let mut cluster = Cluster::start(1);
    let mut acknowledged = BTreeMap::new();
    let mut put = |cluster: &Cluster, at: usize, key: &str| {
        cluster.nodes[at].must_put(key, "v");
        acknowledged.insert(key.to_owned(), "v".to_owned());
    };
    put(&cluster, 0, "alone");
    cluster.add_member(0, 2);
    put(&cluster, 1, "two");
    cluster.add_member(1, 3);
    put(&cluster, 2, "three");
    cluster.must_agree();
    let leader = cluster.leader();
    cluster.nodes[leader].kill();
    put(&cluster, (leader + 1) % 3, "two-of-three");
    cluster.nodes[leader].start();
    cluster.nodes[leader].wait_ready();
    for id in [1, 2] {
        cluster.nodes[2].must_remove(id);
        assert_eq!(cluster.nodes[id as usize - 1].wait().code(), Some(0));
        put(&cluster, 2, &format!("without-{id}"));
    }
    cluster.must_hold(&acknowledged);
    let last = cluster.nodes[2].remove(3);
    assert_eq!(last.status, 409);
    assert!(last.text().contains("last voter"), "{}", last.text());
}

/// A removed member learns of its removal when it starts again. Its ID stays unusable, so its
/// machine rejoins under a new one after a wipe.
#[test]
fn removed_id_is_never_used_again() {
    let mut cluster = Cluster::start(3);
    let removed = cluster.follower();
    let other = (removed + 1) % 3;
    let id = cluster.nodes[removed].id;
    cluster.nodes[removed].kill();
    cluster.nodes[other].must_remove(id);
    // It was down during the removal, so it learns of it from the other members.
    cluster.nodes[removed].start();
    assert_eq!(cluster.nodes[removed].wait().code(), Some(0), "{}", cluster.nodes[removed].log());
    assert!(cluster.nodes[removed].log().contains("was removed from the cluster"));
    let again = cluster.nodes[other].add(id, &format!("http://127.0.0.1:{}", free_port()));
    assert_eq!((again.status, again.text().contains("cannot be reused")), (409, true), "{}", again.text());
    fs::remove_dir_all(&cluster.nodes[removed].dir).unwrap();
    cluster.nodes[removed].start();
    cluster.wait_joined(&[removed]);
    assert_eq!(cluster.nodes[removed].id, 4);
    cluster.nodes[other].must_put("k", "v");
}

/// The user posts the URL of a fourth member to `/3`.
#[test]
fn post_for_existing_member_changes_nothing() {
    let mut cluster = Cluster::start(3);
    let fourth = cluster.new_member(4);
    let [third_url, fourth_url] = [2, fourth].map(|at| cluster.nodes[at].url());
    for node in &cluster.nodes[..3] {
        let mistake = node.add(3, &fourth_url);
        assert_eq!(mistake.status, 409, "{}", mistake.text());
        assert!(mistake.text().contains("PUT /v1/members/3"), "{}", mistake.text());
        assert_eq!(node.get("v1/members/3").unwrap().json()["urls"][0], third_url);
        node.must_add(3, &third_url);
        node.must_add(4, &fourth_url);
    }
    cluster.nodes[fourth].start();
    cluster.wait_voter(4);
}
