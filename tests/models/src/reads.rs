//! Can a follower's read miss an acknowledged write, if the leader sends no heartbeats for it?
//!
//! The leader responds to a read-index request at once if it has committed an entry in its term, and
//! is a quorum with the member that asks. That member drops a response of an older term. Meanwhile,
//! the voters may change. As in raft-rs, a change takes effect on each member when that member
//! applies it, so the leader may count other voters than the candidate that deposes it.
//!
//! A request carries no term, and a later read must see more writes. So the worst case is a read
//! that begins just as its request arrives, at any leader. A response is *stale* if it misses an
//! acknowledged write. It may then arrive at any later time. Other responses arrive at once, because
//! no delay can make them stale.
//!
//! `docs/design/raft-rs.md` has the safety argument, and `crates/node/src/core/read_index.rs`
//! the code.

use stateright::{Model, Property};

use crate::Case;

const MEMBERS_MAX: usize = 4;

pub const CASES: &[Reads] = &[
    Reads { changes: Changes::OneToThree, mutant: None },
    Reads { changes: Changes::ThreeToOne, mutant: None },
    Reads { changes: Changes::SwapOneOfThree, mutant: None },
    Reads { changes: Changes::FourToThree, mutant: None },
    Reads { changes: Changes::ThreeToOne, mutant: Some(Mutant::RespondsBeforeFirstCommit) },
    Reads { changes: Changes::ThreeToOne, mutant: Some(Mutant::AcceptsOlderTerm) },
    Reads { changes: Changes::SwapOneOfThree, mutant: Some(Mutant::CountsLearners) },
    Reads { changes: Changes::FourToThree, mutant: Some(Mutant::HalfIsEnough) },
    Reads { changes: Changes::ThreeToOne, mutant: Some(Mutant::ChangesOverlap) },
    Reads { changes: Changes::OneToThree, mutant: Some(Mutant::CampaignsBeforeApplying) },
];

#[derive(Debug, Clone, Copy)]
pub struct Reads {
    changes: Changes,
    mutant: Option<Mutant>,
}

/// How the voters change. Any leader may propose the changes, in any order.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Changes {
    /// Learners 1 and 2 are promoted.
    OneToThree,
    /// Voters 0 and 1 are removed.
    ThreeToOne,
    /// Learner 3 is promoted, and voter 1 is removed.
    SwapOneOfThree,
    /// Voter 1 is removed.
    FourToThree,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Mutant {
    /// A new leader responds before it has committed an entry in its term.
    RespondsBeforeFirstCommit,
    /// A follower accepts a response of an older term.
    AcceptsOlderTerm,
    /// A leader of up to three voters responds to any member, even to a learner.
    CountsLearners,
    /// Two of four voters are enough, because every majority of the four includes one of them.
    HalfIsEnough,
    /// A leader proposes a change before it has applied the previous one.
    ChangesOverlap,
    /// A member campaigns before it has applied the changes that it knows to be committed.
    CampaignsBeforeApplying,
}

/// The members `0..voters` start as voters, and the rest of `0..members` as learners.
struct Bounds {
    members: usize,
    voters: usize,
    changes: &'static [Command],
    terms_max: u8,
}

impl Changes {
    fn bounds(self) -> Bounds {
        use Command::{Promote, Remove};
        match self {
            Changes::OneToThree => Bounds { members: 3, voters: 1, changes: &[Promote(1), Promote(2)], terms_max: 3 },
            Changes::ThreeToOne => Bounds { members: 3, voters: 3, changes: &[Remove(0), Remove(1)], terms_max: 3 },
            Changes::SwapOneOfThree => {
                Bounds { members: 4, voters: 3, changes: &[Promote(3), Remove(1)], terms_max: 2 }
            }
            Changes::FourToThree => Bounds { members: 4, voters: 4, changes: &[Remove(1)], terms_max: 2 },
        }
    }
}

