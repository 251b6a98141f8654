//! HTTP errors. Each one says whether the request was applied, and what to do next.

use std::borrow::Cow;

use hyper::StatusCode;
use hyper::header::{HeaderName, HeaderValue};
use raftkv_json_types::{ErrorCode, Problem, StatedOutcome};
use raftkv_store::{
    self as store, ApplyError, AuthError, ChangeFailure, Conflict, Denial, Failed, Header, Lack, Rejection, Session,
};

/// The advice that follows the message of [`Conflict::Separated`]. That message comes from a
/// library, which does not know this server's flags.
pub const SEPARATED_HINT: &str = ": restart it with --advertise-peer, for example http://10.0.0.1:9021";
const FIND_DOWN_MEMBERS: &str = "; try again, or run `raftkv status` to see whether a majority of the members is down";

/// The media type of [`ApiError::problem`].
pub const PROBLEM: &str = "application/problem+json";

/// The header with [`ApiError::code`], for responses whose body is plain text.
pub static X_ERROR_CODE: HeaderName = HeaderName::from_static("x-error-code");

/// Why a request was not served. Its large fields are boxed, because every handler's result has room
/// for it.
#[derive(Debug)]
pub struct ApiError {
    pub code: ErrorCode,
    /// Follows from the code, unless that is [`ErrorCode::Rejected`].
    pub status: StatusCode,
    /// What became of the request.
    outcome: StatedOutcome,
    /// Whether the message starts with the outcome.
    states_outcome: bool,
    /// What went wrong. It is one line, except for the usage text that is served at `/`.
    reason: Cow<'static, str>,
    /// What to do next. It starts with the punctuation that joins it to the reason.
    advice: String,
    /// The value of the `Allow` header.
    pub allow: Option<Box<HeaderValue>>,
    /// Whether the client should try again in a second.
    pub retries: bool,
    /// Whether a repeat is safe and useful after an unknown outcome. By default, it is for a read
    /// and for a write with an `Idempotency-Key`.
    pub is_repeatable: Option<bool>,
    /// The key's current revision.
    pub revision: Option<u64>,
    /// The log index, term and revision at which the service rejected the request, if it did.
    pub header: Option<Box<Header>>,
    /// Whether the response closes the connection.
    pub closes: bool,
    /// The error of the service that this one reports.
    cause: Option<Box<Cause>>,
}

#[derive(Debug)]
struct Cause {
    error: store::Error,
    lack: Option<Lack>,
    /// Whether [`ApiError::for_method`] has yet to choose the wording.
    follows_method: bool,
}

impl From<Failed> for ApiError {
    fn from(failed: Failed) -> Self {
        let mut error = ApiError::write(failed);
        if let Some(cause) = &mut error.cause {
            cause.follows_method = true;
        }
        error
    }
}

impl From<store::Error> for ApiError {
    fn from(error: store::Error) -> Self {
        Failed::<store::Error>::from(error).into()
    }
}

impl From<Failed<ChangeFailure>> for ApiError {
    fn from(failed: Failed<ChangeFailure>) -> Self {
        ApiError::change(failed)
    }
}

impl ApiError {
    /// Returns an error for a request that has changed nothing. [`ApiError::with_outcome`] and
    /// [`ApiError::stating`] set another outcome.
    pub fn new(code: ErrorCode, reason: impl Into<Cow<'static, str>>) -> Self {
        ApiError {
            code,
            status: status(code),
            outcome: StatedOutcome::NotApplied,
            states_outcome: false,
            reason: reason.into(),
            advice: String::new(),
            allow: None,
            retries: false,
            is_repeatable: None,
            revision: None,
            header: None,
            closes: false,
            cause: None,
        }
    }

    /// Returns an error with a status that has no error code of its own.
    pub fn rejected(status: StatusCode, reason: impl Into<Cow<'static, str>>) -> Self {
        ApiError { status, ..ApiError::new(ErrorCode::Rejected, reason) }
    }

    /// A precondition failed. `revision` is the key's current revision, if it exists.
    pub fn condition(revision: Option<u64>) -> Self {
        let reason = match revision {
            Some(revision) => {
                format!("the condition does not hold; the key was last modified at revision {revision}")
            }
            None => "the key does not exist".to_owned(),
        };
        ApiError { revision, ..ApiError::new(ErrorCode::ConditionFailed, reason).not_applied() }
    }

    /// Adds the log index, term and revision at which the request was rejected. `Header` is not an
    /// HTTP header.
    pub fn header(self, header: Header) -> Self {
        ApiError { header: Some(Box::new(header)), ..self }
    }

