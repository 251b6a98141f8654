//! Executes script commands in a simulated cluster.
//!
//! ```text
//! cluster N [old]               start N members, optionally of an old version, and wait for a leader
//! lab N                         the same without log lines and early snapshots, for docs/lab.md
//! run TIME                      let time pass: 500ms, 3s
//! wait-for-leader               wait for a leader with a higher term than the last one
//! status                        print the state of each node
//! log [INDEX]                   print each member's log from INDEX on, and what the entries hold
//! terms [INDEX]                 the same without what the entries hold
//! voters                        print whom each running member counts as a voter
//! trace [ID...] [MESSAGE...]    print messages from now on; by default all but periodic heartbeats
//! trace off
//! hold-elections on|off         hold back all pre-votes, so that only `campaign` starts an election
//! campaign ID...                wait until these members time out, and deliver their pre-votes at once
//! put ID KEY VALUE [BYTES] [&]  write at a member, padded to BYTES; & runs in the background
//! get ID KEY [stale] [&]        read at a member
//! propose ID KEY VALUE...       write each value, and ignore the responses
//! put-many ID COUNT BYTES       write COUNT values, one after the other
//! lease ID TIME                 create a lease with this TTL at a member
//! leases ID                     print the leases that exist
//! add ID at ID                  ask the second member to add the first; does not start its host
//! remove ID at ID               ask the second member to remove the first
//! start|stop|kill|freeze|thaw ID
//! restart ID                    kill and start
//! upgrade ID                    install the new version on a host that is down
//! power-cut ID                  cut the power; all unsynced data is lost
//! tear ID                       cut the power during the next disk write; one sector survives
//! wipe ID                       kill the process and delete its data directory
//! flip ID                       flip a bit on the disk of a stopped host
//! slow-disk ID TIME             set the sync latency
//! hung-disk ID on|off           make disk writes hang
//! full-disk ID BYTES|off        leave only BYTES of free space
//! slow-link ID BYTES|off        limit inbound bandwidth to BYTES per second
//! partition A B | C             block all messages between the groups
//! cut A -> B                    block all messages from A to B
//! lose MESSAGE [to ID...]       lose all messages of a kind, for example AppendEntries
//! lose entry INDEX              lose all messages that carry an entry with this index
//! lose nothing                  undo both
//! lose-snapshots on|off         lose all snapshots
//! heal                          undo partition and cut
//! agree                         repair all faults; check that all members serve and agree
//! mark                          remember this moment
//! rewind                        return to the last mark, to try another ending
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftkv_kv::testing::caller;
use raftkv_kv::{Consistency, Service};
use raftkv_log::internal::channel::{Change, ChangeFailure};
use raftkv_log::internal::wal::{Options, Wal};
use raftkv_log::status::Role;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::checkers::recovery;
use crate::script_runner::event_log::EventLog;
use crate::script_runner::log_table::{self, Row, Volatile};
use crate::workloads::clients;
use crate::world::host::{State, member};
use crate::world::message_rules::{MessageRules, Trace, parse_kind};
use crate::world::network::Link;
use crate::world::settings::Settings;
use crate::world::slow_link::SlowLink;
use crate::world::{Millis, Shared, World, corruption, faults, lock, run_for, run_until, run_while};

/// Seed of the simulated disks.
const SEED: u64 = 1;
/// Every request gets a response within this time.
const RESPONSE_MILLIS_MAX: Millis = 30_000;
/// The longest election timeout.
const ELECTION_MILLIS_MAX: Millis = 2000;
/// Enough for an election or a write, and less than the interval of heartbeats.
const ROUND_TRIPS_MILLIS: Millis = 30;

type StepResult = Result<(), String>;

