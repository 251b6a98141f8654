//! Tests of writes and leader requests that arrive while a member's role or health changes.

use std::future::pending;

use raftkv_channels::COMMAND_BYTES_MAX;
use raftkv_transport::Hashes;

use super::*;

type WriteReceiver = oneshot::Receiver<Result<raftkv_channels::Applied<u64>, Failure>>;

impl TestNode {
    /// Sends a client's write, and lets the node handle it.
    async fn submit_write(&self) -> WriteReceiver {
        let (reply, response) = oneshot::channel();
        self.propose_channel.try_send(write_request("x".into(), reply)).unwrap();
        sleep(TICK / 10).await;
        response
    }

    /// Lets member 2 forward a leader request.
    fn forward_leader_request(&self) {
        let request = Forward::LeaderRequest { number: 1, body: "renew".into() };
        self.others.deliver(request.into_message(MemberId(2), MemberId(1)));
    }
}

/// Returns a batch with one write of member 2.
fn batch(command: impl Into<Bytes>) -> Vec<(RequestId, Bytes)> {
    vec![(RequestId { node: MemberId(2), boot: 1, counter: 1 }, command.into())]
}

/// Makes the node a follower that has its leader's whole log.
async fn follow(node: &TestNode) -> Leader {
    let mut leader = Leader::of(node);
    leader.commit();
    sleep(TICK).await;
    leader
}

async fn follower() -> (TestNode, Leader) {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    let leader = follow(&node).await;
    (node, leader)
}

/// Returns a candidate, and the vote that will elect it.
async fn candidate() -> (TestNode, Message) {
    let (node, leader) = follower().await;
    node.others.deliver(leader.message(MessageType::MsgTimeoutNow));
    sleep(TICK / 10).await;
    (node, Message { term: leader.term + 1, ..leader.message(MessageType::MsgRequestVoteResponse) })
}

/// The node handles the vote and the batch in the same iteration.
#[tokio::test(start_paused = true)]
async fn batch_right_after_the_deciding_vote_is_appended() {
    let (node, vote) = candidate().await;
    node.others.deliver(vote);
    assert_eq!(node.forward_writes(batch("x")).await, []);
}

#[tokio::test(start_paused = true)]
async fn request_right_after_the_deciding_vote_is_served() {
    let (node, vote) = candidate().await;
    let mut service = internal::leader_requests(&node.handle, vote.term);
    node.others.state().up.extend([2, 3]);
    node.others.deliver(vote);
    node.forward_leader_request();
    assert_eq!(timeout(TICK, service.recv()).await.unwrap().unwrap().body, "renew");
}

/// The lease may expire before the request would time out and be sent again.
#[tokio::test(start_paused = true)]
async fn next_leader_gets_pending_leader_request_at_once() {
    let (node, mut leader) = follower().await;
    let (reply, _response) = oneshot::channel();
    node.propose_channel.try_send(Request::ToLeader { body: "renew".into(), reply }).unwrap();
    sleep(TICK / 10).await;
    assert_eq!(node.others.state().last_asked, Some(MemberId(2)));
    leader.replace(true);
    sleep(TICK / 10).await;
    assert_eq!(node.others.state().last_asked, Some(MemberId(3)));
}

/// The leader is still waiting for its successor's election.
#[tokio::test(start_paused = true)]
async fn stopping_leader_serves_no_write_and_no_renewal() {
    let node = TestNode::leader().await;
    let service = internal::leader_requests(&node.handle, node.status().await.term);
    node.others.state().up.clear();
    node.stop.cancel();
    sleep(TICK / 10).await;

    let stopping = Failure::Rejected(Rejection::Stopping);
    assert_eq!(node.handle.write("x".into()).await, Err(stopping));
    assert_eq!(internal::ask_leader(&node.handle, "renew".into()).await, Err(stopping));
    node.forward_leader_request();
    assert_eq!(node.forward_writes(batch("x")).await, [(1, Rejection::Stopping)]);
    assert!(service.is_empty());
}

/// The real leader may run a newer version that can decode the command.
#[tokio::test(start_paused = true)]
async fn follower_returns_batch_without_judging_it() {
    let (node, _leader) = follower().await;
    assert_eq!(node.forward_writes(batch("malformed")).await, [(1, Rejection::NoLeader)]);
}

#[tokio::test(start_paused = true)]
async fn oversized_forwarded_write_is_rejected_for_good() {
    let node = TestNode::leader().await;
    let rejected = node.forward_writes(batch(vec![7; COMMAND_BYTES_MAX + 1])).await;
    assert_eq!(rejected, [(1, Rejection::NotUnderstood { member: MemberId(1) })]);
}

/// The leader's hashes contradict the follower's log while the write's entry is on its way to disk.
#[tokio::test(start_paused = true)]
async fn write_applied_after_divergence_gets_no_result() {
    let (mut node, mut leader) = follower().await;
    let response = node.submit_write().await;
    let Ok(Forwarded::Writes(writes, _)) = node.forwarded.try_recv() else { panic!("forwarded writes") };
    leader.write(&writes);
    leader.commit();
    let hashes = Some(Hashes { index: 3, log: 1, state: 0, term: 0 });
    let header = MessageHeader { hashes, ..MessageHeader::default() };
    node.others.emit(PeerEvent::Message(Packet { header, message: leader.message(MessageType::MsgHeartbeat) }));
    assert!(timeout(TICK, response).await.unwrap().is_err(), "the outcome is unknown");
}

/// The follower could not apply the write. If it forwarded the write, the outcome would be unknown.
#[tokio::test(start_paused = true)]
async fn follower_with_hung_disk_forwards_no_write() {
    let hang = CancellationToken::new();
    let hung = hang.clone();
    let run_until_hung = |mut writer: ManualWriter| async move {
        while !hung.is_cancelled() && writer.iterate() {
            writer.prepare_spare(false);
            writer.work().await;
        }
        pending().await
    };
    let mut node = TestNode::start_with_writer(&MemoryDisk::new(), 3, SnapshotPolicy::default(), run_until_hung);
    let mut leader = follow(&node).await;
    hang.cancel();
    leader.write(&batch("x"));
    leader.commit();
    let send_heartbeats = async |ticks| {
        for _ in 0..ticks {
            leader.send_heartbeat();
            sleep(TICK).await;
        }
    };

    let rejected = Ok(Err(Failure::Rejected(Rejection::DiskHung)));
    send_heartbeats(30).await;
    let mut held = node.submit_write().await;
    assert!(held.try_recv().is_err(), "the disk may still recover");
    send_heartbeats(52).await;
    assert_eq!(held.try_recv(), rejected);
    assert_eq!(node.submit_write().await.try_recv(), rejected, "the disk has hung for a request timeout");
    assert!(node.forwarded.try_recv().is_err());
}

/// A clock that jumped ahead would let leases expire early once this member leads.
#[tokio::test(start_paused = true)]
async fn clock_follows_only_the_current_leader() {
    let (node, mut leader) = follower().await;
    let deposed = leader.message(MessageType::MsgHeartbeat);
    leader.replace(true);
    let vote = Message { from: 2, reject: true, ..leader.message(MessageType::MsgRequestPreVoteResponse) };
    let time = Timestamp::default().after(3_600_000);
    for (message, is_followed) in [(deposed, false), (vote, false), (leader.message(MessageType::MsgHeartbeat), true)] {
        let header = MessageHeader { time: Some(time), ..MessageHeader::default() };
        node.others.emit(PeerEvent::Message(Packet { header, message }));
        sleep(TICK / 10).await;
        assert_eq!(node.handle.now().clock_millis >= time.clock_millis, is_followed);
    }
}
