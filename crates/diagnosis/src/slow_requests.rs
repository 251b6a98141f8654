//! Finds the causes of slow requests, from the delays that the members have measured. A cause is a
//! *part* of the cluster, such as a disk, a process or a link.
//!
//! A write at a follower waits for four delays in a row: two round trips and up to two fsyncs. So a
//! delay is *long* for a request if it exceeds a quarter of the request's duration. A part is
//! *slow* if its median delay exceeds a quarter of the slow request threshold, or if a single
//! sample exceeds the whole threshold.
//!
//! For example, a write takes 800 ms at member 1, the leader, and the fsyncs of member 2 take
//! 700 ms. Member 2's disk is not the cause as long as member 3 is fast, because members 1 and 3
//! form a quorum. If member 3 is also slow or does not respond, both followers are causes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use raftkv_cluster::health::{Delay, Delays};
use raftkv_cluster::{MemberId, quorum};

/// A request may wait for this many delays, one after the other.
const DELAYS_PER_REQUEST: u64 = 4;

/// An entry may wait at a follower for this many fsyncs: the one in progress, and four for a full
/// window of 16 MiB.
const FSYNCS_PER_ACKNOWLEDGEMENT: u64 = 5;

/// A process pause lengthens every operation that it interrupts, and a late tick reveals only a
/// part of the pause. So a delay of up to this many times the measured pause is attributed to the
/// pause.
const PAUSE_FACTOR: u64 = 3;

/// The verdict names at most this many slow parts.
const NAMED_PARTS_MAX: usize = 3;

/// Something for which a request may wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    Process(MemberId),
    Disk(MemberId),
    /// The link between two members.
    Link(MemberId, MemberId),
    /// The queue of entries on the link from the leader to a follower.
    Queue(MemberId, MemberId),
    /// A voter whose delays are unknown.
    Silent(MemberId),
    /// A period without a leader, caused by an election or a broken link to the leader.
    NoLeader,
}

/// The parts that were slow, each with its longest delay in milliseconds.
pub struct Causes {
    /// The member that logs these causes, or `None` if they are for the verdict.
    id: Option<MemberId>,
    millis: BTreeMap<Part, u64>,
}

/// What a member knows about the delays in its cluster.
pub struct DelayEvidence {
    pub id: MemberId,
    pub leader: Option<MemberId>,
    /// Whether this member had no leader at some time during the slowest request.
    pub has_lacked_leader: bool,
    pub voters: Vec<MemberId>,
    /// The delays of this member, and of each peer that has reported them.
    pub delays: BTreeMap<MemberId, Delays>,
    pub threshold: Duration,
}

/// Returns the slow parts of a member, without asking its peers.
pub fn slow_parts(id: MemberId, delays: Delays, threshold: Duration) -> Causes {
    let delays = BTreeMap::from([(id, delays)]);
    DelayEvidence { id, leader: None, has_lacked_leader: false, voters: Vec::new(), delays, threshold }.own_slow_parts()
}

impl DelayEvidence {
    /// Returns which of this member's disk, process and links are slow.
    pub fn own_slow_parts(&self) -> Causes {
        Causes { id: Some(self.id), millis: self.parts_of(self.id, |_| true, millis(self.threshold)) }
    }

    /// Returns the slowest parts of all members that have reported, with each link only once.
    pub fn slowest_parts(&self) -> Causes {
        let parts_of = |id: &MemberId| self.parts_of(*id, |_| true, millis(self.threshold));
        let mut found = Vec::from_iter(self.delays.keys().flat_map(parts_of));
        found.sort_by_key(|(_, millis)| Reverse(*millis));
        let mut slowest = BTreeMap::new();
        for (part, millis) in found {
            let part = if let Part::Link(id, peer) = part { Part::Link(id.min(peer), id.max(peer)) } else { part };
            if slowest.len() < NAMED_PARTS_MAX {
                slowest.entry(part).or_insert(millis);
            }
        }
        Causes { id: None, millis: slowest }
    }