/// The simulated cluster of a script.
pub struct Cluster {
    world: Shared,
    event_log: EventLog,
    /// Term of the last leader that `wait-for-leader` found.
    term: u64,
    /// Keys that the script wrote.
    keys: BTreeSet<String>,
    /// Number of requests. Each request has its own client ID.
    requests: u64,
    /// Requests that run in the background.
    background: Vec<JoinHandle<()>>,
    /// The log lines are left out, so commands report new leaders.
    is_lab: bool,
    /// The last entry that the cluster wrote when it started. `log` begins there.
    bootstrap_index: u64,
    /// The commands so far, for `rewind`.
    executed: Vec<String>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Stop the tasks of all processes.
        lock(&self.world).hosts.clear();
    }
}

impl Cluster {
    pub fn new(event_log: EventLog) -> Self {
        let settings = Settings { snapshot_count: 20, snapshot_log_bytes: 16 << 10, ..Settings::default() };
        let world = World::new(SEED, settings);
        lock(&world).scripted = true;
        Cluster {
            world,
            event_log,
            term: 0,
            keys: BTreeSet::new(),
            requests: 0,
            background: Vec::new(),
            is_lab: false,
            bootstrap_index: 0,
            executed: Vec::new(),
        }
    }

    /// Executes a command. Its output is in the event log.
    pub async fn execute(&mut self, command: &str) -> StepResult {
        if command.trim() == "rewind" { self.rewind().await } else { self.step(command.trim()).await }
    }

    /// Repeats the commands up to the last mark in a new world, which then is in the same state.
    async fn rewind(&mut self) -> StepResult {
        let executed = std::mem::take(&mut self.executed);
        let mark = executed.iter().rposition(|command| command == "mark").ok_or("the script has no mark")?;
        self.background.iter().for_each(JoinHandle::abort);
        *self = Cluster::new(self.event_log.clone());
        for command in &executed[..=mark] {
            self.step(command).await?;
        }
        self.event_log.take();
        Ok(())
    }

    async fn step(&mut self, command: &str) -> StepResult {
        self.executed.push(command.to_owned());
        let words: Vec<&str> = command.split_whitespace().collect();
        match words[..] {
            ["cluster", count] => return self.start_cluster(number(count)?, false).await,
            ["cluster", count, "old"] => return self.start_cluster(number(count)?, true).await,
            ["lab", count] => {
                self.is_lab = true;
                self.event_log.silence();
                lock(&self.world).settings = Settings::default();
                return self.start_cluster(number(count)?, false).await;
            }
            ["mark"] => {}
            ["run", time] => run_for(&self.world, millis(time)?).await,
            ["wait-for-leader"] => return self.wait_for_leader().await,
            ["status"] => return self.status().await,
            [what @ ("log" | "terms")] => return self.print_logs(None, what == "log").await,
            [what @ ("log" | "terms"), first] => return self.print_logs(Some(number(first)?), what == "log").await,
            ["voters"] => return self.print_voters().await,
            ["trace", "off"] => lock(&self.world).message_rules.trace = None,
            ["trace", ref selection @ ..] => {
                lock(&self.world).message_rules.trace = Some(Trace::new(self.event_log.clone(), selection)?);
            }
            ["hold-elections", on @ ("on" | "off")] => lock(&self.world).message_rules.holds_pre_votes = on == "on",
            ["campaign", ref ids @ ..] => return self.campaign(&numbers(ids)?).await,
            ["propose", id, key, ref values @ ..] => {
                for value in values {
                    let task = self.request(&["put", id, key, value])?;
                    self.background.push(tokio::spawn(async move { drop(task.await) }));
                    run_for(&self.world, ROUND_TRIPS_MILLIS).await;
                }
            }
            [ref request @ .., "&"] => {
                let (task, event_log) = (self.request(request)?, self.event_log.clone());
                let what = request.join(" ");
                self.background.push(tokio::spawn(async move {
                    let result = task.await.unwrap_or_else(|error| error.to_string());
                    event_log.record_event(&format!("{what}: {result}"));
                }));
            }
            ["put" | "get" | "lease" | "leases" | "add" | "remove", ..] => {
                let task = self.request(&words)?;
                let result = self.wait(task).await?;
                self.event_log.record_result(result);
            }
            ["put-many", id, count, bytes] => return self.put_many(id, number(count)?, bytes).await,
            ["agree"] => return self.agree().await,
            ["partition", ref sides @ ..] => {
                let sides: Result<Vec<Vec<u64>>, String> = sides.split(|word| *word == "|").map(numbers).collect();
                let sides = sides?;
                let separated =
                    |one: &u64, other: &u64| !sides.iter().any(|side| side.contains(one) == side.contains(other));
                let ids: Vec<u64> = sides.iter().flatten().copied().collect();
                let links = ids.iter().flat_map(|one| ids.iter().map(move |other| Link { from: *one, to: *other }));
                lock(&self.world).net.cut.extend(links.filter(|link| separated(&link.from, &link.to)));
            }
            ["cut", from, "->", to] => {
                lock(&self.world).net.cut.insert(Link { from: number(from)?, to: number(to)? });
            }
            ["lose", ref what @ ..] => return lose(&mut lock(&self.world).message_rules, what),
            ["lose-snapshots", on @ ("on" | "off")] => lock(&self.world).net.snapshots_lost = on == "on",
            ["heal"] => lock(&self.world).net.cut.clear(),
            [what, id] => return self.host_command(what, number(id)?, None),
            ["full-disk", id, bytes] => return self.host_command("full-disk", number(id)?, Some(bytes)),
            ["hung-disk", id, on @ ("on" | "off")] => {
                lock(&self.world).host(number(id)?).hung.send_replace(on == "on");
            }
            ["slow-link", id, "off"] => drop(lock(&self.world).net.slow.remove(&number(id)?)),
            ["slow-link", id, bytes] => {
                lock(&self.world).net.slow.insert(number(id)?, SlowLink::new(number(bytes)?));
            }
            ["slow-disk", id, time] => lock(&self.world).host(number(id)?).sync_millis = millis(time)?,
            _ => return Err("unknown command".to_owned()),
        }
        Ok(())
    }

