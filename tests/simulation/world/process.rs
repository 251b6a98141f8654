//! A simulated process: the node, log, store and service of the binary, connected as the server
//! connects them.
//!
//! The oracle checks each batch of committed entries between node and store. The log is written in
//! a task with the speed of the simulated disk.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use raft::StateRole;
use raftkv_channels as channel;
use raftkv_channels::{Commit, CommitReceiver, CommitSender};
use raftkv_cluster as cluster;
use raftkv_cluster::{ClusterId, Member, MemberId, PeerUrl, Profile};
use raftkv_log::metrics::Metrics;
use raftkv_log::testing::{DataDir, Opened, View, Wired, wire};
use raftkv_log::{Handle, StartError};
use raftkv_node as node;
use raftkv_node::Replay;
use raftkv_store::command::{Command, Envelope};
use raftkv_store::state::Results;
use raftkv_store::{Service, Store};
use raftkv_transport::PeerEvent;
use raftkv_wal as wal;
use raftkv_wal::identity::DirectoryIdentity;
use raftkv_wal::snapshot::Snapshots;
use raftkv_wal::testing::{ManualWriter, MemoryDisk};
use raftkv_wal::writer;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::checkers::{costs, findings};
use crate::startup::{Defect, Mistake};
use crate::world::host::{Host, State};
use crate::world::network::{PeerTable, SimulatedPeers};
use crate::world::observer::ObservedTimer;
use crate::world::{Millis, Shared, World, lock};

/// Delay before the log retries preparing a spare segment.
const SPARE_RETRY: Duration = Duration::from_secs(1);
pub const VALUE_BYTES_MAX: usize = 4096;
/// Decides who wins the elections in scripts. Each node mixes in its own ID.
const SCRIPT_SEED: u64 = 104;

/// The newest command format of the older simulated version, which only supports plain writes and
/// the limit of the history. No release has this format.
pub const OLD_FORMAT: u32 = raftkv_store::command::FORMAT as u32 - 1;
const NEW_FORMAT: u32 = raftkv_store::command::TTL_FORMAT as u32;

/// Returns the format of a command, as if all others were new.
fn format(command: &[u8]) -> Option<u32> {
    let is_old =
        matches!(Envelope::decode(command).ok()?.commands[..], [Command::Put { .. } | Command::Settings { .. }]);
    Some(if is_old { OLD_FORMAT } else { NEW_FORMAT })
}

/// A running process.
pub struct Process {
    pub generation: u64,
    /// The member ID. Only the shipped startup makes it differ from the ID of the host.
    pub member: u64,
    pub process: cluster::Process,
    pub bootstrap_hash: u64,
    pub cluster_id: Option<ClusterId>,
    /// The clusters that a disaster recovery has replaced by this one.
    pub replaces: Vec<ClusterId>,
    pub handle: Handle<Store>,
    pub view: View<Store>,
    pub service: Service,
    pub snapshots: Arc<Snapshots>,
    pub peer_events: mpsc::Sender<PeerEvent>,
    pub peer_table: PeerTable,
    /// The role that raft-rs has logged last. Only the observer of a script updates it.
    pub raft_role: StateRole,
    /// The election timer that the node has logged last, likewise.
    pub election_timer: ObservedTimer,
    pub stop: CancellationToken,
    /// The process was told to stop, or has stopped by itself.
    pub stopping: bool,
    pub gate: Arc<Gate>,
    pub metrics: Arc<Metrics>,
    pub started: Millis,
    pub applied_at_start: u64,
    /// Writes and membership changes that the node has published, snapshots that it has requested,
    /// and snapshots that it has sent to other members.
    pub writes: u64,
    pub snapshots_taken: u64,
    pub snapshots_sent: u64,
    /// The snapshots that it has received and installed.
    pub snapshots_installed: u64,
    /// The operator's requests to erase the files. Each may need a snapshot.
    pub erasures: u64,
    /// The process was frozen at least once.
    pub was_frozen: bool,
    /// The log has begun a write, and has not reported its result.
    pub is_writing: bool,
    tasks: Vec<AbortHandle>,
}

