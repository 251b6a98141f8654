//! Tracks the leader, and starts elections early when it can.
//!
//! Raft starts an election only after a timeout. The node uses [`Election`] to shorten that wait in
//! three cases: at startup, when the leader's port refuses connections, and when the
//! [`FailureDetector`] suspects the leader. In the last two cases, the node gives the core *fast
//! ticks* between the regular ones, so that the election clock runs faster.

use std::sync::Arc;
use std::time::Duration;

use raftkv_base::rare_paths::count_reached;
use raftkv_channels::Leadership;
use raftkv_cluster::metrics::Metrics;
use raftkv_cluster::status::RaftRole;
use raftkv_cluster::{MemberId, quorum};
use tokio::sync::watch;
use tracing::info;

use super::failure_detector::FailureDetector;
use crate::core::Core;
use crate::membership::members::Members;
use crate::membership::peer_table::PeerTable;
use crate::timer::Tick;

/// Leadership as this member sees it.
pub struct Election {
    id: MemberId,
    /// Ticks without a heartbeat before a follower starts an election.
    timeout_ticks: usize,
    leadership: Leadership,
    published: watch::Sender<Leadership>,
    detector: FailureDetector,
    /// Remaining fast ticks. The election clock runs faster until they are used up.
    fast_ticks: usize,
    /// The last leader and term for which a refused connection sped up an election.
    reported_gone: Leadership,
    /// True until this member learns of a leader or runs its single startup campaign.
    is_starting: bool,
    /// The term that the last leadership transfer to this member would start.
    transferred_term: u64,
    metrics: Arc<Metrics>,
}

impl Election {
    pub fn new(
        id: MemberId,
        timeout_ticks: usize,
        tick: Duration,
        published: watch::Sender<Leadership>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Election {
            id,
            timeout_ticks,
            leadership: Leadership::default(),
            published,
            detector: FailureDetector::new(timeout_ticks as u64, tick),
            fast_ticks: 0,
            reported_gone: Leadership::default(),
            is_starting: true,
            transferred_term: 0,
            metrics,
        }
    }

    pub fn leader(&self) -> Option<MemberId> {
        self.leadership.leader
    }

    /// Advances the election clock by one tick.
    pub fn tick(&mut self, core: &mut Core, members: &Members, table: &PeerTable, now: Tick) {
        // A new member must not campaign before it may vote.
        if members.may_vote() || core.is_leader() {
            core.tick();
        }

        if let Some(leader) = self.leader()
            && leader != self.id
        {
            self.check_leader(core, members, table.idle_ticks(leader, now));
        }
        self.campaign_at_start(core, members, table, true);
    }

    /// Speeds up the next election if the failure detector suspects the leader.
    fn check_leader(&mut self, core: &mut Core, members: &Members, idle_ticks: u64) {
        let is_suspect = self.detector.tick(idle_ticks);
        if is_suspect && may_campaign(core, members) {
            count_reached("node: the leader has fallen silent");
            info!(leader = MemberId::or_zero(self.leader()), "no heartbeat from the leader");
            self.speed_up_election(core);
        }
    }

    /// Campaigns at startup, as soon as a quorum is connected and has no leader.
    ///
    /// Only the connected voter with the lowest ID campaigns. If a voter with a lower ID may still
    /// connect, this member waits until the next tick, which calls this method with `at_tick` set.
    /// The randomized election timeout remains the fallback. A member that lets other voters
    /// campaign first relies on that timeout alone.
    pub fn campaign_at_start(&mut self, core: &mut Core, members: &Members, table: &PeerTable, at_tick: bool) {
        if !self.is_starting || !members.may_vote() || core.campaigns_late() {
            return;
        }
        if first_candidate(core, table) == Some(self.id) && (at_tick || members.is_lowest()) {
            self.is_starting = false;
            core.campaign();
        }
    }

    /// Speeds up the next election after a connection to the leader was refused.
    ///
    /// A slow or partitioned leader still holds its port, so this is stronger evidence than
    /// missed heartbeats.
    ///
    /// The evidence can be wrong, for example if a firewall rejects connections. The other members
    /// then still hear from the leader and deny their votes. A member speeds up an election this
    /// way at most once per term, so a false alarm cannot keep disrupting the cluster.
    pub fn on_leader_gone(&mut self, core: &mut Core, members: &Members) {
        if self.reported_gone != self.leadership && may_campaign(core, members) {
            info!(leader = MemberId::or_zero(self.leader()), "the leader's process has stopped");
            self.speed_up_election(core);
            self.reported_gone = self.leadership;
        }
    }

