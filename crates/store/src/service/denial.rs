//! Tells a client which permission its user lacks for a request.
//!
//! A [`Denial`] has no details, for two reasons: it is stored as the result for retries, and the
//! clients of etcd and Redis match its text. A front end that wants the details lends a
//! [`DenialNote`] to the session of one request.

use super::session::{DenialNote, Session};
use crate::state::{Denial, Requirement, State};

impl<'a> Session<'a> {
    /// Returns a session that keeps the details for [`Session::explain`] in `note`.
    pub fn noting_denials(self, note: &'a DenialNote) -> Self {
        Session { denial_note: Some(note), ..self }
    }

    pub(super) fn note_denial(&self, state: &State, requirement: Requirement<'_>) {
        if let Some(DenialNote(note)) = self.denial_note {
            *note.lock() = state.auth().describe_lack(state.leases(), self.caller.identity().user, requirement);
        }
    }

    /// Returns the message for a denial of this session, with the user and what the user lacks.
    ///
    /// The message names only the user if the denial came from another task, which leaves no note.
    /// That happens when a permission is revoked after a write was proposed, but before it is
    /// applied.
    pub fn explain(&self, denial: Denial) -> String {
        let lack = self.denial_note.and_then(|DenialNote(note)| note.lock().clone());
        match (denial, self.caller.user(), lack) {
            (Denial::Forbidden, Some(user), Some(lack)) => format!("permission denied: the user {user:?} {lack}"),
            (Denial::Forbidden, Some(user), None) => format!("permission denied: the user {user:?} lacks a permission"),
            (Denial::UnknownUser, Some(user), _) => format!("{denial}, {user:?}"),
            _ => denial.to_string(),
        }
    }
}