impl Process {
    /// Returns the number of bytes that the process has written to its log.
    pub fn log_bytes(&self) -> u64 {
        self.metrics.wal_written_bytes.get()
    }

    /// Whether both belong to one cluster, as far as they know.
    pub fn is_same_cluster(&self, other: &Process) -> bool {
        let cluster_ids = self.cluster_id.zip(other.cluster_id);
        self.bootstrap_hash == other.bootstrap_hash && cluster_ids.is_none_or(|(own, other)| own == other)
    }
}

impl Host {
    /// Returns the newest format of commands that the version on this host can apply.
    pub fn command_format(&self) -> u32 {
        match self.mistake {
            Some(Mistake::OldVersion) => OLD_FORMAT - 1,
            _ if self.is_old => OLD_FORMAT,
            _ => NEW_FORMAT,
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

/// A process that is polled this often without any time passing is in a busy loop.
const TURNS_MAX: u64 = 200_000;

/// Pauses the tasks of a process while it is frozen, and stops them when the disk loses power or
/// the run has failed.
pub struct Gate {
    failed: Arc<AtomicBool>,
    /// The time of the last turn, and the number of turns since then.
    turns: Mutex<(Instant, u64)>,
    frozen: AtomicBool,
    thaw: Notify,
    disk: MemoryDisk,
}

impl Gate {
    pub fn freeze(&self) {
        self.frozen.store(true, Ordering::Relaxed);
    }

    pub fn thaw(&self) {
        self.frozen.store(false, Ordering::Relaxed);
        self.thaw.notify_waiters();
    }

    /// Waits while the process is frozen.
    pub async fn until_thawed(&self) {
        while self.is_frozen() {
            self.thaw.notified().await;
        }
    }

    /// Counts a turn of a task. Returns whether there were too many at this time.
    fn is_looping(&self) -> bool {
        let now = Instant::now();
        let mut turns = self.turns.lock().expect("no holder panics");
        *turns = if turns.0 == now { (now, turns.1 + 1) } else { (now, 0) };
        turns.1 > TURNS_MAX
    }

    pub fn is_frozen(&self) -> bool {
        self.frozen.load(Ordering::Relaxed)
    }
}

/// A task of a process. It runs only while the gate is open.
struct GatedTask<F> {
    task: Pin<Box<F>>,
    gate: Arc<Gate>,
    thawed: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    world: Shared,
    id: u64,
    /// Adds the host to the log lines of the node.
    span: tracing::Span,
    /// The world has an observer. Without one, a turn need not lock the world.
    is_observed: bool,
}

impl<F: Future> Future for GatedTask<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = &mut *self;
        if this.gate.is_frozen() {
            let gate = this.gate.clone();
            let thawed = this.thawed.get_or_insert_with(|| Box::pin(async move { gate.thaw.notified().await }));
            if thawed.as_mut().poll(context).is_pending() {
                return Poll::Pending;
            }
        }
        this.thawed = None;
        if this.gate.is_looping() {
            lock(&this.world).oracle.fail(format!("host {} is in a busy loop", this.id));
        }
        // Time only passes while no task runs, and only then does the run notice the failure.
        if this.gate.failed.load(Ordering::Relaxed) {
            return Poll::Pending;
        }
        let _host = this.span.enter();
        let outcome = if this.gate.disk.has_stopped() { Poll::Pending } else { this.task.as_mut().poll(context) };
        if this.gate.disk.has_stopped() {
            let id = this.id;
            lock(&this.world).after(0, move |world| world.cut_power(id));
            return Poll::Pending;
        }
        if this.is_observed {
            lock(&this.world).observe_member(this.id);
        }
        outcome
    }
}

impl World {
    /// Starts a process with the recovered data. Connects its tasks as the server does.
    pub fn run(
        &mut self,
        id: u64,
        data_dir: &DataDir,
        opened: Opened<Store>,
        members: Vec<Member>,
        own_urls: Vec<PeerUrl>,
    ) -> Result<(), StartError> {
        self.replay(id, data_dir, &opened)?;
        let command_format = self.hosts[&id].command_format();
        let profile = Profile { name: format!("host-{id}"), command_format, ..Profile::default() };
        let generation = self.hosts[&id].generation + 1;
        let seed = if self.scripted { SCRIPT_SEED + generation } else { self.rng.u64(..) };
        let gate = self.new_gate(id);
        let host = self.host(id);
        let settings = host.settings.clone();
        host.generation = generation;
        host.corrupt = false;
        host.metrics = Arc::default();
        let stop = CancellationToken::new();
        let mut options = settings.wire_options(&opened, profile, seed, data_dir);
        options.node.tick = host.tick;
        options.rules.format = format;
        options.own_urls = own_urls;
        if let Some(automation) = &mut self.oracle.automation {
            automation.started(id, &options.node.process);
        }
        let DirectoryIdentity { member, bootstrap_hash, replaces, .. } = opened.identity.clone();
        let cluster_id = opened.replay.cluster_id();
        let (process, snapshots, applied) =
            (options.node.process.clone(), opened.snapshots.clone(), opened.replay.applied());
        let (now, world) = (self.now(), self.shared());
        let (completed_in, completed) = mpsc::unbounded_channel();
        let (mut log_thread, mut wal_events, mut peer_events) = (None, None, None);
        let wired = wire(
            opened,
            options,
            |wal, events| {
                // `write_log` delays the events by the time of a sync.
                wal_events = Some(events);
                ManualWriter::start_into(&mut log_thread)(wal, completed_in)
            },
            |_, events| {
                peer_events = Some(events);
                Box::new(SimulatedPeers { world: world.clone(), id, generation, member: member.0 })
            },
        );
        let (Ok(wired), Some(log_thread), Some(wal_events), Some(peer_events)) =
            (wired, log_thread, wal_events, peer_events)
        else {
            unreachable!("the models start without errors")
        };
        let Wired { handle, node, commit_channel: unchecked_commits, applier } = wired;
        let (checked_commits, store_commits) = channel::commit_channel();
        let service = Service::new(member, handle.clone(), settings.value_bytes_max);
        let (view, node) = (applier.view(), node.run(stop.clone()));
        self.host(id).process = Some(Process {
            generation,
            member: member.0,
            process,
            bootstrap_hash,
            cluster_id,
            replaces,
            handle,
            view: view.clone(),
            service: service.clone(),
            snapshots,
            peer_events,
            peer_table: PeerTable::default(),
            raft_role: StateRole::Follower,
            election_timer: ObservedTimer::default(),
            stop,
            stopping: false,
            gate,
            metrics: data_dir.metrics.clone(),
            started: now,
            applied_at_start: applied,
            writes: 0,
            snapshots_taken: 0,
            snapshots_sent: 0,
            snapshots_installed: 0,
            erasures: 0,
            was_frozen: false,
            is_writing: false,
            tasks: Vec::new(),
        });
        self.note(format_args!("host {id} starts, generation {generation}, applied up to entry {applied}"));
        self.end_common_pause();
        self.check_state(id, &view);
        self.dial_members(id, generation, members);
        self.spawn(id, run_node(world.clone(), id, generation, data_dir.clone(), node));
        // The server has two tasks for this. Both wait for changes of the state, and tokio would
        // wake them in random order.
        self.spawn(id, async move { ((), ()) = tokio::join!(service.clone().lead(), service.run()) });
        self.spawn(id, check_commits(self.shared(), id, generation, unchecked_commits, checked_commits, view));
        self.spawn(id, write_log(self.shared(), id, log_thread, completed, wal_events));
        self.spawn(id, async move {
            if let Err(stopped) = applier.run(store_commits).await {
                lock(&world).store_stopped(id, &stopped.to_string());
            }
        });
        Ok(())
    }

