//! Accepts or rejects the requests of this member's clients, and the writes that followers forward.

use raftkv_channels as channel;
use raftkv_channels::{COMMAND_BYTES_MAX, ChangeFailure, Rejection, Request, Space};
use tracing::warn;

use crate::Node;
use crate::writes::pending::Proposed;
use crate::writes::queue::ForwardedBatch;

impl<A: Send + 'static> Node<A> {
    pub(crate) fn on_request(&mut self, request: Request<A>) {
        let deadline = self.requests.deadline(self.now);
        match request {
            Request::Write { command, received_at, reply } => {
                match self.write_rejection(|| (self.rules.space)(&command)) {
                    Some(rejection) => self.requests.proposals.reject(reply, rejection, self.now),
                    None => self.requests.proposals.accept(command, received_at, reply, deadline),
                }
            }
            Request::Read { reply } => self.requests.on_read(reply, self.member_rejection(), self.now),
            Request::ToLeader { body, reply } => {
                self.requests.on_leader_request(body, reply, self.member_rejection(), self.now)
            }
            Request::Batch(requests) => {
                for request in requests {
                    self.on_request(request);
                }
            }
            // A membership change may be the remedy for a full disk or an overload, so it is
            // accepted in both conditions. The same holds for a change that a follower forwards.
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
            Request::TakeSnapshot { index, reply } => self.snapshotter.request(index, reply),
            Request::EraseFiles { reply } => self.snapshotter.request_erasure(reply),
            Request::Copy { reply } => channel::respond(reply, self.service.copy_state(&self.core, &self.members)),
        }
    }

    /// Queues a follower's batch for the log. Rejects the whole batch if this member cannot accept
    /// writes, and rejects any command that cannot be decoded.
    pub(crate) fn on_forwarded_writes(&mut self, mut batch: ForwardedBatch) {
        // Check for a new leader first. A change of leader rejects all queued batches, so noticing
        // the change later would reject this batch too.
        self.note_leadership();
        if let Some(rejection) = self.forward_rejection(&batch) {
            batch.reject(rejection);
        }
        batch.reject_if(Rejection::NotUnderstood { member: self.settings.id }, |command| {
            !(self.rules.is_valid)(command)
        });
        self.requests.proposals.accept_forwarded(batch, &self.core);
    }

    /// Returns why this member rejects a whole forwarded batch, if it does.
    fn forward_rejection(&self, batch: &ForwardedBatch) -> Option<Rejection> {
        // Every member must be able to store and apply each command in the log.
        let is_valid = |(request, command): &Proposed| request.node == batch.from && command.len() <= COMMAND_BYTES_MAX;
        if !batch.writes.iter().all(is_valid) {
            warn!(
                from = batch.from.0,
                "rejected writes forwarded by a peer: they are too large, or have another member's request ID; \
                 check that peer's version"
            );
            self.count_rejected("forwarded command");
            return Some(Rejection::NotUnderstood { member: self.settings.id });
        }
        // `Space::Frees` skips the check for a full disk here. The leader checks each command
        // separately before it appends the command.
        let is_leader = self.core.is_leader();
        self.write_rejection(|| Space::Frees).or((!is_leader).then_some(Rejection::NoLeader))
    }

    /// Returns why this member currently rejects all reads, writes and leader requests, if it does.
    pub(crate) fn member_rejection(&self) -> Option<Rejection> {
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
        let is_overloaded = || {
            self.requests.are_commits_overdue(&self.core)
                || self.in_flight_bytes() > self.snapshotter.policy().in_flight_bytes_max()
        };
        self.member_rejection()
            .or_else(|| self.disk.write_rejection(self.settings.id, space))
            .or_else(|| is_overloaded().then_some(Rejection::Busy))
    }

    /// Returns the size of the writes that this member has not yet stored and applied. Local
    /// writes count only after admission.
    fn in_flight_bytes(&self) -> u64 {
        let unapplied = self.service.commits.backlog_bytes() as u64;
        // A write can be pending, in the log and queued for the disk at the same time. Taking the
        // maximum counts it only once.
        let in_log = self.core.log_memory_bytes_after(self.service.commits.published());
        let unpublished = in_log.max(self.requests.proposals.admitted_bytes());
        (unpublished + unapplied).max(self.disk.wal.queued_bytes())
    }
}
