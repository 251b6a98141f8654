//! Tests of dead voters, and of their return.

use super::*;
use crate::transport::PeerRejection;

const TIMEOUT: Duration = Duration::from_secs(300);
const MARGIN: Duration = Duration::from_secs(2);

/// Returns the leader of a cluster in which these members have just died.
async fn leader_without(voters: u64, dead: &[u64]) -> TestNode {
    let node = TestNode::start(&MemoryDisk::new(), voters, Policy::default());
    node.lead().await;
    node.others.state().up.retain(|id| !dead.contains(id));
    node
}

#[tokio::test(start_paused = true)]
async fn dead_voter_is_evicted_once_a_successor_votes() {
    let node = leader_without(3, &[3]).await;
    sleep(TIMEOUT + MARGIN).await;
    assert_eq!(node.members().await.1, [1, 2, 3]);
    assert!(matches!(node.change(Change::Evict(3)).await, Err(ChangeFailure::Invalid(_))));
    assert_eq!(node.change(Change::Add(member(4))).await, Ok(()));
    sleep(MARGIN).await;
    assert_eq!(node.members().await, (vec![1, 2, 4], vec![1, 2, 4]));
}

#[tokio::test(start_paused = true)]
async fn six_voters_shrink_to_five_after_the_timeout() {
    let node = leader_without(6, &[5, 6]).await;
    sleep(TIMEOUT - TICK).await;
    assert_eq!(node.members().await.1.len(), 6);
    sleep(2 * MARGIN).await;
    assert_eq!(node.members().await.1, [1, 2, 3, 4, 6]);
}

#[tokio::test(start_paused = true)]
async fn evicted_member_rejoins_only_with_matching_log() {
    let node = leader_without(4, &[4]).await;
    let log = node.others.state().log.unwrap();
    sleep(TIMEOUT + MARGIN).await;
    for (log, expected) in [
        (log, Err(PeerRejection::Evicted)),
        (LogSummary { last: 1000, last_hash: 1, ..log }, Err(PeerRejection::Evicted)),
        (LogSummary { last_term: 1, last_hash: 1, ..log }, Err(PeerRejection::Evicted)),
        (LogSummary { last_hash: 1, ..log }, Err(PeerRejection::Diverged)),
        (LogSummary { applied_hash: 1, ..log }, Err(PeerRejection::Diverged)),
        (LogSummary { applied: 1000, last: 1000, ..log }, Err(PeerRejection::Diverged)),
    ] {
        assert_eq!(node.handshake_with(4, Some(log)).await, expected, "{log:?}");
    }
    assert_eq!(node.handshake_with(4, None).await, Err(PeerRejection::NotAMember));
    assert_eq!(node.change(Change::Remove(4)).await, Ok(()));
    assert_eq!(node.handshake(4).await, Err(PeerRejection::Removed));
}
