//! The table of all HTTP endpoints. A request is looked up here once, and [`super::respond`]
//! applies its row.

use futures_util::future::BoxFuture;
use hyper::Method;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::metrics::Operation;

use super::body_rule::BodyRule;
use super::headers::{IDEMPOTENCY_KEY, IF_MATCH, PRECONDITIONS};
use super::ops::{self, PublicEndpoint};
use super::pattern::Pattern;
use super::request::ApiRequest;
use super::response::{Format, HandlerResult};
use super::v1::{
    self, auth, backup, browse, clients, history, keys, leases, list, lock_list, locks, members, roles, txn, undo,
    users, watch, whoami,
};
use super::{raftexample, target};

pub struct Endpoint {
    /// Empty if the row matches any method.
    pub(super) methods: &'static [Method],
    pub(super) path: Pattern,
    pub operation: Operation,
    pub rule: Rule,
    pub format: Format,
    pub(super) input: Input,
    pub(super) handler: Handler,
}

/// Which clients reach the handler. The store then checks what the request itself needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// Credentials are ignored, so that a client with an expired token can log in.
    Anyone,
    /// Like `Anyone`, and with any `Host`. The response reveals only the member's health or version.
    Probe,
    /// Any user, or any client while authentication is off.
    User,
    /// Like `User` if the member has TLS on any port, and otherwise like `Anyone`.
    Joiner,
}

/// What a request may contain. Anything else is rejected before the handler runs, so that it is
/// never silently ignored.
pub(super) struct Input {
    pub parameters: &'static [&'static str],
    /// The [conditions](super::headers) that the handler honors, or that it does not need.
    pub conditions: &'static [&'static str],
    /// Whether the query is unchecked. Monitors add parameters of their own.
    pub ignores_query: bool,
    /// Whether an error about a parameter points to `/v1/kv/`, which takes more of them.
    pub suggests_v1: bool,
    pub body: BodyRule,
}

impl Input {
    const NONE: Input =
        Input { parameters: &[], conditions: &[], ignores_query: false, suggests_v1: false, body: BodyRule::Unused };
}

