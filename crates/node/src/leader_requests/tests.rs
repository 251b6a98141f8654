//! Member 1 serves requests as the leader, or sends them as a follower.

use raft::eraftpb::MessageType;
use raftkv_channels::{Payload, RequestId};
use tokio::sync::mpsc;

use super::*;
use crate::core::raft_rs::forge_heartbeat;
use crate::fixtures::{agree, new_core, newly_elected, replicate_write, settle};

type Response = oneshot::Receiver<Result<Bytes, Failure>>;

struct Member {
    core: Core,
    reads: Reads,
    leader_requests: LeaderRequests,
}

impl Member {
    fn new(core: Core) -> Self {
        Member {
            core,
            reads: Reads::new(MemberId(1), 7, 10),
            leader_requests: LeaderRequests::new(100, 10, Arc::default()),
        }
    }

    /// Returns a leader, and the requests that its service gets.
    fn leader(voters: &[u64]) -> (Self, mpsc::Receiver<LeaderRequest>) {
        let mut core = new_core(voters, &[]);
        core.campaign();
        settle(&mut core, voters);
        let leader = Member::new(core);
        let service = leader.open_service();
        (leader, service)
    }

    /// Returns a follower of member 2 in term 5.
    fn follower() -> Self {
        let mut follower = Member::new(new_core(&[1, 2, 3], &[]));
        follower.core.step(forge_heartbeat(MemberId(2), MemberId(1), 5));
        follower
    }

    fn ask(&mut self) -> Response {
        let (reply, response) = oneshot::channel();
        self.leader_requests.accept("request".into(), reply, Tick(50));
        response
    }

    /// Runs the steps of an iteration, but completes no disk write. Returns the messages.
    fn iterate(&mut self, now: Tick) -> Vec<Message> {
        self.leader_requests.send(&self.core, &mut self.reads, now);
        self.reads.request_index(&mut self.core, now);
        let mut effects = self.core.handle_ready();
        self.reads.release(effects.reads, 0);
        self.leader_requests.release(&self.core, &self.reads, self.core.durable_index());
        effects.messages.append(&mut self.leader_requests.outbox);
        effects.messages
    }

    /// Delivers messages to the other members, which agree.
    fn exchange(&mut self, messages: &[Message]) {
        for message in messages {
            if let Some(mut response) = agree(message) {
                response.context = message.context.clone();
                self.core.step(response);
            }
        }
    }

    fn receive(&mut self, from: u64) {
        self.leader_requests.on_request(MemberId(from), 1, "request".into(), &self.core, &mut self.reads);
    }

    /// Receives a request from member 2 while the service has applied the entries up to `applied`.
    fn receive_with_applied(&mut self, applied: u64) {
        self.receive(2);
        self.leader_requests.release(&self.core, &self.reads, applied);
    }

    /// Returns the requests that the service gets in the current term.
    fn open_service(&self) -> mpsc::Receiver<LeaderRequest> {
        self.leader_requests.service.open(self.core.status().term)
    }

    /// Deposes the leader and elects it again. Returns the requests that its new service gets.
    fn reelect(&mut self, voters: &[u64]) -> mpsc::Receiver<LeaderRequest> {
        self.core.step(forge_heartbeat(MemberId(3), MemberId(1), 9));
        self.leader_requests.leader_changed();
        self.core.campaign();
        settle(&mut self.core, voters);
        self.leader_requests.leader_changed();
        assert!(self.core.is_leader());
        self.open_service()
    }

    /// Returns the receivers of the requests that an iteration sends.
    fn sent_to(&mut self, now: Tick) -> Vec<u64> {
        let messages = self.iterate(now).into_iter();
        messages.filter(|message| message.msg_type == MessageType::MsgPropose).map(|message| message.to).collect()
    }
}

