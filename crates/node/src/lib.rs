//! The node: a single task that owns raft and orders its side effects.
//!
//! It receives client requests and peer messages, persists entries, sends messages, and publishes
//! commits. It only waits for events, and never blocks on the disk, a peer or the service. The
//! *service* is the replicated application, such as the key-value store. Time is counted in
//! *ticks*, the heartbeat intervals since startup.
//!
//! `Node::serve` is the event loop, and `iteration` has the steps that follow each event. Each job
//! has a module:
//!
//! | module | job |
//! |---|---|
//! | `core` | raft and its `Ready`, and which message must wait for which disk write |
//! | `writes` | pending writes, group commit, forwarding to the leader |
//! | `reads` | linearizable reads |
//! | `queries` | requests that the leader's service answers from its memory |
//! | `commits` | the commit channel, commit notifications, a hung service |
//! | `messages` | what peers send, and its validation |
//! | `disk` | appends in flight, free space, hung disks, reads of old entries |
//! | `snapshots` | taking, sending and installing them, and how much of the log is kept |
//! | `membership` | the members, and which of them are healthy |
//! | `reconfiguration` | membership changes and their validation |
//! | `leadership` | early elections, and which member should lead |
//! | `integrity` | comparisons with the peers, verification of memory and files, repairs |
//! | `formats` | the log entries other than writes, and the calls between nodes |
//! | `replay` | reads the log at startup |
//! | `health`, `delays` | this member's health report, and the delays in it |
//! | `report`, `stopped` | status requests, and the errors that stop the node |
//! | `invariants` | what holds between two iterations, which the simulation checks |
//!
//! `ARCHITECTURE.md` follows a write through these files.

#![warn(clippy::disallowed_types)]

