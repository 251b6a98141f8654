//! Can an automatic promotion cost the quorum, and can the wait that prevents this stop a repair?
//!
//! A dead voter still counts toward the quorum. So a promotion that raises the quorum *waits* beside
//! an unhealthy voter, unless the healthy voters reach the new quorum by themselves. Lost disks are
//! replaced one at a time, so a learner *delays* the next replacement. Together, the two rules could
//! block each other. So a learner that waits delays nothing.
//!
//! This model has no log: a change takes effect at once, if a majority of the voters is healthy.
//! `members` checks that the log makes these changes safely.

use stateright::{Model, Property};

use crate::Case;

const MACHINES_MAX: usize = 6;

pub const CASES: &[Promotions] = &[
    Promotions { faults: Faults::NewcomersBesideDeadVoter, mutant: None },
    Promotions { faults: Faults::Any, mutant: None },
    Promotions { faults: Faults::NewcomersBesideDeadVoter, mutant: Some(Mutant::NeverWaits) },
    Promotions { faults: Faults::Any, mutant: Some(Mutant::WaitingLearnerDelays) },
];

#[derive(Debug, Clone, Copy)]
pub struct Promotions {
    faults: Faults,
    mutant: Option<Mutant>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Faults {
    /// One voter is dead from the start. Only the machines that are added later fail, one at a time.
    NewcomersBesideDeadVoter,
    /// Any machine may die or lose its disk, at any time.
    Any,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Mutant {
    /// A learner is promoted whenever a majority would be alive afterwards.
    NeverWaits,
    /// Each healthy learner delays replacements, even one whose promotion waits.
    WaitingLearnerDelays,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Condition {
    Healthy,
    Dead,
    /// The machine runs with an empty disk, and asks to replace its old member.
    Empty,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Machine {
    condition: Condition,
    is_voter: bool,
    is_newcomer: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Cluster(Vec<Machine>);

/// The numbers are those of machines.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Step {
    Add,
    Fail(usize, Condition),
    Promote(usize),
    Replace(usize),
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

impl Machine {
    fn is_healthy_learner(&self) -> bool {
        self.condition == Condition::Healthy && !self.is_voter
    }
}

impl Cluster {
    fn voters(&self) -> usize {
        self.0.iter().filter(|machine| machine.is_voter).count()
    }

    fn healthy_voters(&self) -> usize {
        self.0.iter().filter(|machine| machine.is_voter && machine.condition == Condition::Healthy).count()
    }

    fn has_quorum(&self) -> bool {
        self.healthy_voters() >= quorum(self.voters())
    }

    /// Whether a disk is lost, or a learner has no reason to remain one.
    fn needs_step(&self) -> bool {
        let has_lost_disk = self.0.iter().any(|machine| machine.condition == Condition::Empty);
        has_lost_disk || (self.0.iter().any(Machine::is_healthy_learner) && self.healthy_voters() == self.voters())
    }
}

impl Promotions {
    fn promotion_waits(&self, cluster: &Cluster) -> bool {
        let (voters, healthy) = (cluster.voters(), cluster.healthy_voters());
        healthy < voters && healthy < quorum(voters + 1) && self.mutant != Some(Mutant::NeverWaits)
    }

    /// Returns the steps that the leader takes without an operator.
    fn automatic_steps(&self, cluster: &Cluster) -> Vec<Step> {
        let waits = self.promotion_waits(cluster);
        let has_learner = cluster.0.iter().any(Machine::is_healthy_learner);
        let is_delayed = has_learner && (!waits || self.mutant == Some(Mutant::WaitingLearnerDelays));

        let mut steps = Vec::new();
        for (number, machine) in cluster.0.iter().enumerate().filter(|_| cluster.has_quorum()) {
            if machine.is_healthy_learner() && !waits {
                steps.push(Step::Promote(number));
            }
            if machine.condition == Condition::Empty && !(machine.is_voter && is_delayed) {
                steps.push(Step::Replace(number));
            }
        }
        steps
    }
}

impl Model for Promotions {
    type State = Cluster;
    type Action = Step;

    fn init_states(&self) -> Vec<Cluster> {
        let voter = Machine { condition: Condition::Healthy, is_voter: true, is_newcomer: false };
        let mut clusters = Vec::from_iter((3..=5).map(|voters| Cluster(vec![voter; voters])));
        if self.faults == Faults::NewcomersBesideDeadVoter {
            clusters.iter_mut().for_each(|cluster| cluster.0[0].condition = Condition::Dead);
        }
        clusters
    }

    fn actions(&self, cluster: &Cluster, steps: &mut Vec<Step>) {
        steps.extend(self.automatic_steps(cluster));
        if cluster.has_quorum() && cluster.0.len() < MACHINES_MAX {
            steps.push(Step::Add);
        }
        let has_failed = |machine: &Machine| machine.is_newcomer && machine.condition != Condition::Healthy;
        let newcomer_may_fail = !cluster.0.iter().any(has_failed);
        for (number, machine) in cluster.0.iter().enumerate() {
            let may_fail = self.faults == Faults::Any || (machine.is_newcomer && newcomer_may_fail);
            if machine.condition == Condition::Healthy && may_fail {
                steps.extend([Step::Fail(number, Condition::Dead), Step::Fail(number, Condition::Empty)]);
            }
        }
    }

    fn next_state(&self, before: &Cluster, step: Step) -> Option<Cluster> {
        let mut machines = before.0.clone();
        let learner = Machine { condition: Condition::Healthy, is_voter: false, is_newcomer: true };
        match step {
            Step::Add => machines.push(learner),
            Step::Fail(number, condition) => machines[number].condition = condition,
            Step::Promote(number) => machines[number].is_voter = true,
            Step::Replace(number) => machines[number] = learner,
        }
        Some(Cluster(machines))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let keeps_quorum = Property::<Self>::always("a failed newcomer costs no quorum", |model, cluster| {
            model.faults != Faults::NewcomersBesideDeadVoter || cluster.has_quorum()
        });
        // Without new faults, the automatic steps come to an end. So it is enough that one is possible.
        let heals = Property::<Self>::always("healing never gets stuck", |model, cluster| {
            !cluster.has_quorum() || !cluster.needs_step() || !model.automatic_steps(cluster).is_empty()
        });
        let grows = Property::<Self>::sometimes("a newcomer is promoted", |_, cluster| {
            cluster.0.iter().any(|machine| machine.is_newcomer && machine.is_voter)
        });
        vec![keeps_quorum, heals, grows]
    }
}

impl Case for Promotions {
    fn is_mutant(&self) -> bool {
        self.mutant.is_some()
    }
}
