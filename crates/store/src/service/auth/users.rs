//! Reads and changes users and roles.
//!
//! The front ends call these operations. This module validates a change and hashes its password,
//! and the store applies it.

use std::sync::Arc;

use crate::command::{Access, AuthChange, Bounds, Command, KEY_BYTES_MAX, KeyRange, PasswordHash, ROOT, is_valid_name};
use crate::service::session::Guarded;
use crate::service::{Consistency, Error, Result, Session};
use crate::state::{Auth, AuthError, Requirement, Role, User, WorkLimit};

/// Whether authentication is on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AuthStatus {
    /// Whether clients must log in.
    pub is_enabled: bool,
    /// The number of changes of users and roles so far.
    pub version: u64,
}

impl Session<'_> {
    /// Returns whether authentication is on. Any client may ask.
    pub async fn auth_status(&self, consistency: Consistency) -> Result<AuthStatus> {
        self.wait_for(consistency).await?;
        let status = |auth: &Auth| AuthStatus { is_enabled: auth.is_enabled(), version: auth.version() };
        Ok(self.now(self.service.log.read_stale(|state| status(state.auth()))))
    }

    /// Returns all users, by name.
    pub async fn users(&self) -> Result<Vec<(String, Arc<User>)>> {
        self.read_auth(|auth| auth.users().map(|(name, user)| (name, user.clone())).collect()).await
    }

    /// Returns all roles, by name.
    pub async fn roles(&self) -> Result<Vec<(String, Arc<Role>)>> {
        self.read_auth(|auth| auth.roles().filter_map(|(name, _)| Some((name.clone(), role(auth, &name)?))).collect())
            .await
    }

    async fn read_auth<T: Send + 'static>(&self, read: fn(&Auth) -> T) -> Result<T> {
        self.authorize(Requirement::RootTo("list the users or the roles")).await?;
        self.wait_for(Consistency::Linearizable).await?;
        self.read_long(move |state: Guarded<'_>, _: &WorkLimit| Ok(read(state.require(Requirement::Root)?.auth())))
            .await
    }

    /// Returns a user. Only `root` may read other users.
    pub async fn user(&self, name: &str) -> Result<Arc<User>> {
        self.wait_for(Consistency::Linearizable).await?;
        self.read_local(|state| {
            Ok(state.require(Requirement::OwnUser(name))?.auth().user(name).cloned().ok_or(AuthError::UserNotFound)?)
        })
    }

    /// Returns a role. A caller without the role `root` may read only its own roles.
    pub async fn role(&self, name: &str) -> Result<Arc<Role>> {
        self.wait_for(Consistency::Linearizable).await?;
        self.read_local(|state| {
            Ok(role(state.require(Requirement::OwnRole(name))?.auth(), name).ok_or(AuthError::RoleNotFound)?)
        })
    }

    /// Hashes a new password for an [`AuthChange`]. The password must have 1 to 1024 bytes, or 1 to
    /// 72 with bcrypt.
    pub async fn hash_password(&self, password: &str) -> Result<PasswordHash> {
        self.authorize(Requirement::RootTo("set a password")).await?;
        let max = self.service.logins.passwords.hasher.password_bytes_max();
        if !(1..=max).contains(&password.len()) {
            return Err(Error::InvalidPassword { max }.into());
        }
        let hash = self.service.logins.passwords.hash(self.caller.address.ip(), password.as_bytes()).await?;
        Ok(self.now(hash))
    }

    /// Changes users or roles.
    pub async fn change_auth(&self, change: AuthChange) -> Result<()> {
        self.authorize(Requirement::RootTo(&change.to_string())).await?;
        validate(&change)?;
        Ok(self.write(Command::Auth(change.into()), None).await?.map(drop))
    }
}

/// Returns a role. The built-in role `root` always exists, and is shown with access to all keys.
fn role(auth: &Auth, name: &str) -> Option<Arc<Role>> {
    match name {
        ROOT => Some(Arc::new(Role::new([(Bounds::of(&KeyRange::ALL), Access::ReadWrite)].into()))),
        _ => auth.role(name).cloned(),
    }
}

/// Checks the names and the key range of a change.
fn validate(change: &AuthChange) -> std::result::Result<(), Error> {
    let (names, keys) = match change {
        AuthChange::Bootstrap | AuthChange::Enable | AuthChange::Disable => (vec![], None),
        AuthChange::AddUser { user, .. } | AuthChange::DeleteUser { user } | AuthChange::SetPassword { user, .. } => {
            (vec![user], None)
        }
        AuthChange::GrantRole { user, role } | AuthChange::RevokeRole { user, role } => (vec![user, role], None),
        AuthChange::AddRole { role } | AuthChange::DeleteRole { role } => (vec![role], None),
        AuthChange::GrantPermission { role, keys, .. } | AuthChange::RevokePermission { role, keys } => {
            (vec![role], Some(keys))
        }
    };
    if !names.into_iter().all(|name| is_valid_name(name)) {
        return Err(Error::InvalidName);
    }

    let Some(keys) = keys else { return Ok(()) };
    if keys.is_empty() {
        return Err(Error::EmptyRange);
    }
    // The range of a single key ends at that key plus a zero byte.
    let end_bytes = keys.end.as_ref().map_or(0, |end| end.len().saturating_sub(1));
    if keys.start.len() > KEY_BYTES_MAX || end_bytes > KEY_BYTES_MAX {
        return Err(Error::KeyTooLong { max: KEY_BYTES_MAX });
    }
    Ok(())
}
