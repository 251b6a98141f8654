//! Tells a client which permission its user lacks for a request.
//!
//! A [`Denial`] has no details, for two reasons: it is stored as the result for retries, and the
//! clients of etcd and Redis match its text. So the details travel beside it, in [`Failed::lack`].

pub use super::revisioned::Lack;
use super::{Failed, Session};
use crate::state::{Denial, Requirement, State};

impl Session<'_> {
    /// Records a denial by `state`, and returns its error with the permission that is missing.
    #[cold]
    pub(super) fn denied_in(&self, state: &State, denial: Denial, requirement: Requirement<'_>) -> Failed {
        let lack = state.auth().describe_lack(state.leases(), self.caller.identity().user, requirement);
        Failed { lack: lack.map(|lack| Lack(lack.into())), ..self.deny(denial, requirement).into() }
    }

    /// Returns the message for a denial of this session, with the user and what the user lacks.
    ///
    /// A denial that has come through the log has no `lack`. That happens when a permission is
    /// revoked after a write was proposed, but before it is applied.
    pub fn explain(&self, denial: Denial, lack: Option<&Lack>) -> String {
        match (denial, self.caller.user()) {
            (Denial::Forbidden, Some(user)) => {
                let lack = lack.map_or("lacks a permission", |Lack(lack)| lack);
                format!("permission denied: the user {user:?} {lack}")
            }
            (Denial::UnknownUser, Some(user)) => format!("{denial}, {user:?}"),
            _ => denial.to_string(),
        }
    }
}
