//! Names the key and the outcome of an HTTP request, for the metrics and the log.

use hyper::{StatusCode, Uri};
use percent_encoding::percent_decode_str;
use raftkv_front_end::metrics::{Operation, OutcomeLabel};

use super::parameters::Parameters;
use super::{target, v1};

/// Returns the key, the prefix or the lock that a request names. It is empty if there is none.
pub fn subject(uri: &Uri) -> Vec<u8> {
    let Some(path) = uri.path().strip_prefix(v1::PREFIX) else {
        let is_key = target::reserved(uri.path()).is_none();
        return if is_key { percent_decode_str(uri.path()).skip(1).collect() } else { Vec::new() };
    };
    if let Some(("kv" | "locks", key)) = path.split_once('/') {
        return percent_decode_str(key).collect();
    }
    let mut parameters = Parameters::parse(uri.query().unwrap_or_default()).unwrap_or_default();
    ["key", "prefix", "start"].into_iter().find_map(|name| parameters.bytes(name)).unwrap_or_default().into_owned()
}

/// Returns the outcome of a response.
pub fn outcome(operation: Operation, status: StatusCode) -> OutcomeLabel {
    match status {
        // A missing key and a false condition are regular results, as with etcd and Redis.
        StatusCode::NOT_FOUND if matches!(operation, Operation::Get | Operation::Delete) => OutcomeLabel::Ok,
        StatusCode::PRECONDITION_FAILED => OutcomeLabel::Ok,
        StatusCode::CONFLICT if operation == Operation::Lock => OutcomeLabel::Ok,
        StatusCode::GATEWAY_TIMEOUT => OutcomeLabel::Unknown,
        _ if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => OutcomeLabel::ServerError,
        _ if status.is_client_error() => OutcomeLabel::ClientError,
        _ => OutcomeLabel::Ok,
    }
}