    /// Stops rejecting candidates, and runs the election clock faster for up to two elections.
    /// Timeouts stay randomized to avoid split votes.
    fn speed_up_election(&mut self, core: &mut Core) {
        core.end_lease();
        // The first election starts within one timeout now, and a second within two more.
        self.fast_ticks = 3 * self.timeout_ticks;
    }

    pub fn has_fast_ticks(&self) -> bool {
        self.fast_ticks > 0
    }

    pub fn fast_tick(&mut self, core: &mut Core) {
        self.fast_ticks -= 1;
        if !core.is_leader() {
            core.tick();
        }
    }

    /// Records a message from `member`.
    pub fn heard(&mut self, member: MemberId) {
        self.detector.heard(member);
        if Some(member) == self.leadership.leader {
            self.fast_ticks = 0;
        }
    }

    /// Records that the leader of `term` transfers leadership to this member.
    pub fn note_transfer(&mut self, term: u64) {
        self.transferred_term = term + 1;
    }

    /// Publishes and returns the term and the leader, if either has changed.
    pub fn publish_change(&mut self, core: &Core) -> Option<Leadership> {
        let status = core.status();
        let is_transferred = status.leader == Some(self.id) && status.term == self.transferred_term;
        let leadership = Leadership { term: status.term, leader: status.leader, is_transferred };
        if leadership == self.leadership {
            return None;
        }

        if leadership.leader != self.leadership.leader {
            match leadership.leader {
                None => info!(term = leadership.term, "no leader"),
                Some(leader) if leader == self.id => info!(term = leadership.term, "became the leader"),
                Some(leader) => info!(term = leadership.term, leader = leader.0, "following the leader"),
            }
            if leadership.leader.is_some() {
                self.metrics.raft_leader_changes.inc();
            }
        }

        self.leadership = leadership;
        self.metrics.raft_term.set(leadership.term.cast_signed());
        self.metrics.raft_leader.set(MemberId::or_zero(leadership.leader).cast_signed());
        self.published.send_replace(leadership);
        if leadership.leader.is_some() {
            self.fast_ticks = 0;
            self.is_starting = false;
            self.detector.watch(leadership);
        }
        Some(leadership)
    }
}

/// Returns the connected voter with the lowest ID, if a quorum is connected and has no leader.
fn first_candidate(core: &Core, table: &PeerTable) -> Option<MemberId> {
    let voters = &core.configuration().voters;
    let is_connected = |id: &MemberId| {
        let peer = table.get(*id);
        *id == core.status().id || (peer.is_attached && peer.is_leaderless)
    };
    let connected = Vec::from_iter(voters.iter().copied().filter(is_connected));
    if connected.len() >= quorum(voters.len()) { connected.into_iter().min() } else { None }
}

