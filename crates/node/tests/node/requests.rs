//! Tests of client reads and writes across leader failures.

use std::collections::VecDeque;

use proptest::prelude::*;
use raftkv_cluster::MemberId;
use raftkv_cluster::status::ProgressState;
use tokio::runtime;

use super::*;

/// What becomes of a forwarded batch.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Outcome {
    Appended,
    Rejected(Rejection),
    /// The stream breaks before the response.
    Lost,
}

impl Outcome {
    fn send(self, reply: WritesReply) {
        match self {
            Outcome::Appended => reply.send(Ok(())),
            Outcome::Rejected(rejection) => reply.send(Err(rejection)),
            Outcome::Lost => reply.lose(),
        }
    }
}

/// Checks the result that a follower returns for each leader response.
#[tokio::test(start_paused = true)]
async fn forwarded_write_gets_correct_response() {
    use Outcome::*;
    let failed = |rejection| Err(Failure::Rejected(rejection));
    for (responses, expected) in [
        (
            vec![Rejected(Rejection::DiskFull { member: MemberId(1) })],
            failed(Rejection::DiskFull { member: MemberId(1) }),
        ),
        (vec![Rejected(Rejection::NoLeader), Rejected(Rejection::Behind)], failed(Rejection::Behind)),
        // The leader prepares its next log file.
        (vec![Rejected(Rejection::Busy), Rejected(Rejection::Busy), Appended], Err(Failure::Unknown)),
        // The leader is up, but the request times out.
        (vec![Rejected(Rejection::Stopping)], failed(Rejection::Busy)),
        // The first attempt may have reached a log.
        (vec![Lost, Rejected(Rejection::DiskFull { member: MemberId(1) })], Err(Failure::Unknown)),
        (vec![Appended], Err(Failure::Unknown)),
    ] {
        let mut node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
        let leader = Leader::of(&node);
        let handle = node.handle.clone();
        let mut asked = tokio::spawn(async move { handle.write(Bytes::from_static(b"x")).await });
        let mut responses = responses.into_iter();
        let outcome = loop {
            tokio::select! {
                biased;
                outcome = &mut asked => break outcome.unwrap(),
                Some(Forwarded::Writes(_, reply)) = node.forwarded.recv() => {
                    responses.next().unwrap().send(reply);
                    node.others.state().is_disconnected = responses.len() == 0;
                }
                () = sleep(TICK / 2) => leader.send_heartbeat(),
            }
        };
        assert_eq!((outcome, responses.next()), (expected, None));
    }
}

/// All pending writes are retried immediately with the next leader, even if it is the same member.
#[tokio::test(start_paused = true)]
async fn next_leader_gets_pending_writes() {
    for (has_rejected, is_same) in [(false, false), (true, false), (false, true)] {
        let mut node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
        let mut leader = Leader::of(&node);
        let mut batches = Vec::new();
        for _ in 0..5 {
            let (reply, _) = oneshot::channel();
            node.propose_channel.try_send(write_request(Bytes::from_static(b"x"), reply)).unwrap();
            sleep(TICK / 10).await;
            batches.extend(node.forwarded.try_recv());
        }
        assert_eq!(batches.len(), 5);
        if has_rejected && let Some(Forwarded::Writes(_, reply)) = batches.pop() {
            reply.send(Err(Rejection::NoLeader));
            sleep(TICK / 100).await;
            assert!(node.forwarded.try_recv().is_err(), "the same leader is asked again at the next tick");
        }
        if is_same {
            node.leadership(|leader| leader == 0).await;
            leader.send_heartbeat();
        } else {
            leader.replace(false);
        }
        sleep(TICK / 10).await;
        let Ok(Forwarded::Writes(writes, _)) = node.forwarded.try_recv() else { panic!("forwarded writes") };
        assert_eq!(writes.iter().map(|(request, _)| request.counter).collect::<Vec<_>>(), [1, 2, 3, 4, 5]);
    }
}

/// The responses are lost without notice, as when the leader's queue overflows.
#[tokio::test(start_paused = true)]
async fn unanswered_batches_block_until_they_time_out() {
    let mut node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    let leader = Leader::of(&node);
    let mut forwarded_at = Vec::new();
    let mut clients = Vec::new();
    for tick in 0..53 {
        leader.send_heartbeat();
        let (reply, client) = oneshot::channel();
        clients.push(client);
        node.propose_channel.try_send(write_request(vec![7; 20_000].into(), reply)).unwrap();
        sleep(TICK).await;
        forwarded_at.extend(node.forwarded.try_recv().map(|_| tick));
    }
    assert!(matches!(forwarded_at[..], [0, 1, 2, 3, 50..=52, ..]), "{forwarded_at:?}");
}