    /// Returns the parts for which a request of this duration may have waited.
    pub fn explain(&self, duration: Duration) -> Causes {
        // Without a leader, any link may matter. With a leader, only the links to the leader
        // matter.
        let matters = |peer| self.leader.is_none_or(|leader| leader == peer);
        let parts_of = |id| self.parts_of(id, matters, millis(duration) / DELAYS_PER_REQUEST);

        let mut found = parts_of(self.id);
        found.extend(self.leader.into_iter().flat_map(parts_of));
        let slow_voters = Vec::from_iter(self.voters.iter().map(|id| parts_of(*id)).filter(|parts| !parts.is_empty()));
        if self.voters.len() - slow_voters.len() < quorum(self.voters.len()) {
            found.extend(slow_voters.into_iter().flatten());
        }
        if self.has_lacked_leader {
            found.insert(Part::NoLeader, 0);
        }
        Causes { id: Some(self.id), millis: found }
    }

    /// Returns the parts of member `id` whose median delay is long, or that have a sample above
    /// `long_millis`. Considers only the links to the peers that `matters` selects.
    fn parts_of(&self, id: MemberId, matters: impl Fn(MemberId) -> bool, long_millis: u64) -> BTreeMap<Part, u64> {
        let Some(delays) = self.delays.get(&id) else { return self.parts_of_silent(id, long_millis) };
        let mut candidates = vec![(Part::Process(id), delays.pause, id), (Part::Disk(id), delays.fsync, id)];
        for (&peer, &delay) in delays.round_trips.iter().filter(|(peer, _)| matters(**peer)) {
            candidates.push((Part::Link(id, peer), delay, peer));
        }
        if let Some(leader) = self.leader
            && let Some(delay) = self.queueing_delay(leader, id)
        {
            candidates.push((Part::Queue(leader, id), delay, leader));
        }

        let mut parts = BTreeMap::new();
        for (part, delay, other) in candidates {
            let is_lasting = delay.median_millis > millis(self.threshold) / DELAYS_PER_REQUEST;
            if !is_lasting && delay.max_millis <= long_millis {
                continue;
            }
            let length = |delay: Delay| if is_lasting { delay.median_millis } else { delay.max_millis };
            let pauses = [id, other].into_iter().filter_map(|id| Some((id, self.delays.get(&id)?.pause)));
            match pauses.max_by_key(|(_, pause)| length(*pause)) {
                Some((id, pause)) if length(pause).saturating_mul(PAUSE_FACTOR) >= length(delay) => {
                    parts.insert(Part::Process(id), pause.max_millis)
                }
                Some(_) | None => parts.insert(part, delay.max_millis),
            };
        }
        parts
    }

    /// Returns how much longer the leader has waited for a follower's acknowledgements than the
    /// round trip and the follower's disk can explain. This reveals a saturated link. The
    /// round-trip time alone does not, if the entries queue at the leader.
    fn queueing_delay(&self, leader: MemberId, follower: MemberId) -> Option<Delay> {
        let at_leader = self.delays.get(&leader)?;
        let wait = at_leader.acknowledgements.get(&follower)?;
        let round_trip = at_leader.round_trips.get(&follower).copied().unwrap_or_default();
        let fsync = self.delays.get(&follower)?.fsync;
        let excess = |millis: fn(&Delay) -> u64| {
            let disk_millis = millis(&fsync).saturating_mul(FSYNCS_PER_ACKNOWLEDGEMENT);
            millis(wait).saturating_sub(millis(&round_trip)).saturating_sub(disk_millis)
        };
        let max_millis = excess(|delay| delay.max_millis);
        Some(Delay { median_millis: excess(|delay| delay.median_millis).min(max_millis), max_millis })
    }

    /// Returns the slow parts of a member that has sent no report. They include this member's link
    /// to it, if that link is slow, because a saturated link may have delayed the report.
    fn parts_of_silent(&self, id: MemberId, long_millis: u64) -> BTreeMap<Part, u64> {
        let mut parts = self.parts_of(self.id, |peer| peer == id, long_millis);
        parts.retain(|part, _| *part == Part::Link(self.id, id));
        parts.insert(Part::Silent(id), 0);
        parts
    }
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis().try_into().unwrap_or(u64::MAX)
}

impl Causes {
    pub fn parts(&self) -> BTreeSet<Part> {
        self.millis.keys().copied().collect()
    }

