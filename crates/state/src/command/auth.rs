//! The parts of commands that concern users, roles and permissions.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::range::KeyRange;

/// The role that may do everything, and the user that must have it while authentication is on.
pub const ROOT: &str = "root";

/// Longest name of a user or a role, in bytes.
pub const NAME_BYTES_MAX: usize = 255;

/// Longest password, in bytes.
pub const PASSWORD_BYTES_MAX: usize = 1024;

/// The SHA-256 of a token. The token itself is never stored.
pub type TokenHash = [u8; 32];

/// Returns whether a user or a role may have this name.
pub fn is_valid_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control)
}

/// Who a client is, as verified by the member that received its request. The store decides what the
/// client may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity<'a> {
    /// The name that the client claims, or empty.
    pub user: &'a str,
    /// How the claim was verified.
    pub proof: Proof,
    /// Whether the client may do everything while authentication is off. A member can restrict
    /// that to clients with a certificate.
    pub has_open_access: bool,
}

impl Identity<'_> {
    /// The sender of a command that carries no identity.
    pub const ANONYMOUS: Identity<'static> = Identity { user: "", proof: Proof::None, has_open_access: true };
}

/// How a client has shown that it is a user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant's comment covers its fields")]
pub enum Proof {
    /// The client has sent no credentials.
    None,
    /// A wrong password, or an unknown token.
    Invalid,
    /// The common name of a verified client certificate.
    Certificate,
    /// A password or a token that was valid at this version of the users and roles.
    Login { auth_version: u64 },
}

/// What a permission allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names describe the variants")]
pub enum Access {
    Read,
    Write,
    ReadWrite,
}

/// The key range of a permission. Unlike a [`KeyRange`], it has only one form for each set of keys,
/// so equal ranges compare as equal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Bounds {
    /// The first key of the range.
    pub start: Vec<u8>,
    /// The first key after the range, or `None` if the range has no end.
    pub end: Option<Vec<u8>>,
}

impl Bounds {
    /// The smallest key. No key is empty.
    pub const FIRST_KEY: &[u8] = &[0];

    /// Returns the bounds of a range.
    pub fn of(keys: &KeyRange<'_>) -> Self {
        Bounds { start: keys.start().max(Bounds::FIRST_KEY).to_vec(), end: keys.end() }
    }

    /// Returns whether no key lies within the bounds.
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    /// Converts the bounds to a [`KeyRange`], which is a single key or a prefix where possible.
    pub fn to_range(&self) -> KeyRange<'static> {
        match &self.end {
            None if self.start == Bounds::FIRST_KEY => KeyRange::ALL,
            Some(end) if end.strip_suffix(&[0]) == Some(&self.start) => KeyRange::One(self.start.clone().into()),
            end => KeyRange::between(self.start.clone(), end.clone()),
        }
    }
}

/// A change of the users and roles.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant's comment covers its fields")]
pub enum AuthChange {
    /// Creates `root` without a password and enables authentication, unless the store has ever
    /// changed.
    Bootstrap,
    /// Turns authentication on. The user `root` must exist and have the role `root`.
    Enable,
    /// Turns authentication off, and ends all logins.
    Disable,
    /// Creates a user. Without a password, it can log in only with a certificate.
    AddUser { user: String, password: Option<PasswordHash> },
    /// Deletes a user.
    DeleteUser { user: String },
    /// Sets or removes a user's password, and ends the user's logins.
    SetPassword { user: String, password: Option<PasswordHash> },
    /// Gives a role to a user.
    GrantRole { user: String, role: String },
    /// Takes a role from a user.
    RevokeRole { user: String, role: String },
    /// Creates a role without permissions.
    AddRole { role: String },
    /// Deletes a role, and revokes it from its users.
    DeleteRole { role: String },
    /// Adds a permission to a role. It replaces an earlier permission for exactly these keys.
    GrantPermission { role: String, keys: Bounds, access: Access },
    /// Removes the permission for exactly these keys.
    RevokePermission { role: String, keys: Bounds },
}

/// A salted hash in the PHC string format, which names its algorithm and parameters. A user
/// from a snapshot of etcd has a bcrypt hash instead, until its password changes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordHash(pub String);

impl PasswordHash {
    /// Returns the cost of a bcrypt hash, or `None` for any other hash.
    pub fn bcrypt_cost(&self) -> Option<u32> {
        let parts: bcrypt::HashParts = self.0.parse().ok()?;
        Some(parts.get_cost())
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash")
    }
}

/// The text of an audit line.
impl fmt::Display for AuthChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AuthChange::Bootstrap | AuthChange::Enable => write!(f, "enable authentication"),
            AuthChange::Disable => write!(f, "disable authentication"),
            AuthChange::AddUser { user, .. } => write!(f, "add user {user:?}"),
            AuthChange::DeleteUser { user } => write!(f, "delete user {user:?}"),
            AuthChange::SetPassword { user, .. } => write!(f, "change the password of user {user:?}"),
            AuthChange::GrantRole { user, role } => write!(f, "grant role {role:?} to user {user:?}"),
            AuthChange::RevokeRole { user, role } => write!(f, "revoke role {role:?} from user {user:?}"),
            AuthChange::AddRole { role } => write!(f, "add role {role:?}"),
            AuthChange::DeleteRole { role } => write!(f, "delete role {role:?}"),
            AuthChange::GrantPermission { role, keys, access } => {
                let access = match access {
                    Access::Read => "read",
                    Access::Write => "write",
                    Access::ReadWrite => "readwrite",
                };
                write!(f, "grant {access} on {} to role {role:?}", keys.to_range())
            }
            AuthChange::RevokePermission { role, keys } => write!(f, "revoke {} from role {role:?}", keys.to_range()),
        }
    }
}
