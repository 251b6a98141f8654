//! Advances the store's clock, on which leases, stored results and the history depend.
//!
//! Only the leader proposes timestamps. It continues from the store's time after a grace period, in
//! which clients can renew their leases. The clock therefore stops while there is no leader, and no
//! lease expires early. It also stops while the leader is paused, because all members may be
//! paused, as after `docker pause`, and then no client can renew its lease.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::command::Command;
use crate::store::State;
use raftkv_log::Handle;

const TIMESTAMP_INTERVAL: Duration = Duration::from_millis(100);
/// Clients find the new leader within this time.
const PAUSE_AFTER_ELECTION: Duration = Duration::from_secs(5);
/// While leases exist or clients write, timestamps are at most this far apart. An election then loses
/// little time.
const TIMESTAMP_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// More time than this between two ticks does not count: the leader was paused.
const TICK_MAX: Duration = Duration::from_secs(1);

/// The last timestamp and when this member saw it, to estimate the time until the next one.
#[derive(Debug)]
pub struct LastTimestamp(Mutex<(u64, Instant)>);

impl Default for LastTimestamp {
    fn default() -> Self {
        LastTimestamp(Mutex::new((0, Instant::now())))
    }
}

impl LastTimestamp {
    /// Returns the current time of the store's clock, if `millis` is its last timestamp.
    pub fn now_millis(&self, millis: u64) -> u64 {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if last.0 != millis {
            *last = (millis, Instant::now());
        }
        // Without a leader, the clock stops.
        millis + last.1.elapsed().min(TIMESTAMP_INTERVAL_MAX).as_millis() as u64
    }
}

/// A leader's clock.
struct Clock {
    term: u64,
    last_tick: Instant,
    /// The time since the election, without pauses.
    passed: Duration,
    /// The store's time at the end of [`PAUSE_AFTER_ELECTION`].
    base_millis: u64,
    /// The value of `passed` at the last timestamp.
    last_timestamp: Duration,
}

impl Clock {
    fn new(term: u64) -> Self {
        let last_timestamp = PAUSE_AFTER_ELECTION;
        Clock { term, last_tick: Instant::now(), passed: Duration::ZERO, base_millis: 0, last_timestamp }
    }

    fn tick(&mut self) {
        let now = Instant::now();
        self.passed += (now - self.last_tick).min(TICK_MAX);
        self.last_tick = now;
    }
}