    pub fn check_oracle(&self) -> StepResult {
        lock(&self.world).oracle.failure().map_or(Ok(()), |failure| Err(failure.to_owned()))
    }

    /// Runs the world until the task has finished.
    async fn wait<T>(&self, task: JoinHandle<T>) -> Result<T, String> {
        let began = lock(&self.world).now();
        while !task.is_finished() {
            let now = lock(&self.world).now();
            if now > began + RESPONSE_MILLIS_MAX {
                return Err("no response".to_owned());
            }
            run_until(&self.world, now + 1).await;
            self.check_oracle()?;
        }
        task.await.map_err(|error| error.to_string())
    }

    async fn start_cluster(&mut self, count: u64, is_old: bool) -> StepResult {
        {
            let mut world = lock(&self.world);
            world.has_old_versions = is_old;
            (1..=count).for_each(|id| world.add_host(id, true));
            world.oracle.bootstrapped(1..=count);
            (1..=count).for_each(|id| world.start(id));
        }
        self.wait_for_leader().await?;
        // The leader replicates the profiles of the initial members. Omit this from the output.
        run_for(&self.world, 1000).await;
        self.event_log.take();
        let leader = lock(&self.world).leader_of(self.term).ok_or("the new leader is gone")?;
        let noun = if self.is_lab { "member" } else { "node" };
        self.event_log.record_result(format!("{noun} {leader} leads in term {}", self.term));
        self.bootstrap_index = lock(&self.world).oracle.last();
        Ok(())
    }

    async fn wait_for_leader(&mut self) -> StepResult {
        let began = lock(&self.world).now();
        loop {
            let now = lock(&self.world).now();
            let newest = lock(&self.world).newest_term();
            if newest > self.term
                && let Some(leader) = lock(&self.world).leader_of(newest)
            {
                self.term = newest;
                if self.is_lab {
                    let seconds = (now - began) as f64 / 1000.0;
                    self.event_log
                        .record_result(format!("member {leader} leads in term {newest} (after {seconds:.1} s)"));
                }
                return Ok(());
            }
            if now > began + RESPONSE_MILLIS_MAX {
                return Err(format!("no leader with a term above {}", self.term));
            }
            run_until(&self.world, now + 10).await;
            self.check_oracle()?;
        }
    }

