//! Does a cluster keep its writes when a member's disk is lost, damaged or moved?
//!
//! Three machines run Raft. Raft assumes that a member never forgets a vote or an entry, so a
//! machine that may have forgotten one must return as a new member. The leader *replaces* the old
//! member with a learner for the new data directory, and later *promotes* that learner.
//!
//! A request and its response are one step. A crash, a lost message or a torn write only keeps a
//! step from happening, so these need no steps of their own.
//!
//! `docs/design/startup.md` and `docs/design/membership.md` describe the real protocol.

use stateright::{Model, Property};

use crate::Case;

const MACHINES: usize = 3;
const TERMS_MAX: u8 = 3;
const ENTRIES_MAX: usize = 4;

pub const CASES: &[Members] = &[
    Members { fault: Fault::LostDisk, mutant: None },
    Members { fault: Fault::TwoLostDisks, mutant: None },
    Members { fault: Fault::FlippedBit, mutant: None },
    Members { fault: Fault::MovedDirectories, mutant: None },
    Members { fault: Fault::LostDisk, mutant: Some(Mutant::NoDirectoryIds) },
    Members { fault: Fault::LostDisk, mutant: Some(Mutant::ReplacementVotesAtOnce) },
    Members { fault: Fault::TwoLostDisks, mutant: Some(Mutant::MajorityBootstraps) },
    Members { fault: Fault::FlippedBit, mutant: Some(Mutant::DiscardsDamagedFrame) },
    Members { fault: Fault::FlippedBit, mutant: Some(Mutant::VotesOnceCaughtUp) },
    Members { fault: Fault::MovedDirectories, mutant: Some(Mutant::ExitsWhenMoved) },
];

#[derive(Debug, Clone, Copy)]
pub struct Members {
    fault: Fault,
    mutant: Option<Mutant>,
}

/// The machines start alike, so it is enough that a fault hits the first ones.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    /// Machine 0 restarts with an empty disk. Its old disk may return.
    LostDisk,
    /// Machines 0 and 1 restart with empty disks.
    TwoLostDisks,
    /// A bit flips in the last frame that machine 0 has written.
    FlippedBit,
    /// The data directories of all running members are moved away from their paths.
    MovedDirectories,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Mutant {
    /// An empty directory starts with the ID of the member at its address.
    NoDirectoryIds,
    /// A replacement is a voter from the start, so one entry changes two voters.
    ReplacementVotesAtOnce,
    /// Empty machines bootstrap a cluster as soon as they are a majority.
    MajorityBootstraps,
    /// A damaged last frame counts as a torn write.
    DiscardsDamagedFrame,
    /// The member discards the frame, and votes again once a leader has caught it up.
    VotesOnceCaughtUp,
    /// A member exits when its path no longer leads to its directory.
    ExitsWhenMoved,
}