fn may_campaign(core: &Core, members: &Members) -> bool {
    members.may_vote() && core.role() == RaftRole::Follower
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use raft::eraftpb::{Message, MessageType};
    use raftkv_cluster::{Member, PeerUrl};
    use raftkv_wal::snapshot::Meta;

    use super::*;
    use crate::fixtures::{new_core, settle};

    fn election() -> Election {
        Election::new(
            MemberId(1),
            10,
            Duration::from_millis(100),
            watch::channel(Leadership::default()).0,
            Arc::default(),
        )
    }

    fn members(is_fresh: bool) -> Members {
        let member = |id| Member { id, urls: vec![PeerUrl::parse("http://a:1").unwrap()] };
        Members::new(MemberId(1), &Meta::bootstrap(&[1, 2, 3].map(MemberId).map(member)), BTreeMap::new(), is_fresh)
    }

    /// Makes the node follow member 2 in this term.
    fn follow(core: &mut Core, election: &mut Election, term: u64) {
        let mut heartbeat = Message { from: 2, to: 1, term, ..Message::default() };
        heartbeat.set_msg_type(MessageType::MsgHeartbeat);
        core.step(heartbeat);
        election.publish_change(core);
    }

    #[test]
    fn lowest_id_of_connected_quorum_campaigns_first() {
        let core = new_core(&[1, 2, 3], &[4]);
        let mut table = PeerTable::new(MemberId(1), 10);
        table.note_accepted(MemberId(4), None);
        table.note_attached(MemberId(4));
        assert_eq!(first_candidate(&core, &table), None, "member 4 does not vote");
        table.note_accepted(MemberId(3), None);
        assert_eq!(first_candidate(&core, &table), None, "member 3 does not receive our messages yet");
        table.note_attached(MemberId(3));
        assert_eq!(first_candidate(&core, &table), Some(MemberId(1)));
        table.note_accepted(MemberId(3), Some(MemberId(2)));
        assert_eq!(first_candidate(&core, &table), None, "it has a leader");
        table.note_unreachable(MemberId(3));
        table.note_accepted(MemberId(3), None);
        assert_eq!(first_candidate(&core, &table), None, "it no longer receives our messages");
    }

    /// After a false alarm, the leader's next message ends the fast ticks, and further reports are
    /// ignored.
    #[test]
    fn leader_is_reported_gone_once_in_its_term() {
        let mut election = election();
        let members = members(false);
        let mut core = new_core(&[1, 2, 3], &[]);
        follow(&mut core, &mut election, 2);
        election.on_leader_gone(&mut core, &members);
        assert!(election.has_fast_ticks());
        election.heard(MemberId(3));
        assert!(election.has_fast_ticks(), "another member says nothing about the leader");
        election.heard(MemberId(2));
        assert!(!election.has_fast_ticks());
        election.on_leader_gone(&mut core, &members);
        assert!(!election.has_fast_ticks(), "the leader was alive after the first report");
        follow(&mut core, &mut election, 3);
        election.on_leader_gone(&mut core, &members);
        assert!(election.has_fast_ticks(), "it leads another term");
        follow(&mut core, &mut election, 4);
        assert!(!election.has_fast_ticks(), "there is a new leader");
    }

    #[test]
    fn election_is_called_fast_if_leader_is_gone() {
        let mut election = election();
        let members = members(false);
        let mut core = new_core(&[1, 2, 3], &[]);
        follow(&mut core, &mut election, 2);
        election.on_leader_gone(&mut core, &members);
        let ticks = (0..).take_while(|_| {
            election.fast_tick(&mut core);
            core.role() == RaftRole::Follower
        });
        assert!(ticks.count() < 10, "only the random part of the timeout is left");
        let ticks = (0..99).take_while(|_| {
            let has_fast_ticks = election.has_fast_ticks();
            if has_fast_ticks {
                election.fast_tick(&mut core);
            }
            has_fast_ticks
        });
        assert!(ticks.count() < 30, "the clock runs fast for two elections at most");
    }

    #[test]
    fn late_member_campaigns_after_all_others() {
        for term in 2..30 {
            for (is_late, expected) in [(false, 10..20), (true, 20..30)] {
                let mut election = election();
                let members = members(false);
                let mut core = new_core(&[1, 2, 3], &[]);
                core.delay_campaigns(is_late);
                follow(&mut core, &mut election, term);
                settle(&mut core, &[]);
                let ticks = (1..99).find(|_| {
                    election.tick(&mut core, &members, &PeerTable::new(MemberId(1), 10), Tick(1));
                    core.role() == RaftRole::Candidate
                });
                assert!(ticks.is_some_and(|ticks| expected.contains(&ticks)), "{ticks:?} in term {term}");
            }
        }
    }

    #[test]
    fn only_voter_never_campaigns_late() {
        let mut core = new_core(&[1], &[2]);
        core.delay_campaigns(true);
        assert!(!core.campaigns_late());
    }

    /// Member 3 knew no leader at its handshake. A campaign now would depose it just as it wins.
    #[test]
    fn later_election_gets_no_startup_campaign() {
        let mut election = election();
        let members = members(false);
        let mut core = new_core(&[1, 2, 3], &[]);
        follow(&mut core, &mut election, 2);
        let mut table = PeerTable::new(MemberId(1), 10);
        table.note_accepted(MemberId(3), None);
        table.note_attached(MemberId(3));
        let context = raft::CAMPAIGN_TRANSFER.into();
        core.step(Message { msg_type: MessageType::MsgRequestVote, from: 3, term: 3, context, ..Message::default() });
        assert_eq!(election.publish_change(&core).unwrap().leader, None);
        settle(&mut core, &[]);
        election.tick(&mut core, &members, &table, Tick(1));
        assert_eq!(core.role(), RaftRole::Follower);
    }

    /// A fresh member's data directory may have been wiped, together with the record of its votes.
    #[test]
    fn fresh_member_calls_no_election() {
        for is_fresh in [true, false] {
            let mut election = election();
            let members = members(is_fresh);
            let mut core = new_core(&[1, 2, 3], &[]);
            (0..40).for_each(|_| election.tick(&mut core, &members, &PeerTable::new(MemberId(1), 10), Tick(1)));
            assert_eq!(core.role() == RaftRole::Follower, is_fresh);
        }
    }
}
