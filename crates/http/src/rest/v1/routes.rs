//! The paths under `/v1`, each with its handler and its operation in the metrics.

use futures_util::future::BoxFuture;
use hyper::Method;
use raftkv_api::metrics::Operation;

use super::{
    HandlerResult, Request, auth, backup, browse, compact, history, keys, leases, locks, members, openapi, roles, txn,
    users, watch,
};
use crate::error::ApiError;
use crate::rest::headers::is_read;

/// The path of a single key starts with this. It is not in [`ROUTES`], so that a put or a get does
/// not allocate its future.
const KEY: &str = "kv/";

/// Serves a request, given the rest of its path.
type Handler = for<'a> fn(Request<'a>, &'a str) -> BoxFuture<'a, HandlerResult>;

/// A path, its only method, its operation and its handler. A path that ends with a slash is a
/// prefix. A handler for several methods checks them itself.
type Route = (&'static str, Option<&'static str>, Operation, Handler);

const ROUTES: &[Route] = &[
    ("kv", None, Operation::List, |request, _| Box::pin(keys::all(request))),
    ("txn", Some("POST"), Operation::Txn, |request, _| Box::pin(txn::post(request))),
    ("watch", Some("GET"), Operation::Watch, |request, _| Box::pin(watch::get(request))),
    ("leases", None, Operation::Lease, |request, _| Box::pin(leases::all(request))),
    ("leases/", None, Operation::Lease, |request, id| Box::pin(leases::respond(request, id))),
    ("locks/", None, Operation::Lock, |request, name| Box::pin(locks::respond(request, name))),
    ("browse", Some("GET"), Operation::List, |request, _| Box::pin(browse::get(request))),
    ("history", Some("GET"), Operation::List, |request, _| Box::pin(history::get(request))),
    ("compact", Some("POST"), Operation::Compact, |request, _| Box::pin(compact(request))),
    ("backup", Some("GET"), Operation::Backup, |request, _| Box::pin(backup::get(request))),
    ("members", None, Operation::Members, |request, _| Box::pin(members::all(request))),
    ("members/", None, Operation::Members, |request, rest| Box::pin(members::respond(request, rest))),
    ("discovery", Some("GET"), Operation::Members, |request, _| Box::pin(members::discover(request))),
    ("positions", Some("GET"), Operation::Status, |request, _| Box::pin(members::positions(request))),
    ("verify", Some("POST"), Operation::Status, |request, _| Box::pin(members::verify(request))),
    ("auth", None, Operation::Auth, |request, _| Box::pin(auth::status(request))),
    ("auth/tokens", None, Operation::Auth, |request, _| Box::pin(auth::tokens(request))),
    ("users", None, Operation::Auth, |request, _| Box::pin(users::all(request))),
    ("users/", None, Operation::Auth, |request, rest| Box::pin(users::respond(request, rest))),
    ("roles", None, Operation::Auth, |request, _| Box::pin(roles::all(request))),
    ("roles/", None, Operation::Auth, |request, rest| Box::pin(roles::respond(request, rest))),
    ("openapi.json", None, Operation::Other, |request, _| Box::pin(openapi(request))),
];

fn find(path: &str) -> Option<&'static Route> {
    ROUTES.iter().find(|(name, ..)| if name.ends_with('/') { path.starts_with(name) } else { path == *name })
}

/// Calls the handler for a path.
pub(super) async fn respond(request: Request<'_>, path: &str) -> HandlerResult {
    if is_read(request.method) {
        // Only write handlers consume conditions.
        request.headers.reject_unused()?;
    }
    if let Some(key) = path.strip_prefix(KEY) {
        return keys::respond(request, key).await;
    }
    let &(name, method, _, handler) = find(path).ok_or_else(ApiError::no_path)?;
    match method {
        Some(only) if request.method != only => Err(ApiError::method(only)),
        _ => handler(request, &path[name.len()..]).await,
    }
}

/// Returns the operation of a request, whether or not it is valid.
pub fn operation(method: &Method, path: &str) -> Operation {
    let is_key = path.starts_with(KEY);
    let has_keys = is_key || path == "kv";
    match *method {
        Method::OPTIONS => Operation::Other,
        Method::DELETE if has_keys => Operation::Delete,
        _ if has_keys && !is_read(method) => Operation::Put,
        _ if is_key => Operation::Get,
        _ => find(path).map_or(Operation::Other, |&(_, _, operation, _)| operation),
    }
}
