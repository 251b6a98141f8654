//! Proposes client writes: the leader appends them, and a follower forwards them to the leader.
//!
//! `pending` holds the writes and their clients, and `group_commit` decides when a batch leaves.
//! The leader's response only says whether it has appended a write. The client gets its result when
//! its own member applies the entry.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;

use raft::eraftpb::Message;
use raftkv_base::rare_paths::count_reached;
use raftkv_channels::clock::Clock;
use raftkv_channels::{Payload, Rejection, RequestId, WriteReply};
use raftkv_cluster::MemberId;
use raftkv_cluster::metrics::{Metrics, ReasonLabel};
use raftkv_transport::Peers;

use super::group_commit::GroupCommit;
use super::pending::{Expired, Pending, Proposed};
use crate::Rules;
use crate::core::Core;
use crate::disk::durable_log::DurableLog;
use crate::formats::forward::Forward;
use crate::membership::members::Members;
use crate::timer::Tick;

/// Maximum number of writes per batch.
const BATCH_WRITES_MAX: usize = 1024;

/// Maximum number of forwarded batches in flight. Later writes wait and share the next batch.
const FORWARDS_MAX: usize = 4;

/// The writes that this member accepted and that have no outcome yet.
pub struct Proposals<A> {
    id: MemberId,
    pub pending: Pending<A>,
    /// Decides when to flush a batch.
    pub group_commit: GroupCommit,
    /// The messages for this iteration to send: forwarded batches, or the leader's responses.
    pub outbox: Vec<Message>,
    /// The batches in flight to the leader, by number.
    forwards: BTreeMap<u64, Vec<Proposed>>,
    /// Starts at the boot number, a time in microseconds, so that no restart reuses a number.
    last_batch: u64,
    /// Maximum batch size, unless the first command is larger.
    batch_bytes_max: usize,
    /// Whether the leader's last response reported a hung disk. Writes that time out are then
    /// rejected with that reason.
    leader_hangs: bool,
    /// The tick at which a write timed out, unless one has succeeded since. A new leader does not
    /// reset it, because leaders may keep failing at their first large write.
    pub timed_out_at: Option<Tick>,
    /// After a failed attempt, nothing is proposed before this tick.
    not_before: Tick,
    clock: Arc<Clock>,
    metrics: Arc<Metrics>,
}

impl<A> Proposals<A> {
    pub fn new(id: MemberId, boot: u64, batch_bytes_max: usize, clock: Arc<Clock>, metrics: Arc<Metrics>) -> Self {
        Proposals {
            id,
            pending: Pending::new(id, boot),
            group_commit: GroupCommit::default(),
            outbox: Vec::new(),
            forwards: BTreeMap::new(),
            last_batch: boot,
            leader_hangs: false,
            timed_out_at: None,
            batch_bytes_max,
            not_before: Tick::START,
            clock,
            metrics,
        }
    }

    /// Proposes the waiting writes if there is a leader and a group commit is due.
    pub fn propose(
        &mut self,
        core: &mut Core,
        members: &Members,
        wal: &mut DurableLog,
        peers: &dyn Peers,
        rules: Rules,
        now: Tick,
    ) {
        let Some(leader) = core.status().leader else { return };
        if !self.may_propose(leader, peers, now) {
            return;
        }
        // Group commit waits for half of the pending writes. If that half exceeds a batch, waiting
        // would gain nothing.
        let is_large = self.pending.bytes() > 2 * self.batch_bytes_max;
        if !is_large && !self.group_commit.is_due(self.pending.waiting(), self.pending.len()) {
            return;
        }

        // Rejected writes are handled after the loop. Some return to the front of the queue, where
        // the loop would take them again and again.
        let mut rejected = Vec::new();
        while self.may_propose(leader, peers, now) {
            let mut batch = self.pending.take(BATCH_WRITES_MAX, self.batch_bytes_max);
            let Some(last) = batch.last().map(|(request, _)| request.counter) else {
                // All waiting writes have timed out.
                break;
            };
            if leader != self.id {
                self.forward(batch, leader);
            } else {
                batch.retain(|(request, command)| match rules.check(command, core, members, wal) {
                    Ok(()) => true,
                    Err(rejection) => {
                        rejected.push(((*request, command.clone()), rejection));
                        false
                    }
                });
                let is_appended = self.append(batch, core, wal, now);
                if !is_appended {
                    break;
                }
            }
            self.group_commit.sent(last);
        }

        // In reverse, because writes are requeued at the front.
        for (proposed, rejection) in rejected.iter().rev() {
            // On the leader itself, `NoLeader` means that it is not ready yet, so the write waits.
            if *rejection == Rejection::NoLeader {
                self.pending.not_proposed(std::slice::from_ref(proposed));
            } else {
                self.pending.rejected(proposed, *rejection);
            }
            self.not_before = now + 1;
        }
    }

    fn may_propose(&self, leader: MemberId, peers: &dyn Peers, now: Tick) -> bool {
        let may_send = || leader == self.id || (self.forwards.len() < FORWARDS_MAX && peers.has_room(leader));
        self.pending.waiting() > 0 && self.not_before <= now && may_send()
    }

