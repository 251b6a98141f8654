//! Tests of members that lose their data directory or swap their addresses.

use raftkv_channels::{Conflict, JoinRequest, JoinerDirectory};
use raftkv_cluster::status::MemberHealth;
use raftkv_cluster::{MemberId, Process};
use raftkv_transport::{PeerCheck, PeerRejection};

use super::*;

impl TestNode {
    /// Completes a handshake with a peer, which makes its data directory known.
    pub async fn handshake(&self, peer: u64) -> PeerCheck {
        let log = self.others.state().log;
        self.handshake_with(peer, log).await
    }

    pub async fn handshake_with(&self, peer: u64, log: Option<LogSummary>) -> PeerCheck {
        let (reply, response) = oneshot::channel();
        let process = Process { directory_id: peer, boot: 1, ..Process::default() };
        self.others.emit(PeerEvent::CheckPeer { peer: MemberId(peer), process, log, reply });
        response.await.unwrap()
    }

    /// Stops a member that has run, and waits until the leader considers it unreachable.
    async fn lose(&self, id: u64) {
        self.handshake(id).await.unwrap();
        self.others.state().up.remove(&id);
        sleep(25 * TICK).await;
    }

    /// Joins with a new data directory that prefers this ID.
    async fn join(&self, Member { id, urls }: Member) -> Result<u64, ChangeFailure> {
        let request = JoinRequest { id, urls, replaces: None, ..replacement(id.0.max(1)) };
        self.handle.reconfigure(ClusterChange::Join(request)).await.map(|id| id.0)
    }

    async fn replace(&self, old: u64) -> Result<u64, ChangeFailure> {
        self.handle.reconfigure(ClusterChange::Join(replacement(old))).await.map(|id| id.0)
    }
}

/// Returns the request of a new data directory at the address of member `old`.
fn replacement(old: u64) -> JoinRequest {
    let directory = Some(JoinerDirectory { directory_id: 70 + old, command_format: 1 });
    JoinRequest { urls: member(old).urls, directory, replaces: Some(MemberId(old)), ..JoinRequest::default() }
}

fn in_use(id: u64) -> Result<u64, ChangeFailure> {
    Err(Conflict::AddressInUse { url: member(id).urls.remove(0), id: MemberId(id) }.into())
}

#[tokio::test(start_paused = true)]
async fn wiped_member_returns_as_learner_with_new_id() {
    let node = TestNode::leader().await;
    node.lose(3).await;
    node.others.state().up.remove(&4);
    assert_eq!(tokio::join!(node.replace(3), node.replace(3)), (Ok(4), Ok(4)), "a retry gets the same ID");
    assert_eq!(node.members().await, (vec![1, 2, 4], vec![1, 2]));
    assert_eq!(node.handshake(3).await, Err(PeerRejection::MemberReplaced));
    node.others.state().up.insert(4);
    sleep(5 * TICK).await;
    assert_eq!(node.members().await.1, [1, 2, 4]);
}

#[tokio::test(start_paused = true)]
async fn member_is_replaced_only_if_unreachable() {
    let node = TestNode::leader().await;
    node.handshake(3).await.unwrap();
    sleep(25 * TICK).await;
    assert_eq!((node.replace(1).await, node.replace(3).await), (in_use(1), in_use(3)));
    node.others.state().up.remove(&3);
    node.others.emit(PeerEvent::Unreachable { peer: MemberId(3) });
    sleep(5 * TICK).await;
    assert_eq!(node.replace(3).await, in_use(3), "a broken connection is not enough");
    sleep(10 * TICK).await;
    assert_eq!(node.replace(3).await, Ok(4));
}

