//! Tracks the pending writes of this node's clients.
//!
//! Each write has exactly one outcome:
//!
//! - *applied*, when its entry is committed
//! - *rejected*, when it definitely reached no log
//! - *unknown*, when its deadline passes and it may be in a log
//!
//! Until then, the node retries each failed attempt under the same request ID. A write may appear
//! in the log more than once, and every member skips the duplicates. A write that is too old
//! gets no further attempt.

use std::collections::VecDeque;

use bytes::Bytes;
use raftkv_channels as channel;
use raftkv_channels::{Failure, Rejection, RequestId, WriteReply};
use raftkv_cluster::MemberId;
use tokio::time::Instant;

use super::attempts::Attempts;
use super::window::Class;
use crate::timer::Tick;

/// The writes that this process has admitted but not completed.
pub struct Pending<A> {
    node: MemberId,
    boot: u64,
    /// Sorted by counter. Writes almost always complete in that order.
    writes: VecDeque<PendingWrite<A>>,
    last_counter: u64,
    /// Counters of the writes to propose, by class and oldest first. Some may have completed since.
    waiting: [VecDeque<u64>; Class::ALL.len()],
    /// Bytes of all pending commands.
    bytes: usize,
}

/// A write and the client that waits for it.
pub struct OwnWrite<A> {
    pub command: Bytes,
    pub reply: WriteReply<A>,
    /// The tick at which the write times out. Ticks do not advance while the process is paused.
    pub deadline: Tick,
    /// The time at which the write reaches its age limit, if it has one. Unlike ticks, this clock
    /// keeps running while the process is paused.
    pub expires_at: Option<Instant>,
}

impl<A> OwnWrite<A> {
    /// Returns whether the write has reached its age limit, and so gets no further attempt.
    pub fn is_too_old(&self, now: Instant) -> bool {
        self.expires_at.is_some_and(|expires_at| expires_at <= now)
    }
}

/// A write that has a request ID.
struct PendingWrite<A> {
    counter: u64,
    own: OwnWrite<A>,
    class: Class,
    attempts: Attempts,
    /// Whether the write is in `waiting`.
    is_waiting: bool,
}

/// The number of writes that timed out, by outcome.
#[derive(Debug, PartialEq, Eq)]
pub struct Expired {
    pub rejected: u64,
    pub unknown: u64,
}

/// One attempt to get a write into the log: its request ID and its command.
pub type Proposed = (RequestId, Bytes);

impl<A> Pending<A> {
    pub fn new(node: MemberId, boot: u64) -> Self {
        Pending { node, boot, writes: VecDeque::new(), last_counter: 0, waiting: Default::default(), bytes: 0 }
    }

    pub fn len(&self) -> usize {
        self.writes.len()
    }

    /// Bytes of all pending commands.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the counter of the oldest pending write, or of the next write if none is pending.
    pub fn oldest(&self) -> u64 {
        self.writes.front().map_or(self.last_counter + 1, |write| write.counter)
    }

    /// Returns the number of writes queued for proposal. Some may have completed since.
    pub fn waiting(&self) -> usize {
        self.waiting.iter().map(VecDeque::len).sum()
    }

    pub fn has_waiting(&self, class: Class) -> bool {
        !self.waiting[class as usize].is_empty()
    }

    /// Returns a write of this process, if it is still pending.
    pub fn get(&self, request: RequestId) -> Option<&OwnWrite<A>> {
        position(&self.writes, request.counter).map(|position| &self.writes[position].own)
    }

    /// Gives a write its request ID, and queues it for its first attempt.
    pub fn accept(&mut self, own: OwnWrite<A>, class: Class) {
        self.last_counter += 1;
        self.bytes += own.command.len();
        self.waiting[class as usize].push_back(self.last_counter);
        let attempts = Attempts::default();
        self.writes.push_back(PendingWrite { counter: self.last_counter, own, class, attempts, is_waiting: true });
    }

    /// Returns the oldest waiting writes of a class, to propose them together.
    ///
    /// Returns at most `count` writes. Their commands total at most `bytes` bytes, unless the first
    /// command alone is larger. Opens an attempt for each write, which [`Pending::not_proposed`] or
    /// [`Pending::rejected`] closes.
    ///
    /// Every attempt begins here, so this method enforces the age limit. A write that is too old is
    /// rejected, unless an earlier attempt may have reached a log.
    pub fn take(&mut self, class: Class, count: usize, bytes: usize, now: Instant) -> Vec<Proposed> {
        let mut taken = Vec::with_capacity(count.min(self.waiting[class as usize].len()));
        let (node, boot) = (self.node, self.boot);
        let mut size = 0;
        while let Some(counter) = self.waiting[class as usize].pop_front() {
            let Some(write) = self.find(counter) else { continue };
            if write.own.is_too_old(now) {
                write.is_waiting = false;
                if !write.attempts.may_take_effect() {
                    self.reject(counter, Rejection::Busy);
                }
                continue;
            }
            size += write.own.command.len();
            if taken.len() == count || (size > bytes && !taken.is_empty()) {
                self.waiting[class as usize].push_front(counter);
                break;
            }
            taken.push((RequestId { node, boot, counter }, write.own.command.clone()));
            write.attempts.open();
            write.is_waiting = false;
        }
        taken
    }

