//! The checkers: they observe a run, and fail it at the first violation of a guarantee.
//!
//! The *oracle* is the central checker. The other checkers and the workloads report their violations
//! to it. The linearizability checker is in `tests/support/history/`, because process tests use it too.
//!
//! | Module | Content |
//! |---|---|
//! | [`oracle`] | Raft's safety rules, and the responses to clients |
//! | [`expected_state`] | The committed log, applied to the [model](crate::models::store) of the store |
//! | [`progress`] | Liveness: a healthy majority accepts writes |
//! | [`stalls`] | Liveness: a quiet cluster recovers without further requests |
//! | [`recovery`] | After the faults, all members serve requests and agree |
//! | [`expiry`] | Leases and keys expire neither early nor late |
//! | [`deletions`] | No member deletes the only copy of a write |
//! | [`automation`] | Each step that the cluster takes by itself is justified |
//! | [`findings`] | An injected fault explains each finding of an integrity check |
//! | [`costs`] | Latency, messages, syncs and disk usage stay within their bounds |

pub mod automation;
pub mod costs;
pub mod deletions;
pub mod expected_state;
pub mod expiry;
pub mod findings;
pub mod oracle;
pub mod progress;
pub mod recovery;
pub mod stalls;
