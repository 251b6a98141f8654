//! Lets the service describe the node's symptoms to operators.
//!
//! A *symptom* is a lasting fault that the node (the task that runs raft) observes. The service
//! turns it into a *problem* by adding a message and the action that clears the fault.

use std::fmt;

use parking_lot::Mutex;
use raftkv_cluster::health::{ClusterProblem, Symptom};

/// Returns all problems of a member, given its node's symptoms. The node calls it for each health
/// report, so it must not block.
pub type Advise = Box<dyn Fn(Vec<Symptom>) -> Vec<ClusterProblem> + Send>;

/// Holds the service's [`Advise`]. Without one, health reports list no problems.
#[derive(Default)]
pub struct Advisor(Mutex<Option<Advise>>);

impl Advisor {
    pub fn set(&self, advise: Advise) {
        *self.0.lock() = Some(advise);
    }

    pub fn problems(&self, symptoms: Vec<Symptom>) -> Vec<ClusterProblem> {
        self.0.lock().as_ref().map(|advise| advise(symptoms)).unwrap_or_default()
    }
}

impl fmt::Debug for Advisor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Advisor").finish_non_exhaustive()
    }
}
