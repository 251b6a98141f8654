//! Names the operation and the outcome of an HTTP request, for the metrics.

use hyper::{Method, StatusCode};
use raftkv_api::metrics::{Operation, Outcome};

use super::headers::is_read;
use super::target::Route;
use super::v1;

/// Returns the operation of a request, whether or not it is valid.
pub fn operation(method: &Method, path: &str) -> Operation {
    let Some(path) = path.strip_prefix(v1::PREFIX) else {
        return match (Route::of(path.strip_prefix('/').unwrap_or(path).as_bytes()), method) {
            (Route::Service(_), _) => Operation::Status,
            (Route::Key, &Method::GET | &Method::HEAD) => Operation::Get,
            (Route::Key, &Method::PUT) => Operation::Put,
            (Route::Key, &Method::POST | &Method::DELETE) => Operation::Members,
            _ => Operation::Other,
        };
    };
    match path.split_once('/').map_or(path, |(resource, _)| resource) {
        _ if method == Method::OPTIONS => Operation::Other,
        "kv" if method == Method::DELETE => Operation::Delete,
        "kv" if !is_read(method) => Operation::Put,
        "kv" if path == "kv" => Operation::List,
        "kv" => Operation::Get,
        "browse" | "history" => Operation::List,
        "txn" => Operation::Txn,
        "watch" => Operation::Watch,
        "leases" => Operation::Lease,
        "locks" => Operation::Lock,
        "compact" => Operation::Compact,
        "backup" => Operation::Backup,
        "members" | "discovery" => Operation::Members,
        "positions" => Operation::Status,
        "auth" | "users" | "roles" => Operation::Auth,
        _ => Operation::Other,
    }
}

/// Returns the outcome of a response.
pub fn outcome(operation: Operation, status: StatusCode) -> Outcome {
    match status {
        // A missing key and a false condition are regular results, as with etcd and Redis.
        StatusCode::NOT_FOUND if matches!(operation, Operation::Get | Operation::Delete) => Outcome::Ok,
        StatusCode::PRECONDITION_FAILED => Outcome::Ok,
        StatusCode::CONFLICT if operation == Operation::Lock => Outcome::Ok,
        StatusCode::GATEWAY_TIMEOUT => Outcome::Unknown,
        _ if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => Outcome::ServerError,
        _ if status.is_client_error() => Outcome::ClientError,
        _ => Outcome::Ok,
    }
}
