//! Linearizable reads that wait until this node has applied everything committed before them.
//!
//! The node asks the leader for its commit index. One read-index request serves all reads that
//! arrived before the request was sent. Each request has a unique context, because a delayed
//! response could otherwise release newer reads too early.
//!
//! A request is *open* until its response arrives. Reads that arrive while a request is open share
//! the next request, which is sent when the response arrives, or after 2 ms. So a fast network
//! carries few requests, and on a slow network, a read does not wait for the whole round trip of an
//! earlier read. Once the oldest open request is older than 16 ms, the wait grows to an eighth of
//! that request's age. About eight requests are then in flight, however long the round trip is.
//!
//! An open stream loses no message, so an early retry would only add to the congestion that delays
//! the response. The node retries a request if the leader changes, if a stream to or from the
//! leader breaks or opens, and otherwise after an election timeout.
//!
//! While responses arrive within 2 ms, a leader is *thrifty*: it asks only a quorum to confirm its
//! leadership. The leader asks all followers again if a confirmation takes 2 ms or longer, and for
//! the first request in each tick.

use std::collections::VecDeque;
use std::time::Duration;

use raft::ReadState;
use raftkv_base::rare_paths::Threshold;
use raftkv_channels as channel;
use raftkv_channels::{ReadReply, Rejection, RequestId};
use raftkv_cluster::MemberId;
use tokio::time::Instant;

use crate::core::Core;
use crate::timer::{Tick, Timer};

/// Maximum number of reads waiting for the leader. Further reads are rejected as busy.
const READS_MAX: usize = 65_536;

/// How long new reads wait for the response to an open request, unless responses are slow.
///
/// The simulation's `tiny` value is longer. Its round trips take at least 2 ms, so it would
/// otherwise never make a thrifty request.
const WAIT_MILLIS_MAX: Threshold<u64> = Threshold { normal: 2, tiny: 5 };

/// The target number of requests per round trip on a slow network. New reads wait for the age of
/// the oldest open request, divided by this number.
const REQUESTS_PER_ROUND_TRIP: u32 = 8;

/// The pending reads, in arrival order. Deadlines and `now` are in ticks.
#[derive(Default)]
pub struct Reads {
    node: MemberId,
    boot: u64,
    /// The minimum election timeout, after which an unanswered request is repeated.
    timeout_ticks: u64,
    /// Reads that have no read index yet.
    waiting: VecDeque<PendingRead>,
    /// The number of the last read-index request.
    last_request: u64,
    /// The newest request whose response has arrived.
    last_answered: u64,
    /// The number of the read-index request for which leader requests wait, or 0. See
    /// [`Reads::confirm_leadership`].
    awaited: u64,
    /// The last request, unless the leader has changed since.
    sent: Option<SentRequest>,
    /// The send times of the open requests, oldest first. There are rarely more than 100, because
    /// the interval between requests grows with the age of the oldest one, and a retry clears the
    /// list.
    open: VecDeque<Instant>,
    timer: Timer,
    confirmed: VecDeque<Confirmed>,
}

/// Reads that wait for the node to reach their read index.
struct Confirmed {
    index: u64,
    reads: Vec<PendingRead>,
}

struct SentRequest {
    tick: Tick,
    /// When this request counts as lost. A late response still serves its reads.
    lost_at: Tick,
    /// When a request for new reads may be sent, even if this one has no response yet.
    due: Instant,
    /// Whether the next request waits for this one, at most until `lost_at`.
    blocks_next: bool,
    is_thrifty: bool,
    /// Whether the response arrived within [`WAIT_MILLIS_MAX`].
    was_quick: bool,
}

struct PendingRead {
    reply: ReadReply,
    deadline: Tick,
    /// The first read-index request that may serve this read: the next one after its arrival.
    request: u64,
}

impl Reads {
    pub fn new(node: MemberId, boot: u64, timeout_ticks: u64) -> Self {
        Reads { node, boot, timeout_ticks, ..Reads::default() }
    }

    pub fn len(&self) -> usize {
        self.waiting.len() + self.confirmed.iter().map(|confirmed| confirmed.reads.len()).sum::<usize>()
    }

    /// Accepts a read, or rejects it if too many wait.
    ///
    /// Deadlines must not decrease.
    pub fn accept(&mut self, reply: ReadReply, deadline: Tick) {
        if self.waiting.len() >= READS_MAX {
            channel::respond(reply, Err(Rejection::Busy));
            return;
        }
        self.waiting.push_back(PendingRead { reply, deadline, request: self.last_request + 1 });
    }