#[derive(Clone, Copy)]
pub(super) enum Handler {
    Boxed(for<'a> fn(&'a mut ApiRequest<'_>) -> BoxFuture<'a, HandlerResult>),
    /// Saves the allocation of `Boxed`.
    Inline(KeyHandler),
    /// Needs no session, so the metrics port serves it too.
    Public(PublicEndpoint),
    /// Explains why the path or the method is wrong. The request's input is not checked.
    Reject(fn(&ApiRequest<'_>) -> ApiError),
}

/// The handlers of single keys, which serve most requests.
#[derive(Clone, Copy)]
pub(super) enum KeyHandler {
    ShortGet,
    ShortPut,
    Get,
    Put,
    Add,
    Delete,
}

/// Builds a table whose responses have one [`Format`]. Each row has the methods, the
/// [path](Pattern), the [`Operation`] in the metrics, the access [`Rule`], the [`Handler`] and the
/// [`Input`].
///
/// The first matching row wins, and the last row matches every request. Lookups are linear, so the
/// most frequent requests come first.
macro_rules! endpoints {
    ($format:ident: $(
        [$($method:ident)+] $path:literal => $operation:ident $rule:ident $kind:ident($handler:path)
        $({ $($field:ident: $value:expr),+ $(,)? })?,
    )+) => {
        &[$(Endpoint {
            methods: endpoints!(@methods $($method)+),
            path: Pattern::new($path),
            operation: Operation::$operation,
            rule: Rule::$rule,
            format: Format::$format,
            input: Input { $($($field: $value,)+)? ..Input::NONE },
            handler: endpoints!(@handler $kind $handler),
        }),+]
    };
    (@methods ANY) => { &[] };
    (@methods $($method:ident)+) => { &[$(Method::$method),+] };
    (@handler call $handler:path) => { Handler::Boxed(|request| Box::pin($handler(request))) };
    (@handler inline $handler:path) => { Handler::Inline($handler) };
    (@handler public $handler:path) => { Handler::Public($handler) };
    (@handler reject $handler:path) => { Handler::Reject($handler) };
}

/// The short paths, which are those of raftexample.
static SHORT: &[Endpoint] = endpoints! { Short:
    [PUT GET HEAD POST DELETE] "/" => Other User reject(raftexample::usage),
    [PUT] "/{*key}" => Put User inline(KeyHandler::ShortPut)
        { conditions: PRECONDITIONS, suggests_v1: true, body: BodyRule::Handled },
    [GET HEAD] "/{*key}" => Get User inline(KeyHandler::ShortGet) { parameters: &["consistency"], suggests_v1: true },
    [POST DELETE] "/{*id}" => Members User call(raftexample::change_member) { body: BodyRule::Handled },
    [PUT GET HEAD POST DELETE] "{*target}" => Other User reject(raftexample::no_path),
    [ANY] "{*target}" => Other Anyone reject(unsupported_for_key),
};

/// The paths that [cannot be keys](target::is_reserved). `OPTIONS` counts as `GET`, because HAProxy
/// checks with it by default.
static RESERVED: &[Endpoint] = endpoints! { Plain:
    [GET HEAD OPTIONS] "/livez" => Status Probe public(PublicEndpoint::Livez) { ignores_query: true },
    [GET HEAD OPTIONS] "/readyz" => Status Probe public(PublicEndpoint::Readyz) { ignores_query: true },
    [GET HEAD OPTIONS] "/health" => Status Probe public(PublicEndpoint::Health) { ignores_query: true },
    [GET HEAD OPTIONS] "/version" => Status Probe public(PublicEndpoint::Version) { ignores_query: true },
    [GET HEAD] "/metrics" => Status Anyone public(PublicEndpoint::Metrics) { ignores_query: true },
    [OPTIONS] "/metrics" => Status User public(PublicEndpoint::Metrics) { ignores_query: true },
    [GET HEAD OPTIONS] "/status" => Status User call(ops::status) { ignores_query: true },
    [ANY] "{*target}" => Other User reject(ops::reserved),
};

/// The native API. A test compares this table with `openapi.json`.
static V1: &[Endpoint] = endpoints! { V1:
    [ANY] "/v1/kv/" => Other User reject(keys::empty),
    [GET HEAD] "/v1/kv/{*key}" => Get User inline(KeyHandler::Get) { parameters: &["consistency", "revision", "at"] },
    [PUT] "/v1/kv/{*key}" => Put User inline(KeyHandler::Put)
        { parameters: &["ttl", "lease"], conditions: PRECONDITIONS, body: BodyRule::Handled },
    [POST] "/v1/kv/{*key}" => Put User inline(KeyHandler::Add)
        { parameters: &["add"], conditions: PRECONDITIONS, body: BodyRule::Handled },
    [DELETE] "/v1/kv/{*key}" => Delete User inline(KeyHandler::Delete) { conditions: PRECONDITIONS },
    [POST] "/v1/txn" => Txn User call(txn::post) { conditions: &[IDEMPOTENCY_KEY], body: BodyRule::Handled },
    [GET HEAD] "/v1/kv" => List User call(list::get) {
        parameters: &[
            "key", "prefix", "start", "end", "limit", "cursor", "keys_only", "count_only", "reverse", "consistency",
            "revision", "at",
        ],
    },
    [DELETE] "/v1/kv" => Delete User call(keys::delete_range)
        { parameters: &["key", "prefix", "start", "end", "all", "if_reversible"], conditions: &[IDEMPOTENCY_KEY] },
    [GET] "/v1/watch" => Watch User call(watch::get)
        { parameters: &["key", "prefix", "start", "end", "revision", "prev", "initial", "wait", "last_event_id"] },

    [GET HEAD] "/v1/leases" => Lease User call(leases::list) { body: BodyRule::NoParameters },
    [POST] "/v1/leases" => Lease User call(leases::grant)
        { parameters: &["ttl", "id"], conditions: &[IDEMPOTENCY_KEY], body: BodyRule::NoParameters },
    [GET HEAD] "/v1/leases/{*id}" => Lease User call(leases::get)
        { parameters: &["ttl_only"], body: BodyRule::NoParameters },
    [POST] "/v1/leases/{*id}" => Lease User call(leases::renew)
        { conditions: &[IDEMPOTENCY_KEY], body: BodyRule::NoParameters },
    [DELETE] "/v1/leases/{*id}" => Lease User call(leases::revoke)
        { conditions: &[IDEMPOTENCY_KEY], body: BodyRule::NoParameters },
    [GET] "/v1/locks" => Lease User call(lock_list::get),
    [GET] "/v1/locks/{*name}" => Lock User call(locks::holder) { body: BodyRule::NoParameters },
    [POST] "/v1/locks/{*name}" => Lock User call(locks::acquire)
        { parameters: &["wait", "value", "lease"], conditions: &[IDEMPOTENCY_KEY], body: BodyRule::NoParameters },
    [DELETE] "/v1/locks/{*name}" => Lock User call(locks::release)
        { parameters: &["lease"], conditions: &[IDEMPOTENCY_KEY], body: BodyRule::NoParameters },

    [GET] "/v1/browse" => List User call(browse::get)
        { parameters: &["prefix", "limit", "cursor", "search", "delimiters", "only", "preview", "consistency"] },
    [GET] "/v1/history" => List User call(history::get)
        { parameters: &["key", "prefix", "start", "end", "limit", "cursor", "consistency", "since", "at"] },
    [POST] "/v1/undo" => Txn User call(undo::post) {
        parameters: &[
            "revision", "key", "prefix", "start", "end", "dry_run", "exclude_changed", "include_leased",
            "exclude_leased", "list_skipped",
        ],
        conditions: &[IDEMPOTENCY_KEY],
        body: BodyRule::Handled,
    },
    [POST] "/v1/compact" => Compact User call(history::compact)
        { parameters: &["revision"], conditions: &[IDEMPOTENCY_KEY] },
    [GET] "/v1/backup" => Backup User call(backup::get),

    [GET HEAD] "/v1/members" => Members User call(members::list) { parameters: &["consistency"] },
    [POST] "/v1/members" => Members User call(members::add)
        { parameters: &["learner"], conditions: &[IDEMPOTENCY_KEY], body: BodyRule::Handled },
    [GET HEAD] "/v1/members/{id}" => Members User call(members::get) { parameters: &["consistency"] },
    [PUT] "/v1/members/{id}" => Members User call(members::put)
        { conditions: &[IF_MATCH, IDEMPOTENCY_KEY], body: BodyRule::Handled },
    [DELETE] "/v1/members/{id}" => Members User call(members::remove) { conditions: &[IDEMPOTENCY_KEY] },
    [POST] "/v1/members/{id}/promote" => Members User call(members::promote) { conditions: &[IDEMPOTENCY_KEY] },
    [POST] "/v1/members/{id}/lead" => Members User call(members::lead) { conditions: &[IDEMPOTENCY_KEY] },
    [GET] "/v1/discovery" => Members Joiner call(members::discover),
    [GET] "/v1/positions" => Status User call(members::positions),
    [GET] "/v1/verdict" => Status User call(members::verdict),
    [GET] "/v1/clients" => Status User call(clients::get),
    [POST] "/v1/erase" => Status User call(members::erase),
    [POST] "/v1/verify" => Status User call(members::verify),

    [GET HEAD] "/v1/auth" => Auth Anyone call(auth::get) { parameters: &["consistency"] },
    [PUT] "/v1/auth" => Auth User call(auth::put) { body: BodyRule::Handled },
    [POST] "/v1/auth/tokens" => Auth Anyone call(auth::log_in) { body: BodyRule::Handled },
    [DELETE] "/v1/auth/tokens" => Auth User call(auth::log_out),
    [ANY] "/v1/auth/tokens" => Other Anyone reject(unsupported_in_v1),
    [GET] "/v1/auth/whoami" => Status User call(whoami::get),
    [GET HEAD] "/v1/users" => Auth User call(users::list),
    [POST] "/v1/users" => Auth User call(users::add) { body: BodyRule::Handled },
    [GET HEAD] "/v1/users/{name}" => Auth User call(users::get),
    [DELETE] "/v1/users/{name}" => Auth User call(users::delete),
    [PUT] "/v1/users/{name}/password" => Auth User call(users::set_password) { body: BodyRule::Handled },
    [PUT] "/v1/users/{name}/roles/{role}" => Auth User call(users::grant_role),
    [DELETE] "/v1/users/{name}/roles/{role}" => Auth User call(users::revoke_role),
    [GET HEAD] "/v1/roles" => Auth User call(roles::list),
    [POST] "/v1/roles" => Auth User call(roles::add) { body: BodyRule::Handled },
    [GET HEAD] "/v1/roles/{name}" => Auth User call(roles::get),
    [DELETE] "/v1/roles/{name}" => Auth User call(roles::delete),
    [POST] "/v1/roles/{name}/permissions" => Auth User call(roles::grant) { body: BodyRule::Handled },
    [DELETE] "/v1/roles/{name}/permissions" => Auth User call(roles::revoke)
        { parameters: &["key", "prefix", "start", "end"] },

    [GET HEAD] "/v1/openapi.json" => Other User call(v1::openapi) { ignores_query: true },
    [ANY] "{*target}" => Other User reject(unsupported_in_v1),
};

impl Endpoint {
    /// Returns the row for a request. An unknown path or method gets a row that rejects it.
    pub fn find(method: &Method, path: &str) -> &'static Endpoint {
        // Rows match the undecoded path. So an escape cannot change the endpoint, or get past a proxy
        // that blocks `/metrics`.
        let (table, path) = if path.starts_with(v1::PREFIX) {
            (V1, path)
        } else if target::is_reserved(path) {
            (RESERVED, path)
        } else if method == Method::OPTIONS && path == "/" {
            // This is HAProxy's default health check.
            (RESERVED, "/readyz")
        } else {
            (SHORT, path)
        };
        let has_method = |row: &Endpoint| row.methods.is_empty() || row.methods.contains(method);
        table.iter().find(|row| has_method(row) && row.path.matches(path)).expect("the last row matches every request")
    }

    pub(super) fn is_served(&self) -> bool {
        !matches!(self.handler, Handler::Reject(_))
    }
}

/// Returns the methods that a path supports, as the value of `Allow`.
fn allowed_methods(table: &[Endpoint], path: &str) -> String {
    let rows = table.iter().filter(|row| row.is_served() && row.path.matches(path));
    Vec::from_iter(rows.flat_map(|row| row.methods).map(Method::as_str)).join(", ")
}

fn unsupported_in_v1(request: &ApiRequest<'_>) -> ApiError {
    let allowed = allowed_methods(V1, request.uri.path());
    if allowed.is_empty() { ApiError::no_path() } else { ApiError::method(&allowed) }
}

fn unsupported_for_key(_: &ApiRequest<'_>) -> ApiError {
    ApiError::method(&allowed_methods(SHORT, "/key"))
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use serde_json::Value;

    use super::*;

    /// Whether an operation needs credentials, and the names of its parameters and conditions.
    type Description = (bool, BTreeSet<String>);

    fn documented(api: &Value, path: &Value, operation: &Value) -> Description {
        let mut names = BTreeSet::new();
        for parameter in [path, operation].into_iter().filter_map(|owner| owner["parameters"].as_array()).flatten() {
            let parameter = parameter["$ref"].as_str().map_or(parameter, |link| api.pointer(&link[1..]).unwrap());
            if parameter["in"] != "path" {
                names.insert(parameter["name"].as_str().unwrap().to_lowercase());
            }
        }
        (operation["security"].as_array().is_none_or(|schemes| !schemes.is_empty()), names)
    }

    #[test]
    fn openapi_describes_exactly_the_table() {
        let api: Value = serde_json::from_str(include_str!("v1/openapi.json")).unwrap();
        let mut described = BTreeMap::new();
        for (path, item) in api["paths"].as_object().unwrap() {
            for (method, operation) in item.as_object().unwrap().iter().filter(|(name, _)| *name != "parameters") {
                let (needs_user, mut names) = documented(&api, item, operation);
                if ["get", "head"].contains(&method.as_str()) {
                    // A read may ignore this header, so it is no condition.
                    names.remove("if-none-match");
                }
                if path == "/v1/watch" {
                    // Generated clients cannot read a stream, so only the text describes its option.
                    names.insert("initial".to_owned());
                }
                described.insert(format!("{} {path}", method.to_uppercase()), (needs_user, names));
            }
        }

        for row in V1.iter().filter(|row| row.is_served()) {
            let names = row.input.parameters.iter().chain(row.input.conditions).map(ToString::to_string);
            let expected = Some((matches!(row.rule, Rule::User | Rule::Joiner), names.collect()));
            for method in row.methods {
                let operation = format!("{method} {}", row.path.text().replace('*', ""));
                assert_eq!(described.remove(&operation), expected, "{operation}");
            }
        }
        assert_eq!(described, BTreeMap::new(), "the table lacks these operations");
    }

    #[test]
    fn no_row_hides_another() {
        for row in [SHORT, RESERVED, V1].into_iter().flatten().filter(|row| row.is_served()) {
            for method in row.methods {
                // A pattern is also a path that it matches.
                let path = row.path.text();
                assert!(std::ptr::eq(Endpoint::find(method, &path), row), "{method} {path}");
            }
        }
    }
}
