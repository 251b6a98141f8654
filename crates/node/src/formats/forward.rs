//! The messages that forward writes and leader requests to the leader, and the leader's responses.
//!
//! Unlike raft's messages, these messages never wait for a disk write. A follower therefore also
//! uses them to report that its disk is slow.
//!
//! They share the streams of raft's messages. A link that stalls a follower's writes thus also
//! stalls that follower's heartbeat responses, and a leader that loses its quorum this way steps
//! down.
//!
//! All have the type `MsgPropose`, but raft never sees them. `index` is the number of the batch or
//! of the leader request, and `log_term` is the kind of the message.
//!
//! ```text
//! 0  writes           an entry for each write: `context` is its request ID, `data` its command;
//!                     `commit` is the timeout and `reject_hint` the reserve, in milliseconds
//! 0  response         no entries; `context` is JSON: `[request ID, rejection]` for each rejection;
//!                     `commit` is the `Admission`
//! 1  leader request   `context` is the body
//! 2  its response     `term` is the leader's; `context` is the body, unless `reject` is set
//! 3  late disk        no other fields
//! 4  receipt          `index` is the last one received; `commit` is the disk's fixed latency in
//!                     milliseconds, and `reject_hint` its bandwidth in bytes per second
//! ```

use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::{Entry, Message, MessageType};
use raftkv_channels::{Rejection, RequestId};
use raftkv_cluster::MemberId;

use super::call::to_json;

const WRITES: u64 = 0;
const LEADER_REQUEST: u64 = 1;
const LEADER_RESPONSE: u64 = 2;
const LATE_DISK: u64 = 3;
const RECEIPT: u64 = 4;

/// A message about a batch of forwarded writes, a leader request, or the sender's disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Forward {
    /// Asks the leader to append these writes. There is at least one.
    ///
    /// The leader appends no write later than `timeout` after the batch has arrived. If the writes
    /// are waiting for the leader's window, the leader rejects them once only `reserve` is left of
    /// the timeout.
    Writes { batch: u64, writes: Vec<(RequestId, Bytes)>, timeout: Duration, reserve: Duration },
    /// Lists the rejected writes of a batch. The leader has appended the others.
    Response { batch: u64, rejected: Vec<(RequestId, Rejection)>, admission: Admission },
    /// Carries a leader request to the leader's service.
    LeaderRequest { number: u64, body: Bytes },
    /// Carries the service's response, if there is one, and the term in which the sender was the
    /// leader.
    LeaderResponse { number: u64, term: u64, body: Option<Bytes> },
    /// Reports that the sender's current disk write has exceeded an election timeout. The sender
    /// repeats the message on each tick.
    LateDisk,
    /// Reports which entries have arrived, before the sender's high-latency disk has stored them.
    Receipt(Receipt),
}

/// Says that a follower has received the log up to `index`, and how fast its disk will store it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Receipt {
    pub index: u64,
    pub disk: HighLatencyDisk,
}

/// The speed of a disk whose fsync is slow at any size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HighLatencyDisk {
    pub fixed_millis: u64,
    /// A lower bound on the bandwidth.
    pub bytes_per_second: u64,
}

/// The result of a forwarded batch's admission at the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// The leader has appended each write, or has rejected it for a reason other than a timeout.
    Done = 1,
    /// The rejected writes ran out of time at the leader, so the follower does not retry them.
    TimedOut = 2,
}

impl Forward {
    pub fn into_message(self, from: MemberId, to: MemberId) -> Message {
        let message = Message { msg_type: MessageType::MsgPropose, from: from.0, to: to.0, ..Message::default() };
        match self {
            Forward::Writes { batch, writes, timeout, reserve } => {
                let entries = writes.into_iter().map(|(request, command)| {
                    let context = Bytes::copy_from_slice(&request.to_bytes());
                    Entry { context, data: command, ..Entry::default() }
                });
                let [commit, reject_hint] = [timeout, reserve].map(|time| time.as_millis() as u64);
                Message { index: batch, entries: entries.collect(), commit, reject_hint, ..message }
            }
            Forward::Response { batch, rejected, admission } => {
                Message { index: batch, context: to_json(&rejected), commit: admission as u64, ..message }
            }
            Forward::LeaderRequest { number, body } => {
                Message { log_term: LEADER_REQUEST, index: number, context: body, ..message }
            }
            Forward::LeaderResponse { number, term, body } => {
                let reject = body.is_none();
                let context = body.unwrap_or_default();
                Message { log_term: LEADER_RESPONSE, index: number, term, reject, context, ..message }
            }
            Forward::LateDisk => Message { log_term: LATE_DISK, ..message },
            Forward::Receipt(Receipt { index, disk }) => Message {
                log_term: RECEIPT,
                index,
                commit: disk.fixed_millis,
                reject_hint: disk.bytes_per_second,
                ..message
            },
        }
    }