    /// Closes attempts that definitely reached no log, and requeues their writes at the front.
    pub fn not_proposed(&mut self, proposed: &[Proposed]) {
        for (request, _) in proposed.iter().rev() {
            if let Some(write) = self.find(request.counter) {
                write.attempts.close();
            }
            self.wait_again(request.counter);
        }
    }

    /// Closes a rejected attempt, which definitely reached no log.
    ///
    /// Rejects the write, or requeues it if an earlier attempt may have reached a log.
    pub fn rejected(&mut self, (request, _): &Proposed, rejection: Rejection) {
        let counter = request.counter;
        let Some(write) = self.find(counter) else {
            return;
        };
        write.attempts.close();
        if write.attempts.may_take_effect() {
            self.wait_again(counter);
        } else {
            self.reject(counter, rejection);
        }
    }

    /// Records a rejection, without retrying. If an earlier attempt may have reached a log, the
    /// write stays pending until its commit or its deadline.
    pub fn give_up(&mut self, (request, _): &Proposed, rejection: Rejection) {
        let Some(write) = self.find(request.counter) else { return };
        write.attempts.close();
        if !write.attempts.may_take_effect() {
            self.reject(request.counter, rejection);
        }
    }

    /// Rejects all waiting writes, except for those that may already be in a log.
    pub fn reject_waiting(&mut self, rejection: Rejection) {
        for counter in std::mem::take(&mut self.waiting).into_iter().flatten() {
            match self.find(counter).filter(|write| write.attempts.may_take_effect()).map(|write| write.class) {
                Some(class) => self.waiting[class as usize].push_back(counter),
                None => self.reject(counter, rejection),
            }
        }
    }

    /// Requeues writes whose last attempt has an unknown outcome. These attempts stay open.
    pub fn lost(&mut self, proposed: &[Proposed]) {
        for (request, _) in proposed.iter().rev() {
            self.wait_again(request.counter);
        }
    }

    /// Requeues all writes, oldest first. The new leader may lack what the previous one accepted.
    pub fn leader_changed(&mut self) {
        self.waiting = Default::default();
        for write in &mut self.writes {
            write.is_waiting = true;
            self.waiting[write.class as usize].push_back(write.counter);
        }
    }

    fn wait_again(&mut self, counter: u64) {
        if let Some(write) = self.find(counter)
            && !write.is_waiting
        {
            write.is_waiting = true;
            let class = write.class;
            self.waiting[class as usize].push_front(counter);
        }
    }

    /// Removes a committed write, and returns the reply channel of its client and its deadline.
    ///
    /// Returns `None` if another process accepted the write, or if it has already completed.
    pub fn committed(&mut self, request: RequestId) -> Option<(WriteReply<A>, Tick)> {
        if request.node != self.node || request.boot != self.boot {
            return None;
        }
        self.remove(request.counter).map(|write| (write.own.reply, write.own.deadline))
    }

    /// Fails the writes whose deadline has passed, and those that are too old and in no log.
    ///
    /// `rejection` is the reason reported for the writes that reached no log.
    pub fn expire(&mut self, now: Tick, rejection: Rejection) -> Expired {
        let mut expired = Expired { rejected: 0, unknown: 0 };
        let instant = Instant::now();
        let is_hopeless = |write: &PendingWrite<A>| write.own.is_too_old(instant) && !write.attempts.may_take_effect();
        let overdue = self.writes.iter().filter(|write| write.own.deadline <= now || is_hopeless(write));
        for counter in Vec::from_iter(overdue.map(|write| write.counter)) {
            let write = self.remove(counter).expect("the write is pending");
            let failure = write.attempts.failure(rejection);
            match failure {
                Failure::Rejected(_) => expired.rejected += 1,
                Failure::Unknown => expired.unknown += 1,
            }
            channel::respond(write.own.reply, Err(failure));
        }

        // Without a leader, nothing else removes completed writes from `waiting`.
        for waiting in &mut self.waiting {
            waiting.retain(|counter| position(&self.writes, *counter).is_some());
        }
        expired
    }

