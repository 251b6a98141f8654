//! Decides what a client may do. [`Auth::authorize`] decides for all protocols.
//!
//! Results are never filtered: a request gets all the keys that it asks for, or is denied. A user's
//! roles together must cover the whole range, including the keys that do not exist.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::merged::SEARCHED_ROLES_MAX;
use super::role::Ranges;
use super::{Auth, User};
use crate::command::{Block, Bounds, Command, Identity, KeyRange, Op, Proof, ROOT};
use crate::leases::Leases;
use crate::result::Denial;

/// The most leases that a user without any write permission may own. Such users need leases,
/// because etcd's clients create a lease even to observe an election.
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
    /// The role `root`, for an action that the audit log names if it is denied.
    RootTo(&'a str),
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

/// `Ranges::readable` or `Ranges::writable`.
type Right = for<'r> fn(&'r Ranges, &[u8]) -> Option<&'r Bounds>;

impl Auth {
    /// Checks that a client may do something. The rights on a lease follow from its keys.
    pub fn authorize(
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

        Rights::new(self, leases, identity.user, user).permit(requirement).map_err(|_| Denial::Forbidden)
    }

    /// Describes the first thing that a user lacks for a request that [`Auth::authorize`] has
    /// forbidden, such as `may not read the key "a"`.
    pub fn describe_lack(&self, leases: &Leases, name: &str, requirement: Requirement<'_>) -> Option<String> {
        let rights = Rights::new(self, leases, name, self.user(name)?);
        rights.permit(requirement).err().map(|lack| lack.to_string())
    }

    /// Returns the ranges of each of a user's roles.
    fn ranges_of<'s>(&'s self, user: &'s User) -> impl Iterator<Item = &'s Ranges> {
        user.roles.iter().filter_map(|name| Some(self.role(name)?.ranges()))
    }
}

/// The permission that a user lacks.
///
/// The client sees this text, so it holds only what the request itself has named. For example, it
/// never names a lease or the lease's keys, which a denied request to list the leases would
/// otherwise reveal.
#[derive(Debug, thiserror::Error)]
enum Lack<'a> {
    #[error("may not {} {}", .0, describe_keys(.1))]
    Keys(&'static str, KeyRange<'a>),
    #[error("may not {0} all keys of a lease")]
    Lease(&'static str),
    #[error("may not write any key")]
    AnyWrite,
    #[error("lacks the role root")]
    Root,
}

fn describe_keys(keys: &KeyRange<'_>) -> String {
    if *keys == KeyRange::ALL { "all keys".to_owned() } else { keys.to_string() }
}

fn require(is_met: bool, lack: Lack<'_>) -> Result<(), Lack<'_>> {
    if is_met { Ok(()) } else { Err(lack) }
}

/// The permissions of a user without the role `root`.
struct Rights<'s> {
    auth: &'s Auth,
    leases: &'s Leases,
    name: &'s str,
    user: &'s User,
    /// What the user's roles permit together, if they are many.
    merged: Option<Arc<Ranges>>,
}

impl<'s> Rights<'s> {
    fn new(auth: &'s Auth, leases: &'s Leases, name: &'s str, user: &'s User) -> Self {
        let has_many_roles = user.roles.len() > SEARCHED_ROLES_MAX;
        let merged = if has_many_roles { auth.merged.of(name, auth.ranges_of(user)) } else { None };
        Rights { auth, leases, name, user, merged }
    }