    /// If the store has denied the request, adds the user and the missing permission to the
    /// message. `kv` is the session that made the request.
    pub fn explain_denial(self, kv: Session<'_>) -> Self {
        let Some(Cause { error: store::Error::Apply(ApplyError::Denied(denial)), lack, .. }) = self.cause.as_deref()
        else {
            return self;
        };
        ApiError { reason: kv.explain(*denial, lack.as_ref()).into(), ..self }
    }

    /// Words an error of the service for a read if `is_read` is set. `?` words it for a write.
    pub fn for_method(self, is_read: bool) -> Self {
        match self.cause {
            Some(cause) if is_read && cause.follows_method => ApiError::read(Failed {
                error: cause.error,
                header: self.header.map(|header| *header),
                lack: cause.lack,
            }),
            _ => self,
        }
    }

    /// Sets the outcome, for a reason that already describes it.
    pub fn with_outcome(self, outcome: StatedOutcome) -> Self {
        ApiError { outcome, ..self }
    }

    /// Sets the outcome, and starts the message with it.
    pub fn stating(self, outcome: StatedOutcome) -> Self {
        ApiError { outcome, states_outcome: true, ..self }
    }

    /// Starts the message with "not applied".
    pub fn not_applied(self) -> Self {
        self.stating(StatedOutcome::NotApplied)
    }

    /// Appends advice, which starts with its punctuation: `"; try again"`.
    pub fn advise(mut self, advice: &str) -> Self {
        self.advice += advice;
        self
    }

    /// Returns the outcome, the reason and the advice as one text.
    pub fn message(&self) -> String {
        let text = self.text();
        if self.states_outcome { format!("{}: {text}", self.outcome) } else { text }
    }

    /// Returns the message without the outcome.
    fn text(&self) -> String {
        format!("{}{}", self.reason, self.advice)
    }

    /// Returns the service's own outcome, if this error comes from the service.
    pub fn service_outcome(&self) -> Option<store::Outcome> {
        self.cause.as_ref().map(|cause| cause.error.outcome())
    }

    pub fn bad_request(reason: impl Into<Cow<'static, str>>) -> Self {
        ApiError::new(ErrorCode::InvalidRequest, reason)
    }

    pub fn too_large(reason: &str) -> Self {
        ApiError::new(ErrorCode::TooLarge, reason.to_owned()).not_applied()
    }

    /// The path does not exist under `/v1`.
    pub fn no_path() -> Self {
        ApiError::new(ErrorCode::UnknownPath, "there is no such path; /v1/openapi.json lists all paths")
    }

    /// The path does not support the method. `allow` lists the supported methods.
    pub fn method(allow: &str) -> Self {
        let reason = format!("this path supports only {allow}");
        let allow = HeaderValue::from_str(allow).expect("the names of methods are a header value");
        ApiError { allow: Some(Box::new(allow)), ..ApiError::new(ErrorCode::MethodNotAllowed, reason) }
    }

    pub fn connection_rejected(why: raftkv_net::ConnectionRejection) -> Self {
        match why {
            raftkv_net::ConnectionRejection::TooManyConnections => {
                ApiError::new(ErrorCode::Unavailable, "too many connections")
                    .not_applied()
                    .advise("; try again")
                    .retry()
            }
            raftkv_net::ConnectionRejection::NeedsTls => {
                ApiError::new(ErrorCode::TlsRequired, "this port requires TLS; use https:// instead of http://")
            }
        }
    }

    /// The request was served, but its response exceeds the memory budget. The budget evicts the
    /// connection, which closes it, so the client never sees this error.
    pub fn evicted() -> Self {
        ApiError::new(
            ErrorCode::OutcomeUnknown,
            "the response exceeds the memory available for clients (--client-memory-bytes)",
        )
        .stating(StatedOutcome::Unknown)
    }

    /// Tells the client to try again in a second.
    pub fn retry(mut self) -> Self {
        self.retries = true;
        self
    }

    /// The service rejected a write.
    fn write(failed: Failed) -> Self {
        let (outcome, advice) = match failed.error {
            store::Error::NotApplied(rejection) => (StatedOutcome::NotApplied, write_hint(rejection)),
            store::Error::Unknown => (
                StatedOutcome::Unknown,
                "; a retry is safe only if both requests have the same Idempotency-Key; otherwise read the data first",
            ),
            _ => (StatedOutcome::NotApplied, ""),
        };
        ApiError::of(failed).stating(outcome).advise(advice)
    }

    /// The service rejected a read.
    fn read(failed: Failed) -> Self {
        let store::Error::NotApplied(rejection) = failed.error else { return ApiError::of(failed) };
        let advice = match rejection {
            Rejection::NoLeader => &format!("{FIND_DOWN_MEMBERS}. Stale reads of keys work without a leader"),
            Rejection::Diverged => "; try another member",
            _ => "; try again",
        };
        ApiError::of(failed).stating(StatedOutcome::NotRead).advise(advice)
    }

