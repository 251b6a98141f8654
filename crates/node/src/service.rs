//! The node's side of the *service*: the replicated application, which applies the commits.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use raftkv_channels::cells::FromNode;
use raftkv_channels::leader_requests::LeaderChannel;
use raftkv_channels::state_checks::StateChecks;
use raftkv_channels::{Rejection, StateCopy};
use raftkv_cluster::LogPosition;
use tokio::sync::oneshot;
use tracing::info;

use crate::commits::Commits;
use crate::commits::hung_service::{HungService, ServiceProgress};
use crate::core::Core;
use crate::membership::members::Members;
use crate::membership::peer_table::PeerTable;
use crate::{Settings, Stopped};

/// The commit channel, and the other state that the node shares with the service.
pub struct ServiceHandle<A> {
    pub commits: Commits<A>,
    pub hung: HungService,
    checks: Arc<StateChecks>,
    leader_channel: Arc<LeaderChannel>,
    to_service: Arc<FromNode>,
}

impl<A> ServiceHandle<A> {
    pub fn new(
        settings: &Settings,
        commits: Commits<A>,
        checks: Arc<StateChecks>,
        leader_channel: Arc<LeaderChannel>,
        to_service: Arc<FromNode>,
    ) -> Self {
        let hung = HungService::new(settings.election_ticks as u64, settings.request_ticks(), settings.tick);
        ServiceHandle { commits, hung, checks, leader_channel, to_service }
    }

    /// Checks whether the service is making progress.
    pub fn tick(&mut self, table: &PeerTable) {
        // Also use the service's own applied index. The commit channel counts only whole batches,
        // and a batch may take long to apply.
        let applied = self.checks.applied().max(self.commits.applied());
        self.hung.tick(ServiceProgress {
            pulses: self.checks.pulses.load(Ordering::Relaxed),
            applied,
            has_entries: applied < self.commits.published() && !self.commits.is_loading(),
            waiting_request: self.leader_channel.oldest_waiting(),
            is_behind: table.highest_applied() > applied,
        });
    }

    /// Asks the service for its state after everything that was published.
    pub fn copy_state(&mut self, core: &Core, members: &Members) -> Result<StateCopy, Rejection> {
        let index = self.commits.published();
        // A snapshot from the leader may be about to replace the state.
        if core.is_restoring() {
            return Err(Rejection::Busy);
        }
        let term = core.term_at(index).ok_or(Rejection::Busy)?;
        let (reply, data) = oneshot::channel();
        self.commits.request_snapshot(reply);
        let cluster_id = members.cluster_id();
        let command_format = members.command_format();
        let position = LogPosition { index, term };
        Ok(StateCopy { position, cluster_id, command_format, members: members.list(), data })
    }

    /// Tells the service which command format the members use, and logs an upgrade. Fails if that
    /// format is newer than `newest`, the last one that this version knows.
    pub fn set_command_format(&self, format: u32, newest: u32) -> Result<(), Stopped> {
        if format > newest {
            return Err(Stopped::TooOld { format });
        }
        let old_format = self.to_service.command_format.load(Ordering::Relaxed);
        if format != old_format {
            self.to_service.command_format.store(format, Ordering::Relaxed);
        }
        // The format is 0 until the cluster is bootstrapped.
        if old_format != 0 && old_format < format {
            info!(format, "all members are upgraded: the previous version can no longer run in this cluster");
        }
        Ok(())
    }
}
