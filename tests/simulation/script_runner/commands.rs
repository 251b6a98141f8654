//! Executes script commands in a simulated cluster.
//!
//! `raftkv_demo::language` lists all commands, and parses those that `raftkv demo` has, too.
//! This file parses the others.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use fastrand::Rng;
use raftkv_channels::{ChangeFailure, ClusterChange};
use raftkv_cluster::MemberId;
use raftkv_demo::language::{
    Action, COMMANDS, DemoCommand, DemoRequest, LAB_COMMANDS, Members, NetworkChange, Partitions, ProcessState,
    RequestTarget, is_command, is_lab_command, split_command, split_line, usage,
};
use raftkv_log::status::RaftRole;
use raftkv_store::command::VALUE_BYTES_MAX;
use raftkv_store::testing::caller;
use raftkv_store::{Consistency, Service};
use raftkv_wal::testing::MemoryDisk;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::checkers::recovery;
use crate::script_runner::event_log::EventLog;
use crate::script_runner::log_table::{self, Row, Volatile};
use crate::workloads::clients;
use crate::world::corruption::{Damage, bit_in_any_frame, bit_in_last_frame};
use crate::world::host::{State, member};
use crate::world::message_rules::{MessageRules, Trace, parse_kind};
use crate::world::network::Link;
use crate::world::observer::{Observation, Observer};
use crate::world::settings::Settings;
use crate::world::slow_link::SlowLink;
use crate::world::{Millis, Shared, World, faults, lock, run_for, run_until, run_while};

/// Seed of the simulated disks.
const SEED: u64 = 1;
/// Every request gets a response within this time.
const RESPONSE_MILLIS_MAX: Millis = 30_000;
/// The longest election timeout.
const ELECTION_MILLIS_MAX: Millis = 2000;
/// Enough for an election or a write, and less than the interval of heartbeats.
const ROUND_TRIPS_MILLIS: Millis = 30;
/// The largest cluster that a script can start, and the highest ID that it can add.
const MEMBERS_MAX: u64 = 9;
/// The most writes of one `put-many`.
const PUTS_MAX: u64 = 100_000;
/// The longest time in a command.
const TIME_MILLIS_MAX: Millis = 3_600_000;

const ALREADY_OFF: &str = "it is already off";

type StepResult = Result<(), String>;