    /// Explains why a write failed.
    pub fn write_failed(error: store::Error) -> Self {
        ApiError::write(error.into())
    }

    /// Explains why a read failed.
    pub fn read_failed(error: store::Error) -> Self {
        ApiError::read(error.into())
    }

    /// A membership change failed.
    fn change(failed: Failed<ChangeFailure>) -> Self {
        let error = match failed.error {
            ChangeFailure::Invalid(why) => ApiError::bad_request(why.to_string()).not_applied(),
            ChangeFailure::Conflict(conflict) => {
                let advice = if matches!(conflict, Conflict::Separated(_)) { SEPARATED_HINT } else { "" };
                ApiError::new(ErrorCode::Conflict, conflict.to_string()).not_applied().advise(advice)
            }
            ChangeFailure::Rejected(rejection) => ApiError::of(rejection.into()),
            ChangeFailure::Unknown => {
                let reason = "the change was proposed but timed out, and may still take effect";
                ApiError::new(ErrorCode::OutcomeUnknown, reason).stating(StatedOutcome::Unknown)
            }
        };
        ApiError { header: failed.header.map(Box::new), ..error }
    }

    fn of(Failed { error, header, lack }: Failed) -> Self {
        let code = code(error);
        let stated = error.stated_outcome();
        ApiError {
            outcome: stated.unwrap_or(StatedOutcome::NotApplied),
            states_outcome: stated.is_some(),
            retries: is_temporary(code),
            header: header.map(Box::new),
            cause: Some(Box::new(Cause { error, lack, follows_method: false })),
            ..ApiError::new(code, error.reason())
        }
    }

    /// Returns the body.
    pub fn line(&self) -> String {
        self.message() + "\n"
    }

    /// Returns the body as an RFC 9457 problem. `writes` says whether the request could change
    /// anything, and `is_idempotent` whether it has an `Idempotency-Key`.
    pub fn problem(&self, writes: bool, is_idempotent: bool) -> String {
        let status = self.status;
        let is_unknown = self.outcome == StatedOutcome::Unknown;
        let is_repeatable = self.is_repeatable.unwrap_or(is_idempotent || !writes);
        let outcome = if is_unknown { "unknown" } else { "not_applied" };
        let problem = Problem {
            code: self.code.as_str().to_owned(),
            detail: self.message(),
            reason: self.states_outcome.then(|| self.text()),
            outcome: writes.then(|| outcome.to_owned()),
            retryable: is_temporary(self.code) || (is_unknown && is_repeatable),
            status: status.as_u16(),
            title: status.canonical_reason().unwrap_or_default().to_owned(),
            r#type: "about:blank".to_owned(),
        };
        serde_json::to_string(&problem).expect("responses serialize to JSON") + "\n"
    }

    /// Returns a complete HTTP/1 response, for a connection whose request is never parsed.
    pub fn raw(&self) -> String {
        self.raw_with("text/plain; charset=utf-8", &self.line())
    }

    /// Like [`ApiError::raw`], with another body.
    pub fn raw_with(&self, media_type: &str, body: &str) -> String {
        let mut raw = format!(
            "HTTP/1.1 {}\r\nContent-Type: {media_type}\r\nX-Content-Type-Options: nosniff\r\n\
             Cache-Control: no-store\r\nConnection: close\r\nContent-Length: {}\r\nX-Error-Code: {}\r\n",
            self.status,
            body.len(),
            self.code.as_str()
        );
        if self.retries {
            raw += "Retry-After: 1\r\n";
        }
        raw + "\r\n" + body
    }
}

/// Returns the advice that follows the message of a rejected write.
fn write_hint(rejection: Rejection) -> &'static str {
    match rejection {
        Rejection::NoLeader => FIND_DOWN_MEMBERS,
        Rejection::Busy => "; try again",
        Rejection::Stopping | Rejection::Behind | Rejection::Diverged | Rejection::DiskHung => "; try another member",
        Rejection::DiskFull { .. } => "; free disk space on that member. `raftkv status` shows which disks are full",
        _ => "",
    }
}

/// Returns whether the same request may succeed later.
fn is_temporary(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::Unavailable | ErrorCode::TooManyRequests)
}