    /// Decodes a `MsgPropose`. Returns `None` if it is malformed.
    ///
    /// Each command and each body is copied. A slice that stays in memory would otherwise keep the
    /// whole message buffer alive.
    pub fn read(message: &Message) -> Option<Forward> {
        let number = message.index;
        let body = || Bytes::copy_from_slice(&message.context);
        match message.log_term {
            WRITES => Forward::read_writes(message),
            LEADER_REQUEST => Some(Forward::LeaderRequest { number, body: body() }),
            LEADER_RESPONSE => {
                Some(Forward::LeaderResponse { number, term: message.term, body: (!message.reject).then(body) })
            }
            LATE_DISK => Some(Forward::LateDisk),
            RECEIPT => {
                let disk = HighLatencyDisk { fixed_millis: message.commit, bytes_per_second: message.reject_hint };
                Some(Forward::Receipt(Receipt { index: number, disk }))
            }
            _ => None,
        }
    }

    fn read_writes(message: &Message) -> Option<Forward> {
        let batch = message.index;
        if message.entries.is_empty() {
            let rejected = serde_json::from_slice(&message.context).ok()?;
            let admission =
                [Admission::Done, Admission::TimedOut].into_iter().find(|it| *it as u64 == message.commit)?;
            return Some(Forward::Response { batch, rejected, admission });
        }
        let mut writes = Vec::with_capacity(message.entries.len());
        for entry in &message.entries {
            writes.push((RequestId::from_bytes(&entry.context)?, Bytes::copy_from_slice(&entry.data)));
        }
        let [timeout, reserve] = [message.commit, message.reject_hint].map(Duration::from_millis);
        Some(Forward::Writes { batch, writes, timeout, reserve })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST: RequestId = RequestId { node: MemberId(1), boot: 2, counter: 3 };

    /// Any change of these fields needs a new version of the peer protocol.
    #[test]
    fn writes_have_the_documented_format() {
        let [timeout, reserve] = [900, 400].map(Duration::from_millis);
        let writes = Forward::Writes { batch: 7, writes: vec![(REQUEST, "a".into())], timeout, reserve };
        let context = [1, 2, 3].map(u64::to_le_bytes).concat().into();
        let entries = vec![Entry { context, data: "a".into(), ..Entry::default() }].into();
        let message = Message {
            msg_type: MessageType::MsgPropose,
            from: 1,
            to: 2,
            index: 7,
            commit: 900,
            reject_hint: 400,
            entries,
            ..Message::default()
        };
        assert_eq!(writes.clone().into_message(MemberId(1), MemberId(2)), message);
        assert_eq!(Forward::read(&message), Some(writes));
    }

    /// Any change of these fields or of the JSON needs a new version of the peer protocol.
    #[test]
    fn response_has_the_documented_format() {
        let response =
            Forward::Response { batch: 7, rejected: vec![(REQUEST, Rejection::Busy)], admission: Admission::TimedOut };
        let context = r#"[[{"node":1,"boot":2,"counter":3},"Busy"]]"#.into();
        let message = Message {
            msg_type: MessageType::MsgPropose,
            from: 2,
            to: 1,
            index: 7,
            commit: 2,
            context,
            ..Message::default()
        };
        assert_eq!(response.clone().into_message(MemberId(2), MemberId(1)), message);
        assert_eq!(Forward::read(&message), Some(response));
    }

    /// Any change of these fields needs a new version of the peer protocol.
    #[test]
    fn other_kinds_have_the_documented_format() {
        let base = Message { msg_type: MessageType::MsgPropose, from: 1, to: 2, index: 7, ..Message::default() };
        for (forward, message) in [
            (
                Forward::LeaderRequest { number: 7, body: "q".into() },
                Message { log_term: 1, context: "q".into(), ..base.clone() },
            ),
            (
                Forward::LeaderResponse { number: 7, term: 3, body: Some("r".into()) },
                Message { log_term: 2, term: 3, context: "r".into(), ..base.clone() },
            ),
            (
                Forward::LeaderResponse { number: 7, term: 3, body: None },
                Message { log_term: 2, term: 3, reject: true, ..base.clone() },
            ),
            (Forward::LateDisk, Message { log_term: 3, index: 0, ..base.clone() }),
            (
                Forward::Receipt(Receipt {
                    index: 7,
                    disk: HighLatencyDisk { fixed_millis: 600, bytes_per_second: 9000 },
                }),
                Message { log_term: 4, commit: 600, reject_hint: 9000, ..base.clone() },
            ),
        ] {
            assert_eq!(forward.clone().into_message(MemberId(1), MemberId(2)), message);
            assert_eq!(Forward::read(&message), Some(forward));
        }
        assert_eq!(Forward::read(&Message { log_term: 5, ..base }), None);
    }

    #[test]
    fn write_without_a_request_id_is_malformed() {
        let writes = Forward::Writes {
            batch: 7,
            writes: vec![(REQUEST, "a".into()), (REQUEST, Bytes::new())],
            timeout: Duration::ZERO,
            reserve: Duration::ZERO,
        };
        let mut message = writes.clone().into_message(MemberId(1), MemberId(2));
        assert_eq!(Forward::read(&message), Some(writes));
        message.entries[1].context.truncate(5);
        assert_eq!(Forward::read(&message), None);
    }
}
