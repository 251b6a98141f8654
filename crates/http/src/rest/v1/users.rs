//! `/v1/users`: users, their passwords and their roles.

use hyper::Method;
use raftkv_front_end::http::error::ApiError;
use raftkv_json_types::{self as json, AddUserRequest, SetPasswordRequest, UserList};
use raftkv_store::{AuthChange, PasswordHash, Revisioned, User};

use super::auth::{self, change, read_json};
use super::{ApiRequest, HandlerResult, Success};

/// Responds to a request for the collection, `/v1/users`.
pub async fn all(mut request: ApiRequest<'_>) -> HandlerResult {
    request.reject_unused()?;
    match *request.method {
        Method::GET | Method::HEAD => {
            let Revisioned { header, value: users } = request.kv.users().await.map_err(ApiError::read)?;
            let users = users.iter().map(|(name, user)| describe(name, user)).collect();
            Success::large_json(header, &UserList { users }, request.client)
        }
        Method::POST => {
            let AddUserRequest { name, password } =
                read_json(&mut request, r#"{"name": "…", "password": "…"}"#).await?;
            let password = hash(&request, password).await?;
            change(&request, AuthChange::AddUser { user: name, password }).await
        }
        _ => Err(ApiError::method("GET, HEAD, POST")),
    }
}

/// Responds to a request for a path under `users/`.
pub async fn respond(request: ApiRequest<'_>, path: &str) -> HandlerResult {
    match path.split('/').collect::<Vec<_>>()[..] {
        [user] => one(request, auth::name(user)?).await,
        [user, "password"] => password(request, auth::name(user)?).await,
        [user, "roles", name] => role(request, auth::name(user)?, auth::name(name)?).await,
        _ => Err(ApiError::no_path()),
    }
}

async fn one(request: ApiRequest<'_>, user: String) -> HandlerResult {
    request.reject_unused()?;
    match *request.method {
        Method::GET | Method::HEAD => {
            let Revisioned { header, value } = request.kv.user(&user).await.map_err(ApiError::read)?;
            Ok(Success::json(header, &describe(&user, &value)))
        }
        Method::DELETE => change(&request, AuthChange::DeleteUser { user }).await,
        _ => Err(ApiError::method("GET, HEAD, DELETE")),
    }
}

async fn password(mut request: ApiRequest<'_>, user: String) -> HandlerResult {
    request.reject_unused()?;
    if request.method != Method::PUT {
        return Err(ApiError::method("PUT"));
    }
    let SetPasswordRequest { password } = read_json(&mut request, r#"{"password": "…"}"#).await?;
    let password = hash(&request, Some(password)).await?;
    change(&request, AuthChange::SetPassword { user, password }).await
}

async fn role(request: ApiRequest<'_>, user: String, role: String) -> HandlerResult {
    request.reject_unused()?;
    match *request.method {
        Method::PUT => change(&request, AuthChange::GrantRole { user, role }).await,
        Method::DELETE => change(&request, AuthChange::RevokeRole { user, role }).await,
        _ => Err(ApiError::method("PUT, DELETE")),
    }
}

async fn hash(request: &ApiRequest<'_>, password: Option<String>) -> Result<Option<PasswordHash>, ApiError> {
    let Some(password) = password else { return Ok(None) };
    Ok(Some(request.kv.hash_password(&password).await.map_err(ApiError::write)?.value))
}

fn describe(name: &str, user: &User) -> json::User {
    let roles = user.roles.iter().cloned().collect();
    json::User { name: name.to_owned(), roles, has_password: user.password.is_some() }
}
