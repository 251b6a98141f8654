//! Converts errors into etcd's gRPC codes and messages. Clients such as clientv3, etcd's Go client,
//! compare both, so the texts must stay exactly as etcd has them.

use std::error::Error as _;
use std::sync::Arc;

use raftkv_front_end::http::error::{ApiError, SEPARATED_HINT};
use raftkv_front_end::metrics::OutcomeLabel;
use raftkv_store::{ApplyError, AuthError, ChangeFailure, Conflict, Denial, Error, Failed, Rejection};
use tonic::{Code, Status};

/// Returns an error with etcd's message prefix.
pub fn etcd(code: Code, text: &str) -> Status {
    Status::new(code, format!("etcdserver: {text}"))
}

pub fn invalid(text: &str) -> Status {
    etcd(Code::InvalidArgument, text)
}

/// The request is larger than any that the store accepts.
pub fn too_large() -> Status {
    etcd(Code::ResourceExhausted, "request is too large")
}

pub fn body_too_large() -> ApiError {
    ApiError::too_large("etcdserver: request is too large")
}

/// The response exceeds the memory budget, and the connection is being closed.
pub fn evicted() -> Status {
    status(Error::Unknown)
}

pub fn busy() -> Status {
    status(Error::NotApplied(Rejection::Busy))
}

pub fn no_leader() -> Status {
    etcd(Code::Unavailable, "no leader")
}

/// Ends a watch stream that cannot create a watcher. After this error, clients resume their
/// watchers on a new stream. After [`no_leader`], they would give up.
pub fn behind() -> Status {
    rejection(Rejection::Behind)
}

/// Ends a stream when the server stops.
pub fn stopped() -> Status {
    etcd(Code::Unavailable, "server stopped")
}

/// Returns the outcome of a failed call, for the metrics. Some of etcd's codes stand for several
/// outcomes, so this prefers the original error that [`status`] has attached.
pub fn outcome(error: &Status) -> OutcomeLabel {
    if let Some(cause) = error.source().and_then(|source| source.downcast_ref::<Error>()) {
        return cause.outcome().into();
    }
    if matches!(error.code(), Code::Unavailable | Code::Internal) {
        OutcomeLabel::ServerError
    } else {
        OutcomeLabel::ClientError
    }
}

/// Like `status`, for an error that comes with a revision. The revision is dropped, because etcd's
/// errors have no field for it.
pub fn of(rejection: Failed) -> Status {
    status(rejection.error)
}

/// Returns etcd's status for an error, which stays attached as its source.
pub fn status(error: Error) -> Status {
    let mut status = match error {
        Error::EmptyKey => invalid("key is not provided"),
        Error::KeyTooLong { .. } | Error::ValueTooLarge { .. } | Error::TxnTooLarge => invalid("request is too large"),
        Error::StoreFull => no_space(),
        Error::TooManyLogins => busy(),
        Error::EmptyRange => invalid("invalid auth management"),
        Error::InvalidName | Error::InvalidPassword { .. } => invalid(&error.to_string()),
        Error::OverBudget { .. } | Error::DeletionTooLarge { .. } => etcd(Code::ResourceExhausted, &error.to_string()),
        Error::BeforeHistory(_) | Error::FutureTime { .. } => etcd(Code::OutOfRange, &error.to_string()),
        Error::AnotherCluster => etcd(Code::FailedPrecondition, "cluster ID mismatch"),
        Error::Apply(rejection) => apply_error(rejection),
        Error::NotApplied(rejected) => rejection(rejected),
        // On this error, clientv3 retries reads but not writes.
        Error::Unknown => etcd(Code::Unavailable, "request timed out"),
    };
    status.set_source(Arc::new(error));
    status
}

