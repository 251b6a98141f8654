//! Tests of membership changes requested by operators and forwarded by other members.

use raftkv_channels::{Conflict, JoinRequest, JoinerDirectory};
use raftkv_cluster::{MemberId, Process};
use raftkv_node::formats::call::{Call, to_json};
use raftkv_node::formats::logged_change::LoggedChange;

use super::leader::Leader;
use super::*;

impl TestNode {
    /// Starts the leader of three members.
    pub async fn leader() -> TestNode {
        let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
        node.lead().await;
        node
    }

    pub async fn change(&self, change: ClusterChange) -> Result<(), ChangeFailure> {
        self.handle.reconfigure(change).await.map(drop)
    }

    /// Returns the response to a change that member 2 forwards.
    async fn forwarded_change(&self, counter: u64, change: ClusterChange) -> String {
        let logged = LoggedChange { request: RequestId { node: MemberId(2), boot: 5, counter }, change };
        let (reply, response) = oneshot::channel();
        self.others.emit(PeerEvent::Call { body: to_json(&Call::Change(logged)), reply });
        let response = String::from_utf8(response.await.unwrap().into()).unwrap();
        // Time to commit the change.
        sleep(TICK / 2).await;
        response
    }

    /// Waits until the node forwards a change, and responds as the leader.
    pub async fn respond_to_change(&mut self, response: Result<&'static str, ForwardError>) {
        let forwarded = timeout(2 * TICK, self.forwarded.recv()).await;
        let Ok(Some(Forwarded::Change(_, reply))) = forwarded else { panic!("the leader gets no call") };
        reply.send(response.map(Bytes::from)).unwrap();
    }

    /// Returns the members, and which of them vote.
    pub async fn members(&self) -> (Vec<u64>, Vec<u64>) {
        let members = self.status().await.members;
        let voters = members.iter().filter(|member| member.votes).map(|member| member.id.0).collect();
        (members.iter().map(|member| member.id.0).collect(), voters)
    }
}

fn moved(id: u64) -> Member {
    Member { id: MemberId(id), urls: vec![PeerUrl::parse(&format!("http://b:{id}")).unwrap()] }
}

fn is_conflict(outcome: &Result<(), ChangeFailure>, why: &str) -> bool {
    matches!(outcome, Err(ChangeFailure::Conflict(reason)) if reason.to_string().contains(why))
}

#[tokio::test(start_paused = true)]
async fn learner_is_promoted_once_caught_up() {
    let node = TestNode::leader().await;
    node.others.state().up.remove(&4);
    assert_eq!(node.change(ClusterChange::Add(member(4))).await, Ok(()));
    sleep(20 * TICK).await;
    assert_eq!(node.members().await, (vec![1, 2, 3, 4], vec![1, 2, 3]), "member 4 does not respond");
    assert_eq!(node.change(ClusterChange::Add(member(5))).await, Ok(()));
    sleep(5 * TICK).await;
    assert_eq!(node.members().await.1, [1, 2, 3, 5], "member 5 need not wait for it");
    node.others.state().up.insert(4);
    sleep(5 * TICK).await;
    assert_eq!(node.members().await.1, [1, 2, 3, 4, 5]);
}

/// The learner only needs the writes from before it was added, because new ones keep arriving.
#[tokio::test(start_paused = true)]
async fn learner_is_promoted_under_write_load() {
    let node = TestNode::leader().await;
    node.others.state().behind.insert(4);
    assert_eq!(node.change(ClusterChange::Add(member(4))).await, Ok(()));
    for _ in 0..100 {
        node.handle.write(Bytes::from_static(b"x")).await.unwrap();
        sleep(TICK / 5).await;
    }
    assert_eq!(node.members().await, (vec![1, 2, 3, 4], vec![1, 2, 3, 4]));
}