/// Proposes timestamps while member `id` leads, and its limit for the history if the store needs one.
pub async fn run(id: u64, log: &Handle<State>, last_timestamp: &LastTimestamp, history_bytes_max: u64) {
    let mut clock: Option<Clock> = None;
    let mut ticks = interval(TIMESTAMP_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        last_timestamp.now_millis(log.read_stale(State::clock_millis));
        let leadership = log.leadership();
        if leadership.leader != id {
            clock = None;
            continue;
        }
        let clock = match &mut clock {
            Some(clock) if clock.term == leadership.term => clock,
            other => other.insert(Clock::new(leadership.term)),
        };
        if log.read_stale(|state| state.lacks_history_limit(history_bytes_max)) {
            let settings = Command::Settings { history_bytes_max }.encode().expect("the settings are small");
            // If it fails, the next tick proposes them again.
            log.write(settings).await.ok();
        }
        // Read the index first: the time of an entry must not start before it was applied.
        let applied = log.read_stale(State::applied);
        clock.tick();
        let Some(running) = clock.passed.checked_sub(PAUSE_AFTER_ELECTION) else {
            clock.base_millis = log.read_stale(State::clock_millis);
            continue;
        };
        // `LastTimestamp` notices a timestamp only if it differs from the previous one.
        let now_millis = clock.base_millis + running.as_millis().max(1) as u64;
        let is_old = clock.passed - clock.last_timestamp >= TIMESTAMP_INTERVAL_MAX;
        let is_due = log.read_stale(|state| state.needs_clock(now_millis) || state.uses_clock() && is_old);
        if is_due {
            clock.last_timestamp = clock.passed;
            let timestamp = Command::Clock { term: leadership.term, applied, now_millis };
            // If it fails, the next tick proposes a newer timestamp.
            log.write(timestamp.encode().expect("a timestamp is small")).await.ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raftkv_log::channel::{self, Commit, Failure, Leadership, Proposal, RequestId, Responder, Writes};
    use raftkv_log::replica::Applier;
    use tokio::sync::{mpsc, watch};
    use tokio::time::timeout;

    use super::*;
    use crate::command::VALUE_BYTES_MAX;
    use crate::store::{Allowance, CommandResult, Cost};

    const HISTORY_BYTES_MAX: u64 = 100 << 20;
    const LEASE: Command<'_> = Command::Grant { lease: 1, ttl_millis: 3_600_000 };

    /// The log of a member that leads. The test commits what it proposes.
    struct Log {
        applier: Applier<State>,
        handle: Handle<State>,
        leadership: watch::Sender<Leadership>,
        index: u64,
    }

    impl Log {
        fn start(first: Command<'_>) -> (Log, mpsc::Receiver<Proposal<CommandResult>>) {
            let applier = Applier::new(State::bootstrapped(1));
            let (proposals, proposed) = mpsc::channel(1);
            let (leadership, leads) = watch::channel(Leadership { term: 1, leader: 1 });
            let handle = Handle::new(proposals, leads, applier.view(), Vec::new());
            let mut log = Log { applier, handle, leadership, index: 1 };
            log.apply(first.encode().unwrap(), None);
            let leading = log.handle.clone();
            tokio::spawn(async move { run(1, &leading, &LastTimestamp::default(), HISTORY_BYTES_MAX).await });
            (log, proposed)
        }

        fn apply(&mut self, command: Bytes, reply: Option<Responder<CommandResult>>) {
            self.index += 1;
            let (index, term) = (self.index, self.leadership.borrow().term);
            let writes = Writes::one(RequestId { node: 1, boot: 1, counter: index }, command);
            self.applier.apply([Commit::Apply { index, term, writes, replies: vec![reply] }]).unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn leases_that_end_together_need_one_tick() {
        let grant = Command::Grant { lease: 0, ttl_millis: 60_000 };
        let (mut log, mut proposed) = Log::start(grant.clone());
        (1..5000).for_each(|_| log.apply(grant.encode().unwrap(), None));
        let mut first_end = None;
        while !log.handle.read_stale(State::clone).leases().is_empty() {
            let Some(Proposal::Write { command, reply }) = proposed.recv().await else { panic!("a timestamp") };
            log.apply(command, Some(reply));
            if log.handle.read_stale(State::clone).leases().len() < 5000 {
                let since = first_end.get_or_insert(Instant::now()).elapsed();
                assert!(since < TIMESTAMP_INTERVAL, "some leases wait for the next tick");
            }
        }
    }

    /// The history needs the time of each change. Without leases, an idle cluster writes nothing.
    #[tokio::test(start_paused = true)]
    async fn clock_is_read_once_after_last_write() {
        let (mut log, mut proposed) = Log::start(Command::Put { key: b"a", value: b"1" });
        assert!(timeout(Duration::from_secs(1000), proposed.recv()).await.is_err(), "the history is short");
        let value = vec![7; VALUE_BYTES_MAX];
        log.apply(Command::Settings { history_bytes_max: HISTORY_BYTES_MAX }.encode().unwrap(), None);
        (0..3).for_each(|_| log.apply(Command::Put { key: b"a", value: &value }.encode().unwrap(), None));
        let Some(Proposal::Write { command, reply }) = proposed.recv().await else { panic!("a timestamp") };
        log.apply(command, Some(reply));
        assert!(timeout(Duration::from_secs(1000), proposed.recv()).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn leader_limits_long_history() {
        let (mut log, mut proposed) = Log::start(Command::Put { key: b"a", value: b"1" });
        let value = vec![7; VALUE_BYTES_MAX];
        (0..10).for_each(|_| log.apply(Command::Put { key: b"a", value: &value }.encode().unwrap(), None));
        let Some(Proposal::Write { command, reply }) = proposed.recv().await else { panic!("the settings") };
        let settings = Command::Settings { history_bytes_max: HISTORY_BYTES_MAX };
        assert_eq!(Command::decode(&command), Ok(settings));
        log.apply(command, Some(reply));
        assert!(!log.handle.read_stale(State::clone).lacks_history_limit(HISTORY_BYTES_MAX));
    }

    /// A lease must not seem to live for 10 s longer than it does.
    #[tokio::test(start_paused = true)]
    async fn time_passes_between_two_timestamps() {
        let last_timestamp = LastTimestamp::default();
        let mut seen = vec![last_timestamp.now_millis(1000)];
        for seconds in [3, 100] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            seen.push(last_timestamp.now_millis(1000));
        }
        seen.push(last_timestamp.now_millis(2000));
        assert_eq!(seen, [1000, 4000, 11_000, 2000]);
    }

    /// A new leader continues from the last timestamp. So the clock must be read long before the
    /// lease ends.
    #[tokio::test(start_paused = true)]
    async fn clock_is_read_every_10_s_while_a_lease_exists() {
        let (mut log, mut proposed) = Log::start(LEASE);
        let mut timestamps = Vec::new();
        let minute = timeout(PAUSE_AFTER_ELECTION + Duration::from_secs(60), async {
            while let Some(Proposal::Write { command, reply }) = proposed.recv().await {
                log.apply(command, Some(reply));
                timestamps.push(log.handle.read_stale(State::clone).clock_millis() / 1000);
            }
        });
        assert!(minute.await.is_err(), "the clock stopped");
        assert_eq!(timestamps, [0, 10, 20, 30, 40, 50]);
    }

    /// `docker pause` of all members, or a laptop that was closed. No client could renew its lease.
    #[tokio::test(start_paused = true)]
    async fn pause_of_all_members_ends_no_lease() {
        let (mut log, mut proposed) = Log::start(Command::Grant { lease: 1, ttl_millis: 10_000 });
        let Some(Proposal::Write { command, reply }) = proposed.recv().await else { panic!("a timestamp") };
        log.apply(command, Some(reply));
        tokio::time::advance(Duration::from_secs(40)).await;
        let resumed = Instant::now();
        while log.handle.read_stale(State::clone).leases().get(1).is_some() {
            let Some(Proposal::Write { command, reply }) = proposed.recv().await else { panic!("a timestamp") };
            log.apply(command, Some(reply));
        }
        let left = resumed.elapsed();
        assert!((Duration::from_secs(9)..Duration::from_secs(11)).contains(&left), "{left:?} left");
    }

    /// Stored results expire after a few minutes. Without timestamps, they would accumulate.
    #[tokio::test(start_paused = true)]
    async fn clock_is_read_while_a_result_is_stored() {
        let put = Command::Put { key: b"a", value: b"1" }.encode().unwrap();
        let (log, mut proposed) = Log::start(Command::Once { id: b"once", command: &put });
        assert!(
            log.handle.read_stale(State::clone).stored_result(b"once", &put, &Allowance::new(Cost::LONG)).is_some()
        );
        assert!(matches!(timeout(Duration::from_secs(60), proposed.recv()).await, Ok(Some(Proposal::Write { .. }))));
    }

    /// The owner of a lease cannot renew it meanwhile.
    #[tokio::test(start_paused = true)]
    async fn time_without_a_majority_does_not_count() {
        let (mut log, mut proposed) = Log::start(LEASE);
        let Some(Proposal::Write { reply, .. }) = proposed.recv().await else { panic!("a timestamp") };
        assert!(timeout(Duration::from_secs(1000), proposed.recv()).await.is_err());
        log.leadership.send_replace(Leadership { term: 2, leader: 1 });
        channel::respond(reply, Err(Failure::Unknown));
        let Some(Proposal::Write { command, reply }) = proposed.recv().await else { panic!("a timestamp") };
        log.apply(command, Some(reply));
        assert_eq!(log.handle.read_stale(State::clone).clock_millis(), 1);
    }
}