#[tokio::test]
async fn request_waits_for_a_quorum_unless_sender_is_one() {
    for (voters, from, needs_heartbeats) in
        [(&[1, 2, 3][..], 1, true), (&[1, 2, 3], 2, false), (&[1, 2, 3, 4, 5], 2, true)]
    {
        let (mut leader, mut service) = Member::leader(voters);
        if from == 1 {
            drop(leader.ask());
        } else {
            leader.receive(from);
        }
        let heartbeats = leader.iterate(Tick(0));
        assert_eq!(service.is_empty(), needs_heartbeats, "from {from} of {voters:?}");
        leader.exchange(&heartbeats);
        leader.iterate(Tick(0));
        assert_eq!(service.try_recv().unwrap().body, "request");
    }
}

#[tokio::test]
async fn service_gets_each_unapplied_entry_once() {
    let (mut leader, mut service) = Member::leader(&[1, 2, 3]);
    let request = RequestId { node: MemberId(2), boot: 1, counter: 1 };
    leader.core.propose(vec![Payload::one(request, "revoke".into())]).unwrap();
    let appends = leader.iterate(Tick(0));
    let mut unapplied = |leader: &mut Member| {
        leader.receive(2);
        leader.iterate(Tick(0));
        Vec::from_iter(service.try_recv().unwrap().unapplied.into_iter().map(|(index, _)| index))
    };
    assert_eq!(unapplied(&mut leader).len(), 0, "the entry is not committed yet");
    leader.exchange(&appends);
    assert_eq!(unapplied(&mut leader), [leader.core.last_index()]);
    assert_eq!(unapplied(&mut leader).len(), 0);
}

/// Returns the indexes of the unapplied entries that come with the service's next request.
fn unapplied_indexes(service: &mut mpsc::Receiver<LeaderRequest>) -> Vec<u64> {
    service.try_recv().unwrap().unapplied.into_iter().map(|(index, _)| index).collect()
}

/// The first request of the term arrives before the service is ready for it.
#[tokio::test]
async fn entries_of_a_dropped_request_come_with_the_next() {
    let (mut leader, not_ready) = Member::leader(&[1, 2, 3]);
    drop(not_ready);
    let revocation = replicate_write(&mut leader.core, &[2, 3]);
    leader.receive_with_applied(revocation - 1);
    let mut service = leader.open_service();
    leader.receive_with_applied(revocation - 1);
    assert_eq!(unapplied_indexes(&mut service), [revocation]);
}

#[tokio::test]
async fn service_of_next_term_gets_unapplied_entry_again() {
    let (mut leader, mut service) = Member::leader(&[1, 2, 3]);
    let revocation = replicate_write(&mut leader.core, &[2, 3]);
    leader.receive_with_applied(revocation - 1);
    assert_eq!(unapplied_indexes(&mut service), [revocation]);
    let mut service = leader.reelect(&[2, 3]);
    leader.receive_with_applied(revocation - 1);
    assert_eq!(unapplied_indexes(&mut service), [revocation]);
}

/// The service could not tell whether that entry revokes the lease.
#[tokio::test]
async fn unapplied_entry_only_on_disk_drops_the_request() {
    let (mut leader, service) = Member::leader(&[1, 2, 3]);
    let revocation = replicate_write(&mut leader.core, &[2, 3]);
    leader.core.shrink(revocation, 0);
    leader.receive_with_applied(revocation - 1);
    assert!(service.is_empty());
    leader.receive_with_applied(revocation);
    assert_eq!(service.len(), 1, "the service has caught up");
}

/// The leader may not know yet that the previous leader has committed a revocation.
#[tokio::test]
async fn new_leader_serves_no_request_before_first_commit() {
    let mut leader = Member::new(newly_elected(&[1, 2, 3]));
    let service = leader.open_service();
    leader.receive(2);
    let appends = leader.iterate(Tick(0));
    assert!(service.is_empty());
    leader.exchange(&appends);
    let heartbeats = leader.iterate(Tick(0));
    leader.exchange(&heartbeats);
    leader.iterate(Tick(0));
    assert_eq!(service.len(), 1);
}

/// The term stays the same, so the service is still running.
#[tokio::test]
async fn leader_that_steps_down_releases_no_request() {
    let (mut leader, service) = Member::leader(&[1, 2, 3]);
    leader.receive(2);
    while leader.core.is_leader() {
        leader.core.tick();
    }
    leader.iterate(Tick(0));
    assert!(service.is_empty());
}