/// More was written while the learner caught up. If it were promoted now and another voter stopped,
/// all writes would stall until it caught up again.
#[tokio::test(start_paused = true)]
async fn learner_far_behind_does_not_vote() {
    let node = TestNode::leader().await;
    node.others.state().slow.insert(4, 1);
    assert_eq!(node.change(ClusterChange::Add(member(4))).await, Ok(()));
    for _ in 0..3 {
        let start = node.status().await.commit;
        sleep(20 * TICK).await;
        node.write_up_to(start + 20).await;
        node.others.state().slow.insert(4, start);
        sleep(5 * TICK).await;
        assert_eq!(node.members().await.1, [1, 2, 3], "it lacks the last 20 entries");
    }
    node.others.state().slow.remove(&4);
    sleep(5 * TICK).await;
    assert_eq!(node.members().await.1, [1, 2, 3, 4]);
}

/// Another leader has overwritten the entry with the change.
#[tokio::test(start_paused = true)]
async fn lost_change_does_not_block_the_next() {
    let node = TestNode::leader().await;
    let mut leader = Leader::of(&node);
    let handle = node.handle.clone();
    let lost = tokio::spawn(async move { handle.reconfigure(ClusterChange::Add(member(4))).await });
    sleep(TICK).await;
    leader.replace_log_of(&node, 100).await;
    assert_eq!(node.members().await.0, [1, 2, 3]);
    node.others.state().up.extend(2..=9);
    node.lead().await;
    // The node has proposed it again, or does not know its outcome.
    drop(lost.await);
    assert_eq!(node.change(ClusterChange::Add(member(5))).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn moved_member_keeps_its_vote() {
    let node = TestNode::leader().await;
    assert_eq!(node.change(ClusterChange::Add(moved(2))).await, Ok(()));
    assert_eq!(node.members().await, (vec![1, 2, 3], vec![1, 2, 3]));
    let listed = [member(1), moved(2), member(3)];
    assert_eq!(node.others.state().listed, listed, "the transport connects to the new address");
    let commit = node.status().await.commit;
    assert_eq!(node.change(ClusterChange::Add(moved(2))).await, Ok(()));
    assert_eq!(node.status().await.commit, commit, "there was nothing to change");
}

/// The transport got the members from the cluster. The new node's log only has the initial members
/// and their original URLs.
#[tokio::test(start_paused = true)]
async fn new_node_keeps_its_connections() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    node.others.state().up.clear();
    sleep(TICK).await;
    assert_eq!(node.others.state().listed, []);
}

/// A member that was offline learns the membership from a snapshot.
#[tokio::test(start_paused = true)]
async fn installed_snapshot_replaces_membership() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    let mut leader = Leader::of(&node);
    leader.members = vec![member(1), moved(2), member(4)];
    leader.send_snapshot(&node.disk, &Counter::default());
    sleep(TICK).await;
    assert_eq!(node.members().await, (vec![1, 2, 4], vec![1, 2, 4]));
    assert_eq!(node.others.state().listed, leader.members, "the transport connects to them");
}

/// A joining member connects to a member whose log does not list it yet. If that member becomes
/// leader later, it must know the joining member's directory ID and name.
#[tokio::test(start_paused = true)]
async fn unlisted_peer_reconnects_once_listed() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    let mut leader = Leader::of(&node);
    leader.members = vec![member(1), member(2), member(4)];
    let (reply, response) = oneshot::channel();
    node.others.emit(PeerEvent::CheckPeer {
        peer: MemberId(4),
        process: Process { directory_id: 4, ..Process::default() },
        log: None,
        reply,
    });
    assert_eq!(response.await, Ok(Ok(())), "it may have the entry that adds it");
    assert!(!node.others.state().dropped.contains(&4));
    leader.send_snapshot(&node.disk, &Counter::default());
    sleep(TICK).await;
    assert!(node.others.state().dropped.contains(&4));
}

#[tokio::test(start_paused = true)]
async fn removed_member_does_not_come_back() {
    let node = TestNode::leader().await;
    assert_eq!(node.change(ClusterChange::Remove(MemberId(3))).await, Ok(()));
    assert_eq!(node.members().await, (vec![1, 2], vec![1, 2]));
    assert_eq!(node.others.state().dropped, BTreeSet::from([3]));
    assert_eq!(
        node.change(ClusterChange::Remove(MemberId(3))).await,
        Ok(()),
        "an operator who got no response asks again"
    );
    assert!(is_conflict(&node.change(ClusterChange::Remove(MemberId(9))).await, "there is no member 9"));
    let node = node.restart(SnapshotPolicy::default()).await;
    assert!(is_conflict(&node.change(ClusterChange::Add(member(3))).await, "cannot be reused"));
}

