//! Tests of peer events that the node must reject, ignore or stop for.

use raftkv_cluster::MemberId;
use raftkv_node::snapshots::metadata;

use super::*;

/// Starts a new member of three whose peers do not respond.
fn follower() -> TestNode {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    node.others.state().up.clear();
    node
}

async fn stop_reason(node: TestNode) -> Stopped {
    let outcome = timeout(REQUEST_TIMEOUT, node.node).await.expect("the node stops");
    outcome.unwrap().unwrap_err()
}

#[tokio::test(start_paused = true)]
async fn bootstrapped_member_is_not_preempted() {
    let node = TestNode::leader().await;
    node.others.emit(PeerEvent::Preempted { by: member(4).urls[0].clone() });
    sleep(TICK).await;
    node.handle.write(Bytes::from_static(b"x")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn member_stops_if_another_cluster_is_found() {
    let node = follower();
    let url = member(4).urls[0].clone();
    node.others.emit(PeerEvent::OtherCluster { at: url.clone() });
    let reason = stop_reason(node).await;
    assert!(matches!(&reason, Stopped::OtherCluster { at } if *at == url), "{reason:?}");
}

/// The member acknowledged 100 entries before its directory was wiped.
#[tokio::test(start_paused = true)]
async fn new_directory_behind_heartbeat_stops_member() {
    let node = follower();
    let mut heartbeat = Message { from: 2, to: 1, term: 5, commit: 100, ..Message::default() };
    heartbeat.set_msg_type(MessageType::MsgHeartbeat);
    node.others.deliver(heartbeat);
    let reason = stop_reason(node).await;
    assert!(matches!(reason, Stopped::OtherDirectory { peer: MemberId(2), is_new: true }), "{reason:?}");
}

#[tokio::test(start_paused = true)]
async fn snapshot_with_wrong_message_is_not_installed() {
    let meta = Meta { index: 100, term: 5, command_format: 1, ..Meta::bootstrap(&[1, 2, 3].map(member)) };
    let data = [&[0; 8], &serde_json::to_vec(&Counter::default()).unwrap()[..]].concat();
    for (case, to, voters, commit) in [
        ("valid", 1, vec![1, 2, 3], 100),
        ("other voters than in the file", 1, vec![1, 2], BOOTSTRAP.index),
        ("other receiver", 3, vec![1, 2, 3], BOOTSTRAP.index),
    ] {
        let node = follower();
        let snapshots = Snapshots::open(Arc::new(node.disk.clone()), "/data".as_ref()).unwrap();
        snapshots.write(&meta, |out| out.write_all(&data)).unwrap();
        let mut announced = metadata(&meta);
        announced.mut_conf_state().voters = voters;
        let mut message = Message { from: 2, to, term: 5, ..Message::default() };
        message.set_msg_type(MessageType::MsgSnapshot);
        message.mut_snapshot().set_metadata(announced);
        node.others.emit(PeerEvent::Snapshot { message });
        sleep(TICK).await;
        assert_eq!(node.status().await.commit, commit, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn call_from_newer_version_is_ignored() {
    let node = TestNode::leader().await;
    let (reply, response) = oneshot::channel();
    node.others.emit(PeerEvent::Call { body: Bytes::from_static(b"\"Newer\""), reply });
    assert!(response.await.is_err(), "there is no response");
    node.handle.write(Bytes::from_static(b"x")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn undecodable_forwarded_write_is_rejected_alone() {
    let node = TestNode::leader().await;
    let write =
        |counter, command: &'static str| (RequestId { node: MemberId(2), boot: 1, counter }, Bytes::from(command));
    let rejected = node.forward_writes(vec![write(1, "malformed"), write(2, "x")]).await;
    assert_eq!(rejected, [(1, Rejection::NotUnderstood { member: MemberId(1) })]);
}
