//! Validates each peer message before raft sees it.
//!
//! Raft trusts its input. An invalid message can make it panic, or corrupt its state silently.
//! [`validate`] itself never panics.

use std::collections::BTreeSet;

use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raftkv_channels::{COMMAND_BYTES_MAX, Payload, RequestId};
use raftkv_cluster::{BOOTSTRAP, LogPosition, MemberId};

use crate::core::Core;

/// How far a message's term may be ahead of this node's.
///
/// This keeps a corrupt term from exhausting the term space. A member that missed more elections
/// than this must be replaced.
const TERM_JUMP_MAX: u64 = 1 << 20;

/// Maximum context size of a heartbeat or vote.
const CONTEXT_BYTES_MAX: usize = 64;

/// Why a message is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValidationError {
    /// The message is malformed or impossible. The text is a label for logs and metrics.
    Invalid(&'static str),
    /// The leader's commit index is beyond this node's log. This node acknowledged these entries,
    /// and its disk lost them.
    DataLost { commit: u64, last: u64 },
}

/// Decides whether raft may process `message`.
pub fn validate(message: &Message, core: &Core) -> Result<(), ValidationError> {
    check_common_fields(message, core)?;
    check_by_type(message, core)
}

/// Checks the rules that apply to all message types.
fn check_common_fields(message: &Message, core: &Core) -> Result<(), ValidationError> {
    let status = core.status();
    let kind = message.get_msg_type();
    if MemberId(message.to) != status.id {
        return reject("receiver");
    }
    // Responses must come from members. Requests may come from unknown nodes, because a lagging
    // member learns about new members from their requests.
    let from = MemberId(message.from);
    if from == status.id || from == MemberId(0) || (is_response(kind) && !core.is_member(from)) {
        return reject("sender");
    }
    // Only a read-index request carries no term.
    let has_term = message.term != 0;
    let needs_term = kind != MessageType::MsgReadIndex;
    if has_term != needs_term || message.term > status.term + TERM_JUMP_MAX {
        return reject("term");
    }
    if message.context.len() > CONTEXT_BYTES_MAX {
        return reject("context");
    }
    if message.request_snapshot != 0 || message.has_snapshot() != (kind == MessageType::MsgSnapshot) {
        return reject("snapshot");
    }
    if !message.entries.is_empty()
        && !matches!(kind, MessageType::MsgAppend | MessageType::MsgReadIndex | MessageType::MsgReadIndexResp)
    {
        return reject("entries");
    }
    // Raft would overflow when it adds 1.
    if [message.index, message.commit, message.log_term, message.reject_hint, message.commit_term].contains(&u64::MAX) {
        return reject("number");
    }
    Ok(())
}

fn check_by_type(message: &Message, core: &Core) -> Result<(), ValidationError> {
    let status = core.status();
    let from = MemberId(message.from);
    match message.get_msg_type() {
        MessageType::MsgAppend => check_append(message, core),
        MessageType::MsgAppendResponse => {
            // Raft ignores responses from older terms, and a response from a newer term ends this
            // node's leadership. So only responses from the current term need the check.
            let is_processed = message.term == status.term && core.is_leader();
            if is_processed && (message.index > status.last || message.reject_hint > status.last) {
                return reject("response index");
            }
            Ok(())
        }
        MessageType::MsgHeartbeat => {
            if message.term == status.term && status.leader.is_some_and(|leader| leader != from) {
                return reject("two leaders");
            }
            // A heartbeat's commit index never exceeds what this follower has acknowledged.
            if message.term >= status.term && message.commit > status.last {
                return Err(ValidationError::DataLost { commit: message.commit, last: status.last });
            }
            Ok(())
        }
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => match message.entries.as_ref() {
            [request] if request.data.len() == RequestId::BYTES => Ok(()),
            _ => reject("read context"),
        },
        MessageType::MsgTimeoutNow => {
            if status.leader != Some(from) {
                return reject("not the leader");
            }
            // A sole voter would win immediately, and raft asserts that a new leader's log is
            // durable. A leader only transfers leadership to a member that has acknowledged its
            // whole log.
            if !core.log_is_durable() {
                return reject("log not durable");
            }
            Ok(())
        }
        // A node requests votes only when its log is durable, so it cannot have requested this
        // vote. Winning now would fail raft's assertion that a new leader's log is durable.
        MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse if !core.log_is_durable() => {
            reject("vote without a request")
        }
        MessageType::MsgRequestVote
        | MessageType::MsgRequestVoteResponse
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse
        | MessageType::MsgHeartbeatResponse => Ok(()),
        MessageType::MsgSnapshot => check_snapshot(message, core),
        // The node handles forwarded writes itself. The other types are internal to a node.
        MessageType::MsgPropose
        | MessageType::MsgHup
        | MessageType::MsgBeat
        | MessageType::MsgUnreachable
        | MessageType::MsgSnapStatus
        | MessageType::MsgCheckQuorum
        | MessageType::MsgTransferLeader => reject("type"),
    }
}

