//! The queue of outgoing messages for one peer.
//!
//! The node enqueues messages without waiting. Two *streams*, which are long-lived HTTP responses
//! to the peer, dequeue them: the entry stream takes appends and forwarded writes, and the control
//! stream takes all other messages. An outbox that is full or has no control stream drops new
//! messages, and raft retransmits those that still matter. Forwarded writes are also dropped if
//! their timeout expires while they are queued.

use std::collections::VecDeque;
use std::task::Waker;
use std::time::Duration;

use parking_lot::Mutex;
use raft::eraftpb::{Message, MessageType};
use raftkv_base::Preemptible;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::protocol::header::Packet;
use crate::protocol::stream_kind::StreamKind::{self, Control, Entries};

/// The queue length limit.
pub const QUEUED_MESSAGES_MAX: usize = 4096;
/// The size limit of all queued messages. Each connection holds up to one more batch.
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
    /// The messages of each kind, and when they were queued.
    queues: [VecDeque<(Packet, Instant)>; 2],
    bytes: usize,
    /// The last sequence number that was used. The first message has number 1.
    sequence: u64,
    /// Identifies the current pair of streams, and increases with each new control stream. Streams
    /// of an older generation get no messages.
    generation: u64,
    streams: [Option<AttachedStream>; 2],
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
    /// The sequence number of the last message that the stream took, or 0.
    last_sequence: u64,
}

/// Identifies a stream that was attached to an outbox.
#[derive(Clone, Copy)]
pub struct StreamId {
    pub kind: StreamKind,
    generation: u64,
}

/// The result of [`Outbox::take`].
pub enum TakenMessages {
    /// A batch of messages with consecutive sequence numbers, starting at `sequence`.
    /// `other_sequence` is the number of the last message that the other stream took, or 0.
    Messages { sequence: u64, other_sequence: u64, messages: Vec<Packet> },
    /// The queue is empty. The next message wakes the stream.
    Nothing,
    /// A newer stream has replaced this one, or the peer was removed.
    Detached,
}

impl Outbox {
    /// Adds messages and wakes their streams. Returns the number of dropped messages.
    pub fn push(&self, messages: impl Iterator<Item = Packet>) -> usize {
        let mut queues = self.queues.lock();
        let had_messages = StreamKind::ALL.map(|kind| queues.has_messages(kind));
        let now = Instant::now();
        let mut dropped = 0;
        for packet in messages {
            let size = memory_size(&packet);
            let is_full = queues.len() >= QUEUED_MESSAGES_MAX || queues.bytes + size > QUEUED_BYTES_MAX;
            if is_full || !queues.is_attached() {
                dropped += 1;
                continue;
            }
            queues.bytes += size;
            queues.queues[StreamKind::of(&packet.message) as usize].push_back((packet, now));
        }

        let wakers = StreamKind::ALL.map(|kind| {
            let has_messages = queues.has_messages(kind);
            let stream = queues.streams[kind as usize].as_mut().filter(|_| has_messages)?;
            // An idle stream is not stalled, so the timeout starts with the first queued message.
            if !had_messages[kind as usize] {
                stream.last_progress = now;
            } else if now - stream.last_progress > stream.stall_timeout {
                // The peer has stopped reading, or its host is gone without closing the connection.
                // Close the connection now, because TCP would take much longer to time out.
                stream.connection.cancel();
            }
            stream.waker.take()
        });
        drop(queues);
        wakers.into_iter().flatten().for_each(Waker::wake);
        dropped
    }

    /// Adds a stream. A control stream closes the peer's earlier streams.
    ///
    /// Closes the new stream instead if the peer has been removed. An entry stream is also closed
    /// unless a control stream is attached and has no entry stream yet.
    pub fn attach(&self, kind: StreamKind, connection: CancellationToken, stall_timeout: Duration) -> StreamId {
        let mut queues = self.queues.lock();
        if kind == Control {
            queues.close_streams();
            queues.generation += 1;
        }
        let is_expected = kind == Control || (queues.is_attached() && queues.streams[kind as usize].is_none());
        if queues.is_closed || !is_expected {
            connection.cancel();
            // Generations start at 1, so this ID never matches an attached stream.
            return StreamId { kind, generation: 0 };
        }
        let last_progress = Instant::now();
        queues.streams[kind as usize] =
            Some(AttachedStream { waker: None, connection, last_progress, stall_timeout, last_sequence: 0 });
        StreamId { kind, generation: queues.generation }
    }

