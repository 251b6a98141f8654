//! The queue of outgoing messages for one peer.
//!
//! The node enqueues messages without waiting. The *stream*, a long-lived HTTP response to the
//! peer, dequeues them. An outbox that is full or has no stream drops new messages, and raft
//! retransmits those that still matter.
//!
//! Heartbeats, votes and acknowledgements overtake log entries and forwarded writes. Otherwise a
//! busy leader could lose its leadership.

use std::collections::VecDeque;
use std::task::Waker;
use std::time::Duration;

use parking_lot::Mutex;
use raft::eraftpb::MessageType;
use raftkv_base::Preemptible;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::protocol::header::Packet;

/// The queue length limit.
pub const QUEUED_MESSAGES_MAX: usize = 4096;
/// The size limit of all queued messages. The connection holds up to one more batch.
pub const QUEUED_BYTES_MAX: usize = 32 << 20;
/// A stream dequeues messages until its batch reaches this size.
const BATCH_BYTES: usize = 256 << 10;

/// The queue of outgoing messages for one peer.
#[derive(Default)]
pub struct Outbox {
    queues: Preemptible<Mutex<OutboxQueues>>,
}

#[derive(Default)]
struct OutboxQueues {
    /// Heartbeats, votes, acknowledgements and all other small messages.
    urgent: VecDeque<Packet>,
    /// Messages with entries or a snapshot. They wait until no urgent one is left.
    bulk: VecDeque<Packet>,
    bytes: usize,
    /// The last sequence number that was used. The first message has number 1.
    sequence: u64,
    /// The number of the newest stream. Older streams get no messages.
    generation: u64,
    stream: Option<AttachedStream>,
    is_closed: bool,
}

struct AttachedStream {
    /// Set while the stream waits for a message.
    waker: Option<Waker>,
    /// Closes the stream's connection when cancelled.
    connection: CancellationToken,
    /// When the stream last took messages, or found none.
    last_progress: Instant,
    /// The stream is closed if messages wait this long without progress.
    stall_timeout: Duration,
}

/// The result of [`Outbox::take`].
pub enum TakenMessages {
    /// The first message has this sequence number. The others follow without gaps.
    Messages { sequence: u64, messages: Vec<Packet> },
    /// The queue is empty. The next message wakes the stream.
    Nothing,
    /// A newer stream has replaced this one, or the peer was removed.
    Detached,
}

impl Outbox {
    /// Adds messages and wakes the stream. Returns the number of dropped messages.
    pub fn push(&self, messages: impl Iterator<Item = Packet>) -> usize {
        let mut queues = self.queues.lock();
        let was_empty = queues.is_empty();
        let mut dropped = 0;
        for packet in messages {
            let size = memory_size(&packet);
            let is_full = queues.len() >= QUEUED_MESSAGES_MAX || queues.bytes + size > QUEUED_BYTES_MAX;
            if is_full || queues.stream.is_none() {
                dropped += 1;
                continue;
            }
            queues.bytes += size;
            match packet.message.msg_type {
                MessageType::MsgAppend | MessageType::MsgSnapshot => queues.bulk.push_back(packet),
                MessageType::MsgPropose if !packet.message.entries.is_empty() => queues.bulk.push_back(packet),
                _ => queues.urgent.push_back(packet),
            }
        }

        let Some(stream) = &mut queues.stream else { return dropped };
        // An idle stream is not stalled, so the timeout starts with the first queued message.
        if was_empty {
            stream.last_progress = Instant::now();
        } else if stream.last_progress.elapsed() > stream.stall_timeout {
            // The peer has stopped reading, or its host is gone without closing the connection. TCP
            // would wait much longer.
            stream.connection.cancel();
        }

        let waker = stream.waker.take();
        drop(queues);
        if let Some(waker) = waker {
            waker.wake();
        }
        dropped
    }

    /// Adds a new stream and closes the peer's earlier one. Returns the generation of the new one.
    pub fn attach(&self, connection: CancellationToken, stall_timeout: Duration) -> u64 {
        let mut queues = self.queues.lock();
        queues.generation += 1;
        let stream = AttachedStream { waker: None, connection, last_progress: Instant::now(), stall_timeout };
        if queues.is_closed {
            stream.connection.cancel();
        } else if let Some(old) = queues.stream.replace(stream) {
            old.connection.cancel();
        }
        queues.generation
    }

    /// Removes a stream that has ended. Returns `None` if a newer one has replaced it.
    ///
    /// Drops the queued messages and returns their count. They could be stale by the time the peer
    /// opens the next stream.
    pub fn detach(&self, generation: u64) -> Option<usize> {
        let mut queues = self.queues.lock();
        if queues.generation != generation || queues.stream.is_none() {
            return None;
        }
        queues.stream = None;
        Some(queues.clear())
    }

