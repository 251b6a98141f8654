//! Member 1 serves requests as the leader, or sends them as a follower.

use raft::eraftpb::MessageType;
use raftkv_channels::{Payload, RequestId};
use tokio::sync::mpsc;

use super::*;
use crate::core::raft_rs::forge_heartbeat;
use crate::fixtures::{agree, new_core, settle};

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
        let service = leader.leader_requests.service.open(leader.core.status().term);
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