    /// Removes a stream that has ended, and closes the other stream. Returns `None` if the ended
    /// stream was no longer attached.
    ///
    /// Otherwise drops the queued messages and returns their count. The messages could be stale by
    /// the time the peer opens the next streams.
    pub fn detach(&self, id: StreamId) -> Option<usize> {
        let mut queues = self.queues.lock();
        queues.stream(id)?;
        queues.close_streams();
        Some(queues.clear())
    }

    /// Dequeues a batch of messages for a stream. If its queue is empty, registers `waker` to be
    /// woken by the next message.
    pub fn take(&self, id: StreamId, waker: &Waker) -> TakenMessages {
        let mut queues = self.queues.lock();
        // This is the first message's number. Each `pop` advances the counter.
        let sequence = queues.sequence + 1;
        let mut messages = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && queues.stream(id).is_some()
            && let Some((message, size)) = queues.pop(id.kind)
        {
            bytes += size;
            messages.push(message);
        }

        let last_sequence = queues.sequence;
        let other_sequence = queues.streams[id.kind.other() as usize].as_ref().map_or(0, |other| other.last_sequence);
        let Some(stream) = queues.stream(id) else { return TakenMessages::Detached };
        stream.last_progress = Instant::now();
        if messages.is_empty() {
            stream.waker = Some(waker.clone());
            return TakenMessages::Nothing;
        }
        stream.last_sequence = last_sequence;
        TakenMessages::Messages { sequence, other_sequence, messages }
    }

    /// Records that a stream is making progress on its last batch.
    /// Returns false if that stream has been replaced, or the peer was removed.
    pub fn record_progress(&self, id: StreamId) -> bool {
        let mut queues = self.queues.lock();
        let Some(stream) = queues.stream(id) else { return false };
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
        while let Some((packet, _)) = queues.queues[Entries as usize].pop_front() {
            queues.bytes -= memory_size(&packet);
        }
    }

    /// Drops all messages and closes the streams, because the peer is removed.
    ///
    /// The outbox accepts no further messages.
    pub fn close(&self) {
        let mut queues = self.queues.lock();
        queues.is_closed = true;
        queues.clear();
        queues.close_streams();
    }

    /// Returns whether the peer has a stream open.
    pub fn is_attached(&self) -> bool {
        self.queues.lock().is_attached()
    }

    /// Returns the number of queued messages and their size in bytes.
    pub fn queued(&self) -> (usize, usize) {
        let queues = self.queues.lock();
        (queues.len(), queues.bytes)
    }
}

impl OutboxQueues {
    fn len(&self) -> usize {
        self.queues.iter().map(VecDeque::len).sum()
    }

    fn is_attached(&self) -> bool {
        self.streams[Control as usize].is_some()
    }

    /// Returns a stream, unless it is no longer attached.
    fn stream(&mut self, id: StreamId) -> Option<&mut AttachedStream> {
        self.streams[id.kind as usize].as_mut().filter(|_| id.generation == self.generation)
    }

    fn close_streams(&mut self) {
        for stream in self.streams.iter_mut().filter_map(Option::take) {
            stream.connection.cancel();
        }
    }

    fn has_messages(&self, stream: StreamKind) -> bool {
        !self.queues[stream as usize].is_empty()
    }

    /// Removes the next message for `stream`. Returns it with its size.
    fn pop(&mut self, stream: StreamKind) -> Option<(Packet, usize)> {
        loop {
            let (mut packet, queued_at) = self.queues[stream as usize].pop_front()?;
            let size = memory_size(&packet);
            self.bytes -= size;
            if deduct_wait(&mut packet.message, || queued_at.elapsed()) {
                self.sequence += 1;
                return Some((packet, size));
            }
        }
    }

