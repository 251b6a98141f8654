//! The operator's steps, and the checks that follow each of them.

use anyhow::{Context as _, bail, ensure};

use super::cluster::Cluster;
use super::locks::{self, HeldLocks};
use super::member::{Member, Startup, Version};
use super::restore::Backups;
use super::users::Users;
use super::{overload, watchers};
use crate::clients::caches;
use crate::cluster::TIMEOUT;
use crate::harness::block_on;
use crate::load;
use crate::run::{Login, Run, poll};

/// How far each client's counter must grow after a step.
const PROGRESS_MIN: u64 = 10;
/// The same for renewals, which are rare. The first may have been sent before the step ended.
const RENEWALS_MIN: u64 = 2;
/// A busy machine can cause an election, after which a step for a certain leader starts again.
const ATTEMPTS_MAX: usize = 5;
/// The least number of entries that a member misses in a short outage.
const MISSED_ENTRIES: u64 = 50;
/// The values that it misses instead, if the leader's memory must not hold them all.
const MISSED_VALUES: u64 = 4;
const VALUE_BYTES: u64 = 1 << 20;
/// A leader keeps as much of its WAL for a returning member as its state exceeds 32 MiB.
const HISTORY_VALUES: u64 = 40;
const LARGE_KEY: &str = "large";
/// A new TTL shares a value of this size instead of copying it.
const KEPT_VALUE_BYTES: usize = 1000;
const FUTURE_UNIX_SECONDS: i64 = 4_000_000_000;

/// One action of the operator. The numbers are member IDs.
#[derive(Debug, Clone, Copy)]
pub enum Step {
    /// Takes the backup that a downgrade needs.
    BackUp,
    Upgrade(u64),
    RollBack(u64),
    /// Starts the old version after the upgrade is complete, and then the new one again.
    RollBackTooLate(u64),
    /// Makes a member the leader, until it has served all clients and written backups.
    Lead(u64),
    /// Makes a member the leader, and sends more writes than it can replicate.
    Overload(u64),
    /// Makes a snapshot larger than the entries that a member misses in `SendFromWal`.
    GrowHistory,
    /// Keeps a member down so briefly that it catches up without a snapshot.
    SendEntries {
        from: u64,
        to: u64,
    },
    /// Keeps a member down until the leader must read its entries from the WAL.
    SendFromWal {
        from: u64,
        to: u64,
    },
    /// Keeps a member down until the leader must send it a snapshot.
    SendSnapshot {
        from: u64,
        to: u64,
    },
}

impl Step {
    pub fn describe(self, cluster: &Cluster) -> String {
        let member = |id| format!("{} member {id}", cluster.member(id).version);
        match self {
            Step::BackUp => "take a backup".to_owned(),
            Step::Upgrade(id) => format!("upgrade member {id}"),
            Step::RollBack(id) => format!("roll member {id} back"),
            Step::RollBackTooLate(id) => format!("roll member {id} back too late"),
            Step::Lead(id) => format!("{} leads, with {} of 3 upgraded", member(id), cluster.ids(Version::New).len()),
            Step::GrowHistory => "grow the history".to_owned(),
            Step::Overload(id) => format!("{} leads through an overload", member(id)),
            Step::SendEntries { from, to } => format!("{} sends entries to {}", member(from), member(to)),
            Step::SendFromWal { from, to } => format!("{} sends entries from its WAL to {}", member(from), member(to)),
            Step::SendSnapshot { from, to } => format!("{} sends a snapshot to {}", member(from), member(to)),
        }
    }
}

pub struct Operator<'a> {
    pub run: &'a Run,
    pub cluster: &'a mut Cluster,
    pub users: Users,
    pub locks: &'a HeldLocks,
    pub backups: Backups,
    /// The name of each step so far, and when it began.
    pub starts: Vec<(String, u64)>,
}