fn reject(reason: &'static str) -> Result<(), ValidationError> {
    Err(ValidationError::Invalid(reason))
}

fn is_response(kind: MessageType) -> bool {
    matches!(
        kind,
        MessageType::MsgAppendResponse
            | MessageType::MsgHeartbeatResponse
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVoteResponse
    )
}

/// Checks that a snapshot includes this node and is consistent with the committed entries.
fn check_snapshot(message: &Message, core: &Core) -> Result<(), ValidationError> {
    let status = core.status();
    let metadata = message.get_snapshot().get_metadata();
    let members = metadata.get_conf_state();
    if message.term == status.term && core.is_leader() {
        return reject("two leaders");
    }
    // The data travels outside the raft message. The upper bound for the index leaves room for
    // later entries without an overflow.
    if !message.get_snapshot().data.is_empty()
        || metadata.index <= BOOTSTRAP.index
        || metadata.index > u64::MAX / 2
        || metadata.term == 0
        || metadata.term > message.term
    {
        return reject("snapshot position");
    }
    // Raft would discard the log from this index on.
    if conflicts_with_committed(LogPosition { index: metadata.index, term: metadata.term }, core) {
        return reject("committed entry");
    }

    // This version never uses joint consensus.
    let is_joint = !members.voters_outgoing.is_empty() || !members.learners_next.is_empty() || members.auto_leave;
    let ids: BTreeSet<MemberId> = members.voters.iter().chain(&members.learners).copied().map(MemberId).collect();
    let has_duplicates = ids.len() < members.voters.len() + members.learners.len();
    if members.voters.is_empty()
        || is_joint
        || has_duplicates
        || ids.contains(&MemberId(0))
        || !ids.contains(&status.id)
    {
        return reject("snapshot members");
    }
    Ok(())
}

/// Checks that entries are contiguous, terms never decrease, and no committed entry is overwritten.
fn check_append(message: &Message, core: &Core) -> Result<(), ValidationError> {
    let status = core.status();
    if message.term == status.term && core.is_leader() {
        return reject("two leaders");
    }
    // Every log starts after the bootstrap snapshot. Raft uses term 0 for entries beyond the end of
    // the log, so a previous entry with term 0 would match there.
    if message.index == 0 || message.log_term == 0 {
        return reject("previous entry");
    }

    let mut index = message.index;
    let mut term = message.log_term;
    for entry in &message.entries {
        index = match index.checked_add(1) {
            Some(next) if next == entry.index && next != u64::MAX => next,
            _ => return reject("gap"),
        };
        if entry.term < term || entry.term > message.term {
            return reject("entry term");
        }
        // Only the first entry of a term may be empty. Many empty entries could add up to a message
        // that exceeds the frame size.
        if entry.term == term && entry.data.is_empty() && entry.context.is_empty() {
            return reject("empty entry");
        }
        term = entry.term;
        check_entry(entry)?;
        if conflicts_with_committed(LogPosition { index, term: entry.term }, core) {
            return reject("committed entry");
        }
    }
    // Raft compares the previous entry before it appends, and panics if that entry conflicts with a
    // committed entry.
    if conflicts_with_committed(LogPosition { index: message.index, term: message.log_term }, core) {
        return reject("committed entry");
    }
    Ok(())
}

/// Whether this node has committed an entry of another term at the index of `position`.
fn conflicts_with_committed(position: LogPosition, core: &Core) -> bool {
    let LogPosition { index, term } = position;
    index <= core.commit_index() && core.term_at(index).is_some_and(|own_term| own_term != term)
}

