//! The messages with which a follower forwards writes to the leader, and the leader responds.
//!
//! They share the stream of raft's messages. So a link that stalls the writes of a follower also
//! stalls its heartbeat responses, and a leader that loses a quorum this way steps down.
//!
//! Both have the type `MsgPropose`, but raft never sees them. `index` is the number of the batch.
//!
//! ```text
//! writes     an entry for each write: `context` is its request ID, and `data` its command
//! response   no entries; `context` is JSON: a `[request ID, rejection]` for each rejected write
//! ```

use bytes::Bytes;
use raft::eraftpb::{Entry, Message, MessageType};
use raftkv_channels::{Rejection, RequestId};
use raftkv_cluster::MemberId;

use super::call::to_json;

/// A message about a batch of forwarded writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Forward {
    /// Asks the leader to append these writes. There is at least one.
    Writes { batch: u64, writes: Vec<(RequestId, Bytes)> },
    /// Lists the rejected writes of a batch, in its order. The leader has appended the others.
    Response { batch: u64, rejected: Vec<(RequestId, Rejection)> },
}

impl Forward {
    pub fn into_message(self, from: MemberId, to: MemberId) -> Message {
        let message = Message { msg_type: MessageType::MsgPropose, from: from.0, to: to.0, ..Message::default() };
        match self {
            Forward::Writes { batch, writes } => {
                let entries = writes.into_iter().map(|(request, command)| {
                    let context = Bytes::copy_from_slice(&request.to_bytes());
                    Entry { context, data: command, ..Entry::default() }
                });
                Message { index: batch, entries: entries.collect(), ..message }
            }
            Forward::Response { batch, rejected } => Message { index: batch, context: to_json(&rejected), ..message },
        }
    }

    /// Decodes a `MsgPropose`. Returns `None` if it is malformed.
    ///
    /// Each command is copied. Otherwise a command that stays in memory would keep the whole
    /// message alive.
    pub fn read(message: &Message) -> Option<Forward> {
        let batch = message.index;
        if message.entries.is_empty() {
            return Some(Forward::Response { batch, rejected: serde_json::from_slice(&message.context).ok()? });
        }
        let mut writes = Vec::with_capacity(message.entries.len());
        for entry in &message.entries {
            writes.push((RequestId::from_bytes(&entry.context)?, Bytes::copy_from_slice(&entry.data)));
        }
        Some(Forward::Writes { batch, writes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST: RequestId = RequestId { node: MemberId(1), boot: 2, counter: 3 };

    /// Any change of these fields needs a new version of the peer protocol.
    #[test]
    fn writes_have_the_documented_format() {
        let writes = Forward::Writes { batch: 7, writes: vec![(REQUEST, "a".into())] };
        let context = [1, 2, 3].map(u64::to_le_bytes).concat().into();
        let entries = vec![Entry { context, data: "a".into(), ..Entry::default() }].into();
        let message =
            Message { msg_type: MessageType::MsgPropose, from: 1, to: 2, index: 7, entries, ..Message::default() };
        assert_eq!(writes.clone().into_message(MemberId(1), MemberId(2)), message);
        assert_eq!(Forward::read(&message), Some(writes));
    }

    /// Any change of these fields or of the JSON needs a new version of the peer protocol.
    #[test]
    fn response_has_the_documented_format() {
        let response = Forward::Response { batch: 7, rejected: vec![(REQUEST, Rejection::Busy)] };
        let context = r#"[[{"node":1,"boot":2,"counter":3},"Busy"]]"#.into();
        let message =
            Message { msg_type: MessageType::MsgPropose, from: 2, to: 1, index: 7, context, ..Message::default() };
        assert_eq!(response.clone().into_message(MemberId(2), MemberId(1)), message);
        assert_eq!(Forward::read(&message), Some(response));
    }

    #[test]
    fn write_without_a_request_id_is_malformed() {
        let writes = Forward::Writes { batch: 7, writes: vec![(REQUEST, "a".into()), (REQUEST, Bytes::new())] };
        let mut message = writes.clone().into_message(MemberId(1), MemberId(2));
        assert_eq!(Forward::read(&message), Some(writes));
        message.entries[1].context.truncate(5);
        assert_eq!(Forward::read(&message), None);
    }
}