impl Leader {
    fn respond(&mut self, choice: u8, writes: &[(RequestId, Bytes)]) -> Outcome {
        use Rejection::*;
        if choice >= 7 {
            self.write(writes);
        }
        match choice {
            0..=5 => Outcome::Rejected(
                [
                    NoLeader,
                    Stopping,
                    Busy,
                    DiskFull { member: MemberId(2) },
                    DiskHung,
                    NotUnderstood { member: MemberId(3) },
                ][usize::from(choice)],
            ),
            6 | 7 => Outcome::Lost,
            _ => Outcome::Appended,
        }
    }
}

async fn run(steps: Vec<(u8, u8)>) {
    let mut node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    let mut leader = Leader::of(&node);
    let (mut writes, mut reads) = (BTreeMap::new(), Vec::new());
    // Writes with an attempt that may have succeeded.
    let mut doubtful = BTreeSet::new();
    let mut in_flight: VecDeque<(Vec<(RequestId, Bytes)>, WritesReply)> = VecDeque::new();
    for (step, choice) in steps {
        leader.send_heartbeat();
        let mut is_disrupted = step == 8;
        match step {
            0..=2 => {
                let ((reply, response), command) = (oneshot::channel(), Bytes::from(writes.len().to_string()));
                writes.insert(command.clone(), response);
                node.propose_channel.try_send(write_request(command, reply)).unwrap();
            }
            3 => {
                let (reply, response) = oneshot::channel();
                reads.push(response);
                node.propose_channel.try_send(Request::Read { reply }).unwrap();
            }
            4..=6 => {
                if let Some((writes, reply)) = in_flight.pop_front() {
                    let outcome = leader.respond(choice, &writes);
                    outcome.send(reply);
                    if !matches!(outcome, Outcome::Rejected(_)) {
                        doubtful.extend(writes.into_iter().map(|(_, command)| command));
                    }
                    is_disrupted = outcome == Outcome::Lost;
                }
            }
            7 => leader.commit(),
            _ => leader.replace(choice % 2 == 0),
        }
        // After a broken stream or a leader change, the node no longer waits for the responses.
        if is_disrupted {
            doubtful.extend(in_flight.iter().flat_map(|(writes, _)| writes).map(|(_, command)| command.clone()));
        }
        // Time for a group commit, and sometimes for a tick.
        sleep(TICK / 8 + TICK * u32::from(choice / 9)).await;
        while let Ok(Forwarded::Writes(writes, reply)) = node.forwarded.try_recv() {
            in_flight.push_back((writes, reply));
        }
    }
    doubtful.extend(in_flight.into_iter().flat_map(|(writes, _)| writes).map(|(_, command)| command));
    sleep(REQUEST_TIMEOUT + 3 * TICK).await;
    while let Ok(Forwarded::Writes(writes, _)) = node.forwarded.try_recv() {
        doubtful.extend(writes.into_iter().map(|(_, command)| command));
    }
    for (command, mut response) in writes {
        let is_logged = leader.logged.contains(&command);
        match response.try_recv().expect("each write has a response") {
            Ok(_) => assert!(is_logged, "{command:?} was applied, but is in no log"),
            Err(Failure::Rejected(_)) => assert!(!is_logged, "{command:?} was rejected, but is in a log"),
            Err(Failure::Unknown) => assert!(doubtful.contains(&command), "{command:?} is certainly in no log"),
        }
    }
    assert!(reads.iter_mut().all(|response| response.try_recv().is_ok()), "each read has a response");
    let queues = node.status().await.queues;
    let counts = (queues.proposals, queues.proposed_bytes, queues.reads, queues.unapplied_bytes);
    assert_eq!(counts, (0, 0, 0, 0), "nothing waits any more");
}

/// Leaders reject writes, lose responses and lose their logs. Each request gets one correct
/// response, and all queues end up empty.
fn check_random_requests(cases: u32) {
    let config = ProptestConfig::with_cases(cases);
    proptest!(config, |(steps in prop::collection::vec((0..9u8, 0..10u8), 1..60))| {
        let runtime = runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(run(steps));
    });
}