    /// Drops all messages. Returns their count.
    fn clear(&mut self) -> usize {
        let dropped = self.len();
        self.queues = Default::default();
        self.bytes = 0;
        dropped
    }
}

/// Subtracts the time that forwarded writes have spent in an outbox from their timeout. Returns
/// false if no time is left, in which case the caller must drop the message.
///
/// The leader starts the timeout only when the message arrives, so the time in the outbox would
/// otherwise not count. All other messages are left unchanged.
pub fn deduct_wait(message: &mut Message, waited: impl FnOnce() -> Duration) -> bool {
    if message.msg_type != MessageType::MsgPropose || message.entries.is_empty() {
        return true;
    }
    // The node puts the timeout into this field, in milliseconds.
    message.commit = message.commit.saturating_sub(waited().as_millis() as u64);
    message.commit > 0
}

/// Returns the approximate size of a message in memory.
///
/// This function runs on the node's task, so it must be cheap. The exact size would require
/// visiting every field.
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

    use raft::eraftpb::Entry;
    use raftkv_interleavings::{block_on, explore, spawn};

    use super::*;
    use crate::IO_TIMEOUT;

    fn message(msg_type: MessageType, bytes: usize) -> Packet {
        let mut message = Message { msg_type, commit: 5000, ..Message::default() };
        message.entries.push(Entry { data: vec![0; bytes].into(), ..Entry::default() });
        message.into()
    }

    fn append(bytes: usize) -> Packet {
        message(MessageType::MsgAppend, bytes)
    }

    /// Attaches both streams. Returns the entry stream, which `connection` carries.
    fn attach_both(outbox: &Outbox, connection: CancellationToken) -> StreamId {
        outbox.attach(Control, CancellationToken::new(), IO_TIMEOUT);
        outbox.attach(Entries, connection, IO_TIMEOUT)
    }

    fn types(taken: TakenMessages) -> Vec<MessageType> {
        match taken {
            TakenMessages::Messages { messages, .. } => messages.iter().map(|packet| packet.message.msg_type).collect(),
            TakenMessages::Nothing => Vec::new(),
            TakenMessages::Detached => panic!("detached"),
        }
    }

    /// An empty append announces the commit of the entries before it, so it must not overtake them.
    #[test]
    fn empty_append_waits_for_earlier_ones() {
        let outbox = Outbox::default();
        let stream = attach_both(&outbox, CancellationToken::new());
        let empty = Message { msg_type: MessageType::MsgAppend, ..Message::default() };
        outbox.push([append(1), empty.into()].into_iter());
        let TakenMessages::Messages { messages, .. } = outbox.take(stream, Waker::noop()) else { panic!("messages") };
        assert_eq!(messages.iter().map(|packet| packet.message.entries.len()).collect::<Vec<_>>(), [1, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn forwarded_writes_lose_the_time_that_they_wait() {
        for (waited_millis, expected) in [(4000, vec![1000, 5000]), (5000, vec![5000])] {
            let outbox = Outbox::default();
            let stream = attach_both(&outbox, CancellationToken::new());
            outbox.push([message(MessageType::MsgPropose, 100), append(100)].into_iter());
            tokio::time::advance(Duration::from_millis(waited_millis)).await;
            let TakenMessages::Messages { messages, .. } = outbox.take(stream, Waker::noop()) else {
                panic!("messages")
            };
            assert_eq!(Vec::from_iter(messages.iter().map(|packet| packet.message.commit)), expected);
            assert_eq!(outbox.queued(), (0, 0));
        }
    }

    /// Leader requests and responses have the same type as forwarded writes. They use the field of
    /// the timeout for other values.
    #[tokio::test(start_paused = true)]
    async fn response_to_forwarded_writes_has_no_timeout() {
        let outbox = Outbox::default();
        let streams = StreamKind::ALL.map(|kind| outbox.attach(kind, CancellationToken::new(), IO_TIMEOUT));
        let response = Message { msg_type: MessageType::MsgPropose, commit: 2, ..Message::default() };
        outbox.push([response.clone().into()].into_iter());
        tokio::time::advance(Duration::from_secs(1)).await;
        let stream = streams[StreamKind::of(&response) as usize];
        let TakenMessages::Messages { messages, .. } = outbox.take(stream, Waker::noop()) else { panic!("messages") };
        assert_eq!(messages[0].message, response);
    }

    #[test]
    fn full_outbox_drops_new_messages() {
        let outbox = Outbox::default();
        assert_eq!(outbox.push((0..70).map(|_| append(1))), 70, "there is no stream");
        let stream = attach_both(&outbox, CancellationToken::new());
        assert_eq!(outbox.push((0..5000).map(|_| append(1))), 5000 - QUEUED_MESSAGES_MAX);
        assert_eq!(outbox.detach(stream), Some(QUEUED_MESSAGES_MAX));
        attach_both(&outbox, CancellationToken::new());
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
        let generation = attach_both(&outbox, connection.clone());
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
        let old = attach_both(&outbox, connection.clone());
        outbox.push([append(1)].into_iter());
        let new = attach_both(&outbox, CancellationToken::new());
        assert!(connection.is_cancelled());
        assert!(matches!(outbox.take(old, Waker::noop()), TakenMessages::Detached));
        assert!(!outbox.record_progress(old));
        assert_eq!(outbox.detach(old), None);
        assert_eq!(types(outbox.take(new, Waker::noop())).len(), 1);
        assert_eq!(outbox.queued(), (0, 0));
    }

    #[test]
    fn each_stream_names_the_last_message_of_the_other() {
        let outbox = Outbox::default();
        let [control, entries] = StreamKind::ALL.map(|kind| outbox.attach(kind, CancellationToken::new(), IO_TIMEOUT));
        let take = |stream| match outbox.take(stream, Waker::noop()) {
            TakenMessages::Messages { sequence, other_sequence, messages } => {
                (sequence, other_sequence, messages.len())
            }
            TakenMessages::Nothing | TakenMessages::Detached => panic!("no messages"),
        };
        outbox
            .push([append(1), message(MessageType::MsgHeartbeat, 0), message(MessageType::MsgPropose, 1)].into_iter());
        assert_eq!([take(entries), take(control)], [(1, 0, 2), (3, 2, 1)]);
        outbox.push([append(1)].into_iter());
        assert_eq!(take(entries), (4, 3, 1));
    }

    #[test]
    fn end_of_either_stream_closes_the_other() {
        for kind in StreamKind::ALL {
            let outbox = Outbox::default();
            let connections = StreamKind::ALL.map(|_| CancellationToken::new());
            let streams =
                StreamKind::ALL.map(|kind| outbox.attach(kind, connections[kind as usize].clone(), IO_TIMEOUT));
            assert_eq!(outbox.detach(streams[kind as usize]), Some(0));
            assert!(connections[kind.other() as usize].is_cancelled() && !outbox.is_attached());

            let late = CancellationToken::new();
            outbox.attach(Entries, late.clone(), IO_TIMEOUT);
            assert!(late.is_cancelled(), "an entry stream needs a control stream");
        }
    }

    #[test]
    fn stream_of_removed_peer_is_closed() {
        let outbox = Outbox::default();
        let connection = CancellationToken::new();
        outbox.close();
        outbox.attach(Control, connection.clone(), IO_TIMEOUT);
        assert!(connection.is_cancelled());
        assert!(!outbox.is_attached());
    }

    #[test]
    fn race_with_waiting_stream_loses_no_wake_up() {
        explore(|| {
            let outbox = Arc::<Outbox>::default();
            let stream = attach_both(&outbox, CancellationToken::new());
            let of_node = outbox.clone();
            spawn(move || of_node.push([append(0)].into_iter()));
            block_on(poll_fn(|cx| {
                if types(outbox.take(stream, cx.waker())).is_empty() { Poll::Pending } else { Poll::Ready(()) }
            }));
        });
    }
}
