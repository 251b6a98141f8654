//! A queue of one user's scripts. It runs a batch, commits it, and repeats.
//!
//! A batch runs the scripts of several [`Job`]s on one copy of the state. Its commit has a
//! *conflict* if another write has changed a key that a script has read. That script and the later
//! ones stay pending, and run again in the next batch. Meanwhile, the queue holds a *claim* on the
//! keys that the script has read, which makes other writers wait (see `state_machine/claims.rs`).

use std::pin::pin;
use std::time::Duration;

use raftkv_base::blocking;
use raftkv_base::rare_paths::count_reached;
use raftkv_log::Rejection;
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::batch;
use super::context::ScriptEffects;
use super::job::Job;
use super::lane::{Lane, SLOW};
use crate::command::{Claim, Command, Compare, Script, hash};
use crate::service::{Caller, Error, QUEUE_TIMEOUT, Requirement, Service, Session};
use crate::state::State;
use crate::state_machine::Loading;

/// A batch that takes longer than this counts as stuck: it has a script that cannot be interrupted.
const STUCK_AFTER: Duration = Duration::from_secs(5);

/// A claim lasts this long, plus the duration of `CLAIMED_ATTEMPTS` attempts.
const CLAIM_TIMEOUT_MIN: Duration = Duration::from_millis(250);
const CLAIMED_ATTEMPTS: u32 = 4;

const BUSY: Error = Error::NotApplied(Rejection::Busy);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QueueId {
    pub user: String,
    pub lane: Lane,
}

/// The scripts of a batch that wait for their commit.
#[derive(Default)]
struct Uncommitted {
    scripts: Vec<Command<'static>>,
    /// For each script, the position of its job in the queue.
    owners: Vec<usize>,
}

/// The state of the task that serves one user's scripts in one lane.
pub(super) struct ScriptQueue {
    service: Service,
    id: QueueId,
    jobs: Vec<Job>,
    claim_id: u64,
    /// Whether the last commit had a conflict, so that other writes wait for this queue.
    has_claim: bool,
    /// How long the last commit took.
    commit_time: Duration,
}

impl ScriptQueue {
    pub fn new(service: Service, id: QueueId) -> Self {
        let lane_number: u8 = match id.lane {
            Lane::Fast => 0,
            Lane::Slow => 1,
        };
        let claim_id = hash(&(service.id, &id.user, lane_number));
        ScriptQueue { service, id, jobs: Vec::new(), claim_id, has_claim: false, commit_time: Duration::ZERO }
    }

    /// Runs batches until no job waits.
    pub async fn serve(mut self) {
        let service = self.service.clone();
        let mut may_wait = true;
        let mut last_caller = None;
        while let Some(caller) = self.next_caller() {
            let Uncommitted { scripts, owners } = self.run_batch(&caller).await;
            let has_waited = may_wait && service.scripts.claims.wait(&scripts, Some(self.claim_id)).await;
            if has_waited {
                // Another queue has claimed keys that this batch writes, so the batch is stale
                // after the wait. The batch runs again, and then commits without waiting, so that
                // it cannot starve.
                count_reached("script: a batch has waited for a claim");
                may_wait = false;
                continue;
            }
            if scripts.is_empty() {
                self.release_claim(service.session(&caller)).await;
            } else {
                self.commit(service.session(&caller), &owners, scripts).await;
            }
            may_wait = true;
            last_caller = Some(caller);
        }
        // Release any remaining claim. The last client may have disconnected after a conflict.
        if let Some(caller) = last_caller {
            self.release_claim(service.session(&caller)).await;
        }
    }

    /// Admits new jobs, and drops those that have ended or timed out. Returns the caller of the
    /// first job. If there is none, it removes this queue from the scheduler.
    fn next_caller(&mut self) -> Option<Caller> {
        let mut arrivals = self.service.scripts.arrivals.lock();
        self.jobs.append(arrivals.get_mut(&self.id).expect("only its task removes a queue"));
        for job in &mut self.jobs {
            if job.arrived.elapsed() > QUEUE_TIMEOUT {
                job.fail(BUSY);
            }
        }
        self.jobs.retain(Job::is_awaited);
        if self.jobs.is_empty() {
            arrivals.remove(&self.id);
        }
        self.jobs.first().map(|job| job.caller.clone())
    }

