//! The committed commands that could forbid a lease renewal, but that the leader has not applied.
//!
//! The followers can commit an entry before the leader's disk has it, and a follower can then tell
//! its client that a lease is revoked. The leader applies that entry only after its own fsync.
//! Until then, its state still has the lease, so it must check these commands before it confirms a
//! renewal from memory.

use std::collections::VecDeque;

use raftkv_log::internal::Payload;

use crate::command::{AuthChange, Block, Command, Envelope, Identity, KeyRange, LeaseOption, Op};
use crate::state::{Requirement, State};

/// The changes with the indexes of their entries, in log order. The limit on the writes in flight
/// bounds their number.
#[derive(Default)]
pub struct Unapplied(VecDeque<(u64, Change)>);

enum Change {
    Revoke {
        lease: u64,
    },
    /// A put that attaches a key to a lease. It matters because a renewal needs write permission
    /// for all keys of the lease.
    Attach {
        lease: u64,
        key: Vec<u8>,
    },
    Auth(Box<AuthChange>),
    /// A command that this version cannot decode. The member is about to stop.
    Unknown,
}

impl Unapplied {
    /// Adds the changes of committed entries, and forgets those up to the index `applied`.
    pub fn extend(&mut self, entries: &[(u64, Payload)], applied: u64) {
        while self.0.pop_front_if(|(index, _)| *index <= applied).is_some() {}
        for (index, payload) in entries {
            for (_, encoded) in payload.iter() {
                match Envelope::decode(encoded) {
                    Ok(envelope) => envelope.commands.iter().for_each(|command| self.add(*index, command)),
                    Err(_) => self.0.push_back((*index, Change::Unknown)),
                }
            }
        }
    }

    fn add(&mut self, index: u64, command: &Command<'_>) {
        match *command {
            Command::Revoke { lease } => self.0.push_back((index, Change::Revoke { lease })),
            Command::Auth(ref change) => self.0.push_back((index, Change::Auth(change.clone()))),
            Command::Txn(_) | Command::Script(_) => {
                for op in command.blocks().iter().flat_map(Block::ops) {
                    if let Op::Put { key, lease: LeaseOption::Lease(lease), .. } = op {
                        self.0.push_back((index, Change::Attach { lease: *lease, key: key.to_vec() }));
                    }
                }
            }
            // No other command takes a permission away, or ends a lease that the leader renews in
            // its memory without the leader knowing.
            Command::Put { .. }
            | Command::Compact { .. }
            | Command::Grant { .. }
            | Command::Renew { .. }
            | Command::OpenLeases { .. }
            | Command::CloseLeases(_)
            | Command::Settings { .. }
            | Command::Alarm { .. }
            | Command::IssueToken(_)
            | Command::RenewTokens(_)
            | Command::RecordBackup { .. }
            | Command::RevokeToken(_) => {}
        }
    }

    /// Returns whether a renewal that `state` permits could fail after the remaining changes.
    pub fn may_forbid_renewal(&self, state: &State, identity: Identity<'_>, id: u64) -> bool {
        let may_write = |key: &[u8]| state.authorize(identity, Requirement::Write(&KeyRange::One(key.into()))).is_ok();
        let mut remaining = self.0.iter().filter(|(index, _)| *index > state.applied());
        remaining.any(|(_, change)| match change {
            Change::Revoke { lease } => *lease == id,
            Change::Attach { lease, key } => *lease == id && !may_write(key),
            Change::Auth(change) => may_restrict(change, state, identity.user),
            Change::Unknown => true,
        })
    }
}

/// Returns whether a change may take away a permission that the user `name` has in `state`.
fn may_restrict(change: &AuthChange, state: &State, name: &str) -> bool {
    match change {
        AuthChange::Bootstrap | AuthChange::Enable | AuthChange::Disable => true,
        AuthChange::AddUser { .. } | AuthChange::AddRole { .. } | AuthChange::GrantRole { .. } => false,
        AuthChange::DeleteUser { user }
        | AuthChange::SetPassword { user, .. }
        | AuthChange::RevokeRole { user, .. } => user == name,
        // Even a grant can restrict a user, because it replaces the permission for the same keys.
        AuthChange::DeleteRole { role }
        | AuthChange::GrantPermission { role, .. }
        | AuthChange::RevokePermission { role, .. } => {
            state.auth().user(name).is_some_and(|user| user.roles.contains(role))
        }
    }
}
