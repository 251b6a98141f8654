//! Decides what a client may do. [`Auth::authorize`] decides for all protocols.
//!
//! Results are never filtered: a request gets all the keys that it asks for, or is denied. A user's
//! roles together must cover the whole range, including the keys that do not exist.

use std::collections::BTreeSet;

use super::role::Role;
use super::{Auth, User};
use crate::command::{Block, Bounds, Command, Identity, KeyRange, Op, Proof, ROOT};
use crate::state::leases::Leases;
use crate::state::result::Denial;

/// The most leases that a user without any write permission may own. Such users need leases,
/// because etcd's clients grant one to observe an election.
const READER_LEASES_MAX: u32 = 256;

/// What a request needs.
#[derive(Debug, Clone, Copy)]
pub enum Requirement<'a> {
    /// To be any user.
    User,
    /// To have write permission for at least one key.
    Writer,
    /// The role `root`.
    Root,
    /// To be this user.
    OwnUser(&'a str),
    /// To have this role.
    OwnRole(&'a str),
    /// To read all keys of this range.
    Read(&'a KeyRange<'a>),
    /// To write all keys of this range.
    Write(&'a KeyRange<'a>),
    /// To read all keys of this lease.
    ReadLease(u64),
    /// Everything that a transaction may do, whichever branches run.
    Txn(&'a [Block<'a>]),
    /// Everything that a command may do.
    Command(&'a Command<'a>),
}

/// [`Role::readable`] or [`Role::writable`].
type Right = for<'r> fn(&'r Role, &[u8]) -> Option<&'r Bounds>;

impl Auth {
    /// Checks that a client may do something. The rights on a lease follow from its keys.
    pub(crate) fn authorize(
        &self,
        leases: &Leases,
        identity: Identity<'_>,
        requirement: Requirement<'_>,
    ) -> Result<(), Denial> {
        if !self.is_enabled() {
            return if identity.has_open_access { Ok(()) } else { Err(Denial::NoCertificate) };
        }
        let user = match (identity.proof, self.user(identity.user)) {
            (Proof::None, _) => return Err(Denial::NoCredentials),
            (Proof::Certificate, user) => user.ok_or(Denial::UnknownUser)?,
            // A password change, for example, raises `logins_since` to end the earlier logins.
            (Proof::Login { auth_version }, Some(user)) if auth_version >= user.logins_since => user,
            (Proof::Login { .. } | Proof::Invalid, _) => return Err(Denial::InvalidCredentials),
        };
        if user.roles.contains(ROOT) {
            return Ok(());
        }

        let rights = Rights { auth: self, leases, name: identity.user, user };
        let is_permitted = match requirement {
            Requirement::User => true,
            Requirement::Writer => rights.may_write_some_key(),
            Requirement::Root => false,
            Requirement::OwnUser(name) => name == identity.user,
            Requirement::OwnRole(name) => user.roles.contains(name),
            Requirement::Read(keys) => rights.cover(Role::readable, keys),
            Requirement::Write(keys) => rights.cover(Role::writable, keys),
            Requirement::ReadLease(lease) => rights.cover_lease(Role::readable, lease),
            Requirement::Txn(blocks) => rights.permit_txn(blocks),
            Requirement::Command(command) => rights.permit_command(command),
        };
        if is_permitted { Ok(()) } else { Err(Denial::Forbidden) }
    }
}

/// The permissions of a user without the role `root`.
struct Rights<'s> {
    auth: &'s Auth,
    leases: &'s Leases,
    name: &'s str,
    user: &'s User,
}