    /// Dequeues a batch for the stream of `generation`. Registers the waker if the queue is empty.
    pub fn take(&self, generation: u64, waker: &Waker) -> TakenMessages {
        let mut queues = self.queues.lock();
        if queues.generation != generation {
            return TakenMessages::Detached;
        }
        let is_empty = queues.is_empty();
        let Some(stream) = &mut queues.stream else { return TakenMessages::Detached };
        stream.last_progress = Instant::now();
        if is_empty {
            stream.waker = Some(waker.clone());
            return TakenMessages::Nothing;
        }

        // This is the first message's number. Each `pop` advances the counter.
        let sequence = queues.sequence + 1;
        let mut messages = Vec::with_capacity(queues.len().min(64));
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && let Some((message, size)) = queues.pop()
        {
            bytes += size;
            messages.push(message);
        }
        TakenMessages::Messages { sequence, messages }
    }

    /// Records that the stream of `generation` is making progress on its last batch.
    /// Returns false if that stream has been replaced, or the peer was removed.
    pub fn record_progress(&self, generation: u64) -> bool {
        let mut queues = self.queues.lock();
        if queues.generation != generation {
            return false;
        }
        let Some(stream) = &mut queues.stream else { return false };
        stream.last_progress = Instant::now();
        true
    }

    /// Returns the sequence number for a snapshot's message, which bypasses the outbox.
    pub fn next_sequence(&self) -> u64 {
        let mut queues = self.queues.lock();
        queues.sequence += 1;
        queues.sequence
    }

    /// Drops the queued appends and forwarded writes.
    pub fn drop_entries(&self) {
        let mut queues = self.queues.lock();
        while let Some(packet) = queues.bulk.pop_front() {
            queues.bytes -= memory_size(&packet);
        }
    }

    /// Drops all messages and closes the stream, because the peer is removed.
    ///
    /// The outbox accepts no further messages.
    pub fn close(&self) {
        let mut queues = self.queues.lock();
        queues.is_closed = true;
        queues.clear();
        if let Some(stream) = queues.stream.take() {
            stream.connection.cancel();
        }
    }

    /// Returns whether the peer has a stream open.
    pub fn is_attached(&self) -> bool {
        self.queues.lock().stream.is_some()
    }

    /// Returns the number of queued messages and their size in bytes.
    pub fn queued(&self) -> (usize, usize) {
        let queues = self.queues.lock();
        (queues.len(), queues.bytes)
    }
}

impl OutboxQueues {
    fn len(&self) -> usize {
        self.urgent.len() + self.bulk.len()
    }

    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Removes the next message. Returns it with its size.
    fn pop(&mut self) -> Option<(Packet, usize)> {
        let message = self.urgent.pop_front().or_else(|| self.bulk.pop_front())?;
        let size = memory_size(&message);
        self.bytes -= size;
        self.sequence += 1;
        Some((message, size))
    }

    /// Drops all messages. Returns their count.
    fn clear(&mut self) -> usize {
        let dropped = self.len();
        self.urgent = VecDeque::new();
        self.bulk = VecDeque::new();
        self.bytes = 0;
        dropped
    }
}

