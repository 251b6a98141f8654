//! A reference model of users and roles. It looks up the permission for one key at a time.

use std::collections::{BTreeMap, BTreeSet};

use raftkv_store::command::{Command, Identity, Proof, ROOT};
use raftkv_store::{Access, AuthChange, AuthError, Bounds, Denial, PasswordHash};

#[derive(Debug, Clone, Default)]
pub struct AuthModel {
    pub is_enabled: bool,
    pub version: u64,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, BTreeMap<Bounds, Access>>,
    /// Every password that a user has had.
    passwords: Vec<PasswordHash>,
}

#[derive(Debug, Clone, Default)]
struct User {
    password: Option<PasswordHash>,
    roles: BTreeSet<String>,
    /// The version that has set the password.
    password_version: u64,
}

impl AuthModel {
    pub fn change(&mut self, change: AuthChange) -> Result<(), AuthError> {
        match change {
            AuthChange::Enable => self.is_enabled = true,
            AuthChange::AddUser { user, .. } if self.users.contains_key(&user) => return Err(AuthError::UserExists),
            AuthChange::AddUser { user, password } => {
                self.users.insert(user.clone(), User::default());
                self.set_password(&user, password)?;
            }
            AuthChange::SetPassword { user, password } => self.set_password(&user, password)?,
            AuthChange::DeleteUser { user } => drop(self.users.remove(&user).ok_or(AuthError::UserNotFound)?),
            AuthChange::GrantRole { user, role } => {
                self.user(&user)?;
                if role != ROOT {
                    self.role(&role)?;
                }
                self.user(&user)?.roles.insert(role);
            }
            AuthChange::RevokeRole { user, role } => {
                self.user(&user)?.roles.take(&role).ok_or(AuthError::RoleNotGranted)?;
            }
            AuthChange::AddRole { role } if self.roles.contains_key(&role) => return Err(AuthError::RoleExists),
            AuthChange::AddRole { role } => drop(self.roles.insert(role, BTreeMap::new())),
            AuthChange::DeleteRole { role } => {
                self.roles.remove(&role).ok_or(AuthError::RoleNotFound)?;
                for user in self.users.values_mut() {
                    user.roles.remove(&role);
                }
            }
            AuthChange::GrantPermission { role, keys, access } => {
                self.role(&role)?.insert(keys, access);
            }
            AuthChange::RevokePermission { role, keys } => {
                self.role(&role)?.remove(&keys).ok_or(AuthError::PermissionNotGranted)?;
            }
            AuthChange::Bootstrap | AuthChange::Disable => unreachable!("no simulated client sends {change:?}"),
        }
        self.version += 1;
        Ok(())
    }

    fn set_password(&mut self, name: &str, password: Option<PasswordHash>) -> Result<(), AuthError> {
        self.user(name)?.password_version = self.version + 1;
        self.passwords.extend(password.clone());
        self.user(name)?.password = password;
        Ok(())
    }

    fn user(&mut self, name: &str) -> Result<&mut User, AuthError> {
        self.users.get_mut(name).ok_or(AuthError::UserNotFound)
    }

    fn role(&mut self, name: &str) -> Result<&mut BTreeMap<Bounds, Access>, AuthError> {
        self.roles.get_mut(name).ok_or(AuthError::RoleNotFound)
    }

    /// Checks the permissions of a committed command. Clients without a password act as root.
    pub fn authorize(&self, identity: Option<Identity<'_>>, command: &Command<'_>) -> Result<(), Denial> {
        let Some(Identity { user, proof: Proof::Login { auth_version }, .. }) = identity else { return Ok(()) };
        if self.users.get(user).is_none_or(|user| user.password_version > auth_version) {
            return Err(Denial::InvalidCredentials);
        }
        match command {
            Command::Put { key, .. } if !self.permits(user, Access::Write, key) => Err(Denial::Forbidden),
            _ => Ok(()),
        }
    }

    /// Returns whether one of a user's roles permits this access to a key.
    pub fn permits(&self, user: &str, access: Access, key: &[u8]) -> bool {
        let Some(user) = self.users.get(user).filter(|_| self.is_enabled) else { return false };
        let mut permissions = user.roles.iter().flat_map(|role| &self.roles[role]);
        permissions
            .any(|(keys, granted)| keys.to_range().contains(key) && [access, Access::ReadWrite].contains(granted))
    }

    pub fn password(&self, user: &str) -> Option<&PasswordHash> {
        self.users.get(user)?.password.as_ref()
    }

    /// Returns whether a user has had this password, and no longer has it.
    pub fn is_revoked(&self, user: &str, password: &PasswordHash) -> bool {
        self.passwords.contains(password) && self.password(user) != Some(password)
    }
}
