//! The paths under `/v1`, each with its handler and its operation in the metrics.

use futures_util::future::BoxFuture;
use hyper::Method;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::metrics::Operation;

use super::{
    ApiRequest, HandlerResult, auth, backup, browse, clients, compact, history, keys, leases, lock_list, locks,
    members, openapi, roles, txn, undo, users, watch, whoami,
};
use crate::rest::headers::is_read;

/// The prefix of a single key's path. This route is not in [`ROUTES`], whose handlers box their
/// futures. That saves an allocation for each put and get.
const KEY: &str = "kv/";

/// Serves a request, given the rest of its path.
type Handler = for<'a> fn(ApiRequest<'a>, &'a str) -> BoxFuture<'a, HandlerResult>;

struct ApiRoute {
    /// The path below `/v1/`. If it ends with a slash, it is a prefix.
    path: &'static str,
    /// `None` if the handler serves several methods, and checks them itself.
    only_method: Option<&'static str>,
    operation: Operation,
    handler: Handler,
}

const fn route(
    path: &'static str,
    only_method: Option<&'static str>,
    operation: Operation,
    handler: Handler,
) -> ApiRoute {
    ApiRoute { path, only_method, operation, handler }
}

const ROUTES: &[ApiRoute] = &[
    route("kv", None, Operation::List, |request, _| Box::pin(keys::all(request))),
    route("txn", Some("POST"), Operation::Txn, |request, _| Box::pin(txn::post(request))),
    route("undo", Some("POST"), Operation::Txn, |request, _| Box::pin(undo::post(request))),
    route("watch", Some("GET"), Operation::Watch, |request, _| Box::pin(watch::get(request))),
    route("leases", None, Operation::Lease, |request, _| Box::pin(leases::all(request))),
    route("leases/", None, Operation::Lease, |request, id| Box::pin(leases::respond(request, id))),
    route("locks", Some("GET"), Operation::Lease, |request, _| Box::pin(lock_list::get(request))),
    route("locks/", None, Operation::Lock, |request, name| Box::pin(locks::respond(request, name))),
    route("browse", Some("GET"), Operation::List, |request, _| Box::pin(browse::get(request))),
    route("history", Some("GET"), Operation::List, |request, _| Box::pin(history::get(request))),
    route("compact", Some("POST"), Operation::Compact, |request, _| Box::pin(compact(request))),
    route("backup", Some("GET"), Operation::Backup, |request, _| Box::pin(backup::get(request))),
    route("members", None, Operation::Members, |request, _| Box::pin(members::all(request))),
    route("members/", None, Operation::Members, |request, rest| Box::pin(members::respond(request, rest))),
    route("discovery", Some("GET"), Operation::Members, |request, _| Box::pin(members::discover(request))),
    route("positions", Some("GET"), Operation::Status, |request, _| Box::pin(members::positions(request))),
    route("verdict", Some("GET"), Operation::Status, |request, _| Box::pin(members::verdict(request))),
    route("clients", Some("GET"), Operation::Status, |request, _| Box::pin(clients::get(request))),
    route("erase", Some("POST"), Operation::Status, |request, _| Box::pin(members::erase(request))),
    route("verify", Some("POST"), Operation::Status, |request, _| Box::pin(members::verify(request))),
    route("auth", None, Operation::Auth, |request, _| Box::pin(auth::status(request))),
    route("auth/tokens", None, Operation::Auth, |request, _| Box::pin(auth::tokens(request))),
    route("auth/whoami", Some("GET"), Operation::Status, |request, _| Box::pin(whoami::get(request))),
    route("users", None, Operation::Auth, |request, _| Box::pin(users::all(request))),
    route("users/", None, Operation::Auth, |request, rest| Box::pin(users::respond(request, rest))),
    route("roles", None, Operation::Auth, |request, _| Box::pin(roles::all(request))),
    route("roles/", None, Operation::Auth, |request, rest| Box::pin(roles::respond(request, rest))),
    route("openapi.json", None, Operation::Other, |request, _| Box::pin(openapi(request))),
];

fn find(path: &str) -> Option<&'static ApiRoute> {
    ROUTES
        .iter()
        .find(|route| if route.path.ends_with('/') { path.starts_with(route.path) } else { path == route.path })
}

/// Calls the handler for a path.
pub(super) async fn respond(request: ApiRequest<'_>, path: &str) -> HandlerResult {
    if is_read(request.method) {
        // Only write handlers evaluate conditional headers such as `If-Match`. Reject them on a
        // read, instead of silently ignoring them.
        request.headers.reject_unused()?;
    }
    if let Some(key) = path.strip_prefix(KEY) {
        return keys::respond(request, key).await;
    }

    let route = find(path).ok_or_else(ApiError::no_path)?;
    if let Some(only_method) = route.only_method
        && request.method != only_method
    {
        return Err(ApiError::method(only_method));
    }
    let rest = &path[route.path.len()..];
    (route.handler)(request, rest).await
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
        _ => find(path).map_or(Operation::Other, |route| route.operation),
    }
}
