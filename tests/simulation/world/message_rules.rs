//! Shows, loses and holds single raft messages for a script. Messages and their fields have the
//! names of the Raft paper. Random seeds use none of this.

use std::collections::BTreeMap;

use protobuf::ProtobufEnum as _;
use raft::eraftpb::{Message, MessageType};
use raftkv_channels::RequestId;
use raftkv_demo::language::Members;
use raftkv_transport::Packet;

use crate::script_runner::event_log::EventLog;
use crate::world::network::Link;

/// What a script has asked the network to do with single messages.
#[derive(Default)]
pub struct MessageRules {
    pub trace: Option<Trace>,
    /// Kinds that are lost on their way to a member, or to all if it is `None`.
    pub lost_kinds: Vec<(MessageType, Option<u64>)>,
    /// Appends with an entry at one of these indexes are lost, and their sender does not notice.
    pub lost_entries: Vec<u64>,
    /// A pre-vote changes no term and no vote. So a script can choose the candidates by delaying
    /// pre-votes, while the election timers run as they do in the server.
    pub holds_pre_votes: bool,
    /// The newest pre-vote on each link, and the generation of its sender.
    pub held: BTreeMap<Link, (u64, Packet)>,
}

impl MessageRules {
    pub fn loses_kind(&self, message: &Message) -> bool {
        self.lost_kinds.iter().any(|(kind, to)| *kind == message.msg_type && to.is_none_or(|to| to == message.to))
    }

    pub fn loses_entry(&self, message: &Message) -> bool {
        message.entries.iter().any(|entry| self.lost_entries.contains(&entry.index))
    }

    /// Returns a phrase for each rule that holds or loses messages.
    pub fn describe(&self) -> Vec<String> {
        let mut rules = Vec::new();
        if self.holds_pre_votes {
            rules.push("holds back pre-votes".to_owned());
        }
        for (kind, to) in &self.lost_kinds {
            match to {
                None => rules.push(format!("loses all {}", name(*kind))),
                Some(_) if self.lost_kinds.contains(&(*kind, None)) => {}
                Some(to) => rules.push(format!("loses {} to {to}", name(*kind))),
            }
        }
        rules.extend(self.lost_entries.iter().map(|index| format!("loses entry {index}")));
        rules
    }
}

/// Prints the selected messages when they are sent.
pub struct Trace {
    event_log: EventLog,
    /// Empty selects all members.
    members: Vec<u64>,
    /// Empty selects all kinds but the periodic heartbeats.
    kinds: Vec<MessageType>,
}

impl Trace {
    /// Each word is a member or a kind of message, which includes its replies.
    pub fn new(event_log: EventLog, words: &[&str], members: &Members) -> Result<Self, String> {
        let mut trace = Trace { event_log, members: Vec::new(), kinds: Vec::new() };
        for word in words {
            if *word == "leader" || word.parse::<u64>().is_ok() {
                trace.members.push(members.find(word)?);
            } else {
                let kind = parse_kind(word)?;
                trace.kinds.push(kind);
                trace.kinds.extend(parse_kind(&format!("{}Reply", name(kind))));
            }
        }
        Ok(trace)
    }

    pub fn record(&self, message: &Message, is_lost: bool) {
        let Message { from, to, msg_type, .. } = *message;
        let has_kind = if self.kinds.is_empty() { !is_periodic(message) } else { self.kinds.contains(&msg_type) };
        let has_member = self.members.is_empty() || self.members.contains(&from) || self.members.contains(&to);
        if has_kind && has_member {
            let lost = if is_lost { " (lost)" } else { "" };
            let line = format!("  {from} -> {to}  {:<18}  {}{lost}", name(msg_type), fields(message));
            self.event_log.record_result(line.trim_end().to_owned());
        }
    }
}

/// Accepts the name in a trace, or that in raft-rs.
pub fn parse_kind(word: &str) -> Result<MessageType, String> {
    let mut kinds = MessageType::values().iter().copied();
    kinds
        .find(|kind| name(*kind) == word || format!("{kind:?}") == word)
        .ok_or(format!("{word} is not a message, such as RequestVote or AppendEntries"))
}

pub fn name(kind: MessageType) -> &'static str {
    match kind {
        MessageType::MsgRequestPreVote => "PreVote",
        MessageType::MsgRequestPreVoteResponse => "PreVoteReply",
        MessageType::MsgRequestVote => "RequestVote",
        MessageType::MsgRequestVoteResponse => "RequestVoteReply",
        MessageType::MsgAppend => "AppendEntries",
        MessageType::MsgAppendResponse => "AppendEntriesReply",
        MessageType::MsgHeartbeat => "Heartbeat",
        MessageType::MsgHeartbeatResponse => "HeartbeatReply",
        MessageType::MsgReadIndex => "ReadIndex",
        MessageType::MsgReadIndexResp => "ReadIndexReply",
        MessageType::MsgSnapshot => "InstallSnapshot",
        MessageType::MsgTimeoutNow => "TimeoutNow",
        _ => "a local message",
    }
}

/// Whether this is a heartbeat that the leader's timer has caused, or the reply to one.
pub fn is_periodic(message: &Message) -> bool {
    let is_heartbeat = matches!(message.msg_type, MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse);
    is_heartbeat && !confirms_read(message)
}

fn confirms_read(heartbeat: &Message) -> bool {
    heartbeat.context.len() == RequestId::BYTES
}

/// Describes a message. `7@2` is the entry with index 7 and term 2.
pub fn fields(message: &Message) -> String {
    use MessageType::*;
    let Message { term, index, log_term, commit, reject, reject_hint, .. } = *message;
    let rest = match message.msg_type {
        MsgRequestPreVote | MsgRequestVote => format!(", lastLog {index}@{log_term}"),
        MsgRequestPreVoteResponse | MsgRequestVoteResponse if reject => ", denied".to_owned(),
        MsgRequestPreVoteResponse | MsgRequestVoteResponse => ", granted".to_owned(),
        MsgAppend => {
            let entries = Vec::from_iter(message.entries.iter().map(|entry| format!("{}@{}", entry.index, entry.term)));
            let entries = match &entries[..] {
                [first, _, .., last] => format!("{first} .. {last}"),
                few => few.join(" "),
            };
            format!(", prevLog {index}@{log_term}, entries [{entries}], leaderCommit {commit}")
        }
        MsgAppendResponse if reject => format!(", rejected, hint {reject_hint}@{log_term}"),
        MsgAppendResponse if index == 0 => ", rejected, the request has an old term".to_owned(),
        MsgAppendResponse => format!(", success, matchIndex {index}"),
        MsgHeartbeat | MsgHeartbeatResponse if confirms_read(message) => ", for a read".to_owned(),
        MsgHeartbeat => format!(", leaderCommit {commit}"),
        MsgReadIndex => return String::new(),
        MsgReadIndexResp => format!(", readIndex {index}"),
        MsgSnapshot => {
            let last = message.get_snapshot().get_metadata();
            format!(", lastIncluded {}@{}", last.index, last.term)
        }
        _ => String::new(),
    };
    format!("term {term}{rest}")
}