    /// Lets these members start an election at the same moment.
    async fn campaign(&mut self, ids: &[u64]) -> StepResult {
        if !lock(&self.world).message_rules.holds_pre_votes {
            return Err("this command needs: hold-elections on".to_owned());
        }
        lock(&self.world).message_rules.held.clear();
        // The voters must give up their leader, too. Until then they ignore candidates.
        run_for(&self.world, ELECTION_MILLIS_MAX).await;
        // A leader without a quorum steps down first, and then times out.
        let deadline = lock(&self.world).now() + ELECTION_MILLIS_MAX;
        let missing =
            |world: &World| ids.iter().copied().find(|id| world.message_rules.held.keys().all(|link| link.from != *id));
        run_while(&self.world, 100, |world| missing(world).is_some() && world.now() < deadline).await;
        self.check_oracle()?;
        if let Some(id) = missing(&lock(&self.world)) {
            return Err(format!("member {id} does not time out: it has a leader, or is not a running voter"));
        }
        lock(&self.world).release_pre_votes(ids);
        run_for(&self.world, ROUND_TRIPS_MILLIS).await;
        self.check_oracle()?;
        for id in ids {
            match self.service(*id).map(|service| service.leadership()).filter(|known| known.leader == *id) {
                Some(won) => {
                    self.term = won.term;
                    self.event_log.record_result(format!("member {id} leads in term {}", won.term));
                }
                None => self.event_log.record_result(format!("member {id} is not elected")),
            }
        }
        Ok(())
    }

    /// Asks all running members for their state at the same moment.
    async fn volatile_states(&self) -> Result<BTreeMap<u64, Volatile>, String> {
        let running = lock(&self.world).running();
        let mut tasks = Vec::new();
        for id in running {
            let handle = lock(&self.world).process_mut(id).handle.clone();
            tasks.push((id, tokio::spawn(async move { handle.status().await })));
        }
        let mut states = BTreeMap::new();
        for (id, task) in tasks {
            // A member that has just stopped does not respond.
            let Ok(status) = self.wait(task).await? else { continue };
            let voters = status.members.iter().filter(|member| member.votes).map(|member| member.id).collect();
            states.insert(id, Volatile { role: status.role, commit: status.commit, voters });
        }
        Ok(states)
    }

