//! Runs the work that is due once per tick: measurements, timeouts and the leader's policies.

use std::sync::atomic::Ordering;

use raftkv_channels::Rejection;
use raftkv_cluster::status::PeerStatus;

use crate::formats::forward::Forward;
use crate::{Node, Stopped};

impl<A: Send + 'static> Node<A> {
    /// Runs the steps of one tick. Their order matters:
    ///
    /// - `observe` comes first, because all other steps read its results.
    /// - The election clock is next. A leader without a quorum then steps down before it proposes.
    /// - Membership changes come before a leadership transfer, which would block them.
    pub(crate) fn tick(&mut self) -> Result<(), Stopped> {
        self.now += 1;
        self.observe();
        self.advance_election_clock();
        self.maintain_members();
        self.succession.tick(&mut self.core, &self.network.table, self.now);
        if self.requests.are_commits_overdue(&self.core) {
            self.succession.transfer_to_better_connected(&mut self.core, &self.network.table, self.now);
        }
        self.expire_requests();
        self.trim_log();
        let published = self.service.commits.published();
        self.snapshotter.advance_erasure(
            &mut self.core,
            &self.members,
            &self.network.table,
            &self.disk.wal,
            published,
            self.now,
        );
        self.check_integrity()
    }

    /// Updates what this member knows about the time, its memory, disk and service, and its peers.
    fn observe(&mut self) {
        self.network.synchronize_clock(&self.core);
        self.to_service.log_bytes.store(self.core.log_memory_bytes(), Ordering::Relaxed);
        self.requests.tick(&self.core);
        self.observe_disk();
        self.observe_service();
        let connections = self.network.peers.status();
        self.observe_peers(&connections);
        self.observe_delays(&connections);
    }

    fn observe_disk(&mut self) {
        self.disk.tick(&mut self.core, &self.to_service, self.now);
        if self.disk.hung.is_late() {
            let id = self.settings.id;
            self.network.table.note_late_disk(id, self.now);
            // Report the slow disk in a separate message, because raft's messages may be waiting
            // for this very disk.
            if let Some(leader) = self.election.leader().filter(|leader| *leader != id) {
                self.send(vec![Forward::LateDisk.into_message(id, leader)]);
            }
        }
    }

    fn observe_service(&mut self) {
        self.service.tick(&self.network.table);
        self.network.table.note_hung_service(self.service.hung.should_not_lead());
        // The campaign is only delayed, not prevented, because this member may have the only
        // up-to-date log.
        self.core.delay_campaigns(self.settings.is_last_resort || self.service.hung.is_late());
    }

    fn observe_peers(&mut self, connections: &[PeerStatus]) {
        let published = self.service.commits.published();
        self.network.tick(self.health(), connections, &self.core, &self.members, published, self.now);
        self.requests.proposals.sample(&self.core, connections, self.settings.election_timeout(), self.now);
        self.requests.proposals.observe(&self.core, &self.network.table);
    }

    fn observe_delays(&mut self, connections: &[PeerStatus]) {
        let table = &self.network.table;
        let summary =
            self.delays.tick(self.settings.tick, &self.core, &mut self.disk.wal, table, connections, self.now);
        if let Some(summary) = summary {
            *self.to_service.delays.lock() = summary;
        }
    }

    fn advance_election_clock(&mut self) {
        // A candidate must be able to persist its vote, so a follower's election clock stops while
        // its disk is slow.
        if self.core.is_leader() || !self.disk.hung.is_late() {
            self.election.tick(&mut self.core, &self.members, &self.network.table, self.now);
        }
    }

    /// Proposes the membership changes that are due, and sends snapshots to members that need one.
    fn maintain_members(&mut self) {
        self.changes.tick(&mut self.core, &self.members, self.now);
        self.snapshotter.retry_transfers(&mut self.core, &self.members, &mut self.network.table, self.now);

        let configuration = self.core.configuration();
        let is_learner = !configuration.voters.contains(&self.settings.id);
        self.metrics.raft_voters.set(configuration.voters.len() as i64);
        self.metrics.raft_learners.set(configuration.learners.len() as i64);
        self.metrics.raft_is_learner.set(is_learner.into());
    }

    /// Fails the requests and the membership changes that have reached their deadline.
    fn expire_requests(&mut self) {
        let hung_disk = self.disk.hung.hangs().then_some(Rejection::DiskHung);
        let why = if self.election.leader().is_none() { Rejection::NoLeader } else { Rejection::Busy };
        self.requests.expire(&self.core, self.now, hung_disk.unwrap_or(why), &self.metrics);
        self.changes.expire(self.now, hung_disk.unwrap_or(Rejection::NoLeader));
    }

    /// Verifies this member's data, and compares it with that of its peers. This may stop the node.
    fn check_integrity(&mut self) -> Result<(), Stopped> {
        let summary = self.handshakes().log_summary();
        self.network.peers.set_log_summary(summary);
        let header = self.header();
        let commits = &mut self.service.commits;
        self.snapshotter.repair_or_verify(&mut self.integrity, &self.core, commits, &self.disk.wal, self.now);
        self.integrity.tick(header, &self.core, &self.members, &*self.network.peers, self.now)
    }

    /// Compacts the entries that are no longer worth keeping for followers.
    pub(crate) fn trim_log(&mut self) {
        self.snapshotter.trim_log(&mut self.core, &self.members, &self.network.table, &self.disk.wal, self.now);
    }
}