/// The caller has no member's certificate, so it can claim any ID.
#[tokio::test(start_paused = true)]
async fn non_member_gets_response_only_if_removed() {
    let node = TestNode::leader().await;
    let claim = |id| {
        let (reply, response) = oneshot::channel();
        node.others.emit(PeerEvent::CheckRemoved { peer: MemberId(id), log: None, reply });
        response
    };
    assert!(claim(3).await.is_err() && claim(9).await.is_err());

    assert_eq!(node.change(ClusterChange::Remove(MemberId(3))).await, Ok(()));
    assert_eq!(claim(3).await, Ok(Err(raftkv_transport::PeerRejection::Removed)));
    assert!(claim(2).await.is_err());
}

/// The first response may be lost, so a retry must be idempotent.
#[tokio::test(start_paused = true)]
async fn retried_change_is_applied_once() {
    let mut node = TestNode::leader().await;
    let (first, second) = tokio::join!(
        node.forwarded_change(1, ClusterChange::Remove(MemberId(3))),
        node.forwarded_change(1, ClusterChange::Remove(MemberId(3)))
    );
    assert_eq!([first, second], ["\"Accepted\""; 2], "the change is in progress");
    for _ in 0..2 {
        let commit = node.status().await.commit;
        assert_eq!(node.forwarded_change(1, ClusterChange::Remove(MemberId(3))).await, r#"{"Applied":3}"#);
        assert_eq!(node.status().await.commit, commit, "the change is in the log once");
        assert!(node.forwarded_change(2, ClusterChange::Add(member(3))).await.contains("Rejected"), "another request");
        node = node.restart(SnapshotPolicy::default()).await;
        node.lead().await;
    }
}

#[tokio::test(start_paused = true)]
async fn second_change_waits_for_the_first() {
    let node = TestNode::leader().await;
    let both = tokio::join!(node.change(ClusterChange::Add(member(4))), node.change(ClusterChange::Add(member(5))));
    assert_eq!(both, (Ok(()), Ok(())));
    // Member 2 still has the address that the second change names, but the first one is moving it.
    let both = tokio::join!(node.change(ClusterChange::Add(moved(2))), node.change(ClusterChange::Add(member(2))));
    assert_eq!(both, (Ok(()), Ok(())));
    assert_eq!(node.others.state().listed[1], member(2), "the second change came last");
}

/// A joining member retries until it gets a response, even after a crash.
#[tokio::test(start_paused = true)]
async fn joining_directory_gets_one_id() {
    let node = TestNode::leader().await;
    let join = |directory_id, url: &str| {
        let urls = vec![PeerUrl::parse(url).unwrap()];
        let directory = Some(JoinerDirectory { directory_id, command_format: 1 });
        node.handle.reconfigure(ClusterChange::Join(JoinRequest {
            id: MemberId(0),
            urls,
            stays_learner: false,
            directory,
            replaces: None,
        }))
    };
    let both = tokio::join!(join(44, "http://c:4"), join(55, "http://c:5"));
    assert_eq!(both, (Ok(MemberId(4)), Ok(MemberId(5))));
    assert_eq!(join(44, "http://c:4").await, Ok(MemberId(4)));
    assert_eq!(join(55, "http://d:5").await, Ok(MemberId(5)), "its address has changed");
    assert_eq!(node.change(ClusterChange::Remove(MemberId(4))).await, Ok(()));
    assert_eq!(join(66, "http://c:4").await, Ok(MemberId(6)), "an ID is never used again");
    let taken = join(77, "http://c:4").await.map(drop);
    assert!(is_conflict(&taken, "c:4 is the address of member 6"), "{taken:?}");
}

/// A learner that awaits an operator replicates the log, but is never promoted automatically.
#[tokio::test(start_paused = true)]
async fn held_learner_votes_once_promoted() {
    let node = TestNode::leader().await;
    let urls = member(4).urls;
    let join_request = JoinRequest { id: MemberId(0), urls, stays_learner: true, directory: None, replaces: None };
    node.others.state().behind.insert(4);
    for _ in 0..2 {
        assert_eq!(
            node.handle.reconfigure(ClusterChange::Join(join_request.clone())).await,
            Ok(MemberId(4)),
            "the same request"
        );
    }
    let rejected = node.change(ClusterChange::Promote(MemberId(4))).await;
    assert!(is_conflict(&rejected, "is behind the leader"), "{rejected:?}");
    node.others.state().behind.remove(&4);
    sleep(50 * TICK).await;
    let node = node.restart(SnapshotPolicy::default()).await;
    node.lead().await;
    sleep(50 * TICK).await;
    assert_eq!(node.members().await.1, [1, 2, 3]);
    assert_eq!(node.change(ClusterChange::Promote(MemberId(4))).await, Ok(()));
    assert_eq!(node.members().await.1, [1, 2, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn operator_chooses_the_next_leader() {
    let mut node = TestNode::leader().await;
    assert_eq!(node.change(ClusterChange::Lead(MemberId(1))).await, Ok(()), "it leads already");
    assert!(is_conflict(&node.change(ClusterChange::Lead(MemberId(9))).await, "there is no member 9"));
    let handle = node.handle.clone();
    let transfer = tokio::spawn(async move { handle.reconfigure(ClusterChange::Lead(MemberId(3))).await });
    node.respond_to_change(Ok(r#"{"Applied":3}"#)).await;
    assert_eq!(transfer.await.unwrap(), Ok(MemberId(3)));
    assert_eq!(node.handle.leadership().leader, Some(MemberId(3)));
}

/// The leader must learn that an operator wants it to stay.
#[tokio::test(start_paused = true)]
async fn transfer_is_forwarded_until_its_target_confirms() {
    let mut node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    let _leader = Leader::of(&node);
    node.leadership(|leader| leader == 2).await;
    let handle = node.handle.clone();
    let transfer = tokio::spawn(async move { handle.reconfigure(ClusterChange::Lead(MemberId(2))).await });
    node.respond_to_change(Err(ForwardError::Unknown("the connection broke".to_owned()))).await;
    node.respond_to_change(Ok(r#"{"Applied":2}"#)).await;
    assert_eq!(transfer.await.unwrap(), Ok(MemberId(2)));
}

#[tokio::test(start_paused = true)]
async fn transfer_to_unreachable_member_is_rejected() {
    let node = TestNode::leader().await;
    node.others.state().up.remove(&3);
    sleep(20 * TICK).await;
    assert_eq!(
        node.change(ClusterChange::Lead(MemberId(3))).await,
        Err(ChangeFailure::Conflict(Conflict::DoesNotTakeOver(MemberId(3))))
    );
    assert_eq!(node.handle.leadership().leader, Some(MemberId(1)));
}

#[tokio::test(start_paused = true)]
async fn replacement_at_two_members_urls_is_rejected() {
    let node = TestNode::leader().await;
    let urls = [member(2).urls, member(3).urls].concat();
    let conflict = Conflict::AddressInUse { url: urls[0].clone(), id: MemberId(2) };
    let join_request =
        JoinRequest { id: MemberId(0), urls, stays_learner: false, directory: None, replaces: Some(MemberId(3)) };
    assert_eq!(node.change(ClusterChange::Join(join_request)).await, Err(ChangeFailure::Conflict(conflict)));
}

/// The successor may still receive the message that makes it the leader.
#[tokio::test(start_paused = true)]
async fn late_leadership_transfer_has_unknown_outcome() {
    let node = TestNode::leader().await;
    node.others.state().behind.insert(3);
    assert_eq!(node.change(ClusterChange::Add(member(4))).await, Ok(()));
    assert_eq!(node.change(ClusterChange::Lead(MemberId(3))).await, Err(ChangeFailure::Unknown));
}

#[tokio::test(start_paused = true)]
async fn change_without_quorum_has_unknown_outcome() {
    let node = TestNode::leader().await;
    node.others.state().up.clear();
    // The timeout begins between two ticks.
    sleep(TICK / 2).await;
    let start = Instant::now();
    assert_eq!(node.change(ClusterChange::Add(member(4))).await, Err(ChangeFailure::Unknown));
    assert!((REQUEST_TIMEOUT..=REQUEST_TIMEOUT + TICK).contains(&start.elapsed()), "{:?}", start.elapsed());
    // By now the node has noticed that it has no followers.
    let rejected = Err(ChangeFailure::Rejected(Rejection::NoLeader));
    assert_eq!(node.change(ClusterChange::Add(member(4))).await, rejected);
}

/// The next leader overwrites the change. Once reelected, this node applies it and later ones.
#[tokio::test(start_paused = true)]
async fn change_lost_with_its_leader_is_made_later() {
    let node = TestNode::leader().await;
    let NodeStatus { term, commit, .. } = node.status().await;
    node.others.state().up.clear();
    let handle = node.handle.clone();
    let lost = tokio::spawn(async move { handle.reconfigure(ClusterChange::Add(member(4))).await });
    sleep(TICK).await;
    let mut replace = Message { from: 2, to: 1, term: term + 1, index: commit, log_term: term, ..Message::default() };
    replace.set_msg_type(MessageType::MsgAppend);
    replace.entries.push(raft::eraftpb::Entry { index: commit + 1, term: term + 1, ..Default::default() });
    node.others.deliver(replace);
    node.leadership(|leader| leader == 2).await;
    node.others.state().up.extend([2, 3]);
    node.lead().await;
    assert_eq!(lost.await.unwrap(), Ok(MemberId(4)));
    assert_eq!(node.change(ClusterChange::Add(member(5))).await, Ok(()));
    assert_eq!(node.members().await.0, [1, 2, 3, 4, 5]);
}

/// A new leader has not heard from all members yet, and must not assume that they are dead.
#[tokio::test(start_paused = true)]
async fn new_leader_waits_before_it_rejects() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    node.others.state().up.clear();
    sleep(30 * TICK).await;
    node.others.state().up.insert(2);
    node.leadership(|leader| leader == 1).await;
    let start = Instant::now();
    node.others.state().up.insert(3);
    assert_eq!(node.change(ClusterChange::Remove(MemberId(2))).await, Ok(()), "members 1 and 3 are a quorum");
    assert!(start.elapsed() < 10 * TICK, "{:?}", start.elapsed());
    assert!(is_conflict(&node.change(ClusterChange::Remove(MemberId(4))).await, "there is no member 4"));
}

#[tokio::test(start_paused = true)]
async fn changes_beyond_limit_are_rejected() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    node.others.state().up.clear();
    let mut responses: Vec<_> = (0..65)
        .map(|_| {
            let (reply, response) = oneshot::channel();
            node.propose_channel
                .try_send(Request::Reconfigure { change: ClusterChange::Remove(MemberId(3)), reply })
                .unwrap();
            response
        })
        .collect();
    sleep(TICK).await;
    let busy = Err(ChangeFailure::Rejected(Rejection::Busy));
    assert_eq!(responses.pop().unwrap().try_recv(), Ok(busy));
    assert!(responses.pop().unwrap().try_recv().is_err(), "it waits for a leader");
}

/// An operator has downgraded this member.
#[tokio::test(start_paused = true)]
async fn member_that_is_too_old_stops() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    let mut leader = Leader::of(&node);
    for id in 1..=3 {
        let process =
            Process { directory_id: id, boot: 1, profile: Profile { command_format: 2, ..Profile::default() } };
        leader.append(Bytes::new(), Notice::Member { id: MemberId(id), process }.to_bytes().into());
    }
    leader.commit();
    assert!(matches!(node.node.await.unwrap(), Err(Stopped::TooOld { format: 2 })));
}

/// As a voter, a member without the log would stall every write.
#[tokio::test(start_paused = true)]
async fn learner_without_log_does_not_vote() {
    let node = TestNode::leader().await;
    node.others.state().without_log.insert(4, u32::MAX);
    assert_eq!(node.change(ClusterChange::Add(member(4))).await, Ok(()));
    sleep(100 * TICK).await;
    assert_eq!(node.members().await.1, [1, 2, 3]);
}

/// A leader does not step down on its own removal, so another member takes over and removes it.
#[tokio::test(start_paused = true)]
async fn leader_transfers_leadership_before_removal() {
    let mut node = TestNode::leader().await;
    let (requests, change) = (node.handle.clone(), ClusterChange::Remove(MemberId(1)));
    let asked = tokio::spawn(async move { requests.reconfigure(change).await });
    let Some(Forwarded::Change(body, reply)) = node.forwarded.recv().await else { panic!("a forwarded change") };
    assert_ne!(node.handle.leadership().leader, Some(MemberId(1)));
    assert!(
        matches!(serde_json::from_slice(&body), Ok(Call::Change(logged)) if logged.change == ClusterChange::Remove(MemberId(1)))
    );
    reply.send(Ok(Bytes::from_static(br#"{"Applied":1}"#))).unwrap();
    assert_eq!(asked.await.unwrap(), Ok(MemberId(1)));
}

/// Checks the result that a follower returns for each leader response.
#[tokio::test(start_paused = true)]
async fn forwarded_change_gets_correct_response() {
    let rejected = br#"{"Rejected":{"Conflict":{"NoMember":9}}}"#;
    let conflict = Err(Conflict::NoMember(MemberId(9)).into());
    let unknown = || Err(ForwardError::Unknown(String::new()));
    let not_sent = || Err(ForwardError::NotSent(String::new()));
    let said = |body: &'static [u8]| -> Result<Bytes, ForwardError> { Ok(Bytes::from_static(body)) };
    for (responses, expected) in [
        (vec![said(br#"{"Applied":4}"#)], Ok(())),
        (vec![said(rejected)], conflict.clone()),
        (vec![said(b"\"NotLeader\""), not_sent(), said(rejected)], conflict),
        // The first request may have reached a log, and the retry then conflicts with it.
        (vec![unknown(), said(rejected)], Err(ChangeFailure::Unknown)),
        (vec![said(b"\"Accepted\""), said(rejected)], Err(ChangeFailure::Unknown)),
        (vec![not_sent()], Err(ChangeFailure::Rejected(Rejection::NoLeader))),
    ] {
        let mut node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
        let leader = Leader::of(&node);
        let handle = node.handle.clone();
        let mut asked = tokio::spawn(async move { handle.reconfigure(ClusterChange::Add(member(4))).await.map(drop) });
        let mut responses = responses.into_iter();
        let outcome = loop {
            tokio::select! {
                biased;
                outcome = &mut asked => break outcome.unwrap(),
                Some(Forwarded::Change(_, reply)) = node.forwarded.recv() => {
                    reply.send(responses.next().unwrap_or(not_sent())).unwrap();
                }
                () = sleep(TICK / 2) => leader.send_heartbeat(),
            }
        };
        assert_eq!((outcome, responses.next()), (expected, None));
    }
}

/// The previous leader accepted the change, but may have lost it.
#[tokio::test(start_paused = true)]
async fn change_is_retried_on_new_leader_immediately() {
    let mut node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    let mut leader = Leader::of(&node);
    let handle = node.handle.clone();
    let asked = tokio::spawn(async move { handle.reconfigure(ClusterChange::Add(member(4))).await });
    let Some(Forwarded::Change(first, reply)) = node.forwarded.recv().await else { panic!("a forwarded change") };
    reply.send(Ok(Bytes::from_static(b"\"Accepted\""))).unwrap();
    sleep(TICK / 10).await;
    leader.replace(false);
    sleep(TICK / 10).await;
    let Ok(Forwarded::Change(second, reply)) = node.forwarded.try_recv() else { panic!("a forwarded change") };
    assert_eq!(first, second, "the same request");
    reply.send(Ok(Bytes::from_static(br#"{"Applied":4}"#))).unwrap();
    assert_eq!(asked.await.unwrap(), Ok(MemberId(4)));
}