    fn describe(&self, part: Part, millis: u64) -> String {
        let name = |id| if Some(id) == self.id { "this member".to_owned() } else { format!("member {id}") };
        match part {
            Part::Process(id) => format!("{} was paused or short of CPU, and ran up to {millis}ms late", name(id)),
            Part::Disk(id) => format!("the disk of {} took up to {millis}ms to write and fsync", name(id)),
            Part::Link(id, peer) => {
                format!("the network between {} and {} took up to {millis}ms per round trip", name(id), name(peer))
            }
            Part::Queue(leader, id) => format!(
                "the network from {} to {} seems saturated, because entries queued for up to {millis}ms",
                name(leader),
                name(id)
            ),
            Part::Silent(id) => format!("{} did not report its delays", name(id)),
            Part::NoLeader => "this member had no leader".to_owned(),
        }
    }
}

impl fmt::Display for Causes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.millis.is_empty() {
            return f.write_str("the cause is unknown; `raftkv clients` shows the load");
        }
        f.write_str(&Vec::from_iter(self.millis.iter().map(|(part, millis)| self.describe(*part, *millis))).join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::Part::{Disk, Link, NoLeader, Process, Queue, Silent};
    use super::*;

    const LEADER: MemberId = MemberId(1);
    const FOLLOWER: MemberId = MemberId(2);
    const OTHER: MemberId = MemberId(3);

    fn lasting(millis: u64) -> Delay {
        Delay { median_millis: millis, max_millis: millis }
    }

    fn once(max_millis: u64) -> Delay {
        Delay { median_millis: 1, max_millis }
    }

    /// Returns what member `id` knows if these parts have these delays, and all others have none.
    fn evidence(id: MemberId, parts: &[(Part, Delay)]) -> DelayEvidence {
        let voters = vec![LEADER, FOLLOWER, OTHER];
        let mut delays = BTreeMap::from_iter(voters.iter().map(|id| (*id, Delays::default())));
        for &(part, delay) in parts {
            match part {
                Process(id) => delays.get_mut(&id).unwrap().pause = delay,
                Disk(id) => delays.get_mut(&id).unwrap().fsync = delay,
                Link(id, peer) => delays.get_mut(&id).unwrap().round_trips.extend([(peer, delay)]),
                Queue(id, peer) => delays.get_mut(&id).unwrap().acknowledgements.extend([(peer, delay)]),
                Silent(id) => delays.retain(|other, _| *other != id),
                NoLeader => {}
            }
        }
        let has_lacked_leader = parts.iter().any(|(part, _)| *part == NoLeader);
        DelayEvidence {
            id,
            leader: Some(LEADER),
            has_lacked_leader,
            voters,
            delays,
            threshold: Duration::from_millis(300),
        }
    }

    fn explain(id: MemberId, parts: &[(Part, Delay)]) -> Vec<Part> {
        evidence(id, parts).explain(Duration::from_millis(800)).parts().into_iter().collect()
    }

    #[test]
    fn follower_is_a_cause_only_without_a_fast_quorum() {
        let slow = lasting(700);
        assert_eq!(explain(LEADER, &[(Disk(FOLLOWER), slow)]), []);
        assert_eq!(explain(LEADER, &[(Silent(OTHER), slow)]), []);
        assert_eq!(explain(FOLLOWER, &[(Disk(FOLLOWER), slow)]), [Disk(FOLLOWER)]);
        assert_eq!(explain(FOLLOWER, &[(Process(LEADER), slow)]), [Process(LEADER)]);
        assert_eq!(explain(FOLLOWER, &[(Link(FOLLOWER, OTHER), slow)]), []);
        for second in [Disk(OTHER), Link(OTHER, LEADER), Silent(OTHER)] {
            assert_eq!(explain(LEADER, &[(Disk(FOLLOWER), slow), (second, slow)]), [Disk(FOLLOWER), second]);
        }
    }

    #[test]
    fn link_to_a_silent_member_is_measured_from_here() {
        let slow = lasting(2000);
        let saturated = [(Link(LEADER, OTHER), slow), (Silent(OTHER), slow), (Silent(FOLLOWER), slow)];
        assert_eq!(explain(LEADER, &saturated), [Link(LEADER, OTHER), Silent(FOLLOWER), Silent(OTHER)]);
    }

    /// The round trips stay short, because they do not wait behind the leader's entries.
    #[test]
    fn late_acknowledgements_show_a_saturated_link() {
        let queues = [Queue(LEADER, FOLLOWER), Queue(LEADER, OTHER)];
        let late = queues.map(|queue| (queue, lasting(600)));
        assert_eq!(explain(LEADER, &late), queues);
        assert_eq!(explain(LEADER, &late[..1]), []);
        assert_eq!(
            evidence(FOLLOWER, &late[..1]).explain(Duration::from_millis(800)).to_string(),
            "the network from member 1 to this member seems saturated, because entries queued for up to 600ms"
        );
    }

    #[test]
    fn late_acknowledgement_may_have_another_cause() {
        let late = (Queue(LEADER, FOLLOWER), lasting(600));
        for cause in [Disk(FOLLOWER), Process(FOLLOWER), Process(LEADER)] {
            assert_eq!(explain(FOLLOWER, &[late, (cause, lasting(300))]), [cause]);
        }
        let distant = [late, (Link(LEADER, FOLLOWER), lasting(590)), (Link(FOLLOWER, LEADER), lasting(590))];
        assert_eq!(explain(FOLLOWER, &distant), [Link(FOLLOWER, LEADER)]);
        // Without their reports, the followers' disks may be the cause.
        let silent = [late, (Silent(FOLLOWER), once(0)), (Silent(OTHER), once(0))];
        assert_eq!(explain(LEADER, &silent), [Silent(FOLLOWER), Silent(OTHER)]);
    }

    /// The link may have narrowed after the last sample.
    #[test]
    fn cause_without_evidence_is_unknown() {
        let line = evidence(LEADER, &[]).explain(Duration::from_millis(800)).to_string();
        assert!(line.starts_with("the cause is unknown"), "{line}");
    }

    #[test]
    fn short_stall_does_not_explain_a_long_request() {
        assert_eq!(explain(LEADER, &[(Disk(LEADER), once(200))]), []);
        assert_eq!(explain(LEADER, &[(Disk(LEADER), once(201))]), [Disk(LEADER)]);
        assert_eq!(explain(LEADER, &[(NoLeader, once(0))]), [NoLeader]);
    }

    #[test]
    fn pause_is_not_blamed_on_the_disk_or_the_network() {
        let stretched = [(Disk(FOLLOWER), once(3000)), (Link(FOLLOWER, LEADER), once(3000))];
        let paused = [&stretched[..], &[(Process(FOLLOWER), once(2900))]].concat();
        assert_eq!(explain(FOLLOWER, &paused), [Process(FOLLOWER)]);

        let seen_by_peer = evidence(LEADER, &[(Link(LEADER, OTHER), lasting(180)), (Process(OTHER), lasting(100))]);
        assert_eq!(
            seen_by_peer.own_slow_parts().to_string(),
            "member 3 was paused or short of CPU, and ran up to 100ms late"
        );
    }

    #[test]
    fn verdict_names_the_three_slowest_parts_once() {
        assert!(evidence(LEADER, &[(Silent(OTHER), once(0))]).slowest_parts().parts().is_empty());
        let slow = [
            (Disk(LEADER), lasting(100)),
            (Disk(OTHER), lasting(200)),
            (Link(LEADER, OTHER), lasting(300)),
            (Link(OTHER, LEADER), lasting(310)),
            (Queue(LEADER, FOLLOWER), lasting(900)),
        ];
        assert_eq!(
            evidence(LEADER, &slow).slowest_parts().to_string(),
            "the disk of member 3 took up to 200ms to write and fsync; the network between member 1 and member 3 took \
             up to 310ms per round trip; the network from member 1 to member 2 seems saturated, because entries queued \
             for up to 900ms"
        );
    }

    #[test]
    fn member_without_clients_finds_its_slow_parts() {
        for (delay, is_slow) in [(lasting(75), false), (lasting(76), true), (once(300), false), (once(301), true)] {
            for part in [Disk(OTHER), Process(OTHER), Link(OTHER, FOLLOWER)] {
                let found = evidence(OTHER, &[(part, delay)]).own_slow_parts().parts();
                assert_eq!(found, BTreeSet::from_iter(is_slow.then_some(part)), "{delay:?}");
            }
        }
    }
}
