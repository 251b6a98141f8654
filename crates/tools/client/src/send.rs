//! Sends a request to one member after the other, until one serves it or the timeout expires.
//!
//! An *attempt* sends the request to one member. The next attempt starts when the newest one fails,
//! when its member is [hung](crate::failover), or when it has used its share of the timeout. In the
//! last two cases the earlier attempt stays open, because it may still succeed. The idempotency key
//! makes sure that only one of them is applied.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use hyper::header::HeaderValue;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep_until, timeout};

use crate::attempt::Attempt;
use crate::error::Error;
use crate::http::Client;
use crate::request::{ClientRequest, ClientResponse, Repetition};
use crate::retry::{AttemptFailure, FailedAttempts, LastErrors};

/// Pause after each member was tried once.
const ROUND_PAUSE: Duration = Duration::from_millis(100);
/// A retry starts only if at least this much time is left. With a short request timeout, the
/// minimum shrinks to an eighth of one endpoint's share of that timeout.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(500);
/// How long a write that cannot be repeated looks for a member that passes a probe.
const SELECTION_TIME_MAX: Duration = Duration::from_secs(2);

/// Members store each idempotency key for a minute, so a shorter key allows more writes. With 96
/// random bits, ten years of 20,000 writes per second have a collision with a probability of 1e-10.
const IDEMPOTENCY_KEY_BYTES: usize = 12;

impl Client {
    /// Retries a request until a member serves it or the timeout expires.
    pub(crate) async fn send(&self, mut request: ClientRequest) -> Result<ClientResponse, Error> {
        let deadline = Instant::now() + self.current_timeout();
        match request.repetition {
            Repetition::Harmless => {}
            Repetition::Recognized => drop(request.headers.insert("idempotency-key", random_idempotency_key()?)),
            Repetition::Forbidden => self.select_member().await,
        }

        let mut call = Call::new(self, &request, deadline);
        let outcome = call.run().await;
        if request.wait.is_zero() {
            self.liveness.record_time(call.began);
        }
        outcome
    }

    /// Sends a request, and parses its JSON response.
    pub(crate) async fn fetch<T: DeserializeOwned>(&self, request: ClientRequest) -> Result<T, Error> {
        self.send(request).await?.json()
    }

    /// Returns one endpoint's share of the request timeout.
    pub(crate) fn time_per_endpoint(&self) -> Duration {
        self.current_timeout() / self.endpoints().len() as u32
    }

    /// Leaves a hung member before a write that could not leave it later.
    async fn select_member(&self) {
        let current = self.liveness.current();
        if self.endpoints().len() > 1 && !self.liveness.was_just_heard(current) {
            // If no member passes, the write itself finds out why.
            timeout(SELECTION_TIME_MAX.min(self.time_per_endpoint()), self.race(current)).await.ok();
        }
    }
}

/// One request with all its attempts.
struct Call<'a> {
    client: &'a Client,
    request: &'a ClientRequest,
    /// When the call began, or last left a hung member.
    began: Instant,
    deadline: Instant,
    /// The open attempt of each member.
    open: Vec<Option<Attempt<'a>>>,
    next: Next,
    failures: FailedAttempts,
    errors: LastErrors,
}

/// What leads to the next attempt.
#[derive(Clone, Copy)]
enum Next {
    /// It starts at this member and time.
    Start { member: usize, at: Instant },
    /// It starts if the newest attempt, at this member, fails or takes too long.
    After { member: usize, since: Instant },
    /// There is none. The open attempts may run until the deadline.
    Never,
}

enum Event {
    Ended(usize, Result<ClientResponse, AttemptFailure>),
    Due(usize),
    /// The member of the newest attempt is hung, and this one has won the race.
    Replaced(usize),
    /// The newest attempt, at this member, has used its time.
    Overdue(usize),
    Deadline,
}

impl<'a> Call<'a> {
    fn new(client: &'a Client, request: &'a ClientRequest, deadline: Instant) -> Self {
        let began = Instant::now();
        Call {
            client,
            request,
            began,
            deadline,
            open: client.endpoints().iter().map(|_| None).collect(),
            next: Next::Never,
            failures: FailedAttempts::new(client.endpoints().len()),
            errors: LastErrors::default(),
        }
    }

    async fn run(&mut self) -> Result<ClientResponse, Error> {
        self.start(self.client.liveness.current())?;
        while self.has_open_attempt() || !matches!(self.next, Next::Never) {
            let event = tokio::select! {
                biased;
                (member, outcome) = first_ended(&mut self.open) => Event::Ended(member, outcome),
                () = sleep_until(self.deadline) => Event::Deadline,
                event = self.next.occurs(self.client, self.request) => event,
            };
            match event {
                Event::Ended(member, Ok(response)) => {
                    self.client.liveness.record_response(member, self.request.needs_leader);
                    return Ok(response);
                }
                Event::Ended(member, Err(failure)) => self.fail(member, failure)?,
                Event::Due(member) => self.start(member)?,
                Event::Replaced(winner) => {
                    self.began = Instant::now();
                    self.move_to(winner);
                }
                Event::Overdue(member) => self.move_to(self.idle_member_after(member)),
                Event::Deadline => break,
            }
        }
        Err(self.abandon().after_timeout(self.request))
    }