/// The simulated cluster of a script.
pub struct Cluster {
    pub world: Shared,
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
    partitions: Partitions,
    /// The script has ended with `quit`.
    pub has_quit: bool,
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
        lock(&world).observer = Some(Observer::new(event_log.clone()));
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
            partitions: Partitions::default(),
            has_quit: false,
        }
    }

    /// Executes the commands on a line. Their output is in the event log.
    pub async fn execute(&mut self, line: &str) -> StepResult {
        for command in split_line(line) {
            match command {
                _ if self.has_quit => break,
                "rewind" => self.rewind().await?,
                _ => self.step(command).await?,
            }
        }
        Ok(())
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
        let (name, arguments) = split_command(command);
        let members = lock(&self.world).script_members();
        let needs_cluster = is_command(name) && !matches!(name, "lab" | "cluster" | "help");
        if needs_cluster && members.states.is_empty() {
            return Err("there is no cluster yet; begin the script with `> lab 3`".to_owned());
        }
        if is_lab_command(name) {
            return self.lab_command(command, &members).await;
        }
        match DemoCommand::parse(name, &arguments, &members)? {
            DemoCommand::Request(request, target) => {
                let task = match request {
                    DemoRequest::Put { key, value } => self.put(target.member, &key, value.into()),
                    DemoRequest::Get { key, is_stale: false } => self.get(target.member, &key),
                    DemoRequest::Get { key, is_stale: true } => self.get_stale(target.member, key)?,
                };
                self.report(command, task, target).await?;
            }
            DemoCommand::Network(change) => self.change_network(change)?,
            DemoCommand::Process(action, id) => act(&mut lock(&self.world), action, id)?,
            DemoCommand::Status => self.status().await?,
            DemoCommand::Help => self.event_log.record_result(format!("{COMMANDS}\n{LAB_COMMANDS}")),
            DemoCommand::Quit => self.has_quit = true,
        }
        Ok(())
    }

    /// Executes a command that the demo does not have.
    async fn lab_command(&mut self, command: &str, members: &Members) -> StepResult {
        let (name, arguments) = split_command(command);
        match (name, &arguments[..]) {
            ("lab" | "cluster", _) if !members.states.is_empty() => {
                return Err("the script has already started its cluster".to_owned());
            }
            ("cluster", [count]) => self.start_cluster(number_up_to(count, MEMBERS_MAX)?, false).await?,
            ("cluster", [count, "old"]) => self.start_cluster(number_up_to(count, MEMBERS_MAX)?, true).await?,
            ("lab", [count]) => {
                self.is_lab = true;
                self.event_log.silence();
                lock(&self.world).settings = Settings::default();
                self.start_cluster(number_up_to(count, MEMBERS_MAX)?, false).await?;
            }
            ("mark", []) => {}
            ("run", [time]) => run_for(&self.world, millis(time)?).await,
            ("wait-for-leader", []) => self.wait_for_leader().await?,
            ("log" | "terms", []) => self.print_logs(None, name == "log").await?,
            ("log" | "terms", [first]) => self.print_logs(Some(number(first)?), name == "log").await?,
            ("voters", []) => self.print_voters().await?,
            ("trace", ["off"]) => {
                lock(&self.world).message_rules.trace.take().ok_or(ALREADY_OFF)?;
            }
            ("trace", selection) => {
                lock(&self.world).message_rules.trace = Some(Trace::new(self.event_log.clone(), selection, members)?);
            }
            ("hold-elections", [state]) => switch(&mut lock(&self.world).message_rules.holds_pre_votes, state)?,
            ("campaign", [_, ..]) => self.campaign(&members.find_all(&arguments)?).await?,
            ("propose" | "put-many" | "put-padded" | "lease" | "leases" | "add" | "remove", _) => {
                self.lab_request(command, members).await?;
            }
            ("agree", []) => self.agree().await?,
            ("cut", [from, "->", to]) => {
                let link = (members.find(from)?, members.find(to)?);
                self.change_network(NetworkChange::Cut(vec![link]))?;
            }
            ("lose", what) => lose(&mut lock(&self.world).message_rules, what, members)?,
            ("lose-snapshots", [state]) => switch(&mut lock(&self.world).net.snapshots_lost, state)?,
            _ => host_command(&mut lock(&self.world), name, &arguments, members)?,
        }
        Ok(())
    }

    fn change_network(&mut self, change: NetworkChange) -> StepResult {
        self.partitions.apply(change)?;
        self.cut_links();
        Ok(())
    }

    /// Makes the simulated network block the links that the partitions block.
    fn cut_links(&self) {
        let mut world = lock(&self.world);
        let ids = Vec::from_iter(world.hosts.keys().copied());
        let links = ids.iter().flat_map(|&from| ids.iter().map(move |&to| Link { from, to }));
        world.net.cut = links.filter(|link| self.partitions.blocks(link.from, link.to)).collect();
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
        let noun = self.noun();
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
            match self
                .service(*id)
                .map(|service| service.leadership())
                .filter(|known| known.leader == Some(MemberId(*id)))
            {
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
            let voters = status.members.iter().filter(|member| member.votes).map(|member| member.id.0).collect();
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

    /// Executes a request that the demo does not have.
    async fn lab_request(&mut self, command: &str, members: &Members) -> StepResult {
        let (name, arguments) = split_command(command);
        let (arguments, target) = members.split_target(&arguments)?;
        let id = target.member;
        let service = self.service(id).ok_or("the member is down")?;
        let task = match (name, arguments) {
            ("propose", [key, values @ ..]) if !values.is_empty() && !target.is_background => {
                self.propose(id, key, values).await;
                return Ok(());
            }
            ("put-many", [count, bytes]) if !target.is_background => {
                return self.put_many(id, number_up_to(count, PUTS_MAX)?, bytes).await;
            }
            ("put-padded", [key, value, bytes]) => self.put(id, key, padded(value, bytes)?),
            ("lease", [time]) => {
                let ttl_millis = millis(time)?;
                self.send(async move {
                    let granted = service.session(&caller()).grant(0, ttl_millis, None).await;
                    granted.map_or_else(|failed| failed.error.to_string(), |lease| format!("lease {}", lease.value))
                })
            }
            ("leases", []) => self.send(async move {
                let leases = service.session(&caller()).leases().await;
                leases.map_or_else(|failed| failed.error.to_string(), |leases| format!("leases {:?}", leases.value))
            }),
            ("add", [joiner]) => self.add(service, number_up_to(joiner, MEMBERS_MAX)?),
            ("remove", [member]) => self.remove(service, members.find(member)?),
            _ => return Err(usage(name)),
        };
        self.report(command, task, target).await
    }

    /// Prints the response to a request. It waits for it, unless the request runs in the background.
    async fn report(&mut self, command: &str, task: JoinHandle<String>, target: RequestTarget) -> StepResult {
        let request = command.trim_end_matches(['&', ' ']).to_owned();
        self.observe_request(target.member, &request);
        if target.is_background {
            let event_log = self.event_log.clone();
            self.background.push(tokio::spawn(async move {
                let result = task.await.unwrap_or_else(|error| error.to_string());
                event_log.record_event(&format!("{request}: {result}"));
            }));
        } else {
            let result = self.wait(task).await?;
            self.event_log.record_result(result);
        }
        Ok(())
    }

    /// Shows the newest request to the observer.
    fn observe_request(&self, member: u64, text: &str) {
        lock(&self.world).observe(|| Observation::Request { client: self.requests, member, text: text.to_owned() });
    }

    /// Starts a request. The task returns the response as one line.
    fn send(&mut self, request: impl Future<Output = String> + Send + 'static) -> JoinHandle<String> {
        self.requests += 1;
        let (world, client) = (self.world.clone(), self.requests);
        let began = Instant::now();
        tokio::spawn(async move {
            let result = request.await;
            lock(&world).observe(|| Observation::Response { client, text: result.clone() });
            match began.elapsed().as_secs_f64() {
                short if short < 0.1 => result,
                long => format!("{result} (after {long:.1} s)"),
            }
        })
    }

    fn put(&mut self, id: u64, key: &str, value: Bytes) -> JoinHandle<String> {
        self.keys.insert(key.to_owned());
        let world = self.world.clone();
        let client = self.requests + 1;
        let key = key.as_bytes().to_vec();
        self.send(async move { result_text(clients::write(&world, client, id, key, value).await) })
    }

    fn get(&mut self, id: u64, key: &str) -> JoinHandle<String> {
        let world = self.world.clone();
        let client = self.requests + 1;
        let key = key.as_bytes().to_vec();
        self.send(async move {
            let result = clients::read(&world, client, id, key, Consistency::Linearizable).await;
            result.map_or_else(|error| error.to_string(), |value| without_padding(value.as_deref()))
        })
    }

    fn get_stale(&mut self, id: u64, key: String) -> Result<JoinHandle<String>, String> {
        let service = self.service(id).ok_or("the member is down")?;
        let gate = lock(&self.world).hosts[&id].process.as_ref().ok_or("the member is down")?.gate.clone();
        let request_timeout = lock(&self.world).hosts[&id].settings.request_timeout;
        Ok(self.send(async move {
            // A stale read needs none of the member's tasks, so a freeze would not stop it.
            if tokio::time::timeout(request_timeout, gate.until_thawed()).await.is_err() {
                return "no response".to_owned();
            }
            match service.session(&caller()).get(key.as_bytes(), None, Consistency::Stale).await {
                Ok(read) => without_padding(read.value.as_ref().map(|found| &found.value[..])),
                Err(failed) => failed.error.to_string(),
            }
        }))
    }

    fn add(&mut self, service: Service, joiner: u64) -> JoinHandle<String> {
        if !lock(&self.world).hosts.contains_key(&joiner) {
            lock(&self.world).add_host(joiner, false);
            self.cut_links();
        }
        let change = ClusterChange::Add(member(joiner));
        self.send(async move { result_text(clients::reconfigure(&service, change).await) })
    }

    fn remove(&mut self, service: Service, removed: u64) -> JoinHandle<String> {
        let world = self.world.clone();
        lock(&world).removals.entry(removed).or_default();
        self.send(async move {
            let outcome = clients::reconfigure(&service, ClusterChange::Remove(MemberId(removed))).await;
            let mut world = lock(&world);
            match outcome {
                Ok(()) if world.hosts[&removed].process.is_none() => world.host(removed).state = State::Removed,
                Ok(()) | Err(ChangeFailure::Unknown) => {}
                // The member stays, so `agree` must check it.
                Err(_) => drop(world.removals.remove(&removed)),
            }
            result_text(outcome)
        })
    }

    async fn propose(&mut self, id: u64, key: &str, values: &[&str]) {
        for value in values {
            let task = self.put(id, key, value.to_string().into());
            self.observe_request(id, &format!("put {key} {value} at {id}"));
            self.background.push(tokio::spawn(async move { drop(task.await) }));
            run_for(&self.world, ROUND_TRIPS_MILLIS).await;
        }
    }

    async fn put_many(&mut self, id: u64, count: u64, bytes: &str) -> StepResult {
        let mut results: Vec<(String, u64)> = Vec::new();
        for nth in 1..=count {
            let (key, value) = (format!("many{}", nth % 10), format!("{nth}.of.{}", self.requests));
            let task = self.put(id, &key, padded(&value, bytes)?);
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
                    let (term, leader) = (status.node.term, MemberId::or_zero(status.node.leader));
                    let role = match (status.node.role, leader) {
                        (RaftRole::Leader, _) => format!("leads in term {term}"),
                        (RaftRole::Follower, 0) => format!("has no leader in term {term}"),
                        (RaftRole::Follower, _) => format!("follows {leader} in term {term}"),
                        (RaftRole::Candidate, _) => format!("is a candidate in term {term}"),
                        (RaftRole::Learner, _) => format!("learns from {leader} in term {term}"),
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
            self.event_log.record_result(format!("{} {id} {line}", self.noun()));
        }
        Ok(())
    }

    fn service(&self, id: u64) -> Option<Service> {
        lock(&self.world).service(id)
    }

    /// Returns what the output calls a member. The log lines, which the lab leaves out, say "node".
    fn noun(&self) -> &'static str {
        if self.is_lab { "member" } else { "node" }
    }

    /// Repairs all faults. Then checks that every member serves requests, that all have the same
    /// values, and that the history is linearizable.
    async fn agree(&mut self) -> StepResult {
        self.partitions = Partitions::default();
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
        // Omit the recovery events. A script can show them with `reconnect` and `run`.
        self.event_log.take();
        let mut content = String::new();
        let members = faults::expected(&lock(&self.world));
        for id in &members {
            let mut found = String::new();
            for key in self.keys.clone().iter().filter(|key| !key.starts_with("many")) {
                let task = self.get(*id, key);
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
    fn script_members(&self) -> Members {
        let mut states = BTreeMap::new();
        for (id, host) in &self.hosts {
            let state = match &host.process {
                Some(process) if process.gate.is_frozen() => ProcessState::Frozen,
                Some(_) => ProcessState::Running,
                None => ProcessState::Down,
            };
            states.insert(*id, state);
        }
        let leader = (1..=self.newest_term()).rev().find_map(|term| self.leader_of(term));
        Members { states, leader }
    }

    fn newest_term(&self) -> u64 {
        let processes = self.hosts.values().filter_map(|host| host.process.as_ref());
        processes.map(|process| process.service.leadership().term).max().unwrap_or(0)
    }

    fn leader_of(&self, term: u64) -> Option<u64> {
        let leads = |id: &u64| {
            let leadership = self.hosts[id].process.as_ref().map(|process| process.service.leadership());
            leadership.is_some_and(|at| at.term == term && at.leader == Some(MemberId(*id)))
        };
        self.running().into_iter().find(leads)
    }
}

fn act(world: &mut World, action: Action, id: u64) -> StepResult {
    match action {
        Action::Freeze => world.freeze(id),
        Action::Thaw => world.thaw(id),
        Action::Kill => world.kill(id),
        Action::Start => start(world, id)?,
        Action::Restart => {
            world.kill(id);
            start(world, id)?;
        }
    }
    Ok(())
}

fn start(world: &mut World, id: u64) -> StepResult {
    if let State::Lost(_) = world.hosts[&id].state {
        return Err(format!("member {id} has lost its data; remove it, and add a new member"));
    }
    // A removed member must refuse to run, even if an operator starts it again.
    world.host(id).state = State::Healthy;
    world.start(id);
    Ok(())
}

/// Executes a command of the lab that concerns one host.
fn host_command(world: &mut World, name: &str, arguments: &[&str], members: &Members) -> StepResult {
    match (name, arguments) {
        ("stop", [member]) => world.stop(members.find_in(member, &[ProcessState::Running])?),
        ("power-cut", [member]) => world.cut_power(members.find(member)?),
        ("upgrade", [member]) => {
            let host = world.host(members.find(member)?);
            if !host.is_old {
                return Err(format!("member {} already has the new version", host.id));
            }
            host.is_old = false;
        }
        ("tear", [member]) => {
            let host = world.host(members.find(member)?);
            host.tears = true;
            host.disk.stop_at(host.disk.operations());
        }
        ("wipe", [member]) => world.wipe(members.find(member)?),
        ("flip", [member]) => flip(world, members.find(member)?, bit_in_any_frame)?,
        ("flip", [member, "last"]) => flip(world, members.find(member)?, bit_in_last_frame)?,
        ("full-disk", [member, "off"]) => {
            let disk = &world.host(members.find(member)?).disk;
            if !disk.has_capacity_limit() {
                return Err(ALREADY_OFF.to_owned());
            }
            disk.set_capacity(None);
        }
        ("full-disk", [member, bytes]) => world.host(members.find(member)?).limit_disk(number(bytes)?),
        ("hung-disk", [member, state]) => {
            let hung = &world.host(members.find(member)?).hung;
            let mut is_hung = *hung.borrow();
            switch(&mut is_hung, state)?;
            hung.send_replace(is_hung);
        }
        ("slow-disk", [member, time]) => world.host(members.find(member)?).sync_millis = millis(time)?,
        ("slow-link", [member, "off"]) => {
            world.net.slow.remove(&members.find(member)?).ok_or(ALREADY_OFF)?;
        }
        ("slow-link", [member, bytes]) => {
            let link = SlowLink::new(number_up_to(bytes, u32::MAX.into())?);
            world.net.slow.insert(members.find(member)?, link);
        }
        _ => return Err(usage(name)),
    }
    Ok(())
}

/// Turns a setting `on` or `off`.
fn switch(is_on: &mut bool, state: &str) -> StepResult {
    match (state, *is_on) {
        ("on", false) => *is_on = true,
        ("off", true) => *is_on = false,
        ("on" | "off", _) => return Err(format!("it is already {state}")),
        _ => return Err(format!("{state} is neither on nor off")),
    }
    Ok(())
}

fn lose(rules: &mut MessageRules, what: &[&str], members: &Members) -> StepResult {
    match *what {
        ["nothing"] if rules.lost_kinds.is_empty() && rules.lost_entries.is_empty() => {
            return Err("no messages are being lost".to_owned());
        }
        ["nothing"] => {
            rules.lost_kinds.clear();
            rules.lost_entries.clear();
        }
        ["entry", index] => rules.lost_entries.push(number(index)?),
        ["InstallSnapshot", ..] => return Err("use: lose-snapshots on".to_owned()),
        [kind] => rules.lost_kinds.push((parse_kind(kind)?, None)),
        [kind, "to", ref receivers @ ..] if !receivers.is_empty() => {
            for id in members.find_all(receivers)? {
                rules.lost_kinds.push((parse_kind(kind)?, Some(id)));
            }
        }
        _ => return Err(usage("lose")),
    }
    Ok(())
}

/// Flips a bit on the disk of a stopped host, so that its next start fails.
fn flip(world: &mut World, id: u64, choose: fn(&MemoryDisk, &mut Rng) -> Option<Damage>) -> StepResult {
    if world.hosts[&id].process.is_some() {
        return Err(format!("member {id} must be down; `kill {id}` kills it"));
    }
    let disk = world.hosts[&id].disk.clone();
    let damage = choose(&disk, &mut world.rng.fork()).ok_or(format!("member {id} has no log"))?;
    damage.apply(&disk);
    world.note(format_args!("host {id}: {damage}"));
    let host = world.host(id);
    host.corrupt = true;
    host.flipped.insert(damage.file);
    Ok(())
}

fn result_text<E: ToString>(outcome: Result<(), E>) -> String {
    outcome.map_or_else(|error| error.to_string(), |()| "done".to_owned())
}

fn padded(value: &str, bytes: &str) -> Result<Bytes, String> {
    let size_bytes = number_up_to(bytes, VALUE_BYTES_MAX as u64)?;
    let mut value = value.as_bytes().to_vec();
    value.resize(size_bytes as usize, b'.');
    Ok(value.into())
}

/// Returns a value without its padding. Up to three dots at its end count as text.
pub fn without_padding(value: Option<&[u8]>) -> String {
    let Some(value) = value else { return "nothing".to_owned() };
    let text = String::from_utf8_lossy(value);
    if text.ends_with("....") { text.trim_end_matches('.').to_owned() } else { text.into_owned() }
}

/// Parses a number that is small enough for the simulation to calculate with.
fn number(word: &str) -> Result<u64, String> {
    let number: u32 = word.parse().map_err(|_| format!("{word} is not a number from 0 to {}", u32::MAX))?;
    Ok(number.into())
}

fn number_up_to(word: &str, max: u64) -> Result<u64, String> {
    match word.parse() {
        Ok(number) if (1..=max).contains(&number) => Ok(number),
        _ => Err(format!("{word} is not a number from 1 to {max}")),
    }
}

fn millis(word: &str) -> Result<Millis, String> {
    let millis = if let Some(millis) = word.strip_suffix("ms") {
        number(millis)?
    } else if let Some(seconds) = word.strip_suffix('s') {
        number(seconds)? * 1000
    } else {
        return Err(format!("{word} is not a time, such as 500ms or 3s"));
    };
    if millis > TIME_MILLIS_MAX {
        return Err(format!("{word} is longer than the limit of {}s", TIME_MILLIS_MAX / 1000));
    }
    Ok(millis)
}