impl Rights<'_> {
    fn permit_command(&self, command: &Command<'_>) -> bool {
        match command {
            Command::Put { key, .. } => self.find(Role::writable, key).is_some(),
            Command::Txn(_) | Command::Script(_) => self.permit_txn(command.blocks()),
            Command::IssueToken(_) | Command::RevokeToken(_) => true,
            Command::Grant { .. } => self.may_write_some_key() || self.leases.count_of(self.name) < READER_LEASES_MAX,
            Command::Revoke { lease } => self.permit_leases([*lease].into_iter()),
            Command::Renew { leases } | Command::OpenLeases { leases } => self.permit_leases(leases.iter().copied()),
            Command::Compact { .. } | Command::Alarm { .. } | Command::Auth(_) => false,
            // Only members send these.
            Command::Settings { .. }
            | Command::RenewTokens(_)
            | Command::RecordBackup { .. }
            | Command::CloseLeases(_) => false,
        }
    }

    fn may_write_some_key(&self) -> bool {
        self.user.roles.iter().filter_map(|name| self.auth.role(name)).any(|role| role.writes_any_key())
    }

    /// Nested transactions are further blocks, so this covers every depth.
    fn permit_txn(&self, blocks: &[Block<'_>]) -> bool {
        let mut compares = blocks.iter().flat_map(|block| &block.when);
        let ops = || blocks.iter().flat_map(Block::ops);
        compares.all(|compare| self.cover(Role::readable, &compare.keys))
            && ops().all(|op| self.permit_op(op))
            && self.permit_leases(ops().filter_map(Op::attached_lease))
    }

    fn permit_op(&self, op: &Op<'_>) -> bool {
        let may_write = |keys: &KeyRange<'_>, also_reads: bool| {
            self.cover(Role::writable, keys) && (!also_reads || self.cover(Role::readable, keys))
        };
        match op {
            Op::Get(query) => self.cover(Role::readable, &query.keys),
            Op::Put { key, prev, .. } => may_write(&KeyRange::One(key[..].into()), *prev),
            Op::Delete { keys, prev } => may_write(keys, *prev),
            // Their results reveal the value or its length.
            Op::Add { key, .. } | Op::Append { key, .. } => may_write(&KeyRange::One(key[..].into()), true),
            Op::Txn(_) | Op::Step(_) => true,
        }
    }

    /// Returns whether the user may renew or revoke these leases, or attach keys to them.
    ///
    /// A lease decides when its keys are deleted, so the user needs write permission for all of
    /// them. A user without any write permission cannot use the leases of other users.
    fn permit_leases(&self, leases: impl Iterator<Item = u64>) -> bool {
        let is_foreign = |lease| self.leases.owner(lease).is_some_and(|owner| owner != self.name);
        let permit =
            |lease| self.cover_lease(Role::writable, lease) && (!is_foreign(lease) || self.may_write_some_key());
        BTreeSet::from_iter(leases).into_iter().all(permit)
    }

    /// Returns whether the user has a right on every possible key of a range.
    fn cover(&self, right: Right, keys: &KeyRange<'_>) -> bool {
        self.cover_all(right, |from| {
            let next = from.max(keys.start());
            keys.reaches(next).then_some(next)
        })
    }

    fn cover_lease(&self, right: Right, lease: u64) -> bool {
        self.cover_all(right, |from| self.leases.keys_from(lease, from).next())
    }

    /// Returns whether the user has a right on all keys of a set. `first_from` returns the set's
    /// first key that is not before its argument.
    ///
    /// Each step skips a whole permitted range, so the size of the set does not matter.
    fn cover_all<'k>(&'k self, right: Right, first_from: impl Fn(&'k [u8]) -> Option<&'k [u8]>) -> bool {
        let mut from = Some(Bounds::FIRST_KEY);
        while let Some(key) = from.and_then(&first_from) {
            let Some(permitted) = self.find(right, key) else { return false };
            from = permitted.end.as_deref();
        }
        true
    }

    /// Returns a range of any of the user's roles that contains `key`.
    fn find(&self, right: Right, key: &[u8]) -> Option<&Bounds> {
        self.user.roles.iter().find_map(|name| right(self.auth.role(name)?, key))
    }
}

#[cfg(test)]
mod tests;
