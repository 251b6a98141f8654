//! Translates the errors of the service into error replies.

use raftkv_front_end::metrics::OutcomeLabel;
use raftkv_store::{self as store, ApplyError, Denial, Error, PipelineError};

use super::resp::{ErrorCode, Frame};

/// Returns the outcome of a command with this reply, for the metrics.
pub fn outcome(reply: &Frame) -> OutcomeLabel {
    let Frame::Error(code, _) = reply else { return OutcomeLabel::Ok };
    match code {
        ErrorCode::Unknown => OutcomeLabel::Unknown,
        ErrorCode::TryAgain | ErrorCode::Oom => OutcomeLabel::ServerError,
        ErrorCode::Err
        | ErrorCode::ExecAbort
        | ErrorCode::NoAuth
        | ErrorCode::NoPerm
        | ErrorCode::NoProto
        | ErrorCode::NoScript
        | ErrorCode::NotBusy
        | ErrorCode::OomDeletion
        | ErrorCode::Unsupported
        | ErrorCode::WrongPass
        | ErrorCode::Script => OutcomeLabel::ClientError,
    }
}

/// Returns the reply for an error. Its code tells the client whether a retry is safe.
pub fn error_reply(error: PipelineError) -> Frame {
    // Any other error means that the pipeline did not run the command, so a retry is safe.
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
        Error::StoreFull => ErrorCode::Oom,
        Error::DeletionTooLarge { .. } => ErrorCode::OomDeletion,
        Error::Apply(ApplyError::NoSpace) => return ErrorCode::Oom.reply(format!("not applied: {error}")),
        Error::EmptyKey
        | Error::KeyTooLong { .. }
        | Error::ValueTooLarge { .. }
        | Error::TxnTooLarge
        | Error::OverBudget { .. }
        | Error::AnotherCluster
        | Error::BeforeHistory(_)
        | Error::FutureTime { .. }
        | Error::InvalidName
        | Error::InvalidPassword { .. }
        | Error::EmptyRange
        | Error::TooManyLogins
        | Error::Apply(_)
        | Error::NotApplied(_)
        | Error::Unknown => match error.outcome() {
            store::Outcome::Rejected => ErrorCode::Unsupported,
            store::Outcome::Unavailable => ErrorCode::TryAgain,
            store::Outcome::Unknown => ErrorCode::Unknown,
        },
    };
    code.reply(error.to_string())
}