fn check_entry(entry: &Entry) -> Result<(), ValidationError> {
    // Only an entry with client writes has a context. The context describes the writes.
    let has_no_writes = entry.context.is_empty() && entry.data.len() <= COMMAND_BYTES_MAX;
    if !has_no_writes && Payload::read(entry.context.clone(), entry.data.clone()).is_none() {
        return reject("entry size");
    }
    match entry.get_entry_type() {
        EntryType::EntryNormal | EntryType::EntryConfChangeV2 => Ok(()),
        // No version writes this older type.
        EntryType::EntryConfChange => reject("entry type"),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::core::{MemoryLog, Start, bootstrap};
    use crate::fixtures::settle;

    fn core() -> Core {
        let entries = (2..6).map(|index| Entry { index, term: 1 + index / 4, ..Entry::default() }).collect();
        let hard_state = raft::eraftpb::HardState { term: 3, commit: 4, ..Default::default() };
        Core::new(Start {
            id: MemberId(1),
            log: MemoryLog::new(BOOTSTRAP, entries),
            applied: bootstrap(&[1, 2, 3], &[]),
            hard_state,
            election_ticks: 10,
            seed: 7,
            message_bytes_max: 1 << 20,
        })
    }

    fn message(kind: MessageType) -> Message {
        let mut message = Message { from: 2, to: 1, term: 3, ..Message::default() };
        message.set_msg_type(kind);
        message
    }

    fn rejection(message: Message) -> &'static str {
        match validate(&message, &core()) {
            Err(ValidationError::Invalid(reason)) => reason,
            other => panic!("{other:?}"),
        }
    }

    /// Without the check, each of these messages panics raft or stops the node permanently.
    #[test]
    fn harmful_message_is_rejected_with_reason() {
        use MessageType::*;
        assert_eq!(rejection(message(MsgPropose)), "type");
        assert_eq!(rejection(Message { term: 0, ..message(MsgReadIndex) }), "read context");
        assert_eq!(rejection(Message { to: 2, ..message(MsgAppend) }), "receiver");
        assert_eq!(rejection(Message { from: 9, ..message(MsgAppendResponse) }), "sender");
        assert_eq!(rejection(Message { from: 1, ..message(MsgAppend) }), "sender");
        assert_eq!(rejection(Message { term: u64::MAX, ..message(MsgRequestVote) }), "term");
        assert_eq!(rejection(Message { index: u64::MAX, ..message(MsgAppendResponse) }), "number");
        assert_eq!(rejection(Message { reject_hint: u64::MAX, ..message(MsgAppendResponse) }), "number");
        let gap = Entry { index: 9, term: 3, ..Entry::default() };
        assert_eq!(
            rejection(Message { index: 5, log_term: 2, entries: vec![gap].into(), ..message(MsgAppend) }),
            "gap"
        );
        let conflict = Entry { index: 4, term: 3, ..Entry::default() };
        let append = Message { index: 3, log_term: 1, entries: vec![conflict].into(), ..message(MsgAppend) };
        assert_eq!(rejection(append), "committed entry");
        let legacy = Entry { entry_type: EntryType::EntryConfChange, index: 6, term: 3, ..Entry::default() };
        let append = Message { index: 5, log_term: 2, entries: vec![legacy].into(), ..message(MsgAppend) };
        assert_eq!(rejection(append), "entry type");
        let mut snapshot = message(MsgSnapshot);
        let metadata = snapshot.mut_snapshot().mut_metadata();
        metadata.index = 4;
        metadata.term = 3;
        metadata.mut_conf_state().voters = vec![1, 2];
        assert_eq!(rejection(snapshot), "committed entry");
    }

    #[test]
    fn response_beyond_log_of_leader_is_rejected() {
        let mut core = core();
        core.campaign();
        settle(&mut core, &[2]);
        let term = core.status().term;
        let last = core.status().last;
        let rejected = Err(ValidationError::Invalid("response index"));
        for (index, reject_hint, expected) in [(last, last, Ok(())), (last + 1, 0, rejected), (0, last + 1, rejected)] {
            let response = Message { term, index, reject_hint, ..message(MessageType::MsgAppendResponse) };
            assert_eq!(validate(&response, &core), expected);
        }
    }

    /// A change may list 16 addresses with long host names.
    #[test]
    fn large_membership_change_is_accepted() {
        let data = vec![7; 8 << 10].into();
        let change = Entry { entry_type: EntryType::EntryConfChangeV2, index: 6, term: 3, data, ..Entry::default() };
        let append = Message { index: 5, log_term: 2, entries: vec![change].into(), ..message(MessageType::MsgAppend) };
        assert_eq!(validate(&append, &core()), Ok(()));
    }

    /// Raft asserts that a new leader's log is durable. A node requests votes only once its log is
    /// durable, so a vote that arrives earlier is invalid.
    #[test]
    fn vote_before_log_is_durable_is_rejected() {
        let mut core = core();
        let entry = Entry { index: 6, term: 3, data: vec![1].into(), ..Entry::default() };
        let append = Message { index: 5, log_term: 2, entries: vec![entry].into(), ..message(MessageType::MsgAppend) };
        assert_eq!(validate(&append, &core), Ok(()));
        core.step(append);
        let rejections = [
            (MessageType::MsgRequestVoteResponse, "vote without a request"),
            (MessageType::MsgRequestPreVoteResponse, "vote without a request"),
            (MessageType::MsgTimeoutNow, "log not durable"),
        ];
        for (kind, reason) in rejections {
            assert_eq!(validate(&message(kind), &core), Err(ValidationError::Invalid(reason)));
        }
        handle_ready(&mut core);
        for (kind, _) in rejections {
            assert_eq!(validate(&message(kind), &core), Ok(()));
        }
    }

    #[test]
    fn commit_index_beyond_log_means_lost_data() {
        let heartbeat = Message { commit: 6, ..message(MessageType::MsgHeartbeat) };
        assert_eq!(validate(&heartbeat, &core()), Err(ValidationError::DataLost { commit: 6, last: 5 }));
        let delayed = Message { commit: 6, term: 2, ..message(MessageType::MsgHeartbeat) };
        assert_eq!(validate(&delayed, &core()), Ok(()), "raft ignores leaders of older terms");
    }

    prop_compose! {
        fn number()(near in 0u64..9, far in any::<u64>(), pick in 0..12) -> u64 {
            match pick { 0 => far, 1 => u64::MAX, 2 => u64::MAX - 1, _ => near }
        }
    }

    prop_compose! {
        fn any_entry()(
            index in number(),
            term in number(),
            kind in 0..4i32,
            context in prop::sample::select(&[0, 16, 24, 25, 56, 84][..]),
            data in 0..2usize,
        ) -> Entry {
            let mut entry = Entry { index, term, ..Entry::default() };
            entry.set_entry_type(if kind == 3 { EntryType::EntryConfChangeV2 } else { EntryType::EntryNormal });
            entry.context = vec![0; context].into();
            entry.data = vec![0; data * RequestId::BYTES].into();
            entry
        }
    }

    prop_compose! {
        fn any_message()(
            kind in 0..20i32,
            addresses in (0u64..5, 0u64..3),
            numbers in (number(), number(), number(), number(), number(), number(), number()),
            entries in prop::collection::vec(any_entry(), 0..4),
            is_plausible in any::<bool>(),
            reject in any::<bool>(),
            context in 0..70usize,
        ) -> Message {
            let mut message = Message { from: addresses.0, to: addresses.1, reject, ..Message::default() };
            message.set_msg_type(protobuf::ProtobufEnum::from_i32(kind).unwrap_or(MessageType::MsgAppend));
            let (term, log_term, index, commit, commit_term, hint, snapshot) = numbers;
            message.term = term;
            message.log_term = log_term;
            message.index = index;
            message.commit = commit;
            message.commit_term = commit_term;
            message.reject_hint = hint;
            message.request_snapshot = if snapshot < 8 { 0 } else { snapshot };
            message.context = vec![0; context].into();
            message.entries = entries.into();
            if is_plausible {
                // Half of the messages have plausible entries, which pass the first checks.
                for (after, entry) in (1..).zip(message.entries.iter_mut()) {
                    entry.index = index.wrapping_add(after);
                    entry.term = entry.term.max(log_term).min(term);
                }
            }
            message
        }
    }

    proptest! {
        /// Raft does not panic on any sequence of valid messages, as a follower or as a leader.
        #[test]
        fn valid_messages_never_make_raft_panic(
            messages in prop::collection::vec(any_message(), 1..30),
            leads in any::<bool>(),
        ) {
            let mut core = core();
            if leads {
                core.campaign();
                for kind in [MessageType::MsgRequestPreVoteResponse, MessageType::MsgRequestVoteResponse] {
                    handle_ready(&mut core);
                    core.step(Message { term: 4, ..message(kind) });
                }
                handle_ready(&mut core);
                prop_assert!(core.is_leader());
            }
            for message in messages {
                if validate(&message, &core).is_ok() {
                    core.step(message);
                    handle_ready(&mut core);
                }
            }
        }
    }

    fn handle_ready(core: &mut Core) {
        while let Some(last) = core.handle_ready().disk_writes.last() {
            core.persisted(last.number);
        }
    }
}
