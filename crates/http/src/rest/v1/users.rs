//! `/v1/users`: users, their passwords and their roles.

use raftkv_front_end::http::error::ApiError;
use raftkv_json_types::{self as json, AddUserRequest, SetPasswordRequest, UserList};
use raftkv_store::{AuthChange, PasswordHash, Revisioned, User};

use super::auth::{self, change, read_json};
use super::{ApiRequest, HandlerResult, Success};

pub async fn list(request: &ApiRequest<'_>) -> HandlerResult {
    let Revisioned { header, value: users } = request.kv.users().await?;
    let users = users.iter().map(|(name, user)| describe(name, user)).collect();
    Success::large_json(header, &UserList { users }, request.client)
}

pub async fn add(request: &mut ApiRequest<'_>) -> HandlerResult {
    let AddUserRequest { name, password } = read_json(request, r#"{"name": "…", "password": "…"}"#).await?;
    let password = hash(request, password).await?;
    change(request, AuthChange::AddUser { user: name, password }).await
}

pub async fn get(request: &ApiRequest<'_>) -> HandlerResult {
    let user = auth::name(request, "name")?;
    let Revisioned { header, value } = request.kv.user(&user).await?;
    Ok(Success::json(header, &describe(&user, &value)))
}

pub async fn delete(request: &ApiRequest<'_>) -> HandlerResult {
    change(request, AuthChange::DeleteUser { user: auth::name(request, "name")? }).await
}

pub async fn set_password(request: &mut ApiRequest<'_>) -> HandlerResult {
    let user = auth::name(request, "name")?;
    let SetPasswordRequest { password } = read_json(request, r#"{"password": "…"}"#).await?;
    let password = hash(request, Some(password)).await?;
    change(request, AuthChange::SetPassword { user, password }).await
}

pub async fn grant_role(request: &ApiRequest<'_>) -> HandlerResult {
    let (user, role) = (auth::name(request, "name")?, auth::name(request, "role")?);
    change(request, AuthChange::GrantRole { user, role }).await
}

pub async fn revoke_role(request: &ApiRequest<'_>) -> HandlerResult {
    let (user, role) = (auth::name(request, "name")?, auth::name(request, "role")?);
    change(request, AuthChange::RevokeRole { user, role }).await
}

async fn hash(request: &ApiRequest<'_>, password: Option<String>) -> Result<Option<PasswordHash>, ApiError> {
    let Some(password) = password else { return Ok(None) };
    Ok(Some(request.kv.hash_password(&password).await?.value))
}

fn describe(name: &str, user: &User) -> json::User {
    let roles = user.roles.iter().cloned().collect();
    json::User { name: name.to_owned(), roles, has_password: user.password.is_some() }
}