/// Whether each member belongs to a set.
type Set = [bool; MEMBERS_MAX];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Entry {
    term: u8,
    command: Command,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Command {
    /// A client's write. Each leader appends one when it is elected.
    Write,
    Promote(usize),
    Remove(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Role {
    Follower,
    Candidate {
        votes: Set,
    },
    /// `matched` is the number of entries that each follower has acknowledged in this term.
    Leader {
        matched: [usize; MEMBERS_MAX],
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Member {
    role: Role,
    term: u8,
    log: Vec<Entry>,
    /// The number of entries that are known to be committed.
    commit: usize,
    /// The number of changes that have taken effect.
    applied_changes: usize,
}

/// A `MsgReadIndexResp`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Response {
    to: usize,
    term: u8,
    index: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Cluster {
    members: Vec<Member>,
    stale_response: Option<Response>,
    has_served_stale_read: bool,
}

/// The numbers are those of members.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Step {
    Campaign(usize),
    Vote {
        voter: usize,
        candidate: usize,
    },
    Propose {
        leader: usize,
        change: Command,
    },
    /// The follower stores the next entry that it lacks, if any, and learns the commit index.
    Replicate {
        leader: usize,
        follower: usize,
    },
    /// The leader counts the acknowledgements, however long they took to arrive.
    Commit(usize),
    ApplyChange(usize),
    /// The leader responds to a read-index request. Only the last stale response stays in flight.
    Respond {
        leader: usize,
        reader: usize,
    },
    ReceiveStaleResponse,
}

fn count(set: Set) -> usize {
    set.iter().filter(|is_included| **is_included).count()
}

/// Returns the membership changes among `entries`.
fn changes(entries: &[Entry]) -> impl Iterator<Item = Command> {
    entries.iter().map(|entry| entry.command).filter(|command| *command != Command::Write)
}

impl Member {
    fn committed(&self) -> &[Entry] {
        &self.log[..self.commit]
    }

    /// Returns the last term and the length of the log. Elections compare them in this order.
    fn last(&self) -> (u8, usize) {
        (self.log.last().map_or(0, |entry| entry.term), self.log.len())
    }

    /// Whether the entry at `index` is of this member's term. The first entry has index 1.
    fn is_of_own_term(&self, index: usize) -> bool {
        self.log.get(index - 1).is_some_and(|entry| entry.term == self.term)
    }

    /// Returns the first change that is committed but not applied.
    fn next_change(&self) -> Option<Command> {
        changes(self.committed()).nth(self.applied_changes)
    }

    fn has_pending_change(&self) -> bool {
        changes(&self.log).count() > self.applied_changes
    }

    fn has_applied(&self, change: Command) -> bool {
        changes(&self.log).take(self.applied_changes).any(|applied| applied == change)
    }

    fn follow(&mut self, term: u8) {
        self.term = term;
        self.role = Role::Follower;
    }
}

impl Reads {
    /// Returns the voters according to one member.
    fn voters(&self, of: &Member) -> Set {
        std::array::from_fn(|id| {
            let was_voter = id < self.changes.bounds().voters || of.has_applied(Command::Promote(id));
            was_voter && !of.has_applied(Command::Remove(id))
        })
    }

    /// Whether `set` includes a majority of the voters that one member knows.
    fn is_quorum(&self, of: &Member, set: Set) -> bool {
        let voters = self.voters(of);
        2 * count(std::array::from_fn(|id| voters[id] && set[id])) > count(voters)
    }

    fn may_campaign(&self, id: usize, member: &Member) -> bool {
        let has_applied_all = member.next_change().is_none() || self.mutant == Some(Mutant::CampaignsBeforeApplying);
        self.voters(member)[id] && has_applied_all && member.term < self.changes.bounds().terms_max
    }

    fn may_propose(&self, leader: &Member, change: Command) -> bool {
        let is_new = changes(&leader.log).all(|logged| logged != change);
        let has_its_turn = !leader.has_pending_change() || self.mutant == Some(Mutant::ChangesOverlap);
        is_new && has_its_turn
    }

    /// The conditions of `Core::on_read_index`.
    fn may_respond(&self, id: usize, leader: &Member, reader: usize) -> bool {
        let voters = self.voters(leader);
        let is_confirmed = match self.mutant {
            Some(Mutant::CountsLearners) => count(voters) <= 3,
            Some(Mutant::HalfIsEnough) => count(voters) <= 4 && voters[reader],
            _ => self.is_quorum(leader, std::array::from_fn(|member| member == id || member == reader)),
        };
        is_confirmed && (leader.is_of_own_term(leader.commit) || self.mutant == Some(Mutant::RespondsBeforeFirstCommit))
    }

    fn count_vote(&self, candidate: &mut Member, voter: usize) {
        let Role::Candidate { mut votes } = candidate.role else { unreachable!("{candidate:?} is no candidate") };
        votes[voter] = true;
        candidate.role = Role::Candidate { votes };
        if self.is_quorum(candidate, votes) {
            candidate.role = Role::Leader { matched: [0; MEMBERS_MAX] };
            candidate.log.push(Entry { term: candidate.term, command: Command::Write });
        }
    }

    /// Returns the index of the first uncommitted entry of the leader's term, if a quorum has it.
    fn next_commit(&self, id: usize, leader: &Member) -> Option<usize> {
        let Role::Leader { matched } = leader.role else { unreachable!("{leader:?} is no leader") };
        let index = (leader.commit + 1..=leader.log.len()).find(|index| leader.is_of_own_term(*index))?;
        let holders = std::array::from_fn(|member| member == id || matched[member] >= index);
        self.is_quorum(leader, holders).then_some(index)
    }

    /// What raft-rs does with a `MsgReadIndexResp`. Returns whether the member serves the read.
    fn receive(&self, reader: &mut Member, response: Response) -> bool {
        if response.term > reader.term {
            reader.follow(response.term);
        }
        let is_current = response.term == reader.term || self.mutant == Some(Mutant::AcceptsOlderTerm);
        let is_served = is_current && reader.role == Role::Follower;
        if is_served && reader.is_of_own_term(response.index) {
            reader.commit = reader.commit.max(response.index);
        }
        is_served
    }
}

fn replicate(leader: &mut Member, follower: &mut Member, follower_id: usize) -> Option<()> {
    let common = leader.log.iter().zip(&follower.log).take_while(|(a, b)| a == b).count();
    let len = leader.log.len().min(common + 1);
    if common < len {
        // `validate` rejects an append that would overwrite a committed entry.
        if common < follower.commit {
            return None;
        }
        follower.log = leader.log[..len].to_vec();
    }
    follower.follow(leader.term);
    follower.commit = follower.commit.max(leader.commit.min(len));

    let Role::Leader { matched } = &mut leader.role else { unreachable!("{leader:?} is no leader") };
    matched[follower_id] = len;
    Some(())
}

impl Model for Reads {
    type State = Cluster;
    type Action = Step;

    /// Member 0 leads, and all members know that its first entry is committed.
    fn init_states(&self) -> Vec<Cluster> {
        let log = vec![Entry { term: 1, command: Command::Write }];
        let follower = Member { role: Role::Follower, term: 1, log, commit: 1, applied_changes: 0 };
        let mut members = vec![follower; self.changes.bounds().members];
        members[0].role = Role::Leader { matched: [1; MEMBERS_MAX] };
        vec![Cluster { members, stale_response: None, has_served_stale_read: false }]
    }

    fn actions(&self, cluster: &Cluster, steps: &mut Vec<Step>) {
        if cluster.stale_response.is_some() {
            steps.push(Step::ReceiveStaleResponse);
        }
        for (id, member) in cluster.members.iter().enumerate() {
            // This includes a leader, which may restart or lose its quorum.
            if self.may_campaign(id, member) {
                steps.push(Step::Campaign(id));
            }
            // A member never applies its own removal. See `own_removal.rs` in the core.
            if member.next_change().is_some_and(|change| change != Command::Remove(id)) {
                steps.push(Step::ApplyChange(id));
            }

            let peers = cluster.members.iter().enumerate().filter(|(peer_id, _)| *peer_id != id);
            match member.role {
                Role::Follower => {}
                Role::Candidate { .. } => {
                    for (voter, peer) in peers {
                        if self.voters(member)[voter] && peer.term < member.term && peer.last() <= member.last() {
                            steps.push(Step::Vote { voter, candidate: id });
                        }
                    }
                }
                Role::Leader { .. } => {
                    steps.push(Step::Commit(id));
                    for &change in self.changes.bounds().changes {
                        if self.may_propose(member, change) {
                            steps.push(Step::Propose { leader: id, change });
                        }
                    }
                    for (peer_id, peer) in peers {
                        if peer.term <= member.term && !member.has_applied(Command::Remove(peer_id)) {
                            steps.push(Step::Replicate { leader: id, follower: peer_id });
                        }
                        if self.may_respond(id, member, peer_id) {
                            steps.push(Step::Respond { leader: id, reader: peer_id });
                        }
                    }
                }
            }
        }
    }

    fn next_state(&self, before: &Cluster, step: Step) -> Option<Cluster> {
        let mut cluster = before.clone();
        let members = &mut cluster.members;
        match step {
            Step::Campaign(id) => {
                members[id].term += 1;
                members[id].role = Role::Candidate { votes: Set::default() };
                self.count_vote(&mut members[id], id);
            }
            Step::Vote { voter, candidate } => {
                members[voter].follow(before.members[candidate].term);
                self.count_vote(&mut members[candidate], voter);
            }
            Step::Propose { leader, change } => {
                members[leader].log.push(Entry { term: before.members[leader].term, command: change });
            }
            Step::Replicate { leader, follower: follower_id } => {
                let [leader, follower] = members.get_disjoint_mut([leader, follower_id]).expect("they differ");
                replicate(leader, follower, follower_id)?;
            }
            Step::Commit(id) => members[id].commit = self.next_commit(id, &members[id])?,
            Step::ApplyChange(id) => members[id].applied_changes += 1,
            Step::Respond { leader, reader } => {
                let leader = &members[leader];
                // Any member may have acknowledged the entries that it knows to be committed.
                let is_stale = members.iter().any(|member| !leader.committed().starts_with(member.committed()));
                let response = Response { to: reader, term: leader.term, index: leader.commit };
                if is_stale {
                    cluster.stale_response = Some(response);
                } else {
                    self.receive(&mut members[reader], response);
                }
            }
            Step::ReceiveStaleResponse => {
                let response = cluster.stale_response.take()?;
                cluster.has_served_stale_read |= self.receive(&mut members[response.to], response);
            }
        }
        Some(cluster)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let is_safe = Property::<Self>::always("no read is stale", |_, cluster| !cluster.has_served_stale_read);
        let deposed =
            Property::<Self>::sometimes("a deposed leader responds", |_, cluster| cluster.stale_response.is_some());
        let completes = Property::<Self>::sometimes("all changes are applied", |model, cluster| {
            cluster.members.iter().any(|member| member.applied_changes == model.changes.bounds().changes.len())
        });
        vec![is_safe, deposed, completes]
    }
}

impl Case for Reads {
    fn is_mutant(&self) -> bool {
        self.mutant.is_some()
    }
}