    fn permit<'r>(&self, requirement: Requirement<'r>) -> Result<(), Lack<'r>> {
        match requirement {
            Requirement::User => Ok(()),
            Requirement::Writer => require(self.may_write_some_key(), Lack::AnyWrite),
            Requirement::Root | Requirement::RootTo(_) => Err(Lack::Root),
            Requirement::OwnUser(name) => require(name == self.name, Lack::Root),
            Requirement::OwnRole(name) => require(self.user.roles.contains(name), Lack::Root),
            Requirement::Read(keys) => self.permit_read(keys),
            Requirement::Write(keys) => self.permit_write(keys),
            Requirement::ReadLease(lease) => require(self.cover_lease(Ranges::readable, lease), Lack::Lease("read")),
            Requirement::Txn(blocks) => self.permit_txn(blocks),
            Requirement::Command(command) => self.permit_command(command),
        }
    }

    fn permit_read<'r>(&self, keys: &KeyRange<'r>) -> Result<(), Lack<'r>> {
        if self.cover(Ranges::readable, keys) { Ok(()) } else { Err(Lack::Keys("read", keys.clone())) }
    }

    fn permit_write<'r>(&self, keys: &KeyRange<'r>) -> Result<(), Lack<'r>> {
        if self.cover(Ranges::writable, keys) { Ok(()) } else { Err(Lack::Keys("write", keys.clone())) }
    }

    fn permit_command<'r>(&self, command: &'r Command<'r>) -> Result<(), Lack<'r>> {
        match command {
            Command::Put { key, .. } => {
                require(self.find(Ranges::writable, key).is_some(), Lack::Keys("write", KeyRange::One(key[..].into())))
            }
            Command::Txn(_) | Command::Script(_) => self.permit_txn(command.blocks()),
            Command::IssueToken(_) | Command::RevokeToken(_) => Ok(()),
            Command::Grant { .. } => require(
                self.may_write_some_key() || self.leases.count_of(self.name) < READER_LEASES_MAX,
                Lack::AnyWrite,
            ),
            Command::Revoke { lease } => self.permit_leases([*lease].into_iter()),
            Command::Renew { leases } | Command::OpenLeases { leases } => self.permit_leases(leases.iter().copied()),
            Command::Compact { .. } | Command::Alarm { .. } | Command::Auth(_) => Err(Lack::Root),
            // Only members send these.
            Command::Settings { .. }
            | Command::RenewTokens(_)
            | Command::RecordBackup { .. }
            | Command::CloseLeases(_) => Err(Lack::Root),
        }
    }

    fn may_write_some_key(&self) -> bool {
        match &self.merged {
            Some(merged) => merged.writes_any_key(),
            None => self.auth.ranges_of(self.user).any(Ranges::writes_any_key),
        }
    }

    /// Nested transactions are further blocks, so this covers every depth.
    fn permit_txn<'r>(&self, blocks: &'r [Block<'r>]) -> Result<(), Lack<'r>> {
        for compare in blocks.iter().flat_map(|block| &block.when) {
            self.permit_read(&compare.keys)?;
        }
        let ops = || blocks.iter().flat_map(Block::ops);
        ops().try_for_each(|op| self.permit_op(op))?;
        self.permit_leases(ops().filter_map(Op::attached_lease))
    }

    fn permit_op<'r>(&self, op: &'r Op<'r>) -> Result<(), Lack<'r>> {
        let may_write = |keys: &KeyRange<'r>, also_reads: bool| {
            self.permit_write(keys)?;
            if also_reads { self.permit_read(keys) } else { Ok(()) }
        };
        match op {
            Op::Get(query) => self.permit_read(&query.keys),
            Op::Put { key, prev, .. } => may_write(&KeyRange::One(key[..].into()), *prev),
            Op::Delete { keys, prev } => may_write(keys, *prev),
            // These need read permission, too, because their results reveal the value or its
            // length.
            Op::Add { key, .. } | Op::Append { key, .. } => may_write(&KeyRange::One(key[..].into()), true),
            Op::Txn(_) | Op::Step(_) => Ok(()),
        }
    }

    /// Checks that the user may renew or revoke these leases, or attach keys to them.
    ///
    /// A lease decides when its keys are deleted, so the user needs write permission for all of
    /// them. A user without any write permission cannot use the leases of other users.
    fn permit_leases(&self, leases: impl Iterator<Item = u64>) -> Result<(), Lack<'static>> {
        let is_foreign = |lease| self.leases.owner(lease).is_some_and(|owner| owner != self.name);
        for lease in BTreeSet::from_iter(leases) {
            require(self.cover_lease(Ranges::writable, lease), Lack::Lease("write"))?;
            require(!is_foreign(lease) || self.may_write_some_key(), Lack::AnyWrite)?;
        }
        Ok(())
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
        match &self.merged {
            Some(merged) => right(merged, key),
            None => self.auth.ranges_of(self.user).find_map(|ranges| right(ranges, key)),
        }
    }
}

#[cfg(test)]
mod tests;