    fn forward(&mut self, writes: Vec<Proposed>, leader: MemberId) {
        self.last_batch += 1;
        let forward = Forward::Writes { batch: self.last_batch, writes: writes.clone() };
        self.outbox.push(forward.into_message(self.id, leader));
        self.forwards.insert(self.last_batch, writes);
    }

    /// Appends a batch to the leader's own log. Returns false if the log cannot take it now.
    fn append(&mut self, batch: Vec<Proposed>, core: &mut Core, wal: &mut DurableLog, now: Tick) -> bool {
        if !wal.reserve_commands(batch.iter().map(|(_, command)| command.len())) {
            // The next iteration retries.
            self.pending.not_proposed(&batch);
            if wal.is_full() {
                self.pending.reject_waiting(Rejection::DiskFull { member: self.id });
            }
            return false;
        }
        match core.propose(Payload::pack(self.clock.stamp(), &batch)) {
            Ok(()) => return true,
            Err(Rejection::NoLeader) => self.pending.not_proposed(&batch),
            Err(rejection) => {
                for proposed in batch.iter().rev() {
                    self.pending.rejected(proposed, rejection);
                }
            }
        }
        self.not_before = now + 1;
        false
    }

    /// Handles the leader's response to a forwarded batch.
    pub fn on_response(&mut self, batch: u64, mut rejected: Vec<(RequestId, Rejection)>, now: Tick) {
        let Some(writes) = self.forwards.remove(&batch) else { return };
        self.leader_hangs = rejected.iter().any(|(_, rejection)| *rejection == Rejection::DiskHung);
        // In reverse, because writes are requeued at the front.
        for proposed in writes.iter().rev() {
            if let Some((_, rejection)) = rejected.pop_if(|(request, _)| *request == proposed.0) {
                self.on_rejected_by_leader(proposed, rejection);
                self.not_before = now + 1;
            }
        }
    }

    /// Retries the batches in flight, because they or their responses may be lost.
    pub fn retry_forwards(&mut self, now: Tick) {
        for writes in mem::take(&mut self.forwards).into_values().rev() {
            count_reached("node: forwarded writes have an unknown outcome");
            self.pending.lost(&writes);
            self.not_before = now + 1;
        }
    }

    /// Retries a write if the leader's reason is temporary, and otherwise passes the rejection on.
    fn on_rejected_by_leader(&mut self, proposed: &Proposed, rejection: Rejection) {
        match rejection {
            // A busy leader may just be waiting for its next log segment. In the other cases, the
            // next leader can accept the write.
            Rejection::Busy | Rejection::NoLeader | Rejection::Stopping | Rejection::DiskHung | Rejection::Diverged => {
                self.pending.not_proposed(std::slice::from_ref(proposed))
            }
            _ => self.pending.rejected(proposed, rejection),
        }
    }

    /// Removes a committed write, and returns its reply channel and deadline if its client waits
    /// here.
    pub fn committed(&mut self, request: RequestId) -> Option<(WriteReply<A>, Tick)> {
        let client = self.pending.committed(request)?;
        self.timed_out_at = None;
        Some(client)
    }

    /// Tells group commit how far the log is committed.
    pub fn note_committed(&mut self) {
        self.group_commit.committed(self.pending.oldest());
    }

    /// Retries all pending writes with a new leader, which may lack what the previous one accepted.
    pub fn leader_changed(&mut self, leader: Option<MemberId>) {
        // The previous leader may never respond, so the outcome of its batches is unknown.
        self.forwards.clear();
        // The previous leader's commit latency does not apply to the next.
        self.group_commit = GroupCommit::default();
        self.leader_hangs = false;
        if leader.is_some() {
            self.retry_now();
            self.pending.leader_changed();
        }
    }

    /// Ends the pause after a rejected write.
    pub fn retry_now(&mut self) {
        self.not_before = Tick::START;
    }

    /// Fails the writes that have timed out. `why` is the reason for those never proposed.
    pub fn expire(&mut self, now: Tick, why: Rejection) {
        let why = if self.leader_hangs { Rejection::DiskHung } else { why };
        let Expired { rejected, unknown } = self.pending.expire(now, why);
        if rejected + unknown > 0 {
            self.timed_out_at = Some(now);
        }
        // The response to a batch may be lost without notice.
        self.forwards.retain(|_, writes| writes.iter().any(|(request, _)| self.pending.contains(*request)));
        for (reason, count) in [("rejected", rejected), ("unknown", unknown)] {
            if count > 0 {
                self.metrics.proposals_timed_out.get_or_create(&ReasonLabel { reason }).inc_by(count);
            }
        }
        self.metrics.proposals_pending.set(self.pending.len() as i64);
    }
}

#[cfg(test)]
mod tests {
    use raftkv_channels::{Applied, Failure, Space};
    use raftkv_wal::FreeSpace;
    use raftkv_wal::snapshot::Meta;
    use raftkv_wal::writer::WalEvent;
    use tokio::sync::oneshot;

    use super::*;
    use crate::fixtures::{FakePeers, new_core, new_log, settle};

