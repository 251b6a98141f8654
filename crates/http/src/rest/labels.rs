//! Names the key and the outcome of an HTTP request, for the metrics and the log.

use hyper::{StatusCode, Uri};
use percent_encoding::percent_decode_str;
use raftkv_front_end::http::response::HttpResponse;
use raftkv_front_end::metrics::{Operation, OutcomeLabel};
use raftkv_store::Outcome;

use super::parameters::Parameters;
use super::{target, v1};

/// Returns the key, the prefix or the lock that a request names. It is empty if there is none.
pub fn subject(uri: &Uri) -> Vec<u8> {
    let Some(path) = uri.path().strip_prefix(v1::PREFIX) else {
        let is_key = !target::is_reserved(uri.path());
        return if is_key { percent_decode_str(uri.path()).skip(1).collect() } else { Vec::new() };
    };
    if let Some(("kv" | "locks", key)) = path.split_once('/') {
        return percent_decode_str(key).collect();
    }
    let mut parameters = Parameters::parse(uri.query().unwrap_or_default()).unwrap_or_default();
    ["key", "prefix", "start"].into_iter().find_map(|name| parameters.bytes(name)).unwrap_or_default().into_owned()
}

/// Returns the outcome of a response. The service decides it for its own errors, as it does for the
/// other protocols. The status decides it for those of the HTTP layer.
pub fn outcome(operation: Operation, response: &HttpResponse) -> OutcomeLabel {
    let status = response.status();
    match status {
        // A missing key and a false condition are regular results, as with etcd and Redis.
        StatusCode::NOT_FOUND if matches!(operation, Operation::Get | Operation::Delete) => OutcomeLabel::Ok,
        StatusCode::PRECONDITION_FAILED => OutcomeLabel::Ok,
        StatusCode::CONFLICT if operation == Operation::Lock => OutcomeLabel::Ok,
        _ if status.as_u16() < 400 => OutcomeLabel::Ok,
        _ => response.extensions().get().copied().unwrap_or_else(|| outcome_of_status(status)).into(),
    }
}

fn outcome_of_status(status: StatusCode) -> Outcome {
    match status {
        StatusCode::GATEWAY_TIMEOUT => Outcome::Unknown,
        _ if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => Outcome::Unavailable,
        _ => Outcome::Rejected,
    }
}
