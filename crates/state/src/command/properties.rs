//! What the rest of the store needs to know about each command and operation.
//!
//! The matches list every variant, so that a new variant does not compile until each of its
//! properties is defined. With a default arm, a new command could silently bypass the quota, or use
//! a lease that has already expired.

use raftkv_cluster::Space;

use super::{Block, Command, KeyRange, LeaseOption, Op, Query, is_valid_txn};

impl<'a> Command<'a> {
    /// Returns the blocks of a transaction or a script. Other commands have none.
    pub fn blocks(&self) -> &[Block<'a>] {
        match self {
            Command::Txn(blocks) => blocks,
            Command::Script(script) => std::slice::from_ref(&script.block),
            Command::Put { .. }
            | Command::Compact { .. }
            | Command::Grant { .. }
            | Command::Revoke { .. }
            | Command::Renew { .. }
            | Command::OpenLeases { .. }
            | Command::CloseLeases(_)
            | Command::Settings { .. }
            | Command::Alarm { .. }
            | Command::Auth(_)
            | Command::IssueToken(_)
            | Command::RenewTokens(_)
            | Command::RecordBackup { .. }
            | Command::RevokeToken(_) => &[],
        }
    }

    /// Returns the keys and ranges that the command may write. The keys that a `Revoke` deletes are
    /// not included.
    pub fn written_keys(&self) -> impl Iterator<Item = KeyRange<'_>> {
        let put = match *self {
            Command::Put { key, .. } => Some(KeyRange::One(key.into())),
            Command::Txn(_)
            | Command::Script(_)
            | Command::Compact { .. }
            | Command::Grant { .. }
            | Command::Revoke { .. }
            | Command::Renew { .. }
            | Command::OpenLeases { .. }
            | Command::CloseLeases(_)
            | Command::Settings { .. }
            | Command::Alarm { .. }
            | Command::Auth(_)
            | Command::IssueToken(_)
            | Command::RenewTokens(_)
            | Command::RecordBackup { .. }
            | Command::RevokeToken(_) => None,
        };
        let writes = self.blocks().iter().flat_map(Block::ops).filter(|op| op.is_write());
        put.into_iter().chain(writes.filter_map(Op::keys))
    }

    /// Returns whether every member can apply the command in bounded time.
    pub(super) fn is_valid(&self) -> bool {
        match self {
            Command::Txn(_) | Command::Script(_) => is_valid_txn(self.blocks()),
            Command::Put { .. }
            | Command::Compact { .. }
            | Command::Grant { .. }
            | Command::Revoke { .. }
            | Command::Renew { .. }
            | Command::OpenLeases { .. }
            | Command::CloseLeases(_)
            | Command::Settings { .. }
            | Command::Alarm { .. }
            | Command::Auth(_)
            | Command::IssueToken(_)
            | Command::RenewTokens(_)
            | Command::RecordBackup { .. }
            | Command::RevokeToken(_) => true,
        }
    }

    /// Returns how the command affects the size of the store. A full store or disk rejects `Takes`,
    /// and the final reserve of log space is kept for `Frees`.
    pub fn space(&self) -> Space {
        match self {
            Command::Put { .. } | Command::Grant { .. } => Space::Takes,
            Command::Txn(_) | Command::Script(_) => {
                let has = |space| self.blocks().iter().flat_map(Block::ops).any(|op| op.space() == space);
                if has(Space::Takes) {
                    Space::Takes
                } else if has(Space::Frees) {
                    Space::Frees
                } else {
                    Space::Keeps
                }
            }
            Command::Compact { .. } | Command::Revoke { .. } => Space::Frees,
            Command::Renew { .. }
            | Command::OpenLeases { .. }
            | Command::CloseLeases(_)
            | Command::Settings { .. }
            | Command::Alarm { .. }
            | Command::RecordBackup { .. } => Space::Keeps,
            // These commands may free nothing, but need the same priority as those that do. An
            // operator must be able to log in to free space, and to lock out the user that has
            // filled the store.
            Command::Auth(_) | Command::IssueToken(_) | Command::RenewTokens(_) | Command::RevokeToken(_) => {
                Space::Frees
            }
        }
    }

    /// Returns the number of conditions and operations that may run.
    pub fn operations(&self) -> usize {
        match self {
            Command::Txn(_) | Command::Script(_) => {
                self.blocks().iter().map(|block| block.when.len() + block.then.len().max(block.or_else.len())).sum()
            }
            Command::Renew { leases } | Command::OpenLeases { leases } => leases.len(),
            Command::CloseLeases(closings) => closings.len(),
            Command::RenewTokens(tokens) => tokens.len(),
            Command::Put { .. }
            | Command::Compact { .. }
            | Command::Grant { .. }
            | Command::Revoke { .. }
            | Command::Settings { .. }
            | Command::Alarm { .. }
            | Command::Auth(_)
            | Command::IssueToken(_)
            | Command::RecordBackup { .. }
            | Command::RevokeToken(_) => 1,
        }
    }

    /// Appends the IDs of the leases that the command refers to. The store expires any of them that
    /// are overdue before it runs the command.
    pub(crate) fn add_named_leases(&self, leases: &mut Vec<u64>) {
        match self {
            Command::Grant { lease, .. } | Command::Revoke { lease } => leases.push(*lease),
            Command::Renew { leases: renewed } | Command::OpenLeases { leases: renewed } => leases.extend(renewed),
            Command::Txn(_) | Command::Script(_) => {
                let ops = self.blocks().iter().flat_map(Block::ops);
                leases.extend(ops.filter_map(Op::attached_lease));
            }
            Command::Put { .. }
            | Command::Compact { .. }
            | Command::CloseLeases(_)
            | Command::Settings { .. }
            | Command::Alarm { .. }
            | Command::Auth(_)
            | Command::IssueToken(_)
            | Command::RenewTokens(_)
            | Command::RecordBackup { .. }
            | Command::RevokeToken(_) => {}
        }
    }
}

impl Op<'_> {
    /// Returns the keys that this operation reads or writes.
    pub fn keys(&self) -> Option<KeyRange<'_>> {
        match self {
            Op::Put { key, .. } | Op::Add { key, .. } | Op::Append { key, .. } => Some(KeyRange::One(key[..].into())),
            Op::Delete { keys, .. } | Op::Get(Query { keys, .. }) => Some(keys.clone()),
            Op::Txn(_) | Op::Step(_) => None,
        }
    }

    /// Returns whether this operation may change a key.
    pub fn is_write(&self) -> bool {
        self.space() != Space::Keeps
    }

    /// Returns what this operation does to the size of the store.
    fn space(&self) -> Space {
        match self {
            Op::Put { .. } | Op::Add { .. } | Op::Append { .. } => Space::Takes,
            Op::Delete { .. } => Space::Frees,
            Op::Get(_) | Op::Txn(_) | Op::Step(_) => Space::Keeps,
        }
    }

    /// Returns the index of the nested block that this operation runs, if any.
    pub fn block(&self) -> Option<usize> {
        match self {
            Op::Txn(later) | Op::Step(later) => Some(*later as usize),
            Op::Put { .. } | Op::Delete { .. } | Op::Get(_) | Op::Add { .. } | Op::Append { .. } => None,
        }
    }

    /// Returns the ID of the existing lease to which this operation attaches a key, if any.
    pub(crate) fn attached_lease(&self) -> Option<u64> {
        if let Op::Put { lease: LeaseOption::Lease(lease), .. } = self { Some(*lease) } else { None }
    }
}
