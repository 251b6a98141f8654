//! Tests of the messages that the core avoids sending: heartbeats for a read, and responses to
//! commit notifications.

use MessageType::*;

use super::*;
use crate::fixtures::agree;

pub fn message(kind: MessageType, from: u64, term: u64) -> Message {
    let mut message = Message { from, to: 1, term, ..Message::default() };
    message.set_msg_type(kind);
    message
}

fn read(kind: MessageType, from: u64, term: u64) -> Message {
    let context = Entry { data: request(1).to_bytes().to_vec().into(), ..Entry::default() };
    Message { entries: vec![context].into(), ..message(kind, from, term) }
}

/// Returns what the core sends for a message, once its writes are durable.
pub fn responses(core: &mut Core, message: Message) -> Vec<MessageType> {
    core.step(message);
    let Effects { disk_writes, messages, .. } = core.handle_ready();
    disk_writes.iter().for_each(|write| core.persisted(write.number));
    messages.iter().chain(&core.handle_ready().messages).map(Message::get_msg_type).collect()
}

#[test]
fn follower_read_needs_heartbeats_without_quorum() {
    let cases: [(&[u64], &[u64], &[MessageType]); 3] = [
        (&[1, 2, 3], &[], &[MsgReadIndexResp]),
        (&[1, 3, 4], &[2], &[MsgHeartbeat; 3]),
        (&[1, 2, 3, 4], &[], &[MsgHeartbeat; 3]),
    ];
    for (voters, learners, expected) in cases {
        let mut core = new_core(voters, learners);
        core.campaign();
        settle(&mut core, &[2, 3, 4]);
        assert_eq!(responses(&mut core, read(MsgReadIndex, 2, 0)), expected, "{voters:?} and {learners:?}");
    }
}

/// A new leader's commit index may be older than that of the previous leader.
#[test]
fn new_leader_serves_no_read_before_first_commit() {
    let mut core = new_core(&[1, 2, 3], &[]);
    core.campaign();
    responses(&mut core, message(MsgRequestPreVoteResponse, 2, 2));
    responses(&mut core, message(MsgRequestVoteResponse, 2, 2));
    assert!(core.is_leader());
    assert_eq!(responses(&mut core, read(MsgReadIndex, 2, 0)), []);

    let acknowledgement = Message { index: core.last_index(), ..message(MsgAppendResponse, 2, 2) };
    assert!(responses(&mut core, acknowledgement).contains(&MsgReadIndexResp), "the request was held");
}

/// The follower does not repeat its last request, whose response serves all its reads.
#[test]
fn new_leader_holds_last_request_of_each_follower() {
    let mut core = new_core(&[1, 2, 3], &[]);
    core.campaign();
    responses(&mut core, message(MsgRequestPreVoteResponse, 2, 2));
    responses(&mut core, message(MsgRequestVoteResponse, 2, 2));
    for (follower, counter) in [(2, 1), (3, 2), (2, 3)] {
        let context = Entry { data: request(counter).to_bytes().to_vec().into(), ..Entry::default() };
        responses(&mut core, Message { entries: vec![context].into(), ..message(MsgReadIndex, follower, 0) });
    }

    core.step(Message { index: core.last_index(), ..message(MsgAppendResponse, 2, 2) });
    let sent = core.handle_ready().messages.into_iter().filter(|sent| sent.msg_type == MsgReadIndexResp);
    let answered = Vec::from_iter(sent.map(|sent| (sent.to, RequestId::from_bytes(&sent.entries[0].data))));
    assert_eq!(answered, [(2, Some(request(3))), (3, Some(request(2)))]);
}

/// With five voters, a read-index request needs a round of heartbeats. The requesting follower does
/// not learn that the heartbeats were lost.
#[test]
fn next_tick_repeats_lost_heartbeats_of_a_read() {
    let mut core = new_core(&[1, 2, 3, 4, 5], &[]);
    core.campaign();
    settle(&mut core, &[2, 3, 4, 5]);
    assert_eq!(responses(&mut core, read(MsgReadIndex, 2, 0)), [MsgHeartbeat; 4]);

    core.tick();
    let heartbeats = core.handle_ready().messages;
    heartbeats.iter().filter_map(agree).for_each(|response| core.step(response));
    assert!(core.handle_ready().messages.iter().any(|sent| sent.msg_type == MsgReadIndexResp));
}