/// Returns the approximate size of a message in memory.
///
/// It runs on the node's task. The exact size would require visiting every field.
fn memory_size(Packet { message, .. }: &Packet) -> usize {
    const MESSAGE_BYTES: usize = 420;
    const ENTRY_BYTES: usize = 112;
    let entries = message.entries.iter().map(|entry| ENTRY_BYTES + entry.data.len() + entry.context.len());
    MESSAGE_BYTES + entries.sum::<usize>() + message.get_snapshot().data.len() + message.context.len()
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::Arc;
    use std::task::Poll;

    use raft::eraftpb::{Entry, Message};
    use raftkv_interleavings::{block_on, explore, spawn};

    use super::*;
    use crate::IO_TIMEOUT;

    fn message(msg_type: MessageType, bytes: usize) -> Packet {
        let mut message = Message { msg_type, ..Message::default() };
        message.entries.push(Entry { data: vec![0; bytes].into(), ..Entry::default() });
        message.into()
    }

    fn append(bytes: usize) -> Packet {
        message(MessageType::MsgAppend, bytes)
    }

    fn types(taken: TakenMessages) -> Vec<MessageType> {
        match taken {
            TakenMessages::Messages { messages, .. } => messages.iter().map(|packet| packet.message.msg_type).collect(),
            TakenMessages::Nothing => Vec::new(),
            TakenMessages::Detached => panic!("detached"),
        }
    }

    #[test]
    fn heartbeat_overtakes_waiting_appends() {
        let outbox = Outbox::default();
        let stream = outbox.attach(CancellationToken::new(), IO_TIMEOUT);
        outbox.push((0..3).map(|_| append(BATCH_BYTES)));
        assert_eq!(types(outbox.take(stream, Waker::noop())), [MessageType::MsgAppend], "an append fills a batch");
        outbox.push([message(MessageType::MsgHeartbeat, 0)].into_iter());
        assert_eq!(
            types(outbox.take(stream, Waker::noop())),
            [MessageType::MsgHeartbeat, MessageType::MsgAppend],
            "the heartbeat overtakes two appends"
        );
    }

    #[test]
    fn forwarded_writes_wait_for_urgent_messages() {
        let outbox = Outbox::default();
        let stream = outbox.attach(CancellationToken::new(), IO_TIMEOUT);
        outbox.push([message(MessageType::MsgPropose, 100)].into_iter());
        outbox.push([message(MessageType::MsgHeartbeatResponse, 0)].into_iter());
        let expected = [MessageType::MsgHeartbeatResponse, MessageType::MsgPropose];
        assert_eq!(types(outbox.take(stream, Waker::noop())), expected);
    }

    /// An empty append announces the commit of the entries before it.
    #[test]
    fn empty_append_waits_for_earlier_ones() {
        let outbox = Outbox::default();
        let stream = outbox.attach(CancellationToken::new(), IO_TIMEOUT);
        let empty = Message { msg_type: MessageType::MsgAppend, ..Message::default() };
        outbox.push([append(1), empty.into()].into_iter());
        let TakenMessages::Messages { messages, .. } = outbox.take(stream, Waker::noop()) else { panic!("messages") };
        assert_eq!(messages.iter().map(|packet| packet.message.entries.len()).collect::<Vec<_>>(), [1, 0]);
    }

    #[test]
    fn full_outbox_drops_new_messages() {
        let outbox = Outbox::default();
        assert_eq!(outbox.push((0..70).map(|_| append(1))), 70, "there is no stream");
        let stream = outbox.attach(CancellationToken::new(), IO_TIMEOUT);
        assert_eq!(outbox.push((0..5000).map(|_| append(1))), 5000 - QUEUED_MESSAGES_MAX);
        assert_eq!(outbox.detach(stream), Some(QUEUED_MESSAGES_MAX));
        outbox.attach(CancellationToken::new(), IO_TIMEOUT);
        assert_eq!(
            outbox.push((0..33).map(|_| append(1 << 20))),
            2,
            "31 appends of 1 MiB fit into 32 MiB with their overhead"
        );
        assert!(outbox.queued().1 <= QUEUED_BYTES_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn stream_closes_only_when_stalled() {
        let outbox = Outbox::default();
        let connection = CancellationToken::new();
        let generation = outbox.attach(connection.clone(), IO_TIMEOUT);
        outbox.push((0..9).map(|_| append(BATCH_BYTES)));
        for _ in 0..4 {
            tokio::time::advance(IO_TIMEOUT * 2 / 3).await;
            assert_eq!(types(outbox.take(generation, Waker::noop())).len(), 1);
            outbox.push(std::iter::once(append(1)));
        }
        assert!(!connection.is_cancelled(), "the peer makes progress despite a backlog");
        tokio::time::advance(IO_TIMEOUT * 2).await;
        outbox.push(std::iter::once(append(1)));
        assert!(connection.is_cancelled(), "the peer has stalled");
    }

    #[test]
    fn newer_stream_takes_over_waiting_messages() {
        let outbox = Outbox::default();
        let connection = CancellationToken::new();
        let old = outbox.attach(connection.clone(), IO_TIMEOUT);
        outbox.push([append(1)].into_iter());
        let new = outbox.attach(CancellationToken::new(), IO_TIMEOUT);
        assert!(connection.is_cancelled());
        assert!(matches!(outbox.take(old, Waker::noop()), TakenMessages::Detached));
        assert!(!outbox.record_progress(old));
        assert_eq!(outbox.detach(old), None);
        assert_eq!(types(outbox.take(new, Waker::noop())).len(), 1);
        assert_eq!(outbox.queued(), (0, 0));
    }

    #[test]
    fn stream_of_removed_peer_is_closed() {
        let outbox = Outbox::default();
        let connection = CancellationToken::new();
        outbox.close();
        outbox.attach(connection.clone(), IO_TIMEOUT);
        assert!(connection.is_cancelled());
        assert!(!outbox.is_attached());
    }

    #[test]
    fn race_with_waiting_stream_loses_no_wake_up() {
        explore(|| {
            let outbox = Arc::<Outbox>::default();
            let stream = outbox.attach(CancellationToken::new(), IO_TIMEOUT);
            let of_node = outbox.clone();
            spawn(move || of_node.push([append(0)].into_iter()));
            block_on(poll_fn(|cx| {
                if types(outbox.take(stream, cx.waker())).is_empty() { Poll::Pending } else { Poll::Ready(()) }
            }));
        });
    }
}