    /// Shows the state of a host to the oracle, unless the simulation has changed it.
    fn check_state(&mut self, id: u64, view: &View<Store>) {
        if self.hosts[&id].directory.defect != Some(Defect::Tampered)
            && let Some(oracle) = self.oracle_for(id)
        {
            oracle.applied(id, view.state().expect_loaded());
        }
    }

    /// Gives the recovered log to the oracle and to the node's replay.
    fn replay(&mut self, id: u64, data_dir: &DataDir, opened: &Opened<Store>) -> Result<(), wal::Error> {
        let Some(oracle) = self.oracle_for(id) else { return Ok(()) };
        let Opened { recovered, meta, identity, .. } = opened;
        let entries = recovered.entries.read().collect::<Result<Vec<_>, _>>()?;
        oracle.recovered(id, recovered.compacted.unwrap_or(cluster::BOOTSTRAP).term, &entries);
        oracle.starts(id, meta.index);
        let mut replay = Replay::new(identity.member, recovered, meta, 0, data_dir.policy.clone());
        for entry in entries {
            let commit = replay.take::<Results>(entry).expect("the store accepted the entry");
            if let Some(commit) = commit {
                oracle.committed(id, recovered.hard_state.term, &commit);
            }
        }
        Ok(())
    }

    /// Connects to the members in the log, as the transport does when it starts.
    fn dial_members(&mut self, id: u64, generation: u64, members: Vec<Member>) {
        let process = self.process_mut(id);
        let peers = members.into_iter().filter(|member| member.id != MemberId(process.member));
        process.peer_table.peers = peers.map(|member| (member.id.0, member.urls)).collect();
        let peers: Vec<u64> = process.peer_table.peers.keys().copied().collect();
        peers.into_iter().for_each(|peer| self.dial(id, generation, peer));
    }