    async fn print_logs(&self, first: Option<u64>, with_contents: bool) -> StepResult {
        let states = self.volatile_states().await?;
        let world = lock(&self.world);
        let rows = world.hosts.values().map(|host| Row::read(host, states.get(&host.id)));
        let rows = rows.collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string())?;
        let mut lines = log_table::table(&rows, first.unwrap_or(self.bootstrap_index));
        if with_contents {
            lines.extend(log_table::contents(&rows, first.unwrap_or(self.bootstrap_index + 1)));
        }
        lines.into_iter().for_each(|line| self.event_log.record_result(line));
        Ok(())
    }

    async fn print_voters(&self) -> StepResult {
        for (id, Volatile { voters, .. }) in self.volatile_states().await? {
            self.event_log
                .record_result(format!("member {id} needs {} of the voters {voters:?}", voters.len() / 2 + 1));
        }
        Ok(())
    }

    /// Sends a request to a member. The task returns the response as one line.
    fn request(&mut self, words: &[&str]) -> Result<JoinHandle<String>, String> {
        self.requests += 1;
        let (world, client, began) = (self.world.clone(), self.requests, Instant::now());
        let after = move |result: String| match began.elapsed().as_secs_f64() {
            short if short < 0.1 => result,
            long => format!("{result} (after {long:.1} s)"),
        };
        let id = match *words {
            ["put" | "get" | "lease" | "leases", id, ..] | ["add" | "remove", _, "at", id] => number(id)?,
            _ => return Err("unknown request".to_owned()),
        };
        let Some(service) = self.service(id) else {
            return Ok(tokio::spawn(async move { format!("connection refused: host {id} has no process") }));
        };
        Ok(match *words {
            ["put", _, key, value, ref bytes @ ..] => {
                self.keys.insert(key.to_owned());
                let mut value = value.as_bytes().to_vec();
                if let [bytes] = bytes {
                    value.resize(number(bytes)? as usize, b'.');
                }
                let (key, value) = (key.as_bytes().to_vec(), Bytes::from(value));
                tokio::spawn(async move {
                    let result = clients::write(&world, client, id, key, value).await;
                    after(result.map_or_else(|error| error.to_string(), |()| "done".to_owned()))
                })
            }
            ["get", _, key] => {
                let key = key.as_bytes().to_vec();
                tokio::spawn(async move {
                    let result = clients::read(&world, client, id, key, Consistency::Linearizable).await;
                    after(result.map_or_else(|error| error.to_string(), |value| without_padding(value.as_deref())))
                })
            }
            ["get", _, key, "stale"] => {
                let key = key.as_bytes().to_vec();
                tokio::spawn(async move {
                    let result = service.session(&caller()).get(&key, None, Consistency::Stale).await;
                    after(result.map_or_else(
                        |error| error.value.to_string(),
                        |read| without_padding(read.value.as_ref().map(|found| &found.value[..])),
                    ))
                })
            }
            ["lease", _, time] => {
                let ttl_millis = millis(time)?;
                tokio::spawn(async move {
                    let granted = service.session(&caller()).grant(0, ttl_millis, None).await;
                    after(
                        granted.map_or_else(|error| error.value.to_string(), |lease| format!("lease {}", lease.value)),
                    )
                })
            }
            ["leases", _] => tokio::spawn(async move {
                let leases = service.session(&caller()).leases().await;
                after(
                    leases.map_or_else(|error| error.value.to_string(), |leases| format!("leases {:?}", leases.value)),
                )
            }),
            ["add", joiner, ..] => {
                let joiner = number(joiner)?;
                if !lock(&world).hosts.contains_key(&joiner) {
                    lock(&world).add_host(joiner, false);
                }
                let change = Change::Add(member(joiner));
                tokio::spawn(async move { after(result_text(clients::reconfigure(&service, change).await)) })
            }
            ["remove", removed, ..] => {
                let removed = number(removed)?;
                lock(&world).removals.entry(removed).or_default();
                tokio::spawn(async move {
                    let outcome = clients::reconfigure(&service, Change::Remove(removed)).await;
                    let mut world = lock(&world);
                    match outcome {
                        Ok(()) if world.hosts[&removed].process.is_none() => world.host(removed).state = State::Removed,
                        Ok(()) | Err(ChangeFailure::Unknown) => {}
                        // The member stays, so `agree` must check it.
                        Err(_) => drop(world.removals.remove(&removed)),
                    }
                    after(result_text(outcome))
                })
            }
            _ => return Err("unknown request".to_owned()),
        })
    }

    async fn put_many(&mut self, id: &str, count: u64, bytes: &str) -> StepResult {
        let mut results: Vec<(String, u64)> = Vec::new();
        for nth in 1..=count {
            let (key, value) = (format!("many{}", nth % 10), format!("{nth}.of.{}", self.requests));
            let task = self.request(&["put", id, &key, &value, bytes])?;
            let result = self.wait(task).await?;
            match results.last_mut().filter(|(last, _)| *last == result) {
                Some((_, times)) => *times += 1,
                None => results.push((result, 1)),
            }
        }
        results
            .into_iter()
            .for_each(|(result, times)| self.event_log.record_result(format!("{times} times: {result}")));
        Ok(())
    }

    async fn status(&self) -> StepResult {
        let ids: Vec<u64> = lock(&self.world).hosts.keys().copied().collect();
        for id in ids {
            let line = match self.service(id).filter(|_| lock(&self.world).running().contains(&id)) {
                Some(service) => {
                    let task = tokio::spawn(async move { service.status().await });
                    let status = self.wait(task).await?.map_err(|error| error.to_string())?;
                    let (term, leader) = (status.node.term, status.node.leader);
                    let role = match (status.node.role, leader) {
                        (Role::Leader, _) => format!("leads in term {term}"),
                        (Role::Follower, 0) => format!("has no leader in term {term}"),
                        (Role::Follower, _) => format!("follows {leader} in term {term}"),
                        (Role::Candidate, _) => format!("is a candidate in term {term}"),
                        (Role::Learner, _) => format!("learns from {leader} in term {term}"),
                    };
                    let list = |votes| -> String {
                        let members = status.node.members.iter().filter(|member| member.votes == votes);
                        members.map(|member| format!(" {}", member.id)).collect()
                    };
                    let (voters, learners) = (list(true), list(false));
                    let learners = if learners.is_empty() { learners } else { format!(", learners{learners}") };
                    let (commit, applied) = (status.node.commit, status.applied);
                    format!("{role}, {commit} entries committed, {applied} applied, voters{voters}{learners}")
                }
                None => match &lock(&self.world).hosts[&id] {
                    host if host.process.is_some() => "frozen".to_owned(),
                    host => match host.state {
                        State::Healthy | State::Stopped => "down".to_owned(),
                        State::Lost(_) => "down: its data is lost".to_owned(),
                        State::Removed => "down: it was removed".to_owned(),
                    },
                },
            };
            self.event_log.record_result(format!("node {id} {line}"));
        }
        Ok(())
    }

    fn service(&self, id: u64) -> Option<Service> {
        lock(&self.world).service(id)
    }

    /// Executes a command that concerns one host.
    fn host_command(&self, what: &str, id: u64, bytes: Option<&str>) -> StepResult {
        let mut world = lock(&self.world);
        world.hosts.get(&id).ok_or("unknown host")?;
        match (what, bytes) {
            ("start", None) if world.hosts[&id].process.is_some() => return Err("the host is running".to_owned()),
            ("start", None) => {
                // A removed member must refuse to run, even if an operator starts it again.
                if world.hosts[&id].state == State::Removed {
                    world.host(id).state = State::Healthy;
                }
                world.start(id);
            }
            ("stop", None) => world.stop(id),
            ("kill", None) => world.kill(id),
            ("restart", None) => {
                world.kill(id);
                world.start(id);
            }
            ("freeze", None) => world.freeze(id),
            ("thaw", None) => world.thaw(id),
            ("power-cut", None) => world.cut_power(id),
            ("upgrade", None) => world.host(id).is_old = false,
            ("tear", None) => {
                let host = world.host(id);
                host.tears = true;
                host.disk.stop_at(host.disk.operations());
            }
            ("wipe", None) => world.wipe(id),
            ("flip", None) => return flip(&mut world, id),
            ("full-disk", Some("off")) => world.host(id).disk.set_capacity(None),
            ("full-disk", Some(bytes)) => world.host(id).limit_disk(number(bytes)?),
            _ => return Err("unknown command".to_owned()),
        }
        Ok(())
    }

    /// Repairs all faults. Then checks that every member serves requests, that all have the same
    /// values, and that the history is linearizable.
    async fn agree(&mut self) -> StepResult {
        {
            let mut world = lock(&self.world);
            world.net.cut.clear();
            world.net.slow.clear();
            world.message_rules = MessageRules::default();
            world.net.snapshots_lost = false;
            let ids: Vec<u64> = world.hosts.keys().copied().collect();
            for id in ids {
                world.thaw(id);
                let host = world.host(id);
                host.disk.set_capacity(None);
                host.sync_millis = 1;
                host.hung.send_replace(false);
            }
        }
        for task in std::mem::take(&mut self.background) {
            self.wait(task).await?;
        }
        recovery::check_recovery(&self.world, 1).await;
        self.check_oracle()?;
        // Omit the recovery events. A script can show them with `heal` and `run`.
        self.event_log.take();
        let mut content = String::new();
        let members = faults::expected(&lock(&self.world));
        for id in &members {
            let mut found = String::new();
            for key in self.keys.clone().iter().filter(|key| !key.starts_with("many")) {
                let task = self.request(&["get", &id.to_string(), key])?;
                found += &format!(", {key} is {}", self.wait(task).await?);
            }
            if content.is_empty() {
                content = found;
            } else if content != found {
                return Err(format!("node {id} has{found}, others have{content}"));
            }
        }
        let members: Vec<String> = members.iter().map(u64::to_string).collect();
        self.event_log.record_result(format!("members {} agree{content}", members.join(" ")));
        lock(&self.world).history.check().map(drop).map_err(|violation| violation.to_string())
    }
}