    /// Runs the jobs that have the same identity as `caller`, because an envelope carries only one
    /// identity. Returns no scripts if the batch could not run.
    async fn run_batch(&mut self, caller: &Caller) -> Uncommitted {
        let is_of_caller = |job: &Job| job.caller.identity() == caller.identity();
        // Move the caller's jobs to the front, so that a job has the same position in the batch and
        // in the queue.
        self.jobs.sort_by_key(|job| !is_of_caller(job));
        let jobs = self.jobs.iter().take_while(|job| is_of_caller(job));
        let submissions = Vec::from_iter(jobs.map(Job::pending_scripts));

        let (limits, memory) = match self.id.lane.reserve_memory(&caller.account).await {
            Ok(reserved) => reserved,
            Err(error) => {
                self.jobs[0].fail(error);
                return Uncommitted::default();
            }
        };
        let threads = self.service.scripts.threads(self.id.lane);
        // After a timeout, `next_caller` fails the jobs that have waited too long.
        let Ok(thread) = timeout(QUEUE_TIMEOUT, threads.acquire_owned()).await else { return Uncommitted::default() };
        let Ok(state) = self.service.log.read_stale(|store| store.loaded().map(State::without_history)) else {
            self.jobs[0].fail(Loading.into());
            return Uncommitted::default();
        };
        let service = self.service.clone();
        let started = Instant::now();
        let run = blocking::run(move || {
            // A stuck thread keeps its permit and its memory.
            let _held = (thread, memory);
            batch::run(&service, state, &submissions, limits)
        });
        let Some(batch) = self.unless_stuck(run).await else { return Uncommitted::default() };

        let attempt_time = started.elapsed() + self.commit_time;
        let claim_timeout = CLAIM_TIMEOUT_MIN + CLAIMED_ATTEMPTS * attempt_time;
        self.prepare_commit(caller, batch, claim_timeout)
    }

    /// Turns the effects of a batch into commands, and finishes the scripts that need no commit.
    fn prepare_commit(
        &mut self,
        caller: &Caller,
        batch: Vec<Vec<ScriptEffects>>,
        claim_timeout: Duration,
    ) -> Uncommitted {
        let timeout_millis = claim_timeout.as_millis() as u32;
        let mut uncommitted = Uncommitted::default();
        for (position, effects) in batch.into_iter().enumerate() {
            let job = &mut self.jobs[position];
            job.truncate_to_batch(&effects);
            job.charge_for(&effects);
            for ScriptEffects { mut script, has_read_overdue_key, .. } in effects {
                let is_read_only = script.block.then.is_empty();
                // A script sees the writes of earlier scripts, and the expiry of an overdue key,
                // before those are committed. A read-only script that may have seen either must
                // also wait for the commit.
                let may_have_read_uncommitted = !uncommitted.scripts.is_empty() || has_read_overdue_key;
                if is_read_only && !may_have_read_uncommitted {
                    self.jobs[position].record(Ok(()));
                } else {
                    let conditions = self.sort_claimable(caller, &mut script.block.when);
                    script.claim = Claim { id: self.claim_id, conditions, timeout_millis };
                    uncommitted.scripts.push(Command::Script(script.into()));
                    uncommitted.owners.push(position);
                }
            }
            self.jobs[position].reply_if_done();
        }
        uncommitted
    }

    /// Waits for a batch. If the batch is stuck, this queue rejects all its scripts until the
    /// thread returns. So a queue never occupies a second thread.
    async fn unless_stuck<T>(&mut self, batch: impl Future<Output = T>) -> Option<T> {
        let mut batch = pin!(batch);
        if let Ok(done) = timeout(STUCK_AFTER, &mut batch).await {
            return Some(done);
        }
        warn!(
            user = self.id.user,
            "a Lua script cannot be interrupted; it blocks other scripts of this user until it ends"
        );
        loop {
            self.jobs.append(self.service.scripts.arrivals.lock().entry(self.id.clone()).or_default());
            for mut job in self.jobs.drain(..) {
                job.fail(BUSY);
            }
            if timeout(SLOW.time, &mut batch).await.is_ok() {
                return None;
            }
        }
    }

    /// Moves the conditions whose keys a script may claim to the front, and returns their number.
    ///
    /// A slow script's claim delays other writers for a long time. So it may claim only keys that
    /// its user has permission to overwrite anyway.
    fn sort_claimable(&self, caller: &Caller, conditions: &mut [Compare<'_>]) -> u32 {
        let session = self.service.session(caller);
        let may_claim = |compare: &Compare<'_>| {
            self.id.lane == Lane::Fast || session.is_permitted(Requirement::Write(&compare.keys))
        };
        conditions.sort_by_cached_key(|compare| !may_claim(compare));
        conditions.partition_point(may_claim) as u32
    }

