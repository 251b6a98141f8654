//! Decides which commands a leader accepts into its log.
//!
//! Commands are opaque bytes to the node, so it asks the service about them. A *command format* is
//! a version number. The leader accepts a format only once every member can apply it.

use raft::eraftpb::Entry;
use raftkv_channels::{Payload, Rejection, Space};

use crate::core::Core;
use crate::disk::durable_log::DurableLog;
use crate::membership::members::Members;

/// The service's callbacks for classifying commands.
#[derive(Debug, Clone, Copy)]
pub struct Rules {
    /// Returns the format of a command, or `None` if this version cannot apply it.
    pub format: fn(&[u8]) -> Option<u32>,
    /// Returns whether a command can be decoded.
    pub is_valid: fn(&[u8]) -> bool,
    /// Returns whether a command grows or shrinks the state, which matters on a full disk.
    pub space: fn(&[u8]) -> Space,
}

impl Rules {
    /// Checks that every member can apply a command, and that the disk has space for it.
    pub fn check(&self, command: &[u8], core: &Core, members: &Members, wal: &DurableLog) -> Result<(), Rejection> {
        let format = (self.format)(command).ok_or(Rejection::NotUnderstood { member: core.status().id })?;
        if format > members.command_format() {
            // A new leader may not have applied the bootstrap notice or the last upgrade notice
            // yet. `NoLeader` makes the write wait and retry.
            let is_current = core.has_applied_own_term() && members.cluster_id().is_some();
            return match members.too_old_for(format).next() {
                Some(member) if is_current => Err(Rejection::NotUnderstood { member }),
                _ => Err(Rejection::NoLeader),
            };
        }
        match wal.lacks_space_for(core.status().id, || (self.space)(command)) {
            Some(member) => Err(Rejection::DiskFull { member }),
            None => Ok(()),
        }
    }

    /// Whether an entry may free space: it has a command that does not grow the state.
    pub fn may_free_space(&self, entry: &Entry) -> bool {
        let payload = Payload::read(entry.context.clone(), entry.data.clone());
        payload.is_some_and(|payload| payload.iter().any(|(_, command)| (self.space)(command) != Space::Takes))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use raftkv_cluster::{ClusterId, MemberId};
    use raftkv_wal::snapshot::Meta;

    use super::*;
    use crate::fixtures::{member, new_leader, new_log, newly_elected};

    /// The entries that a new leader has yet to apply may enable the format.
    #[test]
    fn new_format_is_rejected_only_by_current_leader() {
        let rules = Rules { format: |_| Some(2), is_valid: |_| true, space: |_| Space::Takes };
        let (wal, _disk) = new_log(8 << 10, 0);
        for (core, is_bootstrapped, expected) in [
            (newly_elected(&[1, 2]), true, Rejection::NoLeader),
            (new_leader(&[1, 2]), false, Rejection::NoLeader),
            (new_leader(&[1, 2]), true, Rejection::NotUnderstood { member: MemberId(1) }),
        ] {
            let mut members = Members::new(MemberId(1), &Meta::bootstrap(&[1, 2].map(member)), BTreeMap::new(), false);
            if is_bootstrapped {
                members.learn_cluster_id(ClusterId::new(7).unwrap(), 1);
            }
            assert_eq!(rules.check(b"x", &core, &members, &wal), Err(expected));
        }
    }
}
