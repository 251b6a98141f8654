//! The configuration: which members vote, and which only receive the log.

use raft::eraftpb::ConfState;
use raftkv_cluster::MemberId;

/// The voters and the learners of a cluster. This is raft's `ConfState`, with member IDs.
///
/// The last three fields describe a joint configuration (Raft paper, section 6), which raftkv never
/// proposes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Configuration {
    pub voters: Vec<MemberId>,
    pub learners: Vec<MemberId>,
    pub voters_outgoing: Vec<MemberId>,
    pub learners_next: Vec<MemberId>,
    pub auto_leave: bool,
}

impl From<&ConfState> for Configuration {
    fn from(state: &ConfState) -> Self {
        let ids = |numbers: &[u64]| numbers.iter().copied().map(MemberId).collect();
        Configuration {
            voters: ids(&state.voters),
            learners: ids(&state.learners),
            voters_outgoing: ids(&state.voters_outgoing),
            learners_next: ids(&state.learners_next),
            auto_leave: state.auto_leave,
        }
    }
}

impl From<&Configuration> for ConfState {
    fn from(configuration: &Configuration) -> Self {
        let numbers = |ids: &[MemberId]| ids.iter().map(|id| id.0).collect();
        ConfState {
            voters: numbers(&configuration.voters),
            learners: numbers(&configuration.learners),
            voters_outgoing: numbers(&configuration.voters_outgoing),
            learners_next: numbers(&configuration.learners_next),
            auto_leave: configuration.auto_leave,
            ..ConfState::default()
        }
    }
}
