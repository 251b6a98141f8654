//! Tells a client which user it is, and which permissions that user has.
//!
//! These reads use the local state and need no quorum, because the console depends on them during
//! an outage.

use std::sync::Arc;

use crate::service::{Result, Session};
use crate::state::{Requirement, Role};

impl Session<'_> {
    /// Returns the name of the caller's user, or `None` while authentication is off.
    pub async fn own_name(&self) -> Result<Option<String>> {
        self.authorize(Requirement::User).await?;
        self.read_store(|store| Ok(self.caller.user().filter(|_| store.auth().is_enabled()).map(str::to_owned)))
    }

    /// Returns the roles that limit the caller. There are none if the caller may do everything.
    pub async fn own_roles(&self) -> Result<Vec<Arc<Role>>> {
        self.authorize(Requirement::User).await?;
        self.read_store(|store| {
            let auth = store.auth();
            let is_limited = self.caller.authorize_at(store, Requirement::Root).is_err();
            let Some(user) = self.caller.user().and_then(|name| auth.user(name)).filter(|_| is_limited) else {
                return Ok(Vec::new());
            };
            Ok(user.roles.iter().filter_map(|name| auth.role(name).cloned()).collect())
        })
    }
}