#[test]
fn former_leader_relays_no_read_index() {
    let mut core = new_core(&[1, 2, 3], &[]);
    responses(&mut core, message(MsgHeartbeat, 3, 3));
    assert_eq!(responses(&mut core, read(MsgReadIndex, 2, 0)), []);
}

/// The old leader does not know of the election, and responds without asking the others.
#[test]
fn read_index_of_deposed_leader_is_ignored() {
    let mut core = new_core(&[1, 2, 3], &[]);
    responses(&mut core, message(MsgHeartbeat, 3, 3));
    for (leader, term, reads) in [(2, 2, 0), (3, 3, 1)] {
        core.step(read(MsgReadIndexResp, leader, term));
        assert_eq!(core.handle_ready().reads.len(), reads);
    }
}

#[test]
fn only_repeated_commit_notification_gets_response() {
    let mut core = new_core(&[1, 2, 3], &[]);
    let entries = vec![Entry { index: 2, term: 2, ..Entry::default() }].into();
    let append = Message { index: 1, log_term: 1, entries, ..message(MsgAppend, 2, 2) };
    assert_eq!(responses(&mut core, append), [MsgAppendResponse]);
    let notification = Message { index: 2, log_term: 2, commit: 2, ..message(MsgAppend, 2, 2) };
    assert_eq!((responses(&mut core, notification.clone()), core.status().commit), (vec![], 2));
    assert_eq!(responses(&mut core, notification), [MsgAppendResponse], "the leader has missed the first response");
}

fn promotion(id: u64) -> ConfChangeV2 {
    let single = ConfChangeSingle { change_type: ConfChangeType::AddNode, node_id: id, ..ConfChangeSingle::default() };
    ConfChangeV2 { changes: vec![single].into(), ..ConfChangeV2::default() }
}

/// If the second change did not wait, a majority of the five new voters could depose this leader,
/// while the leader still counts itself and one follower as a quorum.
#[test]
fn change_waits_until_previous_one_is_applied() {
    let mut core = new_core(&[1, 2, 3], &[4, 5]);
    core.campaign();
    settle(&mut core, &[2, 3]);
    core.propose_change(promotion(4)).unwrap();
    let write = core.handle_ready().disk_writes.pop().unwrap();
    for follower in [2, 3] {
        core.step(Message { index: core.last_index(), ..message(MsgAppendResponse, follower, 2) });
    }
    core.handle_ready();
    assert_eq!(core.commit_index(), core.last_index());
    assert!(core.propose_change(promotion(5)).is_err(), "the leader applies only durable entries");

    core.persisted(write.number);
    core.handle_ready();
    core.propose_change(promotion(5)).unwrap();
}

/// If this member campaigned with the old configuration, it could win with voters that no longer
/// overlap with the leader's quorum.
#[test]
fn campaign_waits_until_change_is_applied() {
    let mut core = new_core(&[1, 2, 3], &[4]);
    responses(&mut core, message(MsgHeartbeat, 2, 2));
    let data = protobuf::Message::write_to_bytes(&promotion(4)).unwrap().into();
    let entry_type = raft::eraftpb::EntryType::EntryConfChangeV2;
    let entries = vec![Entry { index: 2, term: 2, entry_type, data, ..Entry::default() }].into();
    core.step(Message { index: 1, log_term: 1, commit: 2, entries, ..message(MsgAppend, 2, 2) });
    let write = core.handle_ready().disk_writes.pop().unwrap();
    (0..20).for_each(|_| core.tick());
    assert_eq!(core.role(), RaftRole::Follower, "the change is not durable, so it is not applied");

    core.persisted(write.number);
    core.handle_ready();
    (0..20).for_each(|_| core.tick());
    assert_eq!(core.role(), RaftRole::Candidate);
}
