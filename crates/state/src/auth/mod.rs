//! The replicated users and roles, which follow etcd's model. [`Auth::change`] changes them, and
//! [`authorize`] checks requests against them.

pub(super) mod authorize;
mod holders;
mod merged;
pub(super) mod role;
pub(super) mod tokens;

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use self::holders::Holders;
use self::merged::MergedRoles;
use self::role::{Permissions, Role};
use self::tokens::Tokens;
use super::map::tree::Tree;
use super::result::AuthError;
use crate::command::{AuthChange, PasswordHash, ROOT};

/// A user's password and roles.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// Without a password, the user needs a client certificate.
    pub password: Option<PasswordHash>,
    /// The names of the user's roles.
    pub roles: BTreeSet<String>,
    /// The lowest [`Auth::version`] of a valid login. Raising it ends all earlier logins.
    pub(super) logins_since: u64,
}

/// The replicated users, roles and tokens.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Auth {
    pub(super) is_enabled: bool,
    /// Counts the changes of users, roles and `is_enabled`.
    pub(super) version: u64,
    users: Tree<Arc<User>>,
    holders: Holders,
    pub(super) roles: Tree<Arc<Role>>,
    pub(super) tokens: Tokens,
    pub(super) merged: MergedRoles,
}

impl Auth {
    /// Returns whether clients must log in.
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Returns the number of changes so far. Logins are not changes.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Looks up a user.
    pub fn user(&self, name: &str) -> Option<&Arc<User>> {
        self.users.get(name.as_bytes())
    }

    /// Looks up a role.
    pub fn role(&self, name: &str) -> Option<&Arc<Role>> {
        self.roles.get(name.as_bytes())
    }

    /// Returns all users, by name.
    pub fn users(&self) -> impl Iterator<Item = (String, &Arc<User>)> {
        named(&self.users)
    }

    /// Returns the names of the users that have a password, but no hash that etcd can verify.
    pub fn users_without_bcrypt(&self) -> impl Iterator<Item = String> {
        let has_other_hash = |user: &User| user.password.as_ref().is_some_and(|hash| hash.bcrypt_cost().is_none());
        self.users().filter(move |(_, user)| has_other_hash(user)).map(|(name, _)| name)
    }

    /// Returns all roles, by name.
    pub fn roles(&self) -> impl Iterator<Item = (String, &Arc<Role>)> {
        named(&self.roles)
    }

    /// Returns the tokens that have not expired.
    pub fn tokens(&self) -> &Tokens {
        &self.tokens
    }

    /// Adds a user, who must not exist.
    pub(super) fn add_user(&mut self, name: &str, user: User) {
        for role in &user.roles {
            self.holders.add(role, name);
        }
        self.users.insert(name.as_bytes().into(), Arc::new(user));
    }

    /// Estimates how many users, grants and tokens a change affects. It may stop counting at
    /// `count_max`.
    pub(super) fn affected_by(&self, change: &AuthChange, count_max: usize) -> usize {
        match change {
            AuthChange::Disable => self.users.len(),
            AuthChange::DeleteRole { role } => self.holders.of(role).take(count_max).count(),
            AuthChange::DeleteUser { user } => {
                self.user(user).map_or(0, |user| user.roles.len()) + self.tokens.count_of_user(user)
            }
            AuthChange::SetPassword { user, .. } => self.tokens.count_of_user(user),
            AuthChange::Bootstrap
            | AuthChange::Enable
            | AuthChange::AddUser { .. }
            | AuthChange::AddRole { .. }
            | AuthChange::GrantRole { .. }
            | AuthChange::RevokeRole { .. }
            | AuthChange::GrantPermission { .. }
            | AuthChange::RevokePermission { .. } => 1,
        }
    }