/// The cluster assigns each member ID to one data directory, so one number stands for both.
type Id = u8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Entry {
    term: u8,
    command: Command,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Command {
    /// A client's write. Each leader appends one when it is elected.
    Write {
        leader: Id,
    },
    Replace {
        machine: usize,
        directory: Id,
    },
    Promote {
        machine: usize,
    },
}

/// What Raft keeps on disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Disk {
    term: u8,
    vote: Option<Id>,
    log: Vec<Entry>,
    /// The number of entries that are known to be committed.
    commit: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Role {
    /// The machine has an empty directory, and is no member yet.
    Empty,
    Follower,
    Candidate,
    Leader,
    /// A follower that neither votes nor campaigns. See [`Mutant::VotesOnceCaughtUp`].
    CatchingUp,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Machine {
    id: Id,
    role: Role,
    disk: Disk,
}

/// The member that a log lists for a machine.
#[derive(Clone, Copy)]
struct Listed {
    id: Id,
    is_voter: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Cluster {
    machines: [Machine; MACHINES],
    /// The lost disk of machine 0, or its state before its last frame.
    earlier: Option<Machine>,
    faults: u8,
    /// The longest log that a leader has committed, and thereby acknowledged.
    acknowledged: Vec<Entry>,
    has_lost_write: bool,
}

/// The numbers are those of machines.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Step {
    Campaign(usize),
    /// With up to three voters, one vote besides its own elects a candidate.
    Elect {
        candidate: usize,
        voter: usize,
    },
    /// The follower stores the next entry that it lacks. The leader may miss the response.
    Replicate {
        leader: usize,
        follower: usize,
        is_answered: bool,
    },
    Replace {
        leader: usize,
        machine: usize,
    },
    Promote {
        leader: usize,
        machine: usize,
    },
    /// An empty machine asks a peer for its member ID.
    Join {
        machine: usize,
        peer: usize,
    },
    Bootstrap,
    Inject,
    OldDiskReturns,
}

/// Ends a step that is not possible now.
fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

/// Returns the number of entries at the start of two logs that are the same.
fn common_len(a: &[Entry], b: &[Entry]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

impl Machine {
    fn new(id: Id, role: Role) -> Self {
        Machine { id, role, disk: Disk::default() }
    }

    fn restarted(&self) -> Self {
        let role = if self.role == Role::Empty { Role::Empty } else { Role::Follower };
        Machine { role, ..self.clone() }
    }

    fn may_vote(&self) -> bool {
        !matches!(self.role, Role::Empty | Role::CatchingUp)
    }

    /// Returns the last term and the length of the log. Elections compare them in this order.
    fn last(&self) -> (u8, usize) {
        (self.disk.log.last().map_or(0, |entry| entry.term), self.disk.log.len())
    }

    fn append(&mut self, command: Command) -> Option<()> {
        require(self.disk.log.len() < ENTRIES_MAX)?;
        self.disk.log.push(Entry { term: self.disk.term, command });
        Some(())
    }

    /// Changes of the membership take turns, and wait for the leader's first commit.
    fn may_change_members(&self) -> bool {
        self.role == Role::Leader && self.disk.commit == self.disk.log.len()
    }
}

impl Members {
    /// Returns the members according to one machine. A change takes effect when it is committed.
    fn members(&self, of: &Machine) -> [Listed; MACHINES] {
        let mut members = [0, 1, 2].map(|id| Listed { id, is_voter: true });
        for entry in &of.disk.log[..of.disk.commit] {
            match entry.command {
                Command::Write { .. } => {}
                Command::Replace { machine, directory } => {
                    let is_voter = self.mutant == Some(Mutant::ReplacementVotesAtOnce);
                    members[machine] = Listed { id: directory, is_voter };
                }
                Command::Promote { machine } => members[machine].is_voter = true,
            }
        }
        members
    }

    /// Whether two machines are a majority of the voters that the first one knows.
    fn is_quorum(&self, first: &Machine, second: &Machine) -> bool {
        let members = self.members(first);
        let is_voter = |id| members.iter().any(|member| member.id == id && member.is_voter);
        is_voter(first.id) && is_voter(second.id)
    }

    fn elect(&self, candidate: &mut Machine, voter: &mut Machine) -> Option<()> {
        require(candidate.role == Role::Candidate && voter.may_vote() && self.is_quorum(candidate, voter))?;
        let term = candidate.disk.term;
        let has_free_vote = voter.disk.term < term || (voter.disk.term == term && voter.disk.vote.is_none());
        require(has_free_vote && candidate.last() >= voter.last())?;
        voter.disk.term = term;
        voter.disk.vote = Some(candidate.id);
        voter.role = Role::Follower;
        candidate.role = Role::Leader;
        candidate.append(Command::Write { leader: candidate.id })
    }

    fn replicate(&self, leader: &mut Machine, follower: &mut Machine, is_answered: bool) -> Option<()> {
        let is_member = self.members(leader).iter().any(|member| member.id == follower.id);
        require(leader.role == Role::Leader && follower.role != Role::Empty && is_member)?;
        require(follower.disk.term <= leader.disk.term)?;
        if follower.disk.term < leader.disk.term {
            follower.disk.term = leader.disk.term;
            follower.disk.vote = None;
        }

        let common = common_len(&leader.disk.log, &follower.disk.log);
        let len = leader.disk.log.len().min(common + 1);
        if common < len {
            require(common >= follower.disk.commit)?;
            follower.disk.log = leader.disk.log[..len].to_vec();
        }
        follower.disk.commit = follower.disk.commit.max(leader.disk.commit.min(len));
        if follower.role != Role::CatchingUp || len == leader.disk.log.len() {
            follower.role = Role::Follower;
        }

        let is_of_own_term = leader.disk.log[len - 1].term == leader.disk.term;
        if is_answered && is_of_own_term && self.is_quorum(leader, follower) {
            leader.disk.commit = leader.disk.commit.max(len);
        }
        Some(())
    }

    fn join(&self, machine: &mut Machine, listed: Listed) -> Option<()> {
        require(machine.role == Role::Empty)?;
        require(listed.id == machine.id || self.mutant == Some(Mutant::NoDirectoryIds))?;
        *machine = Machine::new(listed.id, Role::Follower);
        Some(())
    }

    fn bootstrap(&self, cluster: &mut Cluster) -> Option<()> {
        let needed = if self.mutant == Some(Mutant::MajorityBootstraps) { MACHINES / 2 + 1 } else { MACHINES };
        require(cluster.machines.iter().filter(|machine| machine.role == Role::Empty).count() >= needed)?;
        for (id, machine) in (0..).zip(&mut cluster.machines) {
            if machine.role == Role::Empty {
                *machine = Machine::new(id, Role::Follower);
            }
        }
        Some(())
    }

    fn inject(&self, cluster: &mut Cluster) -> Option<()> {
        let empty = |machine: usize| Machine::new((MACHINES + machine) as Id, Role::Empty);
        let faults_max = if self.fault == Fault::TwoLostDisks { 2 } else { 1 };
        require(cluster.faults < faults_max)?;
        let victim = usize::from(cluster.faults);
        cluster.faults += 1;

        let Cluster { machines, earlier, .. } = cluster;
        match (self.fault, self.mutant) {
            (Fault::LostDisk, _) => *earlier = Some(std::mem::replace(&mut machines[0], empty(0)).restarted()),
            (Fault::TwoLostDisks, _) => machines[victim] = empty(victim),
            (Fault::FlippedBit, Some(Mutant::DiscardsDamagedFrame)) => machines[0] = earlier.take()?,
            (Fault::FlippedBit, Some(Mutant::VotesOnceCaughtUp)) => {
                machines[0] = Machine { role: Role::CatchingUp, ..earlier.take()? };
            }
            // The member finds the damage, and sets its files aside.
            (Fault::FlippedBit, _) => {
                earlier.take()?;
                machines[0] = empty(0);
            }
            // Supervisors restart the members on the empty paths.
            (Fault::MovedDirectories, Some(Mutant::ExitsWhenMoved)) => *machines = [0, 1, 2].map(empty),
            // The members keep running on their open files.
            (Fault::MovedDirectories, _) => {}
        }
        Some(())
    }

    fn take(&self, step: Step, cluster: &mut Cluster) -> Option<()> {
        let machines = &mut cluster.machines;
        match step {
            Step::Campaign(machine) => {
                let candidate = &mut machines[machine];
                require(candidate.may_vote() && candidate.disk.term < TERMS_MAX)?;
                candidate.disk.term += 1;
                candidate.disk.vote = Some(candidate.id);
                candidate.role = Role::Candidate;
                Some(())
            }
            Step::Elect { candidate, voter } => {
                let [candidate, voter] = machines.get_disjoint_mut([candidate, voter]).ok()?;
                self.elect(candidate, voter)
            }
            Step::Replicate { leader, follower, is_answered } => {
                let [leader, follower] = machines.get_disjoint_mut([leader, follower]).ok()?;
                self.replicate(leader, follower, is_answered)
            }
            Step::Replace { leader, machine } => {
                let directory = machines[machine].id;
                let is_listed = self.members(&machines[leader])[machine].id == directory;
                require(machines[leader].may_change_members() && machines[machine].role == Role::Empty && !is_listed)?;
                machines[leader].append(Command::Replace { machine, directory })
            }
            Step::Promote { leader, machine } => {
                let Listed { id, is_voter } = self.members(&machines[leader])[machine];
                let has_started = machines[machine].id == id && !machines[machine].disk.log.is_empty();
                require(machines[leader].may_change_members() && !is_voter && has_started)?;
                machines[leader].append(Command::Promote { machine })
            }
            Step::Join { machine, peer } => {
                require(machines[peer].role != Role::Empty)?;
                let listed = self.members(&machines[peer])[machine];
                self.join(&mut machines[machine], listed)
            }
            Step::Bootstrap => self.bootstrap(cluster),
            Step::Inject => self.inject(cluster),
            Step::OldDiskReturns => {
                require(self.fault == Fault::LostDisk)?;
                machines[0] = cluster.earlier.take()?;
                Some(())
            }
        }
    }
}

impl Cluster {
    /// Compares what each member has committed with what the clients were told before.
    fn check_commits(&mut self) {
        for Machine { disk, .. } in &self.machines {
            let committed = &disk.log[..disk.commit];
            if committed.starts_with(&self.acknowledged) {
                self.acknowledged = committed.to_vec();
            } else if !self.acknowledged.starts_with(committed) {
                self.has_lost_write = true;
            }
        }
    }
}

impl Model for Members {
    type State = Cluster;
    type Action = Step;

    fn init_states(&self) -> Vec<Cluster> {
        let machines = [0, 1, 2].map(|id| Machine::new(id, Role::Follower));
        vec![Cluster { machines, earlier: None, faults: 0, acknowledged: Vec::new(), has_lost_write: false }]
    }

    fn actions(&self, cluster: &Cluster, steps: &mut Vec<Step>) {
        steps.extend([Step::Bootstrap, Step::Inject, Step::OldDiskReturns]);
        for (own, machine) in cluster.machines.iter().enumerate() {
            steps.push(Step::Campaign(own));
            for other in (0..MACHINES).filter(|other| *other != own) {
                match machine.role {
                    Role::Empty => steps.push(Step::Join { machine: own, peer: other }),
                    Role::Candidate => steps.push(Step::Elect { candidate: own, voter: other }),
                    Role::Leader => steps.extend([
                        Step::Replicate { leader: own, follower: other, is_answered: true },
                        Step::Replicate { leader: own, follower: other, is_answered: false },
                        Step::Replace { leader: own, machine: other },
                        Step::Promote { leader: own, machine: other },
                    ]),
                    Role::Follower | Role::CatchingUp => {}
                }
            }
        }
    }

    fn next_state(&self, before: &Cluster, step: Step) -> Option<Cluster> {
        let mut cluster = before.clone();
        self.take(step, &mut cluster)?;
        cluster.check_commits();

        // A new commit index alone is not written, so it is no frame.
        let [old, new] = [before, &cluster].map(|cluster| &cluster.machines[0].disk);
        let has_written = (old.term, old.vote, &old.log) != (new.term, new.vote, &new.log);
        if self.fault == Fault::FlippedBit && cluster.faults == 0 && has_written {
            cluster.earlier = Some(before.machines[0].restarted());
        }
        Some(cluster)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let is_safe = Property::<Self>::always("no acknowledged write is lost", |_, cluster| !cluster.has_lost_write);
        let heals = Property::<Self>::sometimes("a replacement is promoted", |_, cluster| {
            cluster.acknowledged.iter().any(|entry| matches!(entry.command, Command::Promote { .. }))
        });
        if self.fault == Fault::MovedDirectories { vec![is_safe] } else { vec![is_safe, heals] }
    }
}

impl Case for Members {
    fn is_mutant(&self) -> bool {
        self.mutant.is_some()
    }
}
