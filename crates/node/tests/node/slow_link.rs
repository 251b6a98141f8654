//! Tests of a member that receives one message for longer than the election timeout.

use raftkv_cluster::MemberId;

use super::*;

/// Returns a follower and its leader's ID.
async fn follower() -> (TestNode, u64) {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    Leader::of(&node).commit();
    sleep(TICK).await;
    let leader = MemberId::or_zero(node.status().await.leader);
    assert!(leader > 1, "the node follows {leader}");
    (node, leader)
}

/// Lets a part of a message arrive, and returns what the node sends in the next tick.
async fn receive_part(node: &TestNode, peer: u64) -> Option<MessageType> {
    node.others.state().last_sent = None;
    node.others.emit(PeerEvent::PartialMessage { peer: MemberId(peer) });
    sleep(TICK).await;
    let sent = node.others.state().last_sent.take()?;
    assert!(sent.context.is_empty(), "a context would confirm a read");
    Some(sent.get_msg_type())
}

/// Without these responses, the leader would step down for lack of a quorum.
#[tokio::test(start_paused = true)]
async fn long_message_from_leader_counts_as_heartbeats() {
    let (node, leader) = follower().await;
    for _ in 0..50 {
        assert_eq!(receive_part(&node, leader).await, Some(MessageType::MsgHeartbeatResponse));
    }
    assert_eq!(node.status().await.leader, Some(MemberId(leader)));
}

#[tokio::test(start_paused = true)]
async fn long_message_from_follower_delays_no_election() {
    let (node, leader) = follower().await;
    let other = if leader == 2 { 3 } else { 2 };
    for _ in 0..20 {
        assert_ne!(receive_part(&node, other).await, Some(MessageType::MsgHeartbeatResponse));
    }
    assert_eq!(node.status().await.leader, None);
}

/// The follower's heartbeat responses wait behind its writes.
#[tokio::test(start_paused = true)]
async fn leader_stays_while_forwarded_writes_arrive() {
    for is_partial in [true, false] {
        let node = TestNode::leader().await;
        node.others.state().up.clear();
        for counter in 1..50 {
            if is_partial {
                node.others.emit(PeerEvent::PartialMessage { peer: MemberId(2) });
            } else {
                node.forward_writes(vec![(
                    RequestId { node: MemberId(2), boot: 1, counter },
                    Bytes::from_static(b"x"),
                )])
                .await;
            }
            sleep(TICK).await;
            assert_eq!(node.status().await.leader, Some(MemberId(1)));
        }
        sleep(20 * TICK).await;
        assert_eq!(node.status().await.leader, None, "the link has stalled");
    }
}

/// Both followers respond, but the entries do not reach them.
#[tokio::test(start_paused = true)]
async fn leader_rejects_writes_behind_an_overdue_entry() {
    let node = TestNode::leader().await;
    let write = || node.handle.write(Bytes::from_static(b"x"));
    let is_reported = async || matches!(node.symptoms().await[..], [Symptom::CommitsOverdue { .. }]);
    node.others.state().slow.extend([(2, 0), (3, 0)]);
    let early = async {
        sleep(REQUEST_TIMEOUT - 2 * TICK).await;
        assert!(!is_reported().await);
        write().await
    };
    assert_eq!(tokio::join!(write(), early), (Err(Failure::Unknown), Err(Failure::Unknown)));
    assert_eq!(write().await, Err(Failure::Rejected(Rejection::Busy)));
    assert!(is_reported().await);

    // The followers acknowledge the entries with the next empty append, which takes up to a second.
    node.others.state().slow.clear();
    sleep(11 * TICK).await;
    assert!(!is_reported().await && write().await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn overloaded_leader_accepts_a_transfer() {
    let node = TestNode::leader().await;
    let write = || node.handle.write(Bytes::from_static(b"x"));
    node.others.state().slow.extend([(2, 0), (3, 0)]);
    assert_eq!(write().await, Err(Failure::Unknown));
    assert_eq!(write().await, Err(Failure::Rejected(Rejection::Busy)));
    assert!(internal::health_reports(&node.handle).await.unwrap()[&MemberId(1)].sheds_writes);

    // The transfer begins, but a fake peer never campaigns.
    assert_eq!(node.handle.reconfigure(ClusterChange::Lead(MemberId(2))).await, Err(ChangeFailure::Unknown));
}

/// All members respond to heartbeats, but the entries do not reach member 3.
#[tokio::test(start_paused = true)]
async fn leader_measures_the_wait_for_each_follower() {
    let node = TestNode::leader().await;
    node.others.state().slow.insert(3, 0);
    node.handle.write(Bytes::from_static(b"x")).await.unwrap();
    sleep(25 * TICK).await;
    let waits = internal::delays(&node.handle).acknowledgements;
    assert_eq!(waits[&MemberId(2)].max_millis, 0);
    assert!((1300..=2500).contains(&waits[&MemberId(3)].max_millis), "{waits:?}");
}

/// Lets ticks with heartbeats pass, and returns how many it takes until the node asks for a read
/// index.
async fn ticks_until_read_index(node: &TestNode, leader: &Leader) -> Option<u32> {
    for ticks in 0..20 {
        sleep(if ticks == 0 { TICK / 100 } else { TICK }).await;
        let sent = node.others.state().last_sent.take();
        if sent.is_some_and(|sent| sent.msg_type == MessageType::MsgReadIndex) {
            return Some(ticks);
        }
        leader.send_heartbeat();
    }
    None
}

/// The leader never responds to the request.
#[tokio::test(start_paused = true)]
async fn read_index_is_repeated_only_if_it_may_be_lost() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    let mut leader = Leader::of(&node);
    leader.commit();
    sleep(TICK / 2).await;
    let peer = node.status().await.leader.unwrap();
    let handle = node.handle.clone();
    tokio::spawn(async move { handle.read(|state| state.count).await });
    assert_eq!(ticks_until_read_index(&node, &leader).await, Some(0));
    assert_eq!(ticks_until_read_index(&node, &leader).await, Some(10), "an election timeout");

    let other = MemberId(if peer == MemberId(2) { 3 } else { 2 });
    for (event, ticks) in [
        (PeerEvent::Unreachable { peer }, 1),
        (PeerEvent::StreamOpened { peer }, 0),
        (PeerEvent::Accepted { peer, leader: Some(peer) }, 0),
        (PeerEvent::Unreachable { peer: other }, 10),
    ] {
        node.others.emit(event);
        assert_eq!(ticks_until_read_index(&node, &leader).await, Some(ticks));
    }

    leader.replace(true);
    assert_eq!(ticks_until_read_index(&node, &leader).await, Some(0), "the leader has changed");
}
