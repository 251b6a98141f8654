//! Checks that a quorum is reachable before a membership change depends on it.
//!
//! The leader's view can be an election timeout old, and a member may have died since. For example,
//! member 3 of three has just died, and an operator removes member 2. The quorum would then need
//! member 3, so no write could succeed. The leader therefore sends heartbeats first, and proceeds
//! only if a majority of the new voters respond and are healthy.
//!
//! There is one exception. If the current voters already lack a healthy majority, the new voters
//! only need to respond. This lets an operator move to larger machines when all disks are full. The
//! exception does not apply to a change that removes a healthy member.

use raftkv_channels::ClusterChange;
use raftkv_cluster::status::MemberHealth;
use raftkv_cluster::{MemberId, quorum};

use crate::core::Core;
use crate::membership::peer_table::PeerTable;
use crate::timer::Tick;

/// Runs the leader's liveness checks, one change at a time.
#[derive(Debug, Default)]
pub struct LivenessCheck {
    last_number: u64,
    current: Option<RunningCheck>,
}

#[derive(Debug)]
struct RunningCheck {
    change: ClusterChange,
    /// Tags the heartbeats, so that responses to earlier ones are ignored.
    number: u64,
    /// The tick of the last heartbeats.
    sent_at: Option<Tick>,
    deadline: Tick,
}

/// The result of a liveness check.
#[derive(Debug, PartialEq, Eq)]
pub enum Liveness {
    /// A majority has responded.
    Majority,
    /// Poll again after the next event.
    Unknown,
    /// These members are unhealthy or did not respond in time, and there is no quorum without them.
    NoQuorum(Vec<(MemberId, MemberHealth)>),
}

impl LivenessCheck {
    /// Returns whether a majority of `voters` is reachable, and sends heartbeats until that is
    /// known.
    ///
    /// The voters have `timeout` ticks to respond. Returns `Unknown` while another change is being
    /// checked.
    pub fn poll(
        &mut self,
        change: &ClusterChange,
        voters: &[MemberId],
        core: &mut Core,
        table: &PeerTable,
        now: Tick,
        timeout: u64,
    ) -> Liveness {
        // Discard an abandoned check, because its responses are too old to show that a voter is
        // still reachable.
        if self.current.as_ref().is_some_and(|check| check.deadline < now) {
            self.current = None;
        }
        let check = self.current.get_or_insert_with(|| {
            self.last_number += 1;
            RunningCheck { change: change.clone(), number: self.last_number, sent_at: None, deadline: now + timeout }
        });
        if check.change != *change {
            return Liveness::Unknown;
        }

        let own = core.status().id;
        let needs_health = needs_healthy_quorum(change, core, table, now);
        let mut unhealthy = Vec::new();
        for &id in voters {
            let health = table.health(id, now);
            if id != own && table.get(id).last_check != check.number {
                unhealthy.push((id, MemberHealth::Unreachable));
            } else if health != MemberHealth::Healthy && needs_health {
                unhealthy.push((id, health));
            }
        }
        if voters.len() - unhealthy.len() >= quorum(voters.len()) {
            self.current = None;
            return Liveness::Majority;
        }
        if check.deadline <= now {
            self.current = None;
            return Liveness::NoQuorum(unhealthy);
        }

        // The network may lose a heartbeat, so each tick sends another one.
        if check.sent_at != Some(now) {
            check.sent_at = Some(now);
            core.send_liveness_check(check.number);
        }
        Liveness::Unknown
    }

    /// Cancels the check after a leader change.
    pub fn leader_changed(&mut self) {
        self.current = None;
    }
}

