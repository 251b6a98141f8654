//! Tests of dead voters, and of their return.

use super::*;

const TIMEOUT: Duration = DEAD_VOTER_TIMEOUT_DEFAULT;
const MARGIN: Duration = Duration::from_secs(2);

impl TestNode {
    /// Returns the leader of a cluster whose voters all have the default timeout.
    async fn leader_of(voters: u64) -> TestNode {
        let node = TestNode::start(&MemoryDisk::new(), voters, Policy::default());
        for id in 2..=voters {
            node.start_peer(id, 1, TIMEOUT).await;
        }
        node.lead().await;
        node
    }

    async fn start_peer(&self, peer: u64, boot: u64, timeout: Duration) {
        let (reply, response) = oneshot::channel();
        let process = Process { directory_id: peer, boot, profile: profile(timeout) };
        self.others.emit(Event::CheckPeer { peer, process, log: None, reply });
        response.await.unwrap().unwrap();
        self.others.state().up.insert(peer);
    }

    async fn add_voter(&self, id: u64, timeout: Duration) {
        assert_eq!(self.change(Change::Add(member(id))).await, Ok(()));
        self.start_peer(id, 1, timeout).await;
        assert!(self.voters_after(MARGIN).await.contains(&id));
    }

    fn kill(&self, dead: &[u64]) {
        self.others.state().up.retain(|id| !dead.contains(id));
    }

    async fn voters_after(&self, time: Duration) -> Vec<u64> {
        sleep(time).await;
        self.members().await.1
    }
}

#[tokio::test(start_paused = true)]
async fn outage_alone_never_changes_who_votes() {
    for (voters, dead) in [(3, &[3][..]), (4, &[4]), (6, &[5, 6])] {
        let node = TestNode::leader_of(voters).await;
        node.kill(dead);
        assert_eq!(node.voters_after(2 * TIMEOUT).await, Vec::from_iter(1..=voters));
        assert!(matches!(node.change(Change::Demote(voters)).await, Err(ChangeFailure::Invalid(_))));
    }
}

#[tokio::test(start_paused = true)]
async fn each_successor_takes_one_vote_until_the_return() {
    let node = TestNode::leader_of(5).await;
    node.kill(&[4, 5]);
    node.add_voter(6, TIMEOUT).await;
    assert_eq!(node.voters_after(TIMEOUT - 2 * MARGIN).await.len(), 6);
    assert_eq!(node.voters_after(2 * MARGIN).await, [1, 2, 3, 5, 6]);
    node.add_voter(7, TIMEOUT).await;
    assert_eq!(node.members().await, (Vec::from_iter(1..=7), vec![1, 2, 3, 6, 7]));

    node.start_peer(4, 2, TIMEOUT).await;
    assert_eq!(node.voters_after(MARGIN).await, [1, 2, 3, 4, 6, 7]);
    let demoted = node.status().await.members.into_iter().filter(|member| member.is_demoted);
    assert_eq!(Vec::from_iter(demoted.map(|member| member.id)), [5]);
}

#[tokio::test(start_paused = true)]
async fn size_grows_once_all_voters_have_stayed_up() {
    let node = TestNode::leader_of(3).await;
    node.add_voter(4, TIMEOUT).await;
    node.kill(&[2]);
    sleep(TIMEOUT / 2).await;
    node.start_peer(2, 2, TIMEOUT).await;
    sleep(TIMEOUT - MARGIN).await;
    assert_eq!(node.status().await.size, Some(3));
    sleep(2 * MARGIN).await;
    node.kill(&[4]);
    assert_eq!(node.voters_after(2 * TIMEOUT).await, [1, 2, 3, 4]);
    assert_eq!(node.restart(Policy::default()).await.status().await.size, Some(4));
}

#[tokio::test(start_paused = true)]
async fn removal_lowers_the_size_and_demotes_no_voter() {
    let node = TestNode::leader_of(5).await;
    node.kill(&[3]);
    sleep(TIMEOUT + MARGIN).await;
    for id in [5, 4] {
        assert_eq!(node.change(Change::Remove(id)).await, Ok(()));
        assert_eq!(node.voters_after(MARGIN).await, Vec::from_iter(1..id));
    }
    node.add_voter(6, TIMEOUT).await;
    assert_eq!(node.members().await.1, [1, 2, 6]);
}

#[tokio::test(start_paused = true)]
async fn three_voters_never_shrink() {
    let node = TestNode::leader_of(2).await;
    node.add_voter(3, TIMEOUT).await;
    node.kill(&[2]);
    assert_eq!(node.voters_after(2 * TIMEOUT).await, [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn longest_timeout_among_the_voters_applies() {
    for (successor, expected) in [(MARGIN, [4, 3, 3]), (2 * TIMEOUT, [4, 4, 3]), (Duration::ZERO, [4, 4, 4])] {
        let node = TestNode::leader_of(3).await;
        node.kill(&[3]);
        node.add_voter(4, successor).await;
        for (time, voters) in [TIMEOUT / 2, TIMEOUT, TIMEOUT].into_iter().zip(expected) {
            assert_eq!(node.voters_after(time).await.len(), voters, "{successor:?}");
        }
    }
}