/// Member 2 has confirmed only the earlier term.
#[tokio::test]
async fn reelected_leader_drops_request_of_earlier_term() {
    let (mut leader, _) = Member::leader(&[1, 2, 3]);
    leader.receive(2);
    let service = leader.reelect(&[2, 3]);
    leader.iterate(Tick(0));
    assert!(service.is_empty());
}

#[tokio::test]
async fn request_of_earlier_term_delays_no_response() {
    let (mut leader, _stalled_service) = Member::leader(&[1, 2, 3]);
    leader.receive(3);
    leader.iterate(Tick(0));
    let mut service = leader.reelect(&[2, 3]);
    leader.receive(2);
    leader.iterate(Tick(0));
    service.try_recv().unwrap().reply.send(Ok("renewed".into())).unwrap();
    leader.leader_requests.forward_finished_responses(MemberId(1));
    assert_eq!(leader.sent_to(Tick(0)), [2]);
}

/// A read index from the real leader would confirm nothing about this member.
#[tokio::test]
async fn follower_ignores_request_of_another_follower() {
    let mut follower = Member::follower();
    settle(&mut follower.core, &[]);
    follower.receive(3);
    assert_eq!(follower.iterate(Tick(0)), []);
}

#[tokio::test]
async fn follower_ignores_response_of_another_follower() {
    let mut follower = Member::follower();
    let mut response = follower.ask();
    assert_eq!(follower.sent_to(Tick(0)), [2]);
    follower.leader_requests.on_response(MemberId(3), 101, 5, Some("renewed".into()), &follower.core);
    assert_eq!(response.try_recv(), Err(TryRecvError::Empty));
}

#[tokio::test]
async fn deposed_leader_sends_its_request_to_the_new_one() {
    let (mut leader, service) = Member::leader(&[1, 2, 3]);
    let _response = leader.ask();
    leader.iterate(Tick(0));
    leader.core.step(forge_heartbeat(MemberId(3), MemberId(1), 9));
    leader.leader_requests.leader_changed();
    assert_eq!(leader.sent_to(Tick(0)), [3]);
    assert!(service.is_empty());
}

#[tokio::test]
async fn follower_ignores_response_of_an_older_term() {
    let mut follower = Member::follower();
    let mut response = follower.ask();
    assert_eq!(follower.sent_to(Tick(0)), [2]);
    follower.core.step(forge_heartbeat(MemberId(2), MemberId(1), 7));
    follower.leader_requests.on_response(MemberId(2), 101, 5, Some("old".into()), &follower.core);
    assert_eq!(response.try_recv(), Err(TryRecvError::Empty));
    follower.leader_requests.on_response(MemberId(2), 101, 7, Some("new".into()), &follower.core);
    assert_eq!(response.try_recv(), Ok(Ok("new".into())));
}

#[tokio::test]
async fn lost_request_is_repeated_until_its_deadline() {
    let mut follower = Member::follower();
    let mut response = follower.ask();
    for now in (0..50).map(Tick) {
        follower.leader_requests.tick(now);
        assert_eq!(follower.sent_to(now).len(), usize::from(now.0 % 10 == 0), "tick {now}");
    }
    assert_eq!(response.try_recv(), Err(TryRecvError::Empty));
    follower.leader_requests.tick(Tick(50));
    assert_eq!(response.try_recv(), Ok(Err(Failure::Unknown)));
}

#[tokio::test]
async fn request_waits_for_a_leader_until_its_deadline() {
    let mut alone = Member::new(new_core(&[1, 2, 3], &[]));
    let mut response = alone.ask();
    alone.leader_requests.tick(Tick(49));
    alone.iterate(Tick(49));
    assert_eq!(response.try_recv(), Err(TryRecvError::Empty));
    alone.leader_requests.tick(Tick(50));
    assert_eq!(response.try_recv(), Ok(Err(Failure::Rejected(Rejection::NoLeader))));
}
