//! `/v1/roles`: roles and their permissions.

use hyper::Method;
use raftkv_front_end::http::error::ApiError;
use raftkv_json_types::Range;
use raftkv_store::{Access, AuthChange, Bounds, KeyRange, Revisioned, Role};
use serde::Deserialize;
use serde_json::{Value, json};

use super::auth::{self, change, read_json};
use super::fields::bytes;
use super::{HandlerResult, Request, Success};
use crate::rest::parameters::range;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewRole {
    name: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Permission {
    access: Access,
    key: Option<String>,
    key_base64: Option<String>,
    prefix: Option<String>,
    prefix_base64: Option<String>,
    start: Option<String>,
    start_base64: Option<String>,
    end: Option<String>,
    end_base64: Option<String>,
}

/// Responds to a request for the collection, `/v1/roles`.
pub async fn all(mut request: Request<'_>) -> HandlerResult {
    request.reject_unused()?;
    match *request.method {
        Method::GET | Method::HEAD => {
            let Revisioned { header, value: roles } = request.kv.roles().await.map_err(ApiError::read)?;
            let roles: Vec<Value> = roles.iter().map(|(name, role)| describe(name, role)).collect();
            Success::large_json(header, &json!({ "roles": roles }), request.client)
        }
        Method::POST => {
            let NewRole { name } = read_json(&mut request, r#"{"name": "…"}"#).await?;
            change(&request, AuthChange::AddRole { role: name }).await
        }
        _ => Err(ApiError::method("GET, HEAD, POST")),
    }
}

/// Responds to a request for a path under `roles/`.
pub async fn respond(request: Request<'_>, path: &str) -> HandlerResult {
    match path.split_once('/') {
        None => one(request, auth::name(path)?).await,
        Some((role, "permissions")) => permissions(request, auth::name(role)?).await,
        Some(_) => Err(ApiError::no_path()),
    }
}

async fn one(request: Request<'_>, role: String) -> HandlerResult {
    request.reject_unused()?;
    match *request.method {
        Method::GET | Method::HEAD => {
            let Revisioned { header, value } = request.kv.role(&role).await.map_err(ApiError::read)?;
            Success::large_json(header, &describe(&role, &value), request.client)
        }
        Method::DELETE => change(&request, AuthChange::DeleteRole { role }).await,
        _ => Err(ApiError::method("GET, HEAD, DELETE")),
    }
}

async fn permissions(mut request: Request<'_>, role: String) -> HandlerResult {
    match *request.method {
        Method::POST => {
            request.reject_unused()?;
            let form = r#"{"access": "read", "prefix": "…"}; the access may also be write or readwrite"#;
            let permission: Permission = read_json(&mut request, form).await?;
            let keys = range([
                bytes("key", permission.key, permission.key_base64)?,
                bytes("prefix", permission.prefix, permission.prefix_base64)?,
                bytes("start", permission.start, permission.start_base64)?,
                bytes("end", permission.end, permission.end_base64)?,
            ])?;
            change(&request, AuthChange::GrantPermission { role, keys: bounds(keys)?, access: permission.access }).await
        }
        Method::DELETE => {
            let keys = bounds(request.parameters.range()?)?;
            request.reject_unused()?;
            change(&request, AuthChange::RevokePermission { role, keys }).await
        }
        _ => Err(ApiError::method("POST, DELETE")),
    }
}

fn bounds(keys: Option<KeyRange<'_>>) -> Result<Bounds, ApiError> {
    let usage = "not applied: specify a key, a prefix, or a start and an end; an empty prefix means all keys";
    keys.map(|keys| Bounds::of(&keys)).ok_or_else(|| ApiError::bad_request(usage))
}

fn describe(name: &str, role: &Role) -> Value {
    let mut permissions = Vec::new();
    for (keys, access) in role.permissions() {
        let mut permission = json!(match keys.to_range() {
            KeyRange::One(key) => Range::Key(key.into()),
            KeyRange::Prefix(prefix) => Range::Prefix(prefix.into()),
            KeyRange::Span { start, end } => Range::Between { start: start.into(), end: end.map(Vec::from) },
        });
        permission["access"] = json!(access);
        permissions.push(permission);
    }
    json!({ "name": name, "permissions": permissions })
}