    /// Returns the gate for a new process of a host.
    pub fn new_gate(&self, id: u64) -> Arc<Gate> {
        Arc::new(Gate {
            failed: self.oracle.failed.clone(),
            turns: Mutex::new((Instant::now(), 0)),
            frozen: AtomicBool::new(false),
            thaw: Notify::new(),
            disk: self.hosts[&id].disk.clone(),
        })
    }

    /// Runs a task until the process that runs raft on this host ends.
    pub fn spawn(&mut self, id: u64, task: impl Future<Output = ()> + Send + 'static) {
        let gate = self.process_mut(id).gate.clone();
        let task = self.spawn_gated(id, gate, task);
        self.process_mut(id).tasks.push(task);
    }

    /// Runs a task while its gate is open. Fails the run if the task panics.
    pub fn spawn_gated(
        &self,
        id: u64,
        gate: Arc<Gate>,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> AbortHandle {
        let (world, span) = (self.shared(), tracing::info_span!(parent: None, "host", id));
        let is_observed = self.observer.is_some();
        let gated = GatedTask { task: Box::pin(task), gate, thawed: None, world: world.clone(), id, span, is_observed };
        let task = tokio::spawn(gated);
        let abort = task.abort_handle();
        tokio::spawn(async move {
            if let Err(error) = task.await
                && error.is_panic()
            {
                let why = crate::world::panics::last();
                lock(&world).oracle.fail(format!("host {id} panicked: {why}"));
            }
        });
        abort
    }

    /// Handles a store's exit. It is legal only if a fault explains it.
    fn store_stopped(&mut self, id: u64, why: &str) {
        let host = self.host(id);
        if host.directory.defect == Some(Defect::NewerCommands) {
            self.process_mut(id).stopping = true;
        } else if !host.disk_fault && !host.disk.has_stopped() {
            self.oracle.fail(format!("the store of host {id} stopped: {why}"));
        }
    }

    /// Handles a node's exit. It is legal only if a request or a fault explains it.
    fn ended(&mut self, id: u64, generation: u64, outcome: Result<(), node::Stopped>) {
        // Ignore the errors that a power cut causes.
        if !self.is_up(id, generation) {
            return;
        }
        if self.is_supervised {
            return match outcome {
                Ok(()) => self.on_shutdown(id),
                Err(stopped) => self.on_stop(id, &stopped),
            };
        }
        let (removed, text) = match &outcome {
            Ok(()) => (false, "stopped".to_owned()),
            Err(node::Stopped::Removed) => (true, "was removed".to_owned()),
            Err(stopped) => (false, stopped.to_string()),
        };
        self.note_because(format_args!("node {id}: "), &text);
        let host = self.host(id);
        let process = host.process.as_mut().expect("checked above");
        let stopping = std::mem::replace(&mut process.stopping, true);
        let expected = match &outcome {
            Ok(()) => stopping,
            Err(node::Stopped::Removed) => {
                host.state = State::Removed;
                self.removals.contains_key(&id)
            }
            Err(node::Stopped::Wal(error)) => host.disk_fault || (host.disk_limited && error.is_disk_full()),
            // The store stops if it cannot read a received snapshot.
            Err(node::Stopped::ServiceGone(_)) => host.disk_fault,
            Err(node::Stopped::OtherDirectory { .. }) => {
                host.state = State::Lost(text.clone());
                host.wiped
            }
            Err(_) => false,
        };
        if !expected {
            self.oracle.fail(format!("node {id} stopped unexpectedly: {text}"));
        }
        if let Err(node::Stopped::Wal(_) | node::Stopped::ServiceGone(_)) = outcome {
            let pause = self.rng.u64(500..5000);
            self.start_later(id, pause);
        }
        // Give the node time to send its last messages.
        let grace = if removed || stopping { 50 } else { 0 };
        self.after(grace, move |world| {
            if world.process(id, generation).is_some() {
                world.kill(id);
            }
        });
    }
}

/// Runs the node to its end. Leaves a mark for the shipped startup if the directory is unsafe.
async fn run_node(
    world: Shared,
    id: u64,
    generation: u64,
    data_dir: DataDir,
    node: impl Future<Output = Result<(), node::Stopped>>,
) {
    let outcome = findings::observe(world.clone(), id, data_dir.metrics.clone(), node).await;
    let is_supervised = lock(&world).is_supervised;
    if is_supervised && let Err(stopped) = &outcome {
        let cluster_id = lock(&world).process(id, generation).and_then(|process| process.cluster_id);
        data_dir.mark_if_unsafe(stopped, cluster_id).await;
    }
    lock(&world).ended(id, generation, outcome);
}

/// Passes committed entries from the node to the store, one batch at a time. The oracle checks each
/// batch, and the state of the store after it.
async fn check_commits(
    world: Shared,
    id: u64,
    generation: u64,
    mut commits: CommitReceiver<Results>,
    store: CommitSender<Results>,
    view: View<Store>,
) {
    let mut batch = Vec::new();
    while commits.receive(&mut batch).await {
        {
            let mut world = lock(&world);
            let Some(process) = world.process(id, generation) else { return };
            let term = process.service.leadership().term;
            let now = world.now();
            world.digest_numbers(&[4, id, now, batch.len() as u64]);
            batch.iter().for_each(|commit| check_commit(&mut world, id, generation, term, commit));
        }
        let lag = {
            let mut world = lock(&world);
            // Most batches are applied immediately.
            let max = if world.store_lag_millis > 0 && world.rng.u32(0..20) == 0 { world.store_lag_millis } else { 0 };
            world.rng.u64(0..=max)
        };
        pause(lag).await;
        let (reply, applied) = oneshot::channel();
        batch.push(Commit::Barrier { replies: vec![reply] });
        if store.publish(std::mem::take(&mut batch)).is_err() || applied.await.is_err() {
            return;
        }
        lock(&world).check_state(id, &view);
    }
}

/// Checks and counts what a node publishes in `term`.
fn check_commit(world: &mut World, id: u64, generation: u64, term: u64, commit: &Commit<Results>) {
    let Some(oracle) = world.oracle_for(id) else { return };
    oracle.committed(id, term, commit);
    let known_format = world.hosts[&id].command_format();
    let process = world.process_mut(id);
    match commit {
        Commit::Apply { position, payload, .. } => {
            process.writes += payload.count() as u64;
            let is_too_new = |(_, command)| format(command).is_none_or(|format| format > known_format);
            if payload.iter().any(is_too_new) {
                world.oracle.fail(format!("the version of host {id} cannot apply entry {}", position.index));
            }
        }
        Commit::Skip { .. } | Commit::Identify { .. } => process.writes += 1,
        Commit::Snapshot { .. } => costs::count_snapshot(world, id, generation),
        Commit::Restore { .. } => process.snapshots_installed += 1,
        Commit::Joined | Commit::Barrier { .. } => {}
    }
}

/// Does the work of the log's threads with the speed of the simulated disk. The node learns about a
/// completed write later, while more writes arrive.
async fn write_log(
    world: Shared,
    id: u64,
    mut log_thread: ManualWriter,
    mut completed: mpsc::UnboundedReceiver<writer::WalEvent>,
    wal_events: mpsc::UnboundedSender<writer::WalEvent>,
) {
    let mut hung = lock(&world).hosts[&id].hung.subscribe();
    let prepares_spares = || lock(&world).hosts[&id].prepares_spares;
    let mut retry_at = Instant::now() + SPARE_RETRY;
    loop {
        let writes = tokio::select! {
            biased;
            () = log_thread.work() => true,
            () = sleep_until(retry_at) => false,
        };
        let retry = Instant::now() >= retry_at;
        if retry {
            retry_at = Instant::now() + SPARE_RETRY;
        }
        if !writes {
            // The server has another thread for this.
            if !*hung.borrow() && prepares_spares() {
                log_thread.prepare_spare(true);
            }
            continue;
        }
        // Disk latency, split into the time before and after the write takes effect.
        let (before, mut after) = {
            let mut world = lock(&world);
            let Host { sync_millis_min, sync_millis, disk_bytes_per_second, .. } = world.hosts[&id];
            // After the faults, all disks are equally fast.
            let is_steady = world.scripted || world.are_faults_over;
            let total = if is_steady { sync_millis } else { world.rng.u64(sync_millis_min..=sync_millis) };
            let before = match disk_bytes_per_second {
                // The duration depends on the batch, which no later append may join.
                Some(_) => 0,
                None if is_steady => total,
                None => world.rng.u64(0..=total),
            };
            let now = world.now();
            world.host(id).syncs_until = now + total;
            world.process_mut(id).is_writing = true;
            (before, total - before)
        };
        pause(before).await;
        wait_for_disk(&mut hung).await;
        let syncs_before = lock(&world).host(id).disk.syncs();
        let written_bytes = lock(&world).process_mut(id).metrics.wal_written_bytes.clone();
        let bytes_before = written_bytes.get();
        let is_open = log_thread.iterate();
        if let Some(bytes_per_second) = lock(&world).host(id).disk_bytes_per_second {
            after += (written_bytes.get() - bytes_before) * 1000 / bytes_per_second;
        }
        let syncs = lock(&world).host(id).disk.syncs() - syncs_before;
        lock(&world).host(id).log_syncs += syncs;
        if is_open {
            if prepares_spares() {
                log_thread.prepare_spare(retry);
            }
            pause(after).await;
        }
        wait_for_disk(&mut hung).await;
        lock(&world).process_mut(id).is_writing = false;
        while let Ok(event) = completed.try_recv() {
            // The node may have ended.
            wal_events.send(event).ok();
        }
        if !is_open {
            return;
        }
    }
}

/// Waits while the disk hangs.
async fn wait_for_disk(hung: &mut watch::Receiver<bool>) {
    hung.wait_for(|hung| !hung).await.expect("the host outlives its processes");
}

async fn pause(millis: Millis) {
    if millis > 0 {
        sleep(Duration::from_millis(millis)).await;
    }
}
