//! Fast and slow watchers. Each must get exactly the changes of its keys, or a justified error.

use std::time::Duration;

use fastrand::Rng;
use raftkv_base::rare_paths::count_reached;
use raftkv_memory_budget::Budget;
use raftkv_store::{ApplyError, Caller, Event, KeyRange, Service, WatchPosition, Watcher};
use tokio::time::{sleep, timeout};

use crate::workloads::operations::{process, random_keys};
use crate::workloads::users::caller;
use crate::world::faults::pick;
use crate::world::{Millis, Shared, lock, sleep_random};

const WAKE_TIMEOUT: Duration = Duration::from_millis(200);
/// Crossing a gap in the history may take one read for each key.
const STUCK_READS_MAX: u32 = 10;

/// Starts the watchers. They stop at the time `until`.
pub fn start(world: &Shared, until: Millis) {
    for pause_millis_max in [0, 300, 5000] {
        let rng = lock(world).rng.fork();
        tokio::spawn(watch(world.clone(), pause_millis_max, until, rng));
    }
}

/// Watches some keys, pauses between its reads, and switches members without missing an event.
async fn watch(world: Shared, pause_millis_max: Millis, until: Millis, mut rng: Rng) {
    let keys = if pause_millis_max == 0 { KeyRange::Prefix(b"m/".into()) } else { random_keys(&mut rng) };
    // The budget limits the backlog.
    let caller = Caller { account: Budget::new(pick(&mut rng, &[4 << 10, 256 << 20])).open(), ..caller() };
    let mut next = WatchPosition::start_of(2);
    while let Some((host, generation, service)) = process(&world, until, &mut rng).await {
        // A joining member may not catch up in time, and a stopping one rejects at once.
        let Ok(resumed) = service.session(&caller).resume(keys.clone(), next).await else {
            sleep(Duration::from_millis(20)).await;
            continue;
        };
        let mut checked = CheckedWatcher::new(&world, &service, resumed.value, next);
        let leaves_at = lock(&world).now() + rng.u64(100..5000 + pause_millis_max);
        // The revision of the member when the watcher last timed out, or 0.
        let mut slept_through = 0;
        while lock(&world).now() < leaves_at {
            match checked.read(&mut rng).await {
                Ok(events) if events.first().is_some_and(|first| first.revision <= slept_through) => {
                    return lock(&world)
                        .oracle
                        .fail(format!("host {host} does not wake a watcher for revision {slept_through}"));
                }
                Ok(events) => next = events.last().map_or(next, Event::position),
                Err(ApplyError::Compacted { oldest, .. }) => {
                    next = WatchPosition::start_of(oldest);
                    break;
                }
                Err(error) => return lock(&world).oracle.fail(format!("a watch fails: {error}")),
            }
            sleep_random(&world, 0..pause_millis_max + 1).await;
            // A change must wake the watcher in time, unless the process exits or is frozen.
            slept_through = 0;
            if timeout(WAKE_TIMEOUT, checked.watcher.changed()).await.is_err() {
                let revision = service.position().revision;
                let is_asleep = timeout(WAKE_TIMEOUT, checked.watcher.changed()).await.is_err();
                let world = lock(&world);
                let is_undisturbed =
                    world.process(host, generation).is_some_and(|process| !process.was_frozen && !process.stopping);
                if is_asleep && is_undisturbed {
                    slept_through = revision;
                }
            }
        }
    }
}

/// A watcher whose events are compared with the model.
pub struct CheckedWatcher {
    world: Shared,
    service: Service,
    watcher: Watcher,
    /// The changes before this position are checked.
    checked: WatchPosition,
    /// Consecutive reads that have not advanced, although the member has further changes.
    stuck_reads: u32,
}

impl CheckedWatcher {
    pub fn new(world: &Shared, service: &Service, watcher: Watcher, start: WatchPosition) -> Self {
        CheckedWatcher { world: world.clone(), service: service.clone(), watcher, checked: start, stuck_reads: 0 }
    }

    /// Returns the next events, and checks them. One call in three reuses another watcher's events, as
    /// a front end does for clients that watch the same keys.
    pub async fn read(&mut self, rng: &mut Rng) -> Result<Vec<Event>, ApplyError> {
        self.watcher.wait_for_turn().await;
        let shared = if rng.u32(0..3) == 0 { self.read_as_other_client().await } else { None };
        let result = match shared {
            Some((events, next)) => {
                let followed = self.watcher.follow(next, events.iter().map(Event::size_bytes).sum());
                if let Err(ApplyError::Denied(_)) = followed {
                    count_reached("users: shared events are denied");
                }
                followed.map(|()| events)
            }
            None => self.watcher.read().map(|read| read.events),
        };
        let next = self.watcher.position();
        let oracle = &mut lock(&self.world).oracle;
        match &result {
            Ok(events) => {
                oracle.watched(self.watcher.keys(), self.checked..next, events);
                let is_stuck = next == self.checked && next.revision <= self.service.position().revision;
                self.stuck_reads = if is_stuck { self.stuck_reads + 1 } else { 0 };
                oracle.expect(self.stuck_reads <= STUCK_READS_MAX, || format!("a watcher is stuck at {next:?}"));
                self.checked = next;
            }
            Err(ApplyError::Compacted { .. }) => {
                let oldest = self.service.stats().compacted;
                oracle.expect(next.revision < oldest, || format!("a watch at {next:?} is canceled within the history"));
            }
            Err(_) => {}
        }
        result
    }

    /// Lets another watcher read from the same position. Returns its events and its new position.
    async fn read_as_other_client(&mut self) -> Option<(Vec<Event>, WatchPosition)> {
        let from = self.watcher.position();
        let mut other = self.service.session(&caller()).resume(self.watcher.keys().clone(), from).await.ok()?.value;
        let read = other.read().ok()?;
        let next = other.position();
        // Following it would discard this watcher's own progress in the gap.
        let is_in_gap = next == from && from.revision <= read.revision;
        (!is_in_gap).then_some((read.events, next))
    }
}
