//! Explains to an operator what is wrong with a cluster, and what to do about it.
//!
//! The crate only computes. Its callers collect the evidence, and display the result.
//!
//! | Question | Evidence | Answer |
//! |---|---|---|
//! | What is wrong with this member? | A symptom that its node observes | [`advise`] |
//! | Does the cluster accept writes? | The health reports of the members | [`judge`] |
//! | Why are requests slow? | The delays that the members measure | [`slow_requests`] |
//!
//! [`ProblemKind`] lists every problem that any part of the server reports.

mod advice;
mod problem;
pub mod slow_requests;
mod verdict;

pub use raftkv_cluster::health::{ClusterProblem, Severity};
pub use raftkv_json_types::{MemberVerdict, Verdict};

pub use self::advice::advise;
pub use self::problem::ProblemKind;
pub use self::verdict::{complete, judge, tolerated_failures};
