//! Generates messages, entries and membership changes from fuzzer input.

use arbitrary::{Arbitrary, Result, Unstructured};
use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, Entry, EntryType, Message, MessageType};
use raftkv_channels::{ClusterChange, Payload, RequestId};
use raftkv_cluster::{Member, MemberId, PeerUrl};

use super::{ID, LoggedChange, Notice, TestNode};

/// Returns a message that is almost valid. Most random messages would fail the first checks.
pub(super) fn any_message(u: &mut Unstructured<'_>, event: u8, choice: u8, node: &TestNode) -> Result<Message> {
    use MessageType::*;
    const KINDS: [MessageType; 16] = [
        MsgAppend,
        MsgAppend,
        MsgAppend,
        MsgAppendResponse,
        MsgAppendResponse,
        MsgHeartbeat,
        MsgHeartbeatResponse,
        MsgRequestVote,
        MsgRequestVoteResponse,
        MsgRequestPreVote,
        MsgRequestPreVoteResponse,
        MsgSnapshot,
        MsgTimeoutNow,
        MsgReadIndex,
        MsgReadIndexResp,
        MsgPropose,
    ];
    let status = node.core.status();
    let kind = KINDS[usize::from(choice % 16)];
    let flags: u8 = u.arbitrary()?;
    let mut message = Message { from: 2 + u64::from(choice / 16 % 4), to: ID, ..Message::default() };
    message.set_msg_type(kind);
    message.reject = flags & 1 != 0;
    message.term = match kind {
        MsgReadIndex => 0,
        // A granted pre-vote carries the next term.
        MsgRequestPreVoteResponse if !message.reject => status.term.saturating_add(1),
        _ => near(u, status.term)?,
    };
    message.index = near(u, if flags & 2 == 0 { status.last } else { status.commit })?;
    message.log_term = match node.core.term_at(message.index) {
        Some(term) if flags & 4 == 0 => term,
        _ => near(u, status.term)?,
    };
    message.commit = if flags & 8 == 0 { status.commit.min(status.last) } else { near(u, status.last)? };
    if flags & 16 != 0 {
        message.reject_hint = near(u, status.last)?;
        message.commit_term = near(u, status.term)?;
        message.context = vec![event; usize::from(event) % 80].into();
    }
    match kind {
        MsgAppend => {
            let (mut index, mut term) = (message.index, message.log_term);
            for _ in 0..flags >> 5 {
                let entry = any_entry(u, &mut index, &mut term, message.term)?;
                message.entries.push(entry);
            }
        }
        MsgReadIndex | MsgReadIndexResp => {
            let request = RequestId { node: MemberId(message.from), boot: 1, counter: u64::from(flags) };
            let data = Bytes::copy_from_slice(&request.to_bytes());
            message.entries.push(Entry { data, ..Entry::default() });
        }
        MsgSnapshot => {
            let (ids, outgoing): (u8, u8) = u.arbitrary()?;
            let metadata = message.mut_snapshot().mut_metadata();
            (metadata.index, metadata.term) = (near(u, status.last)?, near(u, status.term)?);
            let members = metadata.mut_conf_state();
            // Two bits for each of four IDs: no member, voter, learner, or both.
            for id in 1..=4 {
                let roles = ids >> (2 * (id - 1)) & 3;
                (roles & 1 != 0).then(|| members.voters.push(id));
                (roles & 2 != 0).then(|| members.learners.push(id));
            }
            if outgoing > 240 {
                members.voters_outgoing.push(u64::from(outgoing % 4));
            }
            message.log_term = 0;
            message.index = 0;
        }
        _ => {}
    }
    Ok(message)
}

fn any_entry(u: &mut Unstructured<'_>, index: &mut u64, term: &mut u64, term_max: u64) -> Result<Entry> {
    let choice: u8 = u.arbitrary()?;
    *index = if choice < 248 { index.wrapping_add(1) } else { near(u, *index)? };
    *term = if choice & 1 == 0 { *term } else { near(u, term_max)? };
    let mut entry = Entry { index: *index, term: *term, ..Entry::default() };
    match choice >> 1 & 7 {
        0 => {}
        1 => {
            entry.set_entry_type(EntryType::EntryConfChangeV2);
            entry.data = any_change(u)?.write_to_bytes().expect("a change is serializable").into();
        }
        2 => {
            entry.set_entry_type(EntryType::EntryConfChangeV2);
            let len: u8 = u.arbitrary()?;
            entry.data = Bytes::copy_from_slice(u.bytes(usize::from(len).min(u.len()))?);
        }
        3 => entry.data = Notice::DiskCheck.to_bytes().into(),
        4 => {
            let write = |nth: u8| {
                let request = RequestId { node: MemberId(2 + u64::from(nth)), boot: 1, counter: *index };
                (request, vec![choice; usize::from(nth)].into())
            };
            let writes: Vec<_> = (0..2 + choice % 4).map(write).collect();
            (entry.context, entry.data) = Payload::pack(Default::default(), &writes).remove(0).into_entry();
        }
        _ => {
            let request = RequestId { node: MemberId(2), boot: 1, counter: *index };
            (entry.context, entry.data) = Payload::one(request, vec![choice; usize::from(choice)].into()).into_entry();
        }
    }
    Ok(entry)
}

/// Returns a membership change that any version might write, possibly for several members.
pub(super) fn any_change(u: &mut Unstructured<'_>) -> Result<ConfChangeV2> {
    let (count, transition, context): (u8, u8, u8) = u.arbitrary()?;
    let mut change = ConfChangeV2::default();
    for _ in 0..1 + count % 3 {
        let (kind, id): (u8, u8) = u.arbitrary()?;
        let mut single = ConfChangeSingle { node_id: u64::from(id % 6), ..ConfChangeSingle::default() };
        single.set_change_type(match kind % 3 {
            0 => ConfChangeType::AddNode,
            1 => ConfChangeType::AddLearnerNode,
            _ => ConfChangeType::RemoveNode,
        });
        change.changes.push(single);
    }
    if count < 16 {
        change.set_transition(
            protobuf::ProtobufEnum::from_i32(i32::from(transition % 3)).expect("there are three transitions"),
        );
    }
    // The context that raftkv adds to raft's record.
    let id = change.changes[0].node_id;
    let urls = (0..context % 3).map(|port| PeerUrl::parse(&format!("http://b:{}", port + 1)).expect("a URL")).collect();
    let logged = match change.changes[0].get_change_type() {
        ConfChangeType::AddNode | ConfChangeType::AddLearnerNode => {
            ClusterChange::Add(Member { id: MemberId(id), urls })
        }
        ConfChangeType::RemoveNode => ClusterChange::Remove(MemberId(id)),
    };
    let request = RequestId { node: MemberId(2), boot: 1, counter: u64::from(context) };
    if context < 200 {
        let logged = LoggedChange { request, change: logged };
        change.context = serde_json::to_vec(&logged).expect("a change is serializable").into();
    }
    Ok(change)
}

/// Returns a number that is usually equal or close to `number`.
fn near(u: &mut Unstructured<'_>, number: u64) -> Result<u64> {
    Ok(match u8::arbitrary(u)? {
        0 => u.arbitrary()?,
        1 => u64::MAX,
        2 => u64::MAX - 1,
        distance @ 3..16 => number.saturating_sub(u64::from(distance)),
        distance @ 16..32 => number.saturating_add(u64::from(distance - 15)),
        32..64 => number.saturating_sub(1),
        64..96 => number.saturating_add(1),
        _ => number,
    })
}