    type WriteReceiver = oneshot::Receiver<Result<Applied<()>, Failure>>;

    fn write(proposals: &mut Proposals<()>, bytes: usize) -> WriteReceiver {
        let (reply, response) = oneshot::channel();
        proposals.pending.accept(vec![0; bytes].into(), reply, Tick(5));
        response
    }

    /// Makes the leader propose the waiting writes. Its log has 4 KiB of space.
    fn propose(proposals: &mut Proposals<()>, core: &mut Core, wal: &mut DurableLog, now: Tick) {
        let space = |command: &[u8]| if command.ends_with(b"free") { Space::Frees } else { Space::Takes };
        let rules = Rules { format: |command| Some(command[0].into()), is_valid: |_| true, space };
        let members = Members::new(MemberId(1), &Meta::default(), BTreeMap::new(), false);
        proposals.propose(core, &members, wal, &FakePeers::new().0, rules, now);
    }

    fn leader(voters: &[u64]) -> (Proposals<()>, Core) {
        let mut core = new_core(voters, &[]);
        core.campaign();
        settle(&mut core, voters);
        assert!(core.is_leader());
        (Proposals::new(MemberId(1), 7, 1 << 20, Arc::default(), Arc::default()), core)
    }

    /// The log is still preparing its next segment, or the disk is full.
    #[test]
    fn write_without_space_waits_until_disk_is_full() {
        let (mut proposals, mut core) = leader(&[1]);
        let (mut wal, _disk) = new_log(8 << 10, 0);
        let last = core.status().last;
        for is_full in [false, true] {
            let mut response = write(&mut proposals, 5000);
            propose(&mut proposals, &mut core, &mut wal, Tick(0));
            assert!(response.try_recv().is_err(), "it waits for space");
            if is_full {
                wal.on_event(WalEvent::FreeSpace(FreeSpace::Full), &mut core).unwrap();
                propose(&mut proposals, &mut core, &mut wal, Tick(0));
            } else {
                proposals.expire(Tick(5), Rejection::Busy);
            }
            let reason = if is_full { Rejection::DiskFull { member: MemberId(1) } } else { Rejection::Busy };
            assert_eq!(response.try_recv().unwrap(), Err(Failure::Rejected(reason)), "it is in no log");
        }
        assert_eq!((core.status().last, proposals.pending.len()), (last, 0));
    }

    #[test]
    fn freeing_write_beyond_reserve_is_rejected() {
        let (mut proposals, mut core) = leader(&[1]);
        let (mut wal, _disk) = new_log(8 << 10, 0);
        wal.on_event(WalEvent::FreeSpace(FreeSpace::Full), &mut core).unwrap();
        let (reply, mut response) = oneshot::channel();
        proposals.pending.accept([&[0; 5000][..], b"free"].concat().into(), reply, Tick(5));
        propose(&mut proposals, &mut core, &mut wal, Tick(0));
        assert_eq!(response.try_recv().unwrap(), Err(Failure::Rejected(Rejection::DiskFull { member: MemberId(1) })));
    }

    /// The first write has a format that the cluster does not use yet.
    #[test]
    fn held_write_does_not_block_the_next_batch() {
        let (mut proposals, mut core) = leader(&[1]);
        let (mut wal, _disk) = new_log(8 << 10, 0);
        let last = core.status().last;
        let (reply, _held) = oneshot::channel();
        proposals.batch_bytes_max = 100;
        proposals.pending.accept(vec![1].into(), reply, Tick(5));
        let _response = write(&mut proposals, 100);
        propose(&mut proposals, &mut core, &mut wal, Tick(0));
        assert_eq!((core.status().last, proposals.pending.waiting()), (last + 1, 1));
    }

    #[test]
    fn write_during_transfer_waits_for_next_leader() {
        let (mut proposals, mut core) = leader(&[1, 2]);
        let (mut wal, _disk) = new_log(8 << 10, 0);
        assert!(core.transfer_leadership(|_| true).is_some());
        let mut response = write(&mut proposals, 5);
        propose(&mut proposals, &mut core, &mut wal, Tick(0));
        assert!(response.try_recv().is_err());
        proposals.expire(Tick(5), Rejection::Busy);
        assert_eq!(response.try_recv().unwrap(), Err(Failure::Rejected(Rejection::Busy)), "it is in no log");
    }

    #[test]
    fn writes_are_rejected_if_too_much_is_uncommitted() {
        let (mut proposals, mut core) = leader(&[1, 2]);
        let (mut wal, _disk) = new_log(8 << 10, 0);
        let request = RequestId { node: MemberId(2), boot: 1, counter: 1 };
        let large = Payload::one(request, vec![7; 4 << 20].into());
        while core.propose(vec![large.clone()]).is_ok() {}
        let responses = [write(&mut proposals, 5), write(&mut proposals, 5)];
        propose(&mut proposals, &mut core, &mut wal, Tick(0));
        for mut response in responses {
            assert_eq!(response.try_recv().unwrap(), Err(Failure::Rejected(Rejection::Busy)));
        }
    }
}