impl Operator<'_> {
    pub fn take_all(&mut self, steps: &[Step]) -> anyhow::Result<()> {
        for &step in steps {
            let name = step.describe(self.cluster);
            println!("chaos: {name}");
            self.run.note(&name);
            self.starts.push((name.clone(), self.run.micros()));
            self.take(step).context(name)?;
        }
        Ok(())
    }

    /// Takes a step, and checks the cluster.
    fn take(&mut self, step: Step) -> anyhow::Result<()> {
        match step {
            Step::BackUp => self.backups.take_manual(self.cluster)?,
            Step::Upgrade(id) => self.cluster.restart(id, Version::New)?,
            Step::RollBack(id) => self.cluster.restart(id, Version::Old)?,
            Step::RollBackTooLate(id) => self.roll_back_too_late(id)?,
            Step::Lead(id) => self.with_leader(id, |operator| operator.serve_and_back_up(id))?,
            Step::GrowHistory => write_values(self.cluster.member(1), HISTORY_VALUES)?,
            Step::Overload(id) => {
                self.with_leader(id, |operator| overload::run(operator.run, operator.cluster.member(id)))?
            }
            Step::SendEntries { from, to } => {
                self.with_leader(from, |operator| operator.send_entries(from, to, miss_few_entries))?
            }
            Step::SendFromWal { from, to } => {
                self.with_leader(from, |operator| operator.send_entries(from, to, miss_more_than_memory_holds))?
            }
            Step::SendSnapshot { from, to } => self.with_leader(from, |operator| operator.send_snapshot(from, to))?,
        }
        self.wait_for_progress()?;
        self.cluster.check_members()?;
        self.write_in_newest_format()?;
        for member in &self.cluster.members {
            let url = member.node.endpoint();
            block_on(self.users.check(&url))?;
            block_on(self.locks.check(&self.users.app(&url)?))?;
        }
        Ok(())
    }

    /// Sends commands through each member that get the newest format once all members are upgraded.
    /// They must succeed before that too. If they had the newest format too early, or the same
    /// format with new rules, an old member would stop or diverge.
    fn write_in_newest_format(&self) -> anyhow::Result<()> {
        let Login { user, password, .. } = &self.users.login;
        let key = format!("{}session", overload::PREFIX);
        for member in self.run.members() {
            let write = || {
                let mut redis = redis::Client::open(("127.0.0.1", member.redis_port))?.get_connection()?;
                redis.set_read_timeout(Some(TIMEOUT))?;
                let mut commands = redis::pipe();
                commands.cmd("AUTH").arg(user).arg(password).ignore();
                commands.set(&key, "v".repeat(KEPT_VALUE_BYTES)).ignore();
                commands.expire_at(&key, FUTURE_UNIX_SECONDS).strlen(&key).query::<(bool, usize)>(&mut redis)
            };
            let what = format!("member {} sets an absolute deadline", member.id);
            let replies = poll(&what, TIMEOUT, || write().ok())?;
            ensure!(replies == (true, KEPT_VALUE_BYTES), "{what}: {replies:?}");
        }
        Ok(())
    }

    /// Runs `action` within one term of this leader.
    fn with_leader(&mut self, id: u64, action: impl Fn(&mut Self) -> anyhow::Result<()>) -> anyhow::Result<()> {
        for _ in 0..ATTEMPTS_MAX {
            let term = self.cluster.member(id).lead()?;
            action(self)?;
            if self.cluster.member(id).number("/term")? == term {
                return Ok(());
            }
            self.run.count("unplanned elections", 1);
        }
        bail!("member {id} lost the leadership {ATTEMPTS_MAX} times")
    }

    /// Adds a user, lets the clients work, and waits until the backups cover that.
    fn serve_and_back_up(&mut self, leader: u64) -> anyhow::Result<()> {
        let leader = self.cluster.member(leader);
        block_on(self.users.add(&leader.node.client()))?;
        self.wait_for_progress()?;
        let revision = self.backups.remember_moment(leader)?;
        leader.wait_above("/backup/archive/revision", revision)?;
        leader.wait_above("/backup/last/revision", revision)
    }

    /// Keeps a member down while `miss` runs on the leader. It must catch up without a snapshot.
    fn send_entries(&mut self, from: u64, to: u64, miss: fn(&Member) -> anyhow::Result<()>) -> anyhow::Result<()> {
        // The leader may happen to compact its log while the member is down.
        for _ in 0..ATTEMPTS_MAX {
            self.cluster.stop(to)?;
            let before = self.cluster.member(to).installed_snapshots();
            let leader = self.cluster.member(from);
            miss(leader)?;
            let last_missed = leader.number("/commit")?;

            self.cluster.start_member(to, self.cluster.member(to).version)?;
            self.cluster.member(to).wait_above("/applied", last_missed)?;
            if self.cluster.member(to).installed_snapshots() == before {
                return Ok(());
            }
            self.run.count("unplanned snapshots", 1);
        }
        bail!("member {to} has received a snapshot after each of {ATTEMPTS_MAX} outages")
    }

    fn send_snapshot(&mut self, from: u64, to: u64) -> anyhow::Result<()> {
        let installed = |cluster: &Cluster| cluster.member(to).installed_snapshots();
        self.cluster.stop(to)?;
        let before = installed(self.cluster);
        self.cluster.member(from).roll_log_over()?;
        self.cluster.start_member(to, self.cluster.member(to).version)?;
        poll("the snapshot is installed", TIMEOUT, || (installed(self.cluster) > before).then_some(()))
    }

    /// The old version must refuse to start, and must leave the data directory usable.
    fn roll_back_too_late(&mut self, id: u64) -> anyhow::Result<()> {
        self.cluster.stop(id)?;
        let Startup::Exited { code, last_line } = self.cluster.try_start(id, Version::Old)? else {
            bail!("the old version runs in a cluster with a newer format");
        };
        let is_clear = last_line.contains("this version") || last_line.contains("newer version");
        ensure!(code == Some(1) && is_clear, "the member exited with {code:?}: {last_line}");
        self.run.note(&last_line);
        self.cluster.start_member(id, Version::New)
    }

    /// Waits until every kind of client has completed more requests.
    fn wait_for_progress(&self) -> anyhow::Result<()> {
        let run = self.run;
        let mut counters = load::progress_counters();
        counters.push(locks::COUNTER.to_owned());
        counters.extend(watchers::counters(run));
        counters.extend(caches::counters());
        let mut targets: Vec<u64> = counters.iter().map(|counter| run.counted(counter) + PROGRESS_MIN).collect();
        for counter in run.members().into_iter().map(locks::renewal_counter) {
            targets.push(run.counted(&counter) + RENEWALS_MIN);
            counters.push(counter);
        }
        for (counter, target) in counters.iter().zip(targets) {
            let is_over = || run.counted(counter) >= target || run.stop_clients.is_sent();
            poll(&format!("more {counter}"), TIMEOUT, || is_over().then_some(()))?;
        }
        ensure!(!run.stop_clients.is_sent(), "a client has failed");
        Ok(())
    }
}

fn miss_few_entries(leader: &Member) -> anyhow::Result<()> {
    leader.wait_above("/commit", leader.number("/commit")? + MISSED_ENTRIES)
}

/// Afterwards, only the leader's WAL has the first of these values.
fn miss_more_than_memory_holds(leader: &Member) -> anyhow::Result<()> {
    write_values(leader, MISSED_VALUES)?;
    poll("the leader drops the entries from its memory", TIMEOUT, || {
        (leader.try_number("/memory/log_bytes")? < MISSED_VALUES * VALUE_BYTES / 2).then_some(())
    })
}

/// Writes large values, which stay only in the log and the history.
fn write_values(member: &Member, count: u64) -> anyhow::Result<()> {
    let root = member.node.client().timeout(TIMEOUT);
    for _ in 0..count {
        block_on(root.put(LARGE_KEY, vec![0; VALUE_BYTES as usize]))?;
    }
    block_on(root.delete(LARGE_KEY, None))?;
    Ok(())
}
