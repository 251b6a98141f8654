//! `/v1/auth`: turns authentication on and off, and issues and revokes tokens. Also has what the
//! handlers of users and roles share.

use percent_encoding::percent_decode_str;
use raftkv_base::text::decode_body;
use raftkv_front_end::UNAUTHENTICATED_BYTES_MAX;
use raftkv_front_end::http::body;
use raftkv_front_end::http::error::ApiError;
use raftkv_json_types::{AuthSetting, LoginRequest, SetAuthRequest, Token};
use raftkv_store::{self as store, AuthChange, Revisioned};
use serde::de::DeserializeOwned;

use super::{ApiRequest, HandlerResult, Success};

pub async fn get(request: &mut ApiRequest<'_>) -> HandlerResult {
    let consistency = request.parameters.consistency()?;
    let Revisioned { header, value } = request.kv.auth_status(consistency).await?;
    Ok(Success::json(header, &AuthSetting { enabled: value.is_enabled }))
}

pub async fn put(request: &mut ApiRequest<'_>) -> HandlerResult {
    let SetAuthRequest { enabled } = read_json(request, r#"{"enabled": true}"#).await?;
    change(request, if enabled { AuthChange::Enable } else { AuthChange::Disable }).await
}

pub async fn log_in(request: &mut ApiRequest<'_>) -> HandlerResult {
    let LoginRequest { user, password } = read_json(request, r#"{"user": "…", "password": "…"}"#).await?;
    let issued = request.kv.issue_token(&user, &password, &request.client.last_password).await;
    let Revisioned { header, value: token } = issued?;
    Ok(Success::json(header, &Token { token }))
}

pub async fn log_out(request: &ApiRequest<'_>) -> HandlerResult {
    Ok(Success::done(request.kv.log_out().await?.header))
}

pub async fn change(request: &ApiRequest<'_>, change: AuthChange) -> HandlerResult {
    Ok(Success::done(request.kv.change_auth(change).await?.header))
}

/// Decodes the name of a user or a role, which is at `placeholder` in the path.
pub fn name(request: &ApiRequest<'_>, placeholder: &str) -> Result<String, ApiError> {
    let segment = request.argument(placeholder);
    let name =
        percent_decode_str(segment).decode_utf8().map_err(|_| ApiError::read_failed(store::Error::InvalidName))?;
    Ok(name.into_owned())
}

/// Reads a small JSON body. An error shows the expected `form` and quotes no input, which may be a
/// password.
pub async fn read_json<T: DeserializeOwned>(request: &mut ApiRequest<'_>, form: &str) -> Result<T, ApiError> {
    let too_large = || ApiError::too_large(&format!("the body exceeds {UNAUTHENTICATED_BYTES_MAX} bytes"));
    let text = body::read(request.client, request.body, UNAUTHENTICATED_BYTES_MAX, too_large).await?;
    serde_json::from_slice(&decode_body(&text.bytes)).map_err(|error| {
        let line = error.line();
        let column = error.column();
        ApiError::bad_request(format!("invalid body at line {line}, column {column}; send {form}")).not_applied()
    })
}
