//! Translates the errors of the service into error replies.

use raftkv_api::metrics::Outcome;
use raftkv_kv::{self as kv, ApplyError, Denial, Error, PipelineError};

use super::resp::{ErrorCode, Frame};

/// Returns the outcome of a command with this reply.
pub fn outcome(reply: &Frame) -> Outcome {
    match reply {
        Frame::Error(ErrorCode::Unknown, _) => Outcome::Unknown,
        Frame::Error(ErrorCode::TryAgain | ErrorCode::Oom, _) => Outcome::ServerError,
        Frame::Error(..) => Outcome::ClientError,
        _ => Outcome::Ok,
    }
}

pub fn error_reply(error: PipelineError) -> Frame {
    let PipelineError::Failed(error) = error else { return ErrorCode::TryAgain.reply(error.to_string()) };
    let code = match error {
        // Libraries recognize these errors by the text that Redis has for them.
        Error::Apply(ApplyError::NotANumber) => return Frame::error("value is not an integer or out of range"),
        Error::Apply(ApplyError::Overflow) => return Frame::error("increment or decrement would overflow"),
        Error::Apply(ApplyError::Denied(Denial::NoCredentials)) => {
            return ErrorCode::NoAuth.reply("Authentication required.");
        }
        Error::Apply(ApplyError::Denied(Denial::Forbidden)) => ErrorCode::NoPerm,
        Error::Apply(ApplyError::Denied(_)) => ErrorCode::NoAuth,
        Error::StoreFull | Error::MemoryFull { .. } | Error::DeletionTooLarge { .. } => ErrorCode::Oom,
        Error::Apply(ApplyError::NoSpace) => return ErrorCode::Oom.reply(format!("not applied: {error}")),
        _ => match error.outcome() {
            kv::Outcome::Rejected => ErrorCode::Err,
            kv::Outcome::Unavailable => ErrorCode::TryAgain,
            kv::Outcome::Unknown => ErrorCode::Unknown,
        },
    };
    code.reply(error.to_string())
}