fn status(code: ErrorCode) -> StatusCode {
    match code {
        ErrorCode::InvalidRequest | ErrorCode::TlsRequired | ErrorCode::Rejected => StatusCode::BAD_REQUEST,
        ErrorCode::Unauthenticated => StatusCode::UNAUTHORIZED,
        ErrorCode::Forbidden => StatusCode::FORBIDDEN,
        ErrorCode::NotFound | ErrorCode::UnknownPath => StatusCode::NOT_FOUND,
        ErrorCode::MethodNotAllowed => StatusCode::METHOD_NOT_ALLOWED,
        ErrorCode::RequestTimeout => StatusCode::REQUEST_TIMEOUT,
        ErrorCode::Conflict | ErrorCode::Locked | ErrorCode::UndoBlocked | ErrorCode::HistoryTooSmall => {
            StatusCode::CONFLICT
        }
        ErrorCode::Compacted | ErrorCode::AnotherCluster => StatusCode::GONE,
        ErrorCode::ConditionFailed => StatusCode::PRECONDITION_FAILED,
        ErrorCode::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        ErrorCode::KeyTooLong => StatusCode::URI_TOO_LONG,
        ErrorCode::IdempotencyKeyReused => StatusCode::UNPROCESSABLE_ENTITY,
        ErrorCode::TooManyRequests => StatusCode::TOO_MANY_REQUESTS,
        ErrorCode::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        ErrorCode::OutcomeUnknown | ErrorCode::UndoIncomplete => StatusCode::GATEWAY_TIMEOUT,
        ErrorCode::StorageFull => StatusCode::INSUFFICIENT_STORAGE,
    }
}

fn code(error: store::Error) -> ErrorCode {
    match error {
        store::Error::EmptyKey
        | store::Error::EmptyRange
        | store::Error::InvalidName
        | store::Error::InvalidPassword { .. } => ErrorCode::InvalidRequest,
        store::Error::TooManyLogins => ErrorCode::TooManyRequests,
        store::Error::KeyTooLong { .. } => ErrorCode::KeyTooLong,
        store::Error::ValueTooLarge { .. }
        | store::Error::TxnTooLarge
        | store::Error::OverBudget { .. }
        | store::Error::DeletionTooLarge { .. } => ErrorCode::TooLarge,
        store::Error::AnotherCluster => ErrorCode::AnotherCluster,
        store::Error::BeforeHistory(_) => ErrorCode::Compacted,
        store::Error::FutureTime { .. } => ErrorCode::InvalidRequest,
        store::Error::Apply(rejection) => match rejection {
            ApplyError::LeaseNotFound(_) | ApplyError::KeyNotFound => ErrorCode::NotFound,
            ApplyError::LeaseExists(_) | ApplyError::NotANumber | ApplyError::Overflow => ErrorCode::Conflict,
            ApplyError::ValueTooLarge
            | ApplyError::ResultTooLarge
            | ApplyError::TooManyBytes { .. }
            | ApplyError::TooManyKeys { .. } => ErrorCode::TooLarge,
            ApplyError::Compacted { .. } => ErrorCode::Compacted,
            ApplyError::NoSpace => ErrorCode::StorageFull,
            ApplyError::FutureRevision { .. } => ErrorCode::InvalidRequest,
            ApplyError::Denied(Denial::Forbidden | Denial::UnknownUser) => ErrorCode::Forbidden,
            ApplyError::Denied(Denial::NoCredentials | Denial::InvalidCredentials | Denial::NoCertificate) => {
                ErrorCode::Unauthenticated
            }
            ApplyError::Auth(
                AuthError::UserNotFound
                | AuthError::RoleNotFound
                | AuthError::RoleNotGranted
                | AuthError::PermissionNotGranted,
            ) => ErrorCode::NotFound,
            ApplyError::Auth(AuthError::TooManyTokens) => ErrorCode::TooManyRequests,
            ApplyError::Auth(
                AuthError::UserExists
                | AuthError::RoleExists
                | AuthError::NoRootUser
                | AuthError::NoRootRole
                | AuthError::RootRequired
                | AuthError::NotEnabled,
            ) => ErrorCode::Conflict,
            ApplyError::OtherCommand => ErrorCode::IdempotencyKeyReused,
            ApplyError::TooManyResults | ApplyError::TooManyLargeResults => ErrorCode::Unavailable,
        },
        store::Error::NotApplied(Rejection::DiskFull { .. }) | store::Error::StoreFull => ErrorCode::StorageFull,
        store::Error::NotApplied(_) => ErrorCode::Unavailable,
        store::Error::Unknown => ErrorCode::OutcomeUnknown,
    }
}

/// Quotes, truncates and escapes client input for an error message.
pub fn quoted(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text);
    format!("'{}'", text.chars().take(64).flat_map(char::escape_debug).collect::<String>())
}

#[cfg(test)]
mod tests {
    use raftkv_log::MemberId;

    use super::*;

    #[test]
    fn write_without_space_states_its_outcome_once() {
        for error in [
            ApplyError::NoSpace.into(),
            store::Error::StoreFull,
            store::Error::NotApplied(Rejection::DiskFull { member: MemberId(1) }),
        ] {
            let reason = ApiError::write_failed(error).message();
            assert!(reason.starts_with("not applied: "), "{reason}");
            assert_eq!(reason.matches("not applied").count(), 1, "{reason}");
        }
    }
}