    /// Releases the claim of this queue, if it has one, by committing an empty script.
    async fn release_claim(&mut self, session: Session<'_>) {
        if self.has_claim {
            let claim = Claim { id: self.claim_id, ..Claim::default() };
            let empty = Command::Script(Script { claim, ..Script::default() }.into());
            self.commit(session, &[], vec![empty]).await;
        }
    }

    /// Commits scripts up to the first that fails. After a conflict, that script and all later ones
    /// run again. `owners` has the position of each script's job.
    async fn commit(&mut self, session: Session<'_>, owners: &[usize], mut scripts: Vec<Command<'_>>) {
        let started = Instant::now();
        let mut reservations = Vec::new();
        for script in &scripts {
            match session.service.reserve_space(script) {
                Ok(reservation) => reservations.push(reservation),
                Err(error) if reservations.is_empty() => return self.deliver(owners, [Err(error)]),
                // Commit the scripts that fit. The rest run again.
                Err(_) => break,
            }
        }
        scripts.truncate(reservations.len());

        let callers = Vec::from_iter(owners.iter().map(|position| &self.jobs[*position].caller));
        let mut envelope = session.envelope(scripts.into());
        let outcome = session.propose_with_retries(&mut envelope, &callers).await;
        self.commit_time = started.elapsed();
        self.has_claim = false;

        match outcome {
            Ok(applied) => {
                let mut results = applied.output;
                // The results end at the first script that fails. A failed condition is an `Ok`
                // result.
                let has_conflict = results.last().is_some_and(|last| last.result.is_ok() && !last.has_succeeded());
                if has_conflict {
                    self.has_claim = true;
                    results.pop();
                }
                self.deliver(owners, results.into_iter().map(|done| done.result.map(drop).map_err(Error::Apply)));
            }
            // Fail only the first script. The later scripts run again, because they might only read
            // or delete, which a full disk still allows.
            Err(error) if error.is_disk_full() => self.deliver(owners, [Err(error)]),
            // Scripts that a retry has removed from the envelope were not applied, and run again.
            Err(Error::Unknown) => self.deliver(owners, vec![Err(Error::Unknown); envelope.commands.len()]),
            Err(error) => self.deliver(owners, vec![Err(error); reservations.len()]),
        }
    }

    /// Passes results to their jobs, and replies to the jobs that are done. Scripts without a
    /// result stay pending.
    fn deliver(&mut self, owners: &[usize], results: impl IntoIterator<Item = Result<(), Error>>) {
        for (position, result) in owners.iter().zip(results) {
            self.jobs[*position].record(result);
        }
        for job in &mut self.jobs {
            job.reply_if_done();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::testing::{Member, caller};
    use crate::{Block, Op};

    #[tokio::test(start_paused = true)]
    async fn stuck_queue_rejects_scripts_until_batch_ends() {
        let member = Member::start();
        let started = Instant::now();
        let id = QueueId { user: caller().identity().user.to_owned(), lane: Lane::Fast };
        member.service.scripts.arrivals.lock().insert(id.clone(), Vec::new());
        let mut queue = ScriptQueue::new(member.service.clone(), id);
        let client = async {
            for expected in [STUCK_AFTER, STUCK_AFTER + SLOW.time] {
                assert_eq!(member.session().run_scripts(1, |_, _| ()).await, [Err(BUSY)]);
                assert_eq!(started.elapsed(), expected);
            }
        };
        let (batch, ()) = tokio::join!(queue.unless_stuck(sleep(2 * STUCK_AFTER)), client);
        assert_eq!((batch, started.elapsed()), (None, 2 * STUCK_AFTER));
    }

    /// Each append copies the value.
    #[tokio::test(start_paused = true)]
    async fn deferred_script_is_proposed_again_alone() {
        let mut member = Member::start();
        let mut requests = 0;
        member.apply(2, Command::Put { key: b"k", value: &vec![b'v'; 3 << 20] });
        let service = member.service.clone();
        let caller = caller();
        let session = service.session(&caller);
        let then = vec![Op::Append { key: b"k".into(), value: b"v".into() }; 3];
        let script = Script { block: Block { then, ..Block::default() }, ..Script::default() };
        let mut envelope = session.envelope(vec![Command::Script(script.into()); 2].into());
        let proposed = member.serve(session.propose_with_retries(&mut envelope, &[]), |member, request| {
            requests += 1;
            member.commit(request);
        });
        let results = proposed.await.unwrap().output;
        assert_eq!((requests, results.len()), (2, 1));
        assert!(results[0].has_succeeded());
    }
}