fn apply_error(rejection: ApplyError) -> Status {
    match rejection {
        ApplyError::LeaseNotFound(_) => etcd(Code::NotFound, "requested lease not found"),
        ApplyError::LeaseExists(_) => etcd(Code::FailedPrecondition, "lease already exists"),
        ApplyError::NoSpace => status(Error::StoreFull),
        ApplyError::KeyNotFound => invalid("key not found"),
        ApplyError::Compacted { .. } => etcd(Code::OutOfRange, "mvcc: required revision has been compacted"),
        ApplyError::FutureRevision { .. } => etcd(Code::OutOfRange, "mvcc: required revision is a future revision"),
        ApplyError::ValueTooLarge => invalid("request is too large"),
        ApplyError::TooManyBytes { .. } | ApplyError::TooManyKeys { .. } => {
            invalid(&format!("not applied: {rejection}"))
        }
        ApplyError::Denied(Denial::NoCredentials) => invalid("user name is empty"),
        ApplyError::Denied(Denial::InvalidCredentials) => etcd(Code::Unauthenticated, "invalid auth token"),
        ApplyError::Denied(Denial::NoCertificate) => etcd(Code::Unauthenticated, &rejection.to_string()),
        ApplyError::Denied(Denial::Forbidden | Denial::UnknownUser) => {
            etcd(Code::PermissionDenied, "permission denied")
        }
        ApplyError::Auth(error) => auth_error(error),
        // No etcd call can cause these.
        ApplyError::NotANumber
        | ApplyError::Overflow
        | ApplyError::OtherCommand
        | ApplyError::ResultTooLarge
        | ApplyError::TooManyResults
        | ApplyError::TooManyLargeResults => Status::internal(rejection.to_string()),
    }
}

fn auth_error(error: AuthError) -> Status {
    let text = match error {
        AuthError::RootRequired => return invalid("invalid auth management"),
        AuthError::UserExists => "user name already exists",
        AuthError::UserNotFound => "user name not found",
        AuthError::RoleExists => "role name already exists",
        AuthError::RoleNotFound => "role name not found",
        AuthError::RoleNotGranted => "role is not granted to the user",
        AuthError::PermissionNotGranted => "permission is not granted to the role",
        AuthError::NoRootUser => "root user does not exist",
        AuthError::NoRootRole => "root user does not have root role",
        AuthError::TooManyTokens => return busy(),
        AuthError::NotEnabled => "authentication is not enabled",
    };
    etcd(Code::FailedPrecondition, text)
}

/// Returns the error by which etcd clients recognize a lack of space.
fn no_space() -> Status {
    etcd(Code::ResourceExhausted, "mvcc: database space exceeded")
}

fn rejection(rejection: Rejection) -> Status {
    match rejection {
        Rejection::NoLeader => no_leader(),
        Rejection::Busy => etcd(Code::ResourceExhausted, "too many requests"),
        Rejection::DiskFull { .. } => no_space(),
        Rejection::DiskHung | Rejection::Behind | Rejection::Diverged => {
            etcd(Code::Unavailable, "request timed out, waiting for the applied index took too long")
        }
        Rejection::Stopping => stopped(),
        Rejection::TooLarge => too_large(),
        _ => etcd(Code::FailedPrecondition, "not capable"),
    }
}

/// Returns etcd's status for a failed membership change.
pub fn change(failure: ChangeFailure) -> Status {
    let precondition = |text| etcd(Code::FailedPrecondition, text);
    match failure {
        ChangeFailure::Invalid(_) => invalid("given member URLs are invalid"),
        ChangeFailure::Rejected(rejected) => status(Error::NotApplied(rejected)),
        ChangeFailure::Unknown => status(Error::Unknown),
        ChangeFailure::Conflict(conflict) => match conflict {
            Conflict::NoMember(_) | Conflict::RemovedId(_) => etcd(Code::NotFound, "member not found"),
            Conflict::IdInUse(_) => precondition("member ID already exist"),
            Conflict::AddressInUse { .. } => precondition("Peer URLs already exists"),
            Conflict::NotALearner(_) => precondition("can only promote a learner member"),
            Conflict::Behind(_) => precondition("can only promote a learner member which is in sync with leader"),
            Conflict::CannotLead(_) | Conflict::DoesNotTakeOver(_) => precondition("bad leader transferee"),
            Conflict::LastVoter(_) | Conflict::NoQuorum { .. } => {
                precondition("re-configuration failed due to not enough started members")
            }
            Conflict::Separated(_) => etcd(Code::FailedPrecondition, &format!("{conflict}{SEPARATED_HINT}")),
            Conflict::LowerPriority { .. }
            | Conflict::TooOld { .. }
            | Conflict::TooSmall { .. }
            | Conflict::NotAdded
            | Conflict::JoinerUnreachable(_)
            | Conflict::ReplacementInProgress(_) => precondition(&conflict.to_string()),
        },
    }
}
