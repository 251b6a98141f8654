//! What clients ask about the cluster itself.
//!
//! ```text
//! members.rs  lists and changes the members   status.rs       this member's status
//! verdict.rs  the cluster's health            shared_call.rs  one call for many requests
//! ```

pub mod members;
mod shared_call;
pub mod status;
mod verdict;

use std::sync::Arc;

use raftkv_log::{Handle, MemberId};

use self::members::PeerReports;
use self::verdict::ServerProblems;
use crate::state_machine::Store;

/// The reports that a member collects from its peers, and contributes itself.
pub(crate) struct Cluster {
    peer_reports: PeerReports,
    server_problems: Arc<ServerProblems>,
}

impl Cluster {
    pub fn new(id: MemberId, log: &Handle<Store>) -> Self {
        Cluster { peer_reports: PeerReports::default(), server_problems: ServerProblems::attach(id, log) }
    }
}