mod commits;
pub mod core;
mod delays;
mod disk;
#[cfg(test)]
mod fixtures;
pub mod formats;
mod health;
mod integrity;
mod invariants;
mod iteration;
mod leadership;
mod membership;
mod messages;
mod queries;
mod reads;
mod recent_indexes;
mod reconfiguration;
mod replay;
mod report;
pub mod snapshots;
mod stopped;
#[cfg(any(debug_assertions, feature = "testing"))]
pub mod testing;
mod timer;
mod writes;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use raftkv_base::blocking;
use raftkv_base::rare_paths::Threshold;
use raftkv_channels as channel;
use raftkv_channels::advisor::Advisor;
use raftkv_channels::clock::{Clock, ClockRole};
use raftkv_channels::queries::QueryChannel;
use raftkv_channels::state_checks::StateChecks;
use raftkv_channels::usage::Usage;
use raftkv_channels::{
    ChangeFailure, CommitSender, Failure, Leadership, ProposeReceiver, Rejection, Request, Space, StateCopy,
};
use raftkv_cluster::metrics::{Metrics, ReasonLabel};
use raftkv_cluster::status::PeerStatus;
use raftkv_cluster::{ClusterId, LogPosition, MemberId, PeerUrl, Process};
use raftkv_transport as transport;
use raftkv_transport::Peers;
use raftkv_wal as wal;
use raftkv_wal::snapshot::Snapshots;
use raftkv_wal::writer;
use raftkv_wal::writer::Writer;
use tokio::runtime;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinError;
use tokio::time::{MissedTickBehavior, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::commits::Commits;
use self::commits::hung_service::{HungService, ServiceProgress};
use self::core::Core;
use self::delays::DelayMeter;
use self::disk::durable_log::DurableLog;
use self::disk::fetcher::{FetchOutcome, Fetcher};
use self::disk::hung_disk::HungDisk;
use self::formats::forward::Forward;
use self::formats::notice::Notice;
use self::integrity::Integrity;
use self::leadership::election::Election;
use self::leadership::succession::Succession;
use self::membership::members::Members;
use self::membership::peer_table::PeerTable;
use self::membership::trends::Trends;
use self::queries::Queries;
use self::reads::Reads;
use self::reconfiguration::changes::Changes;
pub use self::replay::Replay;
use self::replay::Replayed;
pub use self::snapshots::retention::{SMALL_STATE_BYTES, SnapshotPolicy};
use self::snapshots::{Finished, Snapshotter};
pub use self::stopped::Stopped;
use self::timer::Tick;
use self::writes::backlog::UncommittedBacklog;
use self::writes::proposals::{Proposals, WriteLimits};
pub use self::writes::rules::Rules;

/// Limit per iteration on peer messages, and on client requests, so that neither starves the other.
const EVENTS_PER_ITERATION: Threshold = Threshold { normal: 1024, tiny: 2 };

/// Fast ticks per tick. They drive the election clock once the leader is presumed dead. A vote
/// needs a round trip and a sync, so a higher rate would start the next election too early.
const FAST_TICKS_PER_TICK: u32 = 10;

/// This member's identity, timing and limits.
#[derive(Debug)]
pub struct Settings {
    pub id: MemberId,
    pub bootstrap_hash: u64,
    /// The process description that this member announces to its peers.
    pub process: Process,
    pub tick: Duration,
    /// Ticks without a heartbeat before a follower starts an election.
    pub election_ticks: usize,
    /// Seeds the randomized election timeouts, which makes simulation runs reproducible.
    pub seed: u64,
    pub request_timeout: Duration,
    /// Log space reserved for terms and votes on a full disk.
    pub reserve_bytes: u64,
    /// Maximum size of the entries in one message, unless a single entry is larger.
    pub message_bytes_max: u64,
    /// Whether this member leads only if no other voter has a higher priority. It also campaigns
    /// late.
    pub is_last_resort: bool,
    /// How often the member verifies its memory and its files.
    pub verify_interval: Duration,
    /// Whether the member loses its data when it stops.
    pub is_temporary: bool,
}

impl Settings {
    /// Returns how long to wait for the other members' part of a status, instead of `default`.
    ///
    /// The wait grows with the election timeout, for distant members. But it at most doubles,
    /// because a client must get the status in time even if a member is frozen.
    fn status_timeout(&self, default: Duration) -> Duration {
        default.mul_f64(self.election_timeout().as_secs_f64().clamp(1.0, 2.0))
    }

    fn election_timeout(&self) -> Duration {
        timer::duration(self.election_ticks as u64, self.tick)
    }
}

/// The node's connections to the service, the disk and its peers.
pub struct NodeIo<A> {
    pub propose_channel: ProposeReceiver<A>,
    /// Whether clients wait for changes of this member's state. The handles set it.
    pub has_watchers: Arc<AtomicBool>,
    pub commit_channel: CommitSender<A>,
    pub query_channel: Arc<QueryChannel>,
    /// The newest command format that all members support. The node sets it.
    pub command_format: Arc<AtomicU32>,
    pub rules: Rules,
    pub leadership: watch::Sender<Leadership>,
    pub clock: Arc<Clock>,
    pub wal: Writer,
    pub wal_events: mpsc::UnboundedReceiver<writer::WalEvent>,
    pub peers: Box<dyn Peers>,
    pub peer_events: mpsc::Receiver<transport::PeerEvent>,
    pub snapshots: Arc<Snapshots>,
    pub checks: Arc<StateChecks>,
    pub usage: Arc<Usage>,
    pub advisor: Arc<Advisor>,
    pub scrubber: wal::Scrubber,
    pub metrics: Arc<Metrics>,
}

/// The node's task. `A` is the result of a write, which the service defines.
pub struct Node<A> {
    settings: Settings,
    now: Tick,
    /// The request timeout in ticks.
    request_ticks: u64,
    /// The tick at which shutdown completes, even if the leadership transfer has not.
    stop_by: Option<Tick>,
    /// The last log index at startup, until that entry is applied or overwritten. The transport is
    /// then reset to the applied membership, because overwritten entries may have listed others.
    last_index_at_start: Option<u64>,
    /// The number of other voters from which a stream was open at the last tick.
    connected_voters: u8,
    /// The members of other clusters that this member lists, or that list it.
    foreign_members: Vec<PeerUrl>,

    propose_channel: ProposeReceiver<A>,
    /// A follower passes this flag on to the leader, which then announces each commit at once.
    has_watchers: Arc<AtomicBool>,
    command_format: Arc<AtomicU32>,
    core: Core,
    peer_table: PeerTable,
    trends: Trends,
    delays: DelayMeter,
    election: Election,
    succession: Succession,
    members: Members,
    wal: DurableLog,
    fetcher: Fetcher,
    hung_disk: HungDisk,
    proposals: Proposals<A>,
    backlog: UncommittedBacklog,
    reads: Reads,
    queries: Queries,
    changes: Changes,
    commits: Commits<A>,
    hung_service: HungService,
    snapshotter: Snapshotter,
    integrity: Integrity,

    rules: Rules,
    clock: Arc<Clock>,
    usage: Arc<Usage>,
    advisor: Arc<Advisor>,
    peers: Box<dyn Peers>,
    peer_events: mpsc::Receiver<transport::PeerEvent>,
    metrics: Arc<Metrics>,
}

impl<A: Send + 'static> Node<A> {
    /// Creates a node that continues where `replay` left off.
    pub fn new(settings: Settings, replay: Replay, io: NodeIo<A>) -> Self {
        let integrity = Integrity::new(&settings, &io);
        // After a restart, stale reads first wait for a leader to compare this member's log.
        io.checks.is_unconfirmed.store(!replay.is_fresh(), Ordering::Relaxed);
        let metrics = io.metrics;
        let limits = WriteLimits {
            batch_bytes: settings.message_bytes_max as usize,
            in_flight_bytes: replay.policy.in_flight_bytes_max() as usize,
            request_timeout: settings.request_timeout,
            tick: settings.tick,
        };
        let Replayed { mut core, mut members, applied_changes, applied, origin } = replay.finish(&settings);
        members.set_own(settings.process.clone());
        members.usage = io.usage.clone();
        io.command_format.store(members.command_format(), Ordering::Relaxed);
        core.delay_campaigns(settings.is_last_resort);

        let Settings { id, election_ticks, reserve_bytes, request_timeout, .. } = settings;
        let boot = settings.process.boot;
        metrics.raft_commit_index.set(core.status().commit.cast_signed());
        let request_ticks = timer::ticks(request_timeout, settings.tick);
        // Only unapplied entries make it necessary to reset the transport's members later. A
        // needless reset would harm a joining member: it has the current URLs from a peer, while
        // its own log only has the initial members' original URLs.
        let last_index_at_start = if core.last_index() > applied { Some(core.last_index()) } else { None };

        Node {
            last_index_at_start,
            connected_voters: 0,
            foreign_members: Vec::new(),
            now: Tick::START,
            request_ticks,
            stop_by: None,
            core,
            peer_table: PeerTable::new(id, election_ticks as u64),
            trends: Trends::default(),
            delays: DelayMeter::default(),
            election: Election::new(id, election_ticks, settings.tick, io.leadership, metrics.clone()),
            succession: Succession::default(),
            members,
            changes: Changes::new(id, boot, applied_changes),
            fetcher: Fetcher::new(io.wal.reader()),
            wal: DurableLog::new(io.wal, io.wal_events, reserve_bytes),
            hung_disk: HungDisk::new(election_ticks as u64, request_ticks, metrics.clone()),
            proposals: Proposals::new(id, boot, limits, io.rules, io.clock.clone(), metrics.clone()),
            backlog: UncommittedBacklog::new(request_ticks),
            reads: Reads::new(id, boot, election_ticks as u64),
            queries: Queries::new(boot, election_ticks as u64, io.query_channel),
            commits: Commits::new(io.commit_channel, applied),
            hung_service: HungService::new(election_ticks as u64, request_ticks, settings.tick),
            snapshotter: Snapshotter::new(id, io.snapshots, origin, settings.tick, settings.is_temporary),
            integrity,
            propose_channel: io.propose_channel,
            has_watchers: io.has_watchers,
            command_format: io.command_format,
            rules: io.rules,
            clock: io.clock,
            usage: io.usage,
            advisor: io.advisor,
            peers: io.peers,
            peer_events: io.peer_events,
            metrics,
            settings,
        }
    }

    /// Runs until `stop` is cancelled and leadership is transferred.
    ///
    /// # Errors
    ///
    /// Returns the reason if the node had to stop by itself.
    pub async fn run(mut self, stop: CancellationToken) -> Result<(), Stopped> {
        let outcome = self.serve(&stop, |_| false).await;
        self.close(outcome).await
    }

    /// Like [`Node::run`], but moves to `runtime` once the cluster has another member.
    ///
    /// A single member stays on the current runtime, which saves two thread wake-ups per request.
    /// It sends no heartbeats that a busy thread could delay.
    ///
    /// # Errors
    ///
    /// As for [`Node::run`].
    pub async fn run_and_migrate(mut self, runtime: runtime::Handle, stop: CancellationToken) -> Result<(), Stopped> {
        match self.serve(&stop, Self::has_peers).await {
            Ok(()) if !self.has_stopped() => blocking::finished(runtime.spawn(self.run(stop))).await,
            outcome => self.close(outcome).await,
        }
    }

    fn has_peers(&self) -> bool {
        self.members.iter().any(|member| member.id != self.settings.id)
    }

    /// Handles events until the node has stopped, or `until` holds after an iteration.
    async fn serve(&mut self, stop: &CancellationToken, until: fn(&Self) -> bool) -> Result<(), Stopped> {
        if self.members.is_removed(self.settings.id) {
            return Err(self.removal());
        }
        // This member may lead before its first tick, and must know its own health by then.
        self.peer_table.note_health(self.settings.id, self.health());

        let mut ticks = tokio::time::interval(self.settings.tick);
        // Skip missed ticks after a pause. Otherwise the node would start an election before it
        // reads the queued heartbeats.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        // An interval's first tick completes at once.
        ticks.tick().await;
        let mut fast_ticks = tokio::time::interval(self.settings.tick / FAST_TICKS_PER_TICK);
        fast_ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut stopped = std::pin::pin!(stop.cancelled());

        loop {
            while self.iterate()? {}
            self.check_invariants();
            self.core.trace_election_timer();
            if self.has_stopped() || until(self) {
                return Ok(());
            }
            tokio::select! {
                biased;
                () = &mut stopped, if self.stop_by.is_none() => self.begin_stop(),
                _ = ticks.tick() => self.tick()?,
                _ = fast_ticks.tick(), if self.election.has_fast_ticks() && !self.hung_disk.is_late() => {
                    self.election.fast_tick(&mut self.core);
                }
                Some(done) = self.changes.forwards.join_next() => self.changes.on_forwarded(done, self.now),
                Some(done) = self.snapshotter.done() => self.on_snapshot(done)?,
                Some(outcome) = self.fetcher.done() => self.on_fetched(outcome),
                // Clients can keep the next two branches ready, so the rare events come before
                // them.
                Some(event) = self.wal.next_event() => self.wal.on_event(event, &mut self.core)?,
                Some(event) = self.peer_events.recv() => self.on_peer(event)?,
                () = self.queries.forward_response(self.settings.id) => {}
                // These timers only wake the loop. The next iteration does the work.
                () = self.proposals.group_commit.due() => {}
                () = self.commits.notifier.due() => {}
                () = self.reads.due() => {}
                Some(request) = self.propose_channel.recv() => self.on_request(request),
            }
            self.drain()?;
        }
    }

    /// Handles the other queued events, so that one iteration serves them all.
    fn drain(&mut self) -> Result<(), Stopped> {
        while let Some(event) = self.wal.try_next_event() {
            self.wal.on_event(event, &mut self.core)?;
        }
        for _ in 0..EVENTS_PER_ITERATION.get() {
            let Ok(event) = self.peer_events.try_recv() else { break };
            self.on_peer(event)?;
        }
        for _ in 0..EVENTS_PER_ITERATION.get() {
            let Ok(request) = self.propose_channel.try_recv() else { break };
            self.on_request(request);
        }
        self.queries.forward_ready_responses(self.settings.id);
        Ok(())
    }

    /// Runs the steps of one tick. Their order matters:
    ///
    /// - `observe` comes first, because all other steps read its results.
    /// - The election clock is next. A leader without a quorum then steps down before it proposes.
    /// - Membership changes come before a leadership transfer, which would block them.
    fn tick(&mut self) -> Result<(), Stopped> {
        self.now += 1;
        self.observe();
        self.advance_election_clock();
        self.maintain_members();
        self.succession.tick(&mut self.core, &self.peer_table, self.now);
        if self.backlog.is_overdue(&self.core) {
            self.succession.transfer_to_better_connected(&mut self.core, &self.peer_table, self.now);
        }
        self.expire_requests();
        self.trim_log();
        let published = self.commits.published();
        self.snapshotter.advance_rewrite(
            &mut self.core,
            &self.members,
            &self.peer_table,
            &self.wal,
            published,
            self.now,
        );
        self.check_integrity()
    }

    /// Updates what this member knows about the time, its memory, disk and service, and its peers.
    fn observe(&mut self) {
        if self.core.is_leader() {
            self.clock.synchronize(self.peers.system_clocks());
        }
        self.usage.log_bytes.store(self.core.log_memory_bytes(), Ordering::Relaxed);
        self.backlog.tick(&self.core);
        self.observe_disk();
        self.observe_service();
        let voters = &self.core.configuration().voters;
        let connections = self.peers.status();
        let connected = connections.iter().filter(|peer| peer.stream_in && voters.contains(&peer.id));
        self.connected_voters = connected.count().try_into().unwrap_or(u8::MAX);
        self.peer_table.note_health(self.settings.id, self.health());
        self.peer_table.tick(&self.core, &self.members, self.commits.published(), self.now);
        self.trends.tick(&self.core, &self.members, &self.peer_table, &connections, self.now);
        self.proposals.paths.tick(&connections, self.settings.election_timeout());
        if self.now.ticks_since_start().is_multiple_of(self.settings.election_ticks as u64) {
            self.proposals.paths.sample_followers(&self.core);
        }
        let leader = self.core.status().leader;
        if !connections.iter().any(|peer| Some(peer.id) == leader && peer.queued_bytes > 0) {
            self.proposals.forget_ended_forwards();
        }
        self.observe_delays(&connections);
    }

    fn observe_delays(&mut self, connections: &[PeerStatus]) {
        self.delays.record_tick(self.settings.tick);
        if let Some(longest) = self.wal.meter.take_longest_fsync() {
            self.delays.record_fsync(longest);
        }
        self.delays.record_round_trips(connections);
        self.delays.record_acknowledgements(&self.core, &self.peer_table, self.now);
        if let Some(delays) = self.delays.sample_if_due() {
            *self.usage.delays.lock() = delays;
        }
    }

    fn observe_disk(&mut self) {
        self.wal.tick();
        self.hung_disk.tick(&self.wal, &mut self.core, self.now);
        self.usage.is_disk_hung.store(self.hung_disk.hangs(), Ordering::Relaxed);
        if self.hung_disk.is_late() {
            let id = self.settings.id;
            self.peer_table.note_late_disk(id, self.now);
            // Raft's messages cannot tell the leader, because they may be waiting for this disk.
            if let Some(leader) = self.election.leader().filter(|leader| *leader != id) {
                self.send(vec![Forward::LateDisk.into_message(id, leader)]);
            }
        }
    }

    fn observe_service(&mut self) {
        let checks = &self.integrity.checks;
        // The commit channel counts only whole batches, which may be long.
        let applied = checks.applied().max(self.commits.applied());
        self.hung_service.tick(ServiceProgress {
            pulses: checks.pulses.load(Ordering::Relaxed),
            applied,
            has_entries: applied < self.commits.published() && !self.commits.is_loading(),
            waiting_query: self.queries.service.oldest_waiting(),
            is_behind: self.peer_table.highest_applied() > applied,
        });
        self.peer_table.note_hung_service(self.hung_service.should_not_lead());
        // This member must still campaign in the end, because it may have the only up-to-date log.
        self.core.delay_campaigns(self.settings.is_last_resort || self.hung_service.is_late());
    }

    fn advance_election_clock(&mut self) {
        // A candidate must be able to persist its vote.
        if self.core.is_leader() || !self.hung_disk.is_late() {
            self.election.tick(&mut self.core, &self.members, &self.peer_table, self.now);
        }
    }

    /// Proposes the membership changes that are due, and sends snapshots to members that need one.
    fn maintain_members(&mut self) {
        self.changes.tick(&mut self.core, &self.members, self.now);
        self.snapshotter.sender.tick(&mut self.core, &self.members, &mut self.peer_table, self.now);

        let configuration = self.core.configuration();
        let is_learner = !configuration.voters.contains(&self.settings.id);
        self.metrics.raft_voters.set(configuration.voters.len() as i64);
        self.metrics.raft_learners.set(configuration.learners.len() as i64);
        self.metrics.raft_is_learner.set(is_learner.into());
    }

    /// Fails the requests that have reached their deadline.
    fn expire_requests(&mut self) {
        self.queries.tick(self.now);
        let hung_disk = self.hung_disk.hangs().then_some(Rejection::DiskHung);
        let why = if self.election.leader().is_none() { Rejection::NoLeader } else { Rejection::Busy };
        self.proposals.expire(self.now, hung_disk.unwrap_or(why));
        self.changes.expire(self.now, hung_disk.unwrap_or(Rejection::NoLeader));
        let reads = self.reads.expire(self.now);
        if reads > 0 {
            self.metrics.proposals_timed_out.get_or_create(&ReasonLabel { reason: "read" }).inc_by(reads);
        }
    }

    /// Verifies this member's data, and compares it with that of its peers. This may stop the node.
    fn check_integrity(&mut self) -> Result<(), Stopped> {
        self.peers.set_log_summary(self.log_summary());
        let header = self.header();
        self.verify();
        self.integrity.tick(header, &self.core, &self.members, &*self.peers, self.now)
    }

    /// Begins a repair if a verification has just found a bad file, or starts the next
    /// verification.
    fn verify(&mut self) {
        let is_complete = self.integrity.verifier.collect(self.now);
        if is_complete {
            self.metrics.integrity_verifications.inc();
            if self.integrity.needs_new_files() {
                return self.snapshotter.local.repair.begin(&self.core, &self.wal);
            }
        }
        if let Some(snapshot) = self.snapshotter.local.snapshot_to_verify() {
            self.integrity.verifier.start_if_due(&mut self.commits, snapshot, self.now);
        }
    }

    /// Tells the WAL handle which followers have a full disk, and how many others store nothing.
    fn note_full_followers(&mut self) {
        // Only the leader hears from all members. What a follower knows about a disk may be stale.
        let is_follower = |id| self.core.is_leader() && id != self.settings.id;
        let is_full = |id| self.peer_table.get(id).health.is_full;
        // A voter that has only just become unreachable may be back before a write times out.
        let is_unreachable = |id| self.peer_table.unreachable_ticks(id, self.now) > self.peer_table.timeout_ticks();
        let has_failed = |id| is_unreachable(id) || self.peer_table.get(id).health.is_hung;
        let voters = &self.core.configuration().voters;
        let failed = voters.iter().filter(|id| is_follower(**id) && !is_full(**id) && has_failed(**id)).count();
        self.wal.note_full_followers(voters, failed, |id| is_follower(id) && is_full(id));
    }

    /// Tells the parts of the node if the term or the leader has changed.
    fn note_leadership(&mut self) {
        let Some(Leadership { term, leader, is_transferred }) = self.election.publish_change(&self.core) else {
            return;
        };
        if self.core.is_leader() {
            self.clock.set_role(ClockRole::Leader { term, is_transferred });
            self.clock.synchronize(self.peers.system_clocks());
        } else {
            self.clock.set_role(if leader.is_none() { ClockRole::NoLeader } else { ClockRole::Follower });
        }
        if self.core.is_leader() && self.members.cluster_id().is_none() {
            self.propose_cluster_id(term);
        }

        self.peers.set_leader(leader);
        self.succession.leader_changed(leader, &self.core, &self.peer_table, self.now);
        self.peer_table.leader_changed();
        self.changes.leader_changed();
        self.proposals.leader_changed(leader);
        self.queries.leader_changed();
        if leader.is_some() {
            self.reads.leader_changed();
        }
    }

    /// Proposes the notice that bootstraps the cluster.
    fn propose_cluster_id(&mut self, term: u64) {
        let process = &self.settings.process;
        // Each leader proposes a different ID. The first one to commit wins.
        let random = xxh3_64_with_seed(&process.directory_id.to_le_bytes(), self.settings.seed ^ term);
        let id = ClusterId::new(random.max(1)).expect("the number is not 0");
        let command_format = process.profile.command_format;
        self.core.propose_notice(&Notice::Bootstrap { id, command_format }).expect("a new leader accepts an entry");
    }

    fn on_request(&mut self, request: Request<A>) {
        // The current tick has partly passed. Without the 1, a request could time out too early.
        let deadline = self.now + self.request_ticks + 1;
        match request {
            Request::Write { command, reply } => match self.write_rejection(|| (self.rules.space)(&command)) {
                Some(rejection) => self.proposals.reject(reply, rejection, self.now),
                None => self.proposals.accept(command, reply, deadline),
            },
            Request::Read { reply } => match self.member_rejection() {
                Some(rejection) => channel::respond(reply, Err(rejection)),
                None => self.reads.accept(reply, deadline),
            },
            Request::Query { body, reply } => match self.member_rejection() {
                Some(rejection) => channel::respond(reply, Err(Failure::Rejected(rejection))),
                None => self.queries.accept(body, reply, deadline),
            },
            Request::Batch(requests) => {
                for request in requests {
                    self.on_request(request);
                }
            }
            // A change may be the remedy for a full disk or an overload, so neither rejects it. The
            // same holds for a change that a follower forwards.
            Request::Reconfigure { change, reply } => match self.write_rejection(|| Space::Frees) {
                None | Some(Rejection::Busy) => self.changes.accept(change, reply, deadline),
                Some(rejection) => channel::respond(reply, Err(ChangeFailure::Rejected(rejection))),
            },
            Request::Status { reply } => channel::respond(reply, self.status()),
            Request::Describe { reply } => channel::respond(reply, self.view()),
            Request::Lags { reply } => self.find_lags(reply),
            Request::Positions { reply } => self.find_positions(reply),
            Request::HealthReports { reply } => self.find_health_reports(reply),
            Request::Verify { reply } => self.integrity.verify_all(reply, self.now),
            Request::RewriteFiles { reply } => self.snapshotter.rewriter.request(reply),
            Request::Copy { reply } => channel::respond(reply, self.copy_state()),
        }
    }

    /// Asks the service for its state after everything that was published.
    fn copy_state(&mut self) -> Result<StateCopy, Rejection> {
        let index = self.commits.published();
        // A snapshot from the leader may be about to replace the state.
        if self.core.is_restoring() {
            return Err(Rejection::Busy);
        }
        let term = self.core.term_at(index).ok_or(Rejection::Busy)?;
        let (reply, data) = oneshot::channel();
        self.commits.request_snapshot(reply);
        let cluster_id = self.members.cluster_id();
        let command_format = self.members.command_format();
        let position = LogPosition { index, term };
        Ok(StateCopy { position, cluster_id, command_format, members: self.members.list(), data })
    }

    /// Returns why this member currently rejects all reads, writes and queries, if it does.
    fn member_rejection(&self) -> Option<Rejection> {
        if self.stop_by.is_some() {
            Some(Rejection::Stopping)
        } else if self.integrity.has_diverged() {
            Some(Rejection::Diverged)
        } else {
            None
        }
    }

    /// Returns why local and forwarded writes are currently rejected, if they are.
    ///
    /// `space` tells whether the write grows the state. It is called only if a disk is full.
    fn write_rejection(&self, space: impl FnOnce() -> Space) -> Option<Rejection> {
        if let Some(rejection) = self.member_rejection() {
            Some(rejection)
        } else if let Some(member) = self.wal.lacks_space_for(self.settings.id, space) {
            Some(Rejection::DiskFull { member })
        } else if self.hung_disk.has_timed_out() {
            Some(Rejection::DiskHung)
        } else if self.backlog.is_overdue(&self.core)
            || self.in_flight_bytes() > self.snapshotter.policy().in_flight_bytes_max()
        {
            Some(Rejection::Busy)
        } else {
            None
        }
    }

    /// Returns the size of the writes that this member has not yet stored and applied. Its own
    /// count only once the window has admitted them.
    fn in_flight_bytes(&self) -> u64 {
        let unapplied = self.commits.backlog_bytes() as u64;
        // A write can be pending, in the log and queued for the disk at the same time. Taking the
        // maximum counts it only once.
        let in_log = self.core.log_memory_bytes_after(self.commits.published());
        let unpublished = in_log.max(self.proposals.pending.bytes() as u64);
        (unpublished + unapplied).max(self.wal.queued_bytes())
    }

    fn on_fetched(&mut self, outcome: FetchOutcome) {
        let is_intact = outcome.deliver(&mut self.core);
        if !is_intact {
            self.integrity.verifier.expedite();
        }
    }

    /// Compacts the entries that are no longer worth keeping for followers.
    fn trim_log(&mut self) {
        self.snapshotter.trim_log(&mut self.core, &self.members, &self.peer_table, &self.wal, &self.usage, self.now);
    }

    fn on_snapshot(&mut self, done: Result<Finished, JoinError>) -> Result<(), Stopped> {
        let Some(done) = blocking::outcome(done) else { return Ok(()) };
        match done {
            Finished::Taken(taken) => {
                if taken.is_err() {
                    self.metrics.snapshot_failures.inc();
                }
                self.snapshotter.on_taken(taken, &self.core, &self.wal, self.now);
            }
            Finished::Copied(message, snapshot) => {
                // This member may have lost its leadership while the service made the copy.
                if self.core.awaits_transfer(&message) {
                    self.peers.send_snapshot(*message, snapshot);
                }
            }
            Finished::Removed(removed) => {
                self.snapshotter.receiver.on_removed();
                if let Err(error) = removed {
                    warn!(%error, "cannot remove unused snapshots; retrying after the next snapshot");
                }
            }
            Finished::Rewritten(deleted) => {
                let deleted = deleted.inspect_err(|error| warn!(%error, "cannot delete the old snapshots"));
                self.snapshotter.rewriter.finish(deleted.unwrap_or(false));
            }
            Finished::Purged(Ok(())) => {}
            Finished::Purged(Err(error)) => {
                warn!(%error, "cannot purge old snapshots; retrying after the next snapshot")
            }
            Finished::Opened(message, Ok(received)) => return self.on_received(*message, received),
            Finished::Opened(message, Err(error)) => {
                warn!(from = message.from, %error, "cannot open the snapshot from the leader; waiting for another one")
            }
        }
        Ok(())
    }

    /// Connects the transport to all members and disconnects removed ones.
    fn connect_members(&mut self) {
        // A peer that connected before the log listed it must repeat its handshake.
        for id in self.members.take_newly_listed() {
            self.peers.drop_peer(id);
        }
        self.peers.set_peers(self.members.addresses(), self.members.list());
        for id in self.members.removed() {
            self.peers.drop_peer(id);
        }
    }

    /// Begins a graceful shutdown. A leader first transfers leadership.
    fn begin_stop(&mut self) {
        let has_successor = self.succession.transfer_to_best(&mut self.core, &self.peer_table, self.now);
        let wait_ticks = if has_successor { self.settings.election_ticks as u64 } else { 0 };
        self.stop_by = Some(self.now + wait_ticks);
    }

    /// Whether a graceful shutdown is complete.
    ///
    /// A former leader stays until its successor is elected, because that may need its vote.
    fn has_stopped(&self) -> bool {
        let Some(stop_by) = self.stop_by else { return false };
        let has_successor = self.core.status().leader.is_some_and(|leader| leader != self.settings.id);
        has_successor || stop_by <= self.now
    }

    /// Disconnects from the peers, then waits until all appends are durable.
    ///
    /// Gives up on a hung disk. That is safe, because only durable writes were acknowledged.
    async fn close(mut self, outcome: Result<(), Stopped>) -> Result<(), Stopped> {
        // A leader may just have found that this member lost entries. That must become the outcome,
        // or the member would forget the loss in the restart, and vote.
        let outcome = outcome.and_then(|()| self.integrity.resolve_loss());
        if let Err(Stopped::Removed) = &outcome {
            self.changes.on_own_removal();
        }
        if outcome.is_ok()
            && let Some(hard_state) = self.core.unwritten_hard_state()
        {
            self.wal.append_last(hard_state);
        }

        let peers = self.peers;
        let wal = self.wal;
        let closed = async move {
            peers.close().await;
            wal.close().await
        };
        match timeout(self.settings.election_timeout(), closed).await {
            Ok(closed) => outcome.and(closed),
            Err(_) => {
                warn!("the disk is not responding: exiting without the last writes, none of which was acknowledged");
                outcome
            }
        }
    }
}