#[test]
fn each_request_gets_one_correct_response() {
    check_random_requests(64);
}

#[test]
#[ignore = "a long run, for scripts/check"]
fn long_each_request_gets_one_correct_response() {
    check_random_requests(256);
}

#[tokio::test(start_paused = true)]
async fn invalid_command_is_rejected() {
    let node = TestNode::start(&MemoryDisk::new(), 1, SnapshotPolicy::default());
    node.lead().await;
    let (rejected, accepted) =
        tokio::join!(node.handle.write(Bytes::from_static(b"invalid")), node.handle.write(Bytes::from_static(b"x")));
    assert_eq!(
        (rejected, accepted.is_ok()),
        (Err(Failure::Rejected(Rejection::NotUnderstood { member: MemberId(1) })), true)
    );
}

#[tokio::test(start_paused = true)]
async fn leader_responds_to_each_forwarded_write() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    node.lead().await;
    let commit = node.status().await.commit;
    let request = |node, counter| RequestId { node, boot: 1, counter };
    let command = Bytes::from_static(b"x");
    let rejected = node.forward_writes(vec![
        (request(MemberId(2), 1), command.clone()),
        (request(MemberId(2), 2), Bytes::from_static(b"invalid")),
        (request(MemberId(2), 3), vec![7; 5000].into()),
        (request(MemberId(2), 4), command.clone()),
    ]);
    let not_understood = Rejection::NotUnderstood { member: MemberId(1) };
    assert_eq!(rejected.await, [(2, not_understood)]);
    let in_other_name =
        node.forward_writes(vec![(request(MemberId(2), 5), command.clone()), (request(MemberId(3), 1), command)]);
    assert_eq!(in_other_name.await, [(5, not_understood), (1, not_understood)]);
    sleep(TICK).await;
    assert_eq!((node.status().await.commit, node.handle.read_stale(|state| state.count)), (commit + 3, 3));
    let too_large = node.forward_writes(vec![(request(MemberId(2), 5), vec![7; 64 << 10].into())]);
    assert_eq!(too_large.await, [(5, Rejection::Busy)], "the log has no space for it now");
}

/// Another member may have free space. Clients are told why their writes fail.
#[tokio::test(start_paused = true)]
async fn full_disk_transfers_leadership() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    node.lead().await;
    node.disk.set_capacity(Some(node.disk.used_bytes()));
    let write = || node.handle.write(Bytes::from(vec![7; 4 << 10]));
    for _ in 0..40 {
        drop(write().await);
    }
    node.leadership(|leader| leader != 1).await;
    assert_eq!(write().await, Err(Failure::Rejected(Rejection::DiskFull { member: MemberId(1) })));
    node.disk.set_capacity(None);
    sleep(Duration::from_secs(3)).await;
    node.lead().await;
    assert!(write().await.is_ok(), "there is space again");
}

/// No other member can take over. Writes accepted before the disk filled up wait for space, and are
/// then rejected.
#[tokio::test(start_paused = true)]
async fn waiting_writes_are_rejected_on_full_disk() {
    let node = TestNode::start(&MemoryDisk::new(), 1, SnapshotPolicy::default());
    node.lead().await;
    node.disk.set_capacity(Some(node.disk.used_bytes()));
    // The log has space for one of them, and for another one in the spare segment.
    let write = || node.handle.write(Bytes::from(vec![7; 40 << 10]));
    let start = Instant::now();
    assert!(write().await.is_ok() && write().await.is_ok());
    assert_eq!(write().await, Err(Failure::Rejected(Rejection::DiskFull { member: MemberId(1) })));
    assert!(start.elapsed() < 10 * TICK, "{:?}", start.elapsed());
    let request = RequestId { node: MemberId(2), boot: 1, counter: 1 };
    let forwarded = node.forward_writes(vec![(request, Bytes::from_static(b"x"))]);
    assert_eq!(forwarded.await, [(1, Rejection::DiskFull { member: MemberId(1) })]);
}

/// Another follower's exit says nothing about the leader.
#[tokio::test(start_paused = true)]
async fn leader_stays_while_other_follower_restarts() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    let leader = Leader::of(&node);
    node.leadership(|leader| leader != 0).await;
    let (leads, other) = (node.status().await.leader, 2 + leader.term % 2);
    assert_eq!(leads, Some(MemberId(other)));
    node.others.emit(PeerEvent::ConnectionRefused { peer: MemberId(5 - other) });
    for _ in 0..5 {
        sleep(TICK).await;
        assert_eq!(node.status().await.leader, leads);
    }
}