    fn reject(&mut self, counter: u64, rejection: Rejection) {
        if let Some(write) = self.remove(counter) {
            channel::respond(write.own.reply, Err(Failure::Rejected(rejection)));
        }
    }

    fn find(&mut self, counter: u64) -> Option<&mut PendingWrite<A>> {
        self.writes.get_mut(position(&self.writes, counter)?)
    }

    fn remove(&mut self, counter: u64) -> Option<PendingWrite<A>> {
        let write = self.writes.remove(position(&self.writes, counter)?)?;
        self.bytes -= write.own.command.len();
        Some(write)
    }

    /// Panics if a write is forgotten, overdue, queued twice or miscounted.
    pub fn check_invariants(&self, now: Tick) {
        let mut times_queued = vec![0; self.writes.len()];
        for counter in self.waiting.iter().flatten() {
            if let Some(position) = position(&self.writes, *counter) {
                times_queued[position] += 1;
            }
        }

        let mut bytes = 0;
        for (write, times_queued) in self.writes.iter().zip(times_queued) {
            let counter = write.counter;
            assert!(write.is_waiting || write.attempts.may_take_effect(), "write {counter} is forgotten");
            assert_eq!(times_queued, u32::from(write.is_waiting), "how often write {counter} is queued");
            assert!(write.own.deadline > now, "write {counter} is overdue at tick {now}");
            bytes += write.own.command.len();
        }
        assert_eq!(self.bytes, bytes, "the size of the pending writes");
    }
}