    /// Schedules a read-index request to confirm this member's leadership, and returns the number
    /// of that request.
    ///
    /// After a change of leader, the response confirms nothing, because the new leader may have
    /// sent it.
    pub fn confirm_leadership(&mut self) -> u64 {
        self.awaited = self.last_request + 1;
        self.awaited
    }

    /// Whether the response to this request, or to a later one, has arrived.
    pub fn is_answered(&self, request: u64) -> bool {
        request <= self.last_answered
    }

    /// Returns the newest request that a read or a leader request waits for.
    fn newest_awaited(&self) -> Option<u64> {
        let of_leader_requests = (!self.is_answered(self.awaited)).then_some(self.awaited);
        self.waiting.back().map(|newest| newest.request).max(of_leader_requests)
    }

    /// Asks the leader for its commit index if reads wait for it.
    pub fn request_index(&mut self, core: &mut Core, now: Tick) {
        let Some(newest) = self.newest_awaited() else { return };
        let has_new_reads = newest > self.last_request;
        // Stop waiting for the open request at its due time if another request would help: one that
        // asks all followers, or one that covers the new reads.
        if let Some(sent) = &mut self.sent
            && sent.blocks_next
            && (sent.is_thrifty || has_new_reads)
        {
            if sent.due <= Instant::now() {
                sent.blocks_next = false;
            } else {
                self.timer.set(sent.due);
            }
        }

        let Some(context) = self.next_request(now) else { return };
        let is_thrifty = core.is_leader() && self.sent.as_ref().is_some_and(|sent| sent.tick == now && sent.was_quick);
        let is_sent = core.read_index(context, is_thrifty);
        if is_sent {
            self.requested(now, is_thrifty);
        }
    }

    /// Whether reads wait for a request that can be sent now.
    pub fn need_request(&self, now: Tick) -> bool {
        self.next_request(now).is_some()
    }

    /// Waits until the next request may be due, even though the open request has no response yet.
    pub async fn due(&mut self) {
        self.timer.expired().await;
    }

    /// Handles the leader's responses, and returns the reads to serve now, with their deadlines.
    ///
    /// `published` is the index of the last entry published to the service.
    pub fn release(&mut self, responses: Vec<ReadState>, published: u64) -> Vec<(ReadReply, Tick)> {
        for response in responses {
            self.on_response(&response.request_ctx, response.index);
        }
        self.ready(published)
    }

    /// Returns the context of the read-index request to send now, if one is needed.
    fn next_request(&self, now: Tick) -> Option<RequestId> {
        let is_blocked = self.sent.as_ref().is_some_and(|sent| sent.blocks_next && now < sent.lost_at);
        if self.newest_awaited().is_none() || is_blocked {
            return None;
        }
        Some(RequestId { node: self.node, boot: self.boot, counter: self.last_request + 1 })
    }

    /// Records that the next request was sent.
    fn requested(&mut self, now: Tick, is_thrifty: bool) {
        self.last_request += 1;
        if self.sent.as_ref().is_none_or(|sent| sent.lost_at <= now) {
            self.open.clear();
        }
        let sent_at = Instant::now();
        self.open.push_back(sent_at);
        let delay = sent_at - self.open[0];
        let due = sent_at + Duration::from_millis(WAIT_MILLIS_MAX.get()).max(delay / REQUESTS_PER_ROUND_TRIP);
        let lost_at = now + self.timeout_ticks;
        self.sent = Some(SentRequest { tick: now, lost_at, due, blocks_next: true, is_thrifty, was_quick: false });
        if is_thrifty {
            self.timer.set(due);
        }
    }

    /// Handles a read-index response.
    ///
    /// All reads that arrived before the request may be served at `index`.
    fn on_response(&mut self, context: &[u8], index: u64) {
        let Some(RequestId { node, boot, counter }) = RequestId::from_bytes(context) else { return };
        let is_own_request = node == self.node && boot == self.boot && counter <= self.last_request;
        if !is_own_request {
            return;
        }

        if counter == self.last_request
            && let Some(sent) = &mut self.sent
            && let Some(sent_at) = self.open.back()
        {
            sent.blocks_next = false;
            sent.was_quick = sent_at.elapsed() < Duration::from_millis(WAIT_MILLIS_MAX.get());
        }
        // The response also answers all earlier requests.
        let later_requests = (self.last_request - counter) as usize;
        self.open.drain(..self.open.len().saturating_sub(later_requests));
        self.last_answered = self.last_answered.max(counter);
        let served = self.waiting.partition_point(|waiting| waiting.request <= counter);
        if served > 0 {
            let reads = self.waiting.drain(..served).collect();
            self.confirmed.push_back(Confirmed { index, reads });
        }
        if self.newest_awaited().is_none() {
            self.timer.clear();
        }
    }