/// Raft would continue to send entries that do not arrive.
#[tokio::test(start_paused = true)]
async fn unreachable_follower_is_probed() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    node.lead().await;
    for expected in [ProgressState::Replicate, ProgressState::Probe] {
        let members = node.status().await.members;
        assert_eq!(members[2].progress.as_ref().unwrap().state, expected);
        node.others.emit(PeerEvent::Unreachable { peer: MemberId(3) });
        sleep(TICK / 10).await;
    }
}

/// A leader is deposed under load and reelected. No state from its first term may remain.
#[tokio::test(start_paused = true)]
async fn leader_that_returns_behaves_like_a_new_one() {
    fn start_write(node: &TestNode) -> JoinHandle<Result<(), Failure>> {
        let handle = node.handle.clone();
        tokio::spawn(async move { handle.write(Bytes::from_static(b"x")).await.map(drop) })
    }
    /// Waits for the in-flight writes, then measures the latency of new ones.
    async fn measure(node: &TestNode, in_flight: Vec<JoinHandle<Result<(), Failure>>>) -> Vec<Duration> {
        for write in in_flight {
            write.await.unwrap().unwrap();
        }
        let mut times = Vec::new();
        for count in [1, 1, 1, 8, 8, 1] {
            let start = Instant::now();
            for write in (0..count).map(|_| start_write(node)).collect::<Vec<_>>() {
                write.await.unwrap().unwrap();
            }
            node.handle.barrier().await.unwrap();
            times.push(start.elapsed());
        }
        times
    }
    let node = TestNode::leader().await;
    // Many writes are in flight when it loses its leadership.
    node.others.state().up.clear();
    let in_flight = (0..300).map(|_| start_write(&node)).collect();
    sleep(TICK).await;
    Leader::of(&node).replace_log_of(&node, 500).await;
    assert_ne!(node.handle.leadership().leader, Some(MemberId(1)));
    node.others.state().up.extend(2..=9);
    let returned = measure(&node, in_flight).await;
    let node = node.restart(SnapshotPolicy::default()).await;
    node.lead().await;
    let in_flight = (0..300).map(|_| start_write(&node)).collect();
    assert_eq!(returned, measure(&node, in_flight).await);
}

/// The third member may be unreachable for the successor, for example just after a restart.
#[tokio::test(start_paused = true)]
async fn stopping_leader_votes_for_its_successor() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    node.lead().await;
    node.others.state().up.clear();
    node.stop.cancel();
    sleep(TICK / 10).await;

    let transfer = node.others.state().last_sent.clone().unwrap();
    let NodeStatus { term, commit, .. } = node.status().await;
    let mut request = response_to(&transfer, MessageType::MsgRequestVote, commit);
    (request.term, request.log_term, request.context) = (term + 1, term, raft::CAMPAIGN_TRANSFER.into());
    node.others.deliver(request);
    node.node.await.unwrap().unwrap();
    let vote = node.others.state().last_sent.clone().unwrap();
    assert_eq!((vote.get_msg_type(), vote.reject), (MessageType::MsgRequestVoteResponse, false));
}

/// The leader appends the writes, but commits none.
#[tokio::test(start_paused = true)]
async fn limit_on_writes_in_flight_follows_the_memory() {
    let command = Bytes::from(vec![7; 1 << 20]);
    for (memory_mib, limit_mib) in [(8, 8), (32, 32), (1024, 64)] {
        let policy = SnapshotPolicy { memory_bytes_max: memory_mib << 20, ..SnapshotPolicy::default() };
        let mut node = TestNode::start(&MemoryDisk::new(), 3, policy);
        Leader::of(&node).send_heartbeat();
        let write = || timeout(Duration::from_millis(6), node.handle.write(command.clone()));
        for _ in 0..=limit_mib {
            write().await.expect_err("the write waits for its commit");
            let Ok(Forwarded::Writes(_, reply)) = node.forwarded.try_recv() else { panic!("forwarded writes") };
            reply.send(Ok(()));
        }
        assert_eq!(write().await, Ok(Err(Failure::Rejected(Rejection::Busy))));
    }
}