/// Returns the position of a write in `writes`.
///
/// Counters are consecutive, so the position is usually the distance from the oldest counter. A
/// search is needed only if a write has completed out of order.
fn position<A>(writes: &VecDeque<PendingWrite<A>>, counter: u64) -> Option<usize> {
    let oldest = writes.front()?.counter;
    let offset = counter.checked_sub(oldest)? as usize;
    match writes.get(offset) {
        Some(write) if write.counter == counter => Some(offset),
        _ => writes.binary_search_by_key(&counter, |write| write.counter).ok(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use raftkv_base::WRITE_AGE_MAX;
    use raftkv_channels::Applied;
    use raftkv_cluster::LogPosition;
    use tokio::sync::oneshot;
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    type WriteReceiver = oneshot::Receiver<Result<Applied<()>, Failure>>;

    fn pending() -> Pending<()> {
        Pending::new(MemberId(1), 7)
    }

    fn write(pending: &mut Pending<()>, command: &'static str, deadline: Tick) -> WriteReceiver {
        let (reply, response) = oneshot::channel();
        let (command, expires_at) = (Bytes::from_static(command.as_bytes()), Some(Instant::now() + WRITE_AGE_MAX));
        pending.accept(OwnWrite { command, reply, deadline, expires_at }, Class::Small);
        response
    }

    fn commands(proposed: &[Proposed]) -> Vec<&[u8]> {
        proposed.iter().map(|(_, command)| &command[..]).collect()
    }

    fn take(pending: &mut Pending<()>, count: usize, bytes: usize) -> Vec<Proposed> {
        pending.take(Class::Small, count, bytes, Instant::now())
    }

    #[test]
    fn expired_write_is_unknown_if_it_was_proposed() {
        let mut pending = pending();
        let mut proposed = write(&mut pending, "a", Tick(5));
        let mut waiting = write(&mut pending, "b", Tick(5));
        let mut later = write(&mut pending, "c", Tick(6));
        assert_eq!(commands(&take(&mut pending, 1, 99)), [b"a"]);
        assert_eq!(pending.expire(Tick(4), Rejection::NoLeader), Expired { rejected: 0, unknown: 0 });
        assert_eq!(pending.expire(Tick(5), Rejection::NoLeader), Expired { rejected: 1, unknown: 1 });
        assert_eq!(proposed.try_recv().unwrap(), Err(Failure::Unknown));
        assert_eq!(waiting.try_recv().unwrap(), Err(Failure::Rejected(Rejection::NoLeader)));
        assert!(later.try_recv().is_err());
        assert_eq!((pending.len(), pending.bytes(), pending.waiting()), (1, 1, 1));
    }

    #[test]
    fn write_that_reached_no_log_expires_as_rejected() {
        let mut pending = pending();
        let mut response = write(&mut pending, "a", Tick(5));
        let first = take(&mut pending, 9, 99);
        pending.not_proposed(&first);
        assert_eq!(pending.expire(Tick(5), Rejection::NoLeader), Expired { rejected: 1, unknown: 0 });
        assert_eq!(response.try_recv().unwrap(), Err(Failure::Rejected(Rejection::NoLeader)));
    }

    /// The first attempt may be in the previous leader's log, even though the second is rejected.
    #[test]
    fn rejection_leaves_earlier_attempt_open() {
        let mut pending = pending();
        let mut response = write(&mut pending, "a", Tick(5));
        assert_eq!(take(&mut pending, 9, 99).len(), 1);
        pending.leader_changed();
        let again = take(&mut pending, 9, 99);
        pending.rejected(&again[0], Rejection::Busy);
        assert!(response.try_recv().is_err(), "the first attempt is open");
        assert!(pending.waiting() > 0);
        assert_eq!(pending.expire(Tick(5), Rejection::NoLeader), Expired { rejected: 0, unknown: 1 });
        assert_eq!(response.try_recv().unwrap(), Err(Failure::Unknown));
    }

    /// The response to the first attempt may arrive after the retry. It closes only the first.
    #[test]
    fn late_response_leaves_later_attempt_open() {
        type Respond = fn(&mut Pending<()>, &[Proposed]);
        let rejected: Respond =
            |pending, attempts| pending.rejected(&attempts[0], Rejection::DiskFull { member: MemberId(1) });
        let not_proposed: Respond = |pending, attempts| pending.not_proposed(attempts);
        let lost: Respond = |pending, attempts| pending.lost(attempts);
        for respond in [rejected, not_proposed, lost] {
            let mut pending = pending();
            let mut response = write(&mut pending, "a", Tick(5));
            let first = take(&mut pending, 9, 99);
            pending.leader_changed();
            assert_eq!(take(&mut pending, 9, 99).len(), 1);
            respond(&mut pending, &first);
            assert!(response.try_recv().is_err());
            let third = take(&mut pending, 9, 99);
            assert_eq!((third.len(), pending.waiting()), (1, 0), "the write is in the queue once");
            pending.rejected(&third[0], Rejection::Busy);
            pending.expire(Tick(5), Rejection::NoLeader);
            assert_eq!(response.try_recv().unwrap(), Err(Failure::Unknown), "the second attempt may be in a log");
        }
    }

    #[test]
    fn full_disk_rejects_writes_that_are_in_no_log() {
        let mut pending = pending();
        let mut responses = ["tried", "new"].map(|command| write(&mut pending, command, Tick(5)));
        take(&mut pending, 1, 99);
        pending.leader_changed();
        pending.reject_waiting(Rejection::DiskFull { member: MemberId(1) });
        assert!(responses[0].try_recv().is_err(), "the first write may be in a log");
        assert_eq!(
            responses[1].try_recv().unwrap(),
            Err(Failure::Rejected(Rejection::DiskFull { member: MemberId(1) }))
        );
        assert_eq!(commands(&take(&mut pending, 9, 99)), [b"tried"]);
    }

    #[test]
    fn writes_proposed_again_keep_order_and_limits() {
        let mut pending = pending();
        let _responses = ["a", "b", "c", "d"].map(|command| write(&mut pending, command, Tick(5)));
        let first = take(&mut pending, 3, 2);
        assert_eq!(commands(&first), [b"a", b"b"], "the limit is two bytes");
        pending.not_proposed(&first);
        assert_eq!(commands(&take(&mut pending, 3, 99)), [b"a", b"b", b"c"], "the limit is three writes");
        pending.leader_changed();
        assert_eq!(commands(&take(&mut pending, 9, 99)), [b"a", b"b", b"c", b"d"]);
    }

    #[test]
    fn committed_write_completes_once_in_its_process() {
        let mut pending = pending();
        let _response = write(&mut pending, "a", Tick(5));
        let request = take(&mut pending, 1, 99)[0].0;
        assert!(pending.committed(RequestId { boot: 6, ..request }).is_none());
        assert!(pending.committed(RequestId { node: MemberId(2), ..request }).is_none());
        assert!(pending.committed(request).is_some());
        assert!(pending.committed(request).is_none());
        assert_eq!((pending.len(), pending.bytes()), (0, 0));
    }

    #[test]
    fn expired_writes_release_their_bytes() {
        let mut pending = pending();
        let _responses = [write(&mut pending, "other", Tick(2)), write(&mut pending, "one", Tick(1))];
        assert_eq!(pending.bytes(), 8);
        assert_eq!(pending.expire(Tick(1), Rejection::NoLeader), Expired { rejected: 1, unknown: 0 });
        assert_eq!(pending.bytes(), 5);
    }

    proptest! {
        /// Each write gets exactly one response, and is only rejected if no log can have it.
        /// Nothing is left once all writes have completed.
        #[test]
        fn each_write_gets_one_correct_response(steps in prop::collection::vec((0..12u8, any::<usize>()), 1..100)) {
            let mut pending = pending();
            let mut now = Tick::START;
            // For each pending write: its client, its length and its open attempts.
            let mut clients: BTreeMap<u64, (WriteReceiver, usize, u32)> = BTreeMap::new();
            let mut in_flight: Vec<Vec<Proposed>> = Vec::new();
            let mut counter = 0;
            for (step, choice) in steps.into_iter().chain([(9, 100)]) {
                let batch = if in_flight.is_empty() { 0 } else { choice % in_flight.len() };
                match step {
                    0..=2 => {
                        counter += 1;
                        let command = &"abc"[..1 + choice % 3];
                        clients.insert(counter, (write(&mut pending, command, now + 3), command.len(), 0));
                    }
                    3 | 4 => {
                        let taken = take(&mut pending, 1 + choice % 4, choice / 4 % 9);
                        for attempt in &taken {
                            clients.get_mut(&attempt.0.counter).expect("it has no response").2 += 1;
                        }
                        in_flight.push(taken);
                    }
                    5 | 6 if !in_flight.is_empty() => {
                        let batch = in_flight.swap_remove(batch);
                        for attempt in &batch {
                            clients.entry(attempt.0.counter).and_modify(|client| client.2 -= 1);
                        }
                        match step {
                            5 => pending.not_proposed(&batch),
                            _ => batch.iter().for_each(|attempt| pending.rejected(attempt, Rejection::Busy)),
                        }
                    }
                    7 if !in_flight.is_empty() => pending.lost(&in_flight.swap_remove(batch)),
                    8 => {
                        let in_log =
                            clients.iter().filter(|(_, client)| client.2 > 0).map(|(counter, _)| *counter).next();
                        if let Some(counter) = in_log {
                            let (reply, _) =
                                pending.committed(RequestId { node: MemberId(1), boot: 7, counter }).expect("a client waits");
                            reply.send(Ok(Applied { position: LogPosition { index: 2, term: 1 }, output: () })).unwrap();
                        }
                    }
                    9 => {
                        now += choice as u64 % 3 + u64::from(choice == 100) * 3;
                        pending.expire(now, Rejection::NoLeader);
                    }
                    10 => pending.leader_changed(),
                    11 => pending.reject_waiting(Rejection::DiskFull { member: MemberId(1) }),
                    _ => {}
                }
                for (counter, mut client) in std::mem::take(&mut clients) {
                    match client.0.try_recv() {
                        Err(TryRecvError::Empty) => drop(clients.insert(counter, client)),
                        Err(TryRecvError::Closed) => {
                            return Err(TestCaseError::fail(format!("write {counter} got no response")));
                        }
                        Ok(Err(Failure::Rejected(_))) => {
                            prop_assert_eq!(client.2, 0, "write {} may be in a log", counter)
                        }
                        Ok(Err(Failure::Unknown) | Ok(_)) => prop_assert!(client.2 > 0, "write {counter} is in no log"),
                    }
                }
                let bytes: usize = clients.values().map(|client| client.1).sum();
                prop_assert_eq!((pending.len(), pending.bytes()), (clients.len(), bytes));
                prop_assert_eq!(pending.oldest(), clients.keys().next().copied().unwrap_or(counter + 1));
            }
            prop_assert_eq!((pending.len(), take(&mut pending, 9, 99).len(), pending.waiting()), (0, 0, 0));
        }

        /// No write is forgotten, and none is in the queue twice.
        #[test]
        fn write_without_attempt_waits_once(steps in prop::collection::vec((0..6u8, 1..5usize), 1..60)) {
            let mut pending = pending();
            let mut responses = Vec::new();
            let mut in_flight = Vec::new();
            for (step, count) in steps {
                match step {
                    0 => responses.push(write(&mut pending, "a", Tick(5))),
                    1 => in_flight.push(take(&mut pending, count, 99)),
                    2 => pending.leader_changed(),
                    3 => pending.not_proposed(&in_flight.pop().unwrap_or_default()),
                    4 => pending.lost(&in_flight.pop().unwrap_or_default()),
                    _ => in_flight.reverse(),
                }
            }
            in_flight.iter().for_each(|batch| pending.not_proposed(batch));
            let mut waiting: Vec<u64> = take(&mut pending, 99, 99).iter().map(|attempt| attempt.0.counter).collect();
            waiting.sort_unstable();
            prop_assert_eq!(waiting, (1..=responses.len() as u64).collect::<Vec<_>>());
        }
    }
}
