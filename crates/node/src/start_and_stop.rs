//! Assembles a node from its parts, runs it, and shuts it down.

use std::sync::atomic::Ordering;

use raftkv_base::blocking;
use raftkv_channels::cells::Cells;
use tokio::runtime;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::commits::Commits;
use crate::delays::DelayMeter;
use crate::disk::DiskIo;
use crate::integrity::Integrity;
use crate::leadership::election::Election;
use crate::leadership::succession::Succession;
use crate::network::Network;
use crate::reconfiguration::changes::Changes;
use crate::replay::Replayed;
use crate::requests::Requests;
use crate::service::ServiceHandle;
use crate::snapshots::Snapshotter;
use crate::timer::Tick;
use crate::writes::own_writes::WriteLimits;
use crate::writes::proposals::Proposals;
use crate::{Node, NodeIo, Replay, Settings, Stopped};

impl<A: Send + 'static> Node<A> {
    /// Creates a node that continues where `replay` left off.
    pub fn new(settings: Settings, replay: Replay, io: NodeIo<A>) -> Self {
        let integrity = Integrity::new(&settings, &io, replay.is_fresh());
        let Cells { to_node, from_node, clock, leader_channel } = io.cells;
        let limits = WriteLimits {
            batch_bytes: settings.message_bytes_max as usize,
            in_flight_bytes: replay.policy.in_flight_bytes_max() as usize,
            request_timeout: settings.request_timeout,
            tick: settings.tick,
        };
        let Replayed { mut core, mut members, applied_changes, applied, origin } = replay.finish(&settings);
        members.set_own(settings.process.clone());
        members.usage = to_node.usage.clone();
        from_node.command_format.store(members.command_format(), Ordering::Relaxed);
        core.delay_campaigns(settings.is_last_resort);
        let metrics = io.metrics;
        metrics.raft_commit_index.set(core.status().commit.cast_signed());

        let Settings { id, tick, .. } = settings;
        let boot = settings.process.boot;
        let proposals = Proposals::new(id, boot, limits, io.rules, clock.clone(), metrics.clone());
        let requests = Requests::new(&settings, io.propose_channel, proposals, leader_channel.clone());
        let network = Network::new(&settings, io.peers, io.peer_events, clock, to_node.has_watchers, &core, applied);
        let disk = DiskIo::new(&settings, io.wal, io.wal_events, metrics.clone());
        let commits = Commits::new(io.commit_channel, applied);
        let service = ServiceHandle::new(&settings, commits, to_node.checks, leader_channel, from_node.clone());

        Node {
            now: Tick::START,
            stop_by: None,
            core,
            requests,
            network,
            disk,
            service,
            members,
            changes: Changes::new(id, boot, applied_changes),
            election: Election::new(id, settings.election_ticks, tick, io.leadership, metrics.clone()),
            succession: Succession::default(),
            snapshotter: Snapshotter::new(id, io.snapshots, origin, to_node.usage.clone(), tick, settings.is_temporary),
            integrity,
            delays: DelayMeter::default(),
            rules: io.rules,
            advisor: to_node.advisor,
            usage: to_node.usage,
            to_service: from_node,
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

    /// Prepares the first iteration. Fails if this member has replayed its own removal.
    pub(crate) fn begin(&mut self) -> Result<(), Stopped> {
        let id = self.settings.id;
        if self.members.is_removed(id) {
            return Err(if self.members.replaced(id).is_some() { Stopped::MemberReplaced } else { Stopped::Removed });
        }
        // This member may lead before its first tick, and must know its own health by then.
        self.network.table.note_health(id, self.health());
        Ok(())
    }

    /// Begins a graceful shutdown. A leader first transfers leadership.
    pub(crate) fn begin_stop(&mut self) {
        let has_successor = self.succession.transfer_to_best(&mut self.core, &self.network.table, self.now);
        let wait_ticks = if has_successor { self.settings.election_ticks as u64 } else { 0 };
        self.stop_by = Some(self.now + wait_ticks);
    }

    /// Whether a graceful shutdown is complete.
    ///
    /// A former leader keeps running until its successor is elected, because the election may need
    /// its vote.
    pub(crate) fn has_stopped(&self) -> bool {
        let Some(stop_by) = self.stop_by else { return false };
        let has_successor = self.core.status().leader.is_some_and(|leader| leader != self.settings.id);
        has_successor || stop_by <= self.now
    }

    /// Disconnects from the peers, then waits until all appends are durable.
    ///
    /// Gives up on a hung disk. That is safe, because only durable writes were acknowledged.
    async fn close(mut self, outcome: Result<(), Stopped>) -> Result<(), Stopped> {
        // A leader's message may just have revealed that this member has lost entries. The node
        // must then stop with that error. Otherwise the member would forget the loss when it
        // restarts, and would vote again.
        let outcome = outcome.and_then(|()| self.integrity.resolve_loss());
        if let Err(Stopped::Removed) = &outcome {
            self.changes.on_own_removal();
        }
        if outcome.is_ok()
            && let Some(hard_state) = self.core.unwritten_hard_state()
        {
            self.disk.wal.append_last(hard_state);
        }

        let peers = self.network.peers;
        let wal = self.disk.wal;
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