#[tokio::test(start_paused = true)]
async fn replacement_needs_quorum_of_remaining_voters() {
    let node = TestNode::leader().await;
    node.lose(3).await;
    node.others.state().up.remove(&2);
    let unhealthy = vec![(MemberId(2), MemberHealth::Unreachable)];
    let no_quorum = Conflict::NoQuorum { change: Box::new(ClusterChange::Join(replacement(3))), unhealthy };
    assert_eq!(node.replace(3).await, Err(no_quorum.into()));
    node.others.state().up.insert(2);
    sleep(5 * TICK).await;
    assert_eq!(node.members().await.1, [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn member_that_never_started_gets_its_listed_id() {
    let node = TestNode::leader().await;
    assert_eq!(node.join(member(3)).await, Ok(3));
    assert_eq!(node.members().await.1, [1, 2, 3]);
    assert_eq!(TestNode::leader().await.join(member(6)).await, Ok(6), "a machine that was added to the list");
}

/// Only a follower has met the earlier directory, so the joiner does not ask for the old ID.
#[tokio::test(start_paused = true)]
async fn joiner_can_decline_its_listed_id() {
    let node = TestNode::leader().await;
    node.others.state().up.remove(&3);
    sleep(25 * TICK).await;
    assert_eq!(node.join(Member { id: MemberId(0), ..member(3) }).await, in_use(3), "only a named member is replaced");
    assert_eq!(node.replace(3).await, Ok(4));
    assert_eq!(node.members().await.0, [1, 2, 4]);
}

/// Member 5 has moved to the address of the dead member 4, and then loses its disk.
#[tokio::test(start_paused = true)]
async fn one_of_two_members_at_an_address_is_replaced() {
    let node = TestNode::start(&MemoryDisk::new(), 5, SnapshotPolicy::default());
    node.lead().await;
    node.lose(4).await;
    assert_eq!(node.change(ClusterChange::Move(Member { id: MemberId(5), ..member(4) })).await, Ok(()));
    node.lose(5).await;
    assert_eq!(node.replace(4).await, Ok(6));
    assert_eq!(node.members().await.0, [1, 2, 3, 5, 6]);
}

#[tokio::test(start_paused = true)]
async fn stuck_learner_stops_delaying_replacements() {
    let node = TestNode::start(&MemoryDisk::new(), 5, SnapshotPolicy::default());
    node.lead().await;
    node.lose(4).await;
    node.lose(5).await;
    node.others.state().behind.insert(6);
    assert_eq!(node.replace(4).await, Ok(6));
    sleep(1000 * TICK).await;
    assert_eq!(node.replace(5).await, Err(Conflict::ReplacementInProgress(MemberId(6)).into()));
    sleep(300 * TICK).await;
    assert_eq!(node.replace(5).await, Ok(7));
}

#[tokio::test(start_paused = true)]
async fn members_are_replaced_one_at_a_time() {
    let node = TestNode::start(&MemoryDisk::new(), 5, SnapshotPolicy::default());
    node.lead().await;
    node.lose(4).await;
    node.lose(5).await;
    node.others.state().up.remove(&6);
    assert_eq!(node.replace(4).await, Ok(6));
    assert_eq!(node.replace(5).await, Err(Conflict::ReplacementInProgress(MemberId(6)).into()));
    node.others.state().up.insert(6);
    sleep(5 * TICK).await;
    assert_eq!(node.replace(5).await, Ok(7));
}

#[tokio::test(start_paused = true)]
async fn promotion_waits_if_quorum_needs_newcomer() {
    for (voters, expected_voters) in [(3, 3), (4, 5), (5, 6)] {
        let node = TestNode::start(&MemoryDisk::new(), voters, SnapshotPolicy::default());
        node.lead().await;
        node.lose(3).await;
        node.join(member(voters + 1)).await.unwrap();
        sleep(50 * TICK).await;
        assert_eq!(node.members().await.1.len(), expected_voters, "one of {voters} voters is dead");

        assert_eq!(node.change(ClusterChange::Promote(MemberId(voters + 1))).await, Ok(()), "the operator decides");
        assert!(node.members().await.1.contains(&(voters + 1)));
    }
}

/// Member 3 responds to heartbeats, but has no space for entries.
#[tokio::test(start_paused = true)]
async fn stuck_voter_holds_up_removals_and_promotions() {
    let node = TestNode::leader().await;
    let last = node.status().await.commit;
    node.others.state().full.insert(3, last);
    node.write_up_to(last + 1).await;
    sleep(55 * TICK).await;
    let unhealthy = vec![(MemberId(3), MemberHealth::Stuck)];
    let no_quorum = Conflict::NoQuorum { change: Box::new(ClusterChange::Remove(MemberId(2))), unhealthy };
    assert_eq!(node.change(ClusterChange::Remove(MemberId(2))).await, Err(no_quorum.into()));

    node.join(member(4)).await.unwrap();
    sleep(20 * TICK).await;
    assert_eq!(node.members().await.1, [1, 2, 3]);
    assert_eq!(node.change(ClusterChange::Remove(MemberId(3))).await, Ok(()));
    sleep(20 * TICK).await;
    assert_eq!(node.members().await.1, [1, 2, 4]);
}

/// A disk is lost while the cluster grows.
#[tokio::test(start_paused = true)]
async fn waiting_learner_delays_no_replacement() {
    let node = TestNode::leader().await;
    node.lose(3).await;
    assert_eq!(node.join(member(4)).await, Ok(4));
    assert_eq!(node.replace(3).await, Ok(5));
    sleep(25 * TICK).await;
    assert_eq!(node.members().await.1, [1, 2, 4, 5]);
}

#[tokio::test(start_paused = true)]
async fn replacement_of_held_learner_stays_learner() {
    let node = TestNode::leader().await;
    let held = JoinRequest { urls: member(4).urls, stays_learner: true, ..JoinRequest::default() };
    assert_eq!(node.change(ClusterChange::Join(held)).await, Ok(()));
    node.lose(4).await;
    assert_eq!(node.replace(4).await, Ok(5));
    sleep(25 * TICK).await;
    assert_eq!(node.members().await, (vec![1, 2, 3, 5], vec![1, 2, 3]));
}

#[tokio::test(start_paused = true)]
async fn members_can_swap_addresses() {
    let node = TestNode::leader().await;
    let swapped = [Member { id: MemberId(2), ..member(3) }, Member { id: MemberId(3), ..member(2) }];
    for moved in &swapped {
        node.others.emit(PeerEvent::Located { peer: moved.id, url: moved.urls[0].clone() });
    }
    sleep(TICK).await;
    assert_eq!(node.others.state().listed[1..], swapped, "the node connects before the log has the addresses");
    for moved in &swapped {
        assert_eq!(node.change(ClusterChange::Move(moved.clone())).await, Ok(()));
    }
    let node = node.restart(SnapshotPolicy::default()).await;
    node.lead().await;
    let members = node.status().await.members;
    assert_eq!([&members[1].urls, &members[2].urls], [&swapped[0].urls, &swapped[1].urls]);
    assert_eq!(node.members().await.1, [1, 2, 3]);
    assert_eq!(node.change(ClusterChange::Move(member(4))).await, Err(Conflict::NoMember(MemberId(4)).into()));
}

#[tokio::test(start_paused = true)]
async fn replaced_member_rejoins_only_with_matching_log() {
    let node = TestNode::start(&MemoryDisk::new(), 4, SnapshotPolicy::default());
    node.lead().await;
    node.lose(4).await;
    let log = node.others.state().log.unwrap();
    node.replace(4).await.unwrap();
    for (log, expected) in [
        (log, Err(PeerRejection::MemberReplaced)),
        (LogSummary { last: 1000, last_hash: 1, ..log }, Err(PeerRejection::MemberReplaced)),
        (LogSummary { last_term: 1, last_hash: 1, ..log }, Err(PeerRejection::MemberReplaced)),
        (LogSummary { last_hash: 1, ..log }, Err(PeerRejection::Diverged)),
        (LogSummary { applied_hash: 1, ..log }, Err(PeerRejection::Diverged)),
        (LogSummary { applied: 1000, last: 1000, ..log }, Err(PeerRejection::Diverged)),
    ] {
        assert_eq!(node.handshake_with(4, Some(log)).await, expected, "{log:?}");
    }
    assert_eq!(node.handshake_with(4, None).await, Err(PeerRejection::NotAMember));
    assert_eq!(node.change(ClusterChange::Remove(MemberId(4))).await, Ok(()));
    assert_eq!(node.handshake(4).await, Err(PeerRejection::Removed));
}
