//! Decides when a member proposes a command again, although its client has sent it only once.
//!
//! In two cases, a command was certainly not applied, and can succeed in another envelope:
//!
//! - The store has *deferred* it: the command has exceeded the work limit of its envelope, and was
//!   rolled back. A long envelope (see `state/src/cost.rs`) has a higher limit.
//! - A full disk has rejected its envelope because of another command. For example, `DEL a` is
//!   rejected together with `SET b`, but succeeds without it.
//!
//! [`Retry::of`] recognizes both cases. Single writes and scripts then retry their first command in
//! `Session::propose_with_retries`. A pipeline keeps such commands for its next batch instead, and
//! the audit log waits for their final outcome.

use raftkv_log::Applied;

use super::error::Error;
use crate::command::Envelope;
use crate::state::Results;

/// How to propose a command again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Retry {
    /// In a long envelope.
    Long,
    /// Without the commands for which the disk has no space.
    Separately,
}

impl Retry {
    /// Returns how to retry the command at `position` of an envelope, or `None` if its outcome is
    /// final.
    #[inline]
    pub fn of(envelope: &Envelope<'_>, position: usize, proposed: &ProposalResult) -> Option<Retry> {
        match proposed {
            // The results end before the first deferred command.
            Ok(applied) if position >= applied.output.len() => Some(Retry::Long),
            // An envelope counts as taking space if any of its commands does. If this command's own
            // effect on space is different, a full disk may accept the command alone.
            Err(error) if error.is_disk_full() && envelope.commands[position].space() != envelope.space() => {
                Some(Retry::Separately)
            }
            Ok(_) | Err(_) => None,
        }
    }
}

/// The outcome of a proposal: the results of its commands, without the deferred ones.
pub(super) type ProposalResult = Result<Applied<Results>, Error>;
