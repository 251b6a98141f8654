//! `/v1/roles`: roles and their permissions.

use raftkv_front_end::http::error::ApiError;
use raftkv_json_types::{self as json, AddRoleRequest, GrantPermissionRequest, Permission, Range, RoleList};
use raftkv_store::{Access, AuthChange, Bounds, KeyRange, Revisioned, Role};

use super::auth::{self, change, read_json};
use super::{ApiRequest, HandlerResult, Success};

const GRANT_FORM: &str = concat!(
    r#"{"access": "read", "prefix": "…"}; the access may also be write or readwrite; "#,
    "use either key, or prefix, or start and end"
);

pub async fn list(request: &ApiRequest<'_>) -> HandlerResult {
    let Revisioned { header, value: roles } = request.kv.roles().await?;
    let roles = roles.iter().map(|(name, role)| describe(name, role)).collect();
    Success::large_json(header, &RoleList { roles }, request.client)
}

pub async fn add(request: &mut ApiRequest<'_>) -> HandlerResult {
    let AddRoleRequest { name } = read_json(request, r#"{"name": "…"}"#).await?;
    change(request, AuthChange::AddRole { role: name }).await
}

pub async fn get(request: &ApiRequest<'_>) -> HandlerResult {
    let role = auth::name(request, "name")?;
    let Revisioned { header, value } = request.kv.role(&role).await?;
    Success::large_json(header, &describe(&role, &value), request.client)
}

pub async fn delete(request: &ApiRequest<'_>) -> HandlerResult {
    change(request, AuthChange::DeleteRole { role: auth::name(request, "name")? }).await
}

pub async fn grant(request: &mut ApiRequest<'_>) -> HandlerResult {
    let role = auth::name(request, "name")?;
    let grant = read_json(request, GRANT_FORM).await?;
    change(request, to_change(role, grant)).await
}

pub async fn revoke(request: &mut ApiRequest<'_>) -> HandlerResult {
    let role = auth::name(request, "name")?;
    let keys = bounds(request.parameters.range()?)?;
    change(request, AuthChange::RevokePermission { role, keys }).await
}

fn bounds(keys: Option<KeyRange<'_>>) -> Result<Bounds, ApiError> {
    let usage = "specify a key, a prefix, or a start and an end; an empty prefix means all keys";
    keys.map(|keys| Bounds::of(&keys)).ok_or_else(|| ApiError::bad_request(usage).not_applied())
}

fn to_change(role: String, grant: GrantPermissionRequest) -> AuthChange {
    let keys = match grant.keys {
        Range::Key(key) => KeyRange::One(key.into()),
        Range::Prefix(prefix) => KeyRange::Prefix(prefix.into()),
        Range::Between { start, end } => KeyRange::Span { start: start.into(), end: end.map(Into::into) },
    };
    let access = match grant.access {
        json::Access::Read => Access::Read,
        json::Access::Write => Access::Write,
        json::Access::ReadWrite => Access::ReadWrite,
    };
    AuthChange::GrantPermission { role, keys: Bounds::of(&keys), access }
}

fn describe(name: &str, role: &Role) -> json::Role {
    json::Role { name: name.to_owned(), permissions: describe_permissions(role) }
}

pub fn describe_permissions(role: &Role) -> Vec<Permission> {
    let mut permissions = Vec::new();
    for (keys, access) in role.permissions() {
        let keys = match keys.to_range() {
            KeyRange::One(key) => Range::Key(key.into()),
            KeyRange::Prefix(prefix) => Range::Prefix(prefix.into()),
            KeyRange::Span { start, end } => Range::Between { start: start.into(), end: end.map(Vec::from) },
        };
        let access = match access {
            Access::Read => json::Access::Read,
            Access::Write => json::Access::Write,
            Access::ReadWrite => json::Access::ReadWrite,
        };
        permissions.push(Permission { access, keys });
    }
    permissions
}