    /// Applies a change. A rejected one changes nothing.
    pub(super) fn change(&mut self, change: AuthChange) -> Result<(), AuthError> {
        self.merged = MergedRoles::default();
        let version = self.version + 1;
        match change {
            AuthChange::Bootstrap => {
                let root = User { password: None, roles: [ROOT.to_owned()].into(), logins_since: version };
                self.add_user(ROOT, root);
                self.is_enabled = true;
            }
            AuthChange::Enable => {
                let root = self.user(ROOT).ok_or(AuthError::NoRootUser)?;
                if !root.roles.contains(ROOT) {
                    return Err(AuthError::NoRootRole);
                }
                self.is_enabled = true;
            }
            AuthChange::Disable if !self.is_enabled => {}
            AuthChange::Disable => {
                // The tokens no longer grant access, but they stay to identify their users. A
                // client that retries a write then still finds its stored result.
                self.is_enabled = false;
                for (name, _) in self.users.clone().iter() {
                    let user = self.users.get_mut(name).expect("the copy has the same users");
                    Arc::make_mut(user).logins_since = version;
                }
            }
            AuthChange::AddUser { user, .. } if self.user(&user).is_some() => return Err(AuthError::UserExists),
            AuthChange::AddUser { user, password } => {
                let added = User { password, roles: BTreeSet::new(), logins_since: version };
                self.add_user(&user, added);
            }
            AuthChange::DeleteUser { user } => {
                self.protect_root(user == ROOT)?;
                let deleted = self.users.remove(user.as_bytes()).ok_or(AuthError::UserNotFound)?;
                for role in &deleted.roles {
                    self.holders.remove(role, &user);
                }
                self.tokens.remove_of_user(&user);
            }
            AuthChange::SetPassword { user, password } => {
                let changed = self.user_mut(&user)?;
                changed.password = password;
                changed.logins_since = version;
                self.tokens.remove_of_user(&user);
            }
            AuthChange::GrantRole { user, role } => {
                // The role `root` is built in, so it need not be in `roles`.
                let role_exists = role == ROOT || self.role(&role).is_some();
                let changed = self.user_mut(&user)?;
                if !role_exists {
                    return Err(AuthError::RoleNotFound);
                }
                if changed.roles.insert(role.clone()) {
                    self.holders.add(&role, &user);
                }
            }
            AuthChange::RevokeRole { user, role } => {
                self.protect_root(user == ROOT && role == ROOT)?;
                self.user_mut(&user)?.roles.take(&role).ok_or(AuthError::RoleNotGranted)?;
                self.holders.remove(&role, &user);
            }
            AuthChange::AddRole { role } if self.role(&role).is_some() => return Err(AuthError::RoleExists),
            AuthChange::AddRole { role } => self.roles.insert(role.as_bytes().into(), Arc::default()),
            AuthChange::DeleteRole { role } => {
                self.protect_root(role == ROOT)?;
                self.roles.remove(role.as_bytes()).ok_or(AuthError::RoleNotFound)?;
                for user in Vec::from_iter(self.holders.of(&role)) {
                    self.user_mut(&user).expect("a holder of a role exists").roles.remove(&role);
                    self.holders.remove(&role, &user);
                }
            }
            AuthChange::GrantPermission { role, keys, access } => {
                self.permissions_mut(&role)?.insert(keys, access);
            }
            AuthChange::RevokePermission { role, keys } => {
                self.permissions_mut(&role)?.remove(&keys).ok_or(AuthError::PermissionNotGranted)?;
            }
        }
        self.version = version;
        Ok(())
    }

    /// Keeps the cluster manageable: while authentication is on, the user `root` has the role
    /// `root`.
    fn protect_root(&self, affects_root: bool) -> Result<(), AuthError> {
        if self.is_enabled && affects_root { Err(AuthError::RootRequired) } else { Ok(()) }
    }

    fn user_mut(&mut self, name: &str) -> Result<&mut User, AuthError> {
        self.users.get_mut(name.as_bytes()).map(Arc::make_mut).ok_or(AuthError::UserNotFound)
    }

    fn permissions_mut(&mut self, role: &str) -> Result<&mut Permissions, AuthError> {
        let role = self.roles.get_mut(role.as_bytes()).ok_or(AuthError::RoleNotFound)?;
        Ok(Arc::make_mut(role).permissions_mut())
    }
}

fn named<T>(tree: &Tree<T>) -> impl Iterator<Item = (String, &T)> {
    tree.iter().map(|(name, value)| (String::from_utf8_lossy(name).into_owned(), value))
}