    /// Makes the attempt at a member the newest one, and starts it unless it is open.
    fn start(&mut self, member: usize) -> Result<(), Error> {
        let now = Instant::now();
        if self.open[member].is_none() {
            // The member must report a missing leader within its share of the time, so it waits for
            // an election for only half of that.
            let leader_timeout = self.client.time_per_endpoint().min(self.deadline - now) / 2;
            let leader_timeout = self.request.needs_leader.then_some(leader_timeout);
            self.open[member] = Some(self.client.attempt(member, self.request, leader_timeout)?);
        }
        self.next = Next::After { member, since: now };
        Ok(())
    }

    /// Continues at another member, although the newest attempt is still open.
    fn move_to(&mut self, member: usize) {
        if self.request.repetition == Repetition::Forbidden {
            if self.open.iter().flatten().any(Attempt::is_sent) {
                self.next = Next::Never;
                return;
            }
            self.abandon_attempts();
        }
        self.schedule(member, Instant::now());
    }

    /// Handles a failed attempt. Returns an error if that failure ends the call.
    fn fail(&mut self, member: usize, failure: AttemptFailure) -> Result<(), Error> {
        let error = failure.error();
        if !error.allows_failover() {
            self.client.liveness.record_response(member, self.request.needs_leader && error.is_from_store());
            return Err(self.abandon().after_final_error(self.request, failure.into()));
        }
        self.failures.record_failure(error);
        let may_repeat = self.request.repetition != Repetition::Forbidden || !matches!(error, Error::Unknown(_));
        if !(may_repeat && self.failures.may_retry(error) || self.has_open_attempt()) {
            return Err(self.abandon().after_final_error(self.request, failure.into()));
        }
        self.client.report_outage(&self.failures, error);
        self.errors.record(failure);

        let is_newest = match self.next {
            Next::After { member: newest, .. } => newest == member,
            Next::Start { .. } => false,
            Next::Never => true,
        };
        if is_newest {
            let pause = if self.failures.is_round_complete() { ROUND_PAUSE } else { Duration::ZERO };
            self.schedule(self.idle_member_after(member), Instant::now() + pause);
        }
        Ok(())
    }

    /// Plans the next attempt, unless too little time is left. That attempt would time out, and turn
    /// a write that was definitely not applied into one with an unknown outcome.
    fn schedule(&mut self, member: usize, at: Instant) {
        let has_time = at + ATTEMPT_TIME_MIN.min(self.client.time_per_endpoint() / 8) < self.deadline;
        self.next = if has_time { Next::Start { member, at } } else { Next::Never };
    }

    /// Returns the next member without an open attempt, or else `member` itself.
    fn idle_member_after(&self, member: usize) -> usize {
        let count = self.open.len();
        (1..count).map(|nth| (member + nth) % count).find(|&other| self.open[other].is_none()).unwrap_or(member)
    }

    fn has_open_attempt(&self) -> bool {
        self.open.iter().any(Option::is_some)
    }

    fn abandon_attempts(&mut self) {
        for attempt in self.open.iter_mut().filter_map(Option::take) {
            self.errors.record(attempt.abandon());
        }
    }

    /// Ends the open attempts, and returns the errors of all attempts.
    fn abandon(&mut self) -> LastErrors {
        self.abandon_attempts();
        std::mem::take(&mut self.errors)
    }
}

impl Next {
    async fn occurs(self, client: &Client, request: &ClientRequest) -> Event {
        match self {
            Next::Start { member, at } => {
                sleep_until(at).await;
                Event::Due(member)
            }
            Next::After { member, since } if client.endpoints().len() > 1 => {
                let silence = request.wait + client.liveness.patience();
                // The member may pass every probe while the connection of this attempt is dead.
                let share = client.time_per_endpoint();
                if !request.needs_leader {
                    // A stale read must also move without a quorum, and costs less than a probe.
                    sleep_until(since + share.min(silence)).await;
                    return Event::Overdue(member);
                }
                tokio::select! {
                    winner = client.until_hung(member, since, silence) => Event::Replaced(winner),
                    () = sleep_until(since + share) => Event::Overdue(member),
                }
            }
            Next::After { .. } | Next::Never => std::future::pending().await,
        }
    }
}

/// Waits until one of the attempts ends, and removes it. Returns its member and its outcome.
async fn first_ended(open: &mut [Option<Attempt<'_>>]) -> (usize, Result<ClientResponse, AttemptFailure>) {
    poll_fn(|context| {
        for (member, slot) in open.iter_mut().enumerate() {
            if let Some(attempt) = slot
                && let Poll::Ready(outcome) = attempt.response.as_mut().poll(context)
            {
                *slot = None;
                return Poll::Ready((member, outcome));
            }
        }
        Poll::Pending
    })
    .await
}

fn random_idempotency_key() -> Result<HeaderValue, Error> {
    let mut bytes = [0; IDEMPOTENCY_KEY_BYTES];
    getrandom::fill(&mut bytes)
        .map_err(|error| Error::NotApplied(format!("cannot generate random numbers: {error}").into()))?;
    Ok(HeaderValue::try_from(BASE64_URL_SAFE_NO_PAD.encode(bytes)).expect("Base64 is a header value"))
}

#[cfg(test)]
mod tests;