impl World {
    fn newest_term(&self) -> u64 {
        let processes = self.hosts.values().filter_map(|host| host.process.as_ref());
        processes.map(|process| process.service.leadership().term).max().unwrap_or(0)
    }

    fn leader_of(&self, term: u64) -> Option<u64> {
        let leads = |id: &u64| {
            let leadership = self.hosts[id].process.as_ref().map(|process| process.service.leadership());
            leadership.is_some_and(|at| at.term == term && at.leader == *id)
        };
        self.running().into_iter().find(leads)
    }
}

fn lose(rules: &mut MessageRules, what: &[&str]) -> StepResult {
    match *what {
        ["nothing"] => {
            rules.lost_kinds.clear();
            rules.lost_entries.clear();
        }
        ["entry", index] => rules.lost_entries.push(number(index)?),
        ["InstallSnapshot", ..] => return Err("use: lose-snapshots on".to_owned()),
        [kind] => rules.lost_kinds.push((parse_kind(kind)?, None)),
        [kind, "to", ref ids @ ..] => {
            for id in numbers(ids)? {
                rules.lost_kinds.push((parse_kind(kind)?, Some(id)));
            }
        }
        _ => return Err("unknown command".to_owned()),
    }
    Ok(())
}

/// Flips a bit on the disk of a stopped host, so that its next start fails.
fn flip(world: &mut World, id: u64) -> StepResult {
    let segment_bytes = world.hosts[&id].settings.segment_bytes;
    let options = Options { dir: "/data/wal".into(), segment_bytes };
    let mut rng = world.rng.fork();
    for _ in 0..1000 {
        let disk = world.hosts[&id].disk.fork();
        let flip = corruption::flip(&disk, segment_bytes, &mut rng)?;
        let opened = Wal::open(Arc::new(disk.fork()), &options, 1, Arc::default());
        if let (Some(flip), Err(_)) = (flip, opened) {
            world.note(format_args!("host {id}: flipped {flip}"));
            let host = world.host(id);
            (host.disk, host.corrupt) = (disk, true);
            host.flipped.insert(flip.file);
            return Ok(());
        }
    }
    Err("found no bit that makes the start fail".to_owned())
}

fn result_text<E: ToString>(outcome: Result<(), E>) -> String {
    outcome.map_or_else(|error| error.to_string(), |()| "done".to_owned())
}

/// Returns a value without its padding.
pub fn without_padding(value: Option<&[u8]>) -> String {
    value.map_or("nothing".to_owned(), |value| String::from_utf8_lossy(value).trim_end_matches('.').to_owned())
}

fn number(word: &str) -> Result<u64, String> {
    word.parse().map_err(|_| format!("{word} is not a number"))
}

fn numbers(words: &[&str]) -> Result<Vec<u64>, String> {
    words.iter().map(|word| number(word)).collect()
}

fn millis(word: &str) -> Result<Millis, String> {
    let (count, unit) = word.split_at(word.find(|char: char| !char.is_ascii_digit()).ok_or("a time needs a unit")?);
    let unit = match unit {
        "ms" => Duration::from_millis(1),
        "s" => Duration::from_secs(1),
        _ => return Err(format!("{word} is not a time")),
    };
    Ok(number(count)? * unit.as_millis() as Millis)
}