    /// Stops waiting for the response of the previous leader.
    pub fn leader_changed(&mut self) {
        self.sent = None;
        self.awaited = 0;
    }

    /// Retries the open request by the tick `retry_at`, because the request or its response may have
    /// been lost.
    pub fn messages_lost(&mut self, retry_at: Tick) {
        if let Some(sent) = &mut self.sent {
            sent.lost_at = sent.lost_at.min(retry_at);
        }
    }

    /// Removes and returns the reads whose index is at most `published`.
    fn ready(&mut self, published: u64) -> Vec<(ReadReply, Tick)> {
        let mut ready = Vec::new();
        while let Some(confirmed) = self.confirmed.pop_front_if(|confirmed| confirmed.index <= published) {
            ready.extend(confirmed.reads.into_iter().map(|waiting| (waiting.reply, waiting.deadline)));
        }
        ready
    }

    /// Rejects the reads whose deadline has passed, and returns how many.
    ///
    /// Either no leader has responded, or this node has not caught up with the read index.
    pub fn expire(&mut self, now: Tick) -> u64 {
        let mut expired = 0;
        let mut reject = |waiting: PendingRead, rejection| {
            expired += 1;
            channel::respond(waiting.reply, Err(rejection));
        };
        while let Some(waiting) = self.waiting.pop_front_if(|waiting| waiting.deadline <= now) {
            reject(waiting, Rejection::NoLeader);
        }
        for Confirmed { reads, .. } in &mut self.confirmed {
            let overdue = reads.partition_point(|waiting| waiting.deadline <= now);
            for waiting in reads.drain(..overdue) {
                reject(waiting, Rejection::Behind);
            }
        }
        self.confirmed.retain(|confirmed| !confirmed.reads.is_empty());
        expired
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;
    use tokio::sync::oneshot;
    use tokio::sync::oneshot::error::TryRecvError;
    use tokio::time::{advance, timeout};

    use super::*;
    use crate::core::raft_rs::forge_heartbeat;
    use crate::fixtures::{new_core, settle};

    type ReadReceiver = oneshot::Receiver<Result<(), Rejection>>;

    fn read(reads: &mut Reads, deadline: Tick) -> ReadReceiver {
        let (reply, response) = oneshot::channel();
        reads.accept(reply, deadline);
        response
    }

    fn request(reads: &mut Reads, now: Tick) -> [u8; RequestId::BYTES] {
        let context = reads.next_request(now).expect("a request is needed");
        reads.requested(now, false);
        context.to_bytes()
    }

    /// A read that arrived after the request may have to see entries after the index in the
    /// response.
    #[test]
    fn response_serves_only_reads_before_its_request() {
        let mut reads = Reads::new(MemberId(1), 7, 10);
        let _before = (read(&mut reads, Tick(9)), read(&mut reads, Tick(9)));
        let first = request(&mut reads, Tick(0));
        let _after = read(&mut reads, Tick(9));
        assert_eq!(reads.next_request(Tick(0)), None, "one request is open");
        reads.on_response(&first, 5);
        assert_eq!(reads.ready(4).len(), 0, "entry 5 is not published yet");
        assert_eq!(reads.ready(5).len(), 2);
        let second = request(&mut reads, Tick(0));
        reads.on_response(&second, 5);
        assert_eq!(reads.ready(5).len(), 1);
        assert_eq!(reads.next_request(Tick(1)), None);
    }

    #[test]
    fn late_response_counts_after_retry() {
        let mut reads = Reads::new(MemberId(1), 7, 10);
        let _read = read(&mut reads, Tick(9));
        let first = request(&mut reads, Tick(0));
        assert_eq!(reads.next_request(Tick(9)), None, "the response may only be late");
        let second = request(&mut reads, Tick(10));
        assert_ne!(first, second, "each request has a context of its own");
        reads.on_response(&first, 5);
        assert_eq!(reads.ready(5).len(), 1);
        reads.on_response(&second, 6);
        reads.on_response(&second, 6);
        assert_eq!(reads.ready(9).len(), 0);
    }

    #[test]
    fn response_to_unknown_request_is_ignored() {
        let mut reads = Reads::new(MemberId(1), 7, 10);
        let _read = read(&mut reads, Tick(9));
        let sent = RequestId::from_bytes(&request(&mut reads, Tick(0))).unwrap();
        reads.on_response(&RequestId { boot: 6, ..sent }.to_bytes(), 5);
        reads.on_response(&RequestId { counter: 2, ..sent }.to_bytes(), 5);
        reads.on_response(b"", 5);
        assert_eq!((reads.ready(9).len(), reads.len()), (0, 1));
    }

    #[test]
    fn expired_read_is_rejected_with_reason() {
        let mut reads = Reads::new(MemberId(1), 7, 10);
        let mut confirmed = read(&mut reads, Tick(3));
        let context = request(&mut reads, Tick(0));
        reads.on_response(&context, 5);
        let mut waiting = read(&mut reads, Tick(4));
        assert_eq!(reads.expire(Tick(3)), 1);
        assert_eq!(confirmed.try_recv().unwrap(), Err(Rejection::Behind));
        assert_eq!(waiting.try_recv(), Err(TryRecvError::Empty));
        assert_eq!(reads.expire(Tick(4)), 1);
        assert_eq!(waiting.try_recv().unwrap(), Err(Rejection::NoLeader));
        assert_eq!(reads.len(), 0);
    }

    #[test]
    fn new_leader_is_asked_immediately() {
        let mut reads = Reads::new(MemberId(1), 7, 10);
        let _read = read(&mut reads, Tick(9));
        request(&mut reads, Tick(0));
        assert_eq!(reads.next_request(Tick(0)), None);
        reads.leader_changed();
        let new = request(&mut reads, Tick(0));
        reads.on_response(&new, 5);
        assert_eq!(reads.ready(9).len(), 1);
    }

    #[test]
    fn each_open_request_serves_its_reads() {
        let mut reads = Reads::new(MemberId(1), 7, 10);
        let _first = read(&mut reads, Tick(9));
        let first = request(&mut reads, Tick(0));
        let _second = read(&mut reads, Tick(9));
        let second = request(&mut reads, Tick(10));
        reads.on_response(&first, 5);
        assert_eq!(reads.ready(5).len(), 1);
        reads.on_response(&second, 5);
        assert_eq!(reads.ready(5).len(), 1);
    }

    #[test]
    fn reads_beyond_limit_are_rejected() {
        let mut reads = Reads::new(MemberId(1), 7, 10);
        let mut responses: Vec<_> = (0..=READS_MAX).map(|_| read(&mut reads, Tick(3))).collect();
        assert_eq!(responses.pop().unwrap().try_recv().unwrap(), Err(Rejection::Busy));
        assert_eq!((reads.len(), reads.expire(Tick(3)), reads.len()), (READS_MAX, READS_MAX as u64, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn new_read_waits_2_ms_for_open_request() {
        let mut core = new_core(&[1, 2, 3], &[]);
        let mut reads = Reads::new(MemberId(1), 7, 10);
        let _first = read(&mut reads, Tick(9));
        reads.request_index(&mut core, Tick(0));
        assert!(reads.need_request(Tick(0)), "no leader is known");
        core.campaign();
        settle(&mut core, &[2]);
        reads.request_index(&mut core, Tick(0));
        assert!(!reads.need_request(Tick(0)));

        let _second = read(&mut reads, Tick(9));
        reads.request_index(&mut core, Tick(0));
        assert_eq!(reads.last_request, 1);
        timeout(Duration::from_millis(2 * WAIT_MILLIS_MAX.get()), reads.due()).await.unwrap();
        reads.request_index(&mut core, Tick(0));
        assert_eq!(reads.last_request, 2);

        timeout(Duration::from_millis(2 * WAIT_MILLIS_MAX.get()), reads.due()).await.unwrap_err();
        reads.request_index(&mut core, Tick(0));
        assert_eq!(reads.last_request, 2, "no read has arrived since");
    }

    /// A read arrives in each millisecond, for five round trips.
    #[tokio::test(start_paused = true)]
    async fn few_requests_are_open_at_any_round_trip() {
        for round_trip in [40, 400, 4000] {
            let mut core = new_core(&[1, 2, 3], &[]);
            core.step(forge_heartbeat(MemberId(2), MemberId(1), 2));
            let mut reads = Reads::new(MemberId(1), 7, 10);
            let mut requests: VecDeque<(u64, Bytes)> = VecDeque::new();
            let mut served = 0;
            for millis in 0..5 * round_trip {
                while let Some((_, context)) = requests.pop_front_if(|(sent, _)| *sent + round_trip <= millis) {
                    reads.on_response(&context, 1);
                }
                served += reads.ready(1).len() as u64;
                assert!(millis - served <= round_trip + round_trip / 8 + 1, "a read waits too long at {millis} ms");

                drop(read(&mut reads, Tick::NEVER));
                reads.request_index(&mut core, Tick(millis / 100));
                let sent = core.handle_ready();
                sent.disk_writes.iter().for_each(|write| core.persisted(write.number));
                let messages = sent.messages.into_iter().chain(core.handle_ready().messages);
                requests.extend(messages.flat_map(|message| message.entries).map(|entry| (millis, entry.data)));
                advance(Duration::from_millis(1)).await;
            }
            assert!(requests.len() <= 10, "{} requests are open at {round_trip} ms", requests.len());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn sparse_reads_are_thrifty_after_quick_response() {
        let mut core = new_core(&[1, 2, 3], &[]);
        core.campaign();
        settle(&mut core, &[2]);
        let mut reads = Reads::new(MemberId(1), 7, 10);
        let slow = WAIT_MILLIS_MAX.get();
        let requests = [(0, 1, false), (0, 1, true), (0, slow, true), (0, 1, false), (0, 1, true), (1, 1, false)];
        for (tick, round_trip_millis, is_thrifty) in requests {
            let _read = read(&mut reads, Tick(9));
            let context = reads.next_request(Tick(tick)).unwrap();
            reads.request_index(&mut core, Tick(tick));
            assert_eq!(reads.sent.as_ref().unwrap().is_thrifty, is_thrifty, "request {}", context.counter);
            advance(Duration::from_millis(round_trip_millis)).await;
            reads.on_response(&context.to_bytes(), 1);
            timeout(Duration::from_millis(10), reads.due()).await.expect_err("no read is waiting");
        }
    }

    proptest! {
        /// A read is served only when this node has published all that was committed before the
        /// read arrived. Each read gets one response.
        #[test]
        fn read_sees_every_commit_before_it(steps in prop::collection::vec((0..10u8, any::<usize>()), 1..100)) {
            let mut reads = Reads::new(MemberId(1), 7, 10);
            let mut committed = 1;
            let mut published = 1;
            let mut now = Tick::START;
            // The clients that wait, with the commit index at their arrival.
            let mut clients: Vec<(ReadReceiver, u64)> = Vec::new();
            // Requests to the leader, which may arrive late or twice, and its responses.
            let mut requests = Vec::new();
            let mut responses = Vec::new();
            for (step, choice) in steps {
                match step {
                    0 | 1 => clients.push((read(&mut reads, now + 4), committed)),
                    2 if reads.next_request(now).is_some() => requests.push(request(&mut reads, now)),
                    3 => committed += 1,
                    4 if !requests.is_empty() => responses.push((requests[choice % requests.len()], committed)),
                    5 if !responses.is_empty() => {
                        let (context, index) = responses.swap_remove(choice % responses.len());
                        reads.on_response(&context, index);
                    }
                    6 => published = committed.min(published + choice as u64 % 3),
                    7 => reads.leader_changed(),
                    8 => {
                        now += 1;
                        reads.expire(now);
                    }
                    9 => reads.messages_lost(now),
                    _ => {}
                }
                reads.ready(published).into_iter().for_each(|(reply, _)| reply.send(Ok(())).unwrap());
                for (mut client, arrived) in std::mem::take(&mut clients) {
                    match client.try_recv() {
                        Err(TryRecvError::Empty) => clients.push((client, arrived)),
                        Err(TryRecvError::Closed) => return Err(TestCaseError::fail("a read got no response")),
                        Ok(Ok(())) => prop_assert!(arrived <= published, "read misses entry {arrived}"),
                        Ok(Err(_)) => {}
                    }
                }
                prop_assert_eq!(reads.len(), clients.len());
            }
            prop_assert_eq!(reads.expire(now + 4), clients.len() as u64);
            prop_assert_eq!((reads.len(), reads.waiting.len(), reads.confirmed.len()), (0, 0, 0));
        }
    }
}
