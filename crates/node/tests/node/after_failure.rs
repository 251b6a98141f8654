//! Tests in which an operation fails, and the next one must succeed.

use super::*;

const WRITE: Bytes = Bytes::from_static(b"x");

impl TestNode {
    /// Starts a member that has joined members 2 and 3, and has received no entry yet.
    fn joining() -> TestNode {
        let disk = MemoryDisk::new();
        let data_dir = data_dir(&disk, SnapshotPolicy::default(), &Arc::default());
        data_dir.create::<Counter>(7, MemberId(1), ClusterId::new(7), &[member(2), member(3)], 1).unwrap();
        TestNode::start(&disk, 3, SnapshotPolicy::default())
    }

    /// Reads the number of writes, while `leader` responds to read-index requests.
    async fn read_with(&self, leader: &Leader) -> Result<u64, Rejection> {
        let lead = async {
            loop {
                sleep(TICK / 3).await;
                let sent = self.others.state().last_sent.take();
                if let Some(Message { msg_type: MessageType::MsgReadIndex, entries, .. }) = sent {
                    let response = leader.message(MessageType::MsgReadIndexResp);
                    self.others.deliver(Message { index: leader.last(), entries, ..response });
                }
                leader.send_heartbeat();
            }
        };
        tokio::select! {
            biased;
            count = self.handle.read(|state| state.count) => count,
            never = lead => never,
        }
    }

    /// Lets `leader` send a snapshot whose file is damaged before the node opens it.
    async fn receive_damaged_snapshot(&self, leader: &mut Leader) {
        leader.send_snapshot(&self.disk, &Counter::default());
        let path = format!("/data/snap/{:016x}-{:016x}.snap", leader.term, leader.last());
        self.disk.set_content(path.as_ref(), vec![0; 100]);
        sleep(TICK).await;
    }
}

/// Member 3 lags, so the first transfer times out. Raft accepts no writes during a transfer.
#[tokio::test(start_paused = true)]
async fn transfer_succeeds_after_a_failed_one() {
    let mut node = TestNode::leader().await;
    node.others.state().behind.insert(3);
    node.handle.write(WRITE).await.unwrap();
    let write_during_transfer = async {
        sleep(TICK).await;
        node.handle.write(WRITE).await.map(drop)
    };
    let outcomes = tokio::join!(node.change(ClusterChange::Lead(MemberId(3))), write_during_transfer);
    assert_eq!(outcomes, (Err(ChangeFailure::Unknown), Ok(())));

    node.handle.write(WRITE).await.expect("the leader has given up the transfer");
    let handle = node.handle.clone();
    let transfer = tokio::spawn(async move { handle.reconfigure(ClusterChange::Lead(MemberId(2))).await });
    node.respond_to_change(Ok(r#"{"Applied":2}"#)).await;
    assert_eq!((transfer.await.unwrap(), node.handle.leadership().leader), (Ok(MemberId(2)), Some(MemberId(2))));
}

/// After an ordinary election, the cluster was without a leader, so the service extends its leases.
#[tokio::test(start_paused = true)]
async fn election_after_failed_transfer_is_no_transfer() {
    for (loses_first_election, is_transferred) in [(false, true), (true, false)] {
        let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
        let mut leader = Leader::of(&node);
        leader.commit();
        sleep(TICK).await;
        node.others.deliver(leader.message(MessageType::MsgTimeoutNow));
        if loses_first_election {
            sleep(TICK).await;
        }
        node.others.state().up.extend([2, 3]);
        node.lead().await;
        assert_eq!(node.handle.leadership().is_transferred, is_transferred);
    }
}

/// Member 4 has replaced member 3 while this member was offline.
#[tokio::test(start_paused = true)]
async fn new_membership_works_after_a_damaged_snapshot() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    let mut leader = Leader::of(&node);
    leader.commit();
    leader.append(Bytes::new(), Bytes::new());
    leader.members = vec![member(1), member(2), member(4)];
    node.receive_damaged_snapshot(&mut leader).await;
    assert_eq!(node.members().await.1, [1, 2, 3]);

    leader.send_snapshot(&node.disk, &Counter::default());
    sleep(TICK).await;
    assert_eq!(node.others.state().listed, leader.members, "the transport connects to member 4");
    let voters = node.handle.read_settings(|settings| Vec::from_iter(settings.voters.keys().copied()));
    assert_eq!(voters, [1, 2, 4].map(MemberId), "the voters whose settings count");

    // The leader dies, so only member 4 can complete a quorum.
    node.others.state().up.insert(4);
    node.lead().await;
    node.handle.write(WRITE).await.unwrap();
    assert_eq!(node.change(ClusterChange::Remove(MemberId(2))).await, Ok(()));
    assert_eq!(node.members().await, (vec![1, 4], vec![1, 4]));
}

#[tokio::test(start_paused = true)]
async fn joining_member_reads_after_failed_barriers() {
    let node = TestNode::joining();
    assert_eq!(node.handle.barrier().await, Err(Rejection::NoLeader));
    let mut leader = Leader::of(&node);
    node.receive_damaged_snapshot(&mut leader).await;
    assert_eq!(node.read_with(&leader).await, Err(Rejection::Behind));
    assert_eq!(node.handle.check_stale_read().await, Err(Rejection::Behind), "its state is still empty");

    leader.send_snapshot(&node.disk, &Counter { count: 1000, ..Counter::default() });
    assert_eq!(node.read_with(&leader).await, Ok(1000));
    assert_eq!(node.handle.check_stale_read().await, Ok(()));
}

/// One such write reaches the limit on the bytes in flight.
#[tokio::test(start_paused = true)]
async fn large_write_succeeds_after_one_has_timed_out() {
    let policy = SnapshotPolicy { memory_bytes_max: 10_000, ..SnapshotPolicy::default() };
    let node = TestNode::start(&MemoryDisk::new(), 3, policy);
    let write = async || node.handle.write(vec![7; 20_000].into()).await.map(|applied| applied.output);
    node.lead().await;
    node.others.state().up.clear();
    assert_eq!(tokio::join!(write(), write()), (Err(Failure::Unknown), Err(Failure::Rejected(Rejection::Busy))));

    node.others.state().up.extend([2, 3]);
    node.lead().await;
    assert_eq!(write().await, Ok(2), "the first write has committed, too");
}