/// Whether the new quorum must be healthy. Otherwise it is enough that its members respond.
fn needs_healthy_quorum(change: &ClusterChange, core: &Core, table: &PeerTable, now: Tick) -> bool {
    let current_voters = &core.configuration().voters;
    let healthy_voters = current_voters.len() - table.unhealthy(current_voters, now).len();
    let has_healthy_majority = healthy_voters >= quorum(current_voters.len());
    let removes_healthy = change.removed().is_some_and(|id| table.health(id, now) == MemberHealth::Healthy);
    has_healthy_majority || removes_healthy
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::MessageType;
    use raftkv_transport::ReportedHealth;

    use super::*;
    use crate::fixtures::{agree, new_core, settle};

    const TIMEOUT: u64 = 10;

    /// Returns the leader of three members. Both followers have just responded.
    fn leader() -> Core {
        let mut core = new_core(&[1, 2, 3], &[]);
        core.campaign();
        settle(&mut core, &[2, 3]);
        assert!(core.is_leader());
        core
    }

    /// Polls once per tick until the check completes. Only the members in `up` respond.
    fn poll(
        mut table: PeerTable,
        liveness_check: &mut LivenessCheck,
        core: &mut Core,
        change: &ClusterChange,
        voters: &[u64],
        up: &[u64],
    ) -> Liveness {
        let voters = Vec::from_iter(voters.iter().copied().map(MemberId));
        for now in (1..).map(Tick) {
            let liveness = liveness_check.poll(change, &voters, core, &table, now, TIMEOUT);
            if liveness != Liveness::Unknown {
                return liveness;
            }
            let heartbeats = core.handle_ready().messages.into_iter().filter(|message| up.contains(&message.to));
            heartbeats
                .filter_map(|heartbeat| agree(&heartbeat))
                .for_each(|response| table.note_heartbeat_response(&response));
        }
        unreachable!("the check ends after {TIMEOUT} ticks")
    }

    fn unreachable(ids: &[u64]) -> Liveness {
        Liveness::NoQuorum(ids.iter().map(|id| (MemberId(*id), MemberHealth::Unreachable)).collect())
    }

    #[test]
    fn full_voter_counts_only_if_most_are_full() {
        let no_quorum =
            |ids: &[u64]| Liveness::NoQuorum(ids.iter().map(|id| (MemberId(*id), MemberHealth::FullDisk)).collect());
        for (full, expected) in
            [(&[3][..], no_quorum(&[3])), (&[2, 3], Liveness::Majority), (&[1, 3], no_quorum(&[1, 3]))]
        {
            let mut table = PeerTable::new(MemberId(1), TIMEOUT);
            for id in [1, 2, 3] {
                table.note_message(MemberId(id), Tick(1));
                table.note_health(
                    MemberId(id),
                    ReportedHealth { is_full: full.contains(&id), ..ReportedHealth::default() },
                );
            }
            let mut check = LivenessCheck::default();
            assert_eq!(
                poll(table, &mut check, &mut leader(), &ClusterChange::Remove(MemberId(2)), &[1, 3], &[2, 3]),
                expected
            );
        }
    }

    #[test]
    fn only_responding_members_count() {
        let table = || PeerTable::new(MemberId(1), TIMEOUT);
        let mut core = leader();
        let mut liveness_check = LivenessCheck::default();
        let without_two = ClusterChange::Remove(MemberId(2));
        assert_eq!(poll(table(), &mut liveness_check, &mut core, &without_two, &[1, 3], &[2]), unreachable(&[3]));
        assert_eq!(poll(table(), &mut liveness_check, &mut core, &without_two, &[1, 3], &[3]), Liveness::Majority);
        let four = ClusterChange::Promote(MemberId(4));
        assert_eq!(poll(table(), &mut liveness_check, &mut core, &four, &[1, 2, 3, 4], &[2]), unreachable(&[3, 4]));
        assert_eq!(
            poll(table(), &mut liveness_check, &mut core, &ClusterChange::Remove(MemberId(2)), &[1], &[]),
            Liveness::Majority,
            "it is alone"
        );
    }

    #[test]
    fn abandoned_check_blocks_others_until_deadline() {
        let table = PeerTable::new(MemberId(1), TIMEOUT);
        let mut core = leader();
        let mut liveness_check = LivenessCheck::default();
        assert_eq!(
            liveness_check.poll(
                &ClusterChange::Remove(MemberId(2)),
                &[MemberId(1), MemberId(3)],
                &mut core,
                &table,
                Tick(0),
                TIMEOUT
            ),
            Liveness::Unknown
        );
        let mut poll_next = |now| {
            liveness_check.poll(&ClusterChange::Remove(MemberId(3)), &[MemberId(1)], &mut core, &table, now, TIMEOUT)
        };
        assert_eq!(poll_next(Tick(TIMEOUT)), Liveness::Unknown);
        assert_eq!(poll_next(Tick(TIMEOUT + 1)), Liveness::Majority);
    }

    /// Member 3 responded to the heartbeats for an earlier change, and then died.
    #[test]
    fn response_to_earlier_check_is_ignored() {
        let mut table = PeerTable::new(MemberId(1), TIMEOUT);
        let mut core = leader();
        let mut liveness_check = LivenessCheck::default();
        let change = ClusterChange::Remove(MemberId(2));
        assert_eq!(
            liveness_check.poll(&change, &[MemberId(1), MemberId(3)], &mut core, &table, Tick(1), TIMEOUT),
            Liveness::Unknown
        );
        let heartbeat = core.handle_ready().messages.into_iter().find(|message| message.to == 3).unwrap();
        assert_eq!(heartbeat.get_msg_type(), MessageType::MsgHeartbeat);
        liveness_check.leader_changed();
        assert_eq!(
            liveness_check.poll(&change, &[MemberId(1), MemberId(3)], &mut core, &table, Tick(2), TIMEOUT),
            Liveness::Unknown
        );
        table.note_heartbeat_response(&agree(&heartbeat).unwrap());
        assert_eq!(
            liveness_check.poll(&change, &[MemberId(1), MemberId(3)], &mut core, &table, Tick(3), TIMEOUT),
            Liveness::Unknown
        );
    }
}
