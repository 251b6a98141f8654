//! `/v1/auth`: turns authentication on and off, and issues and revokes tokens. Also has what the
//! handlers of users and roles share.

use hyper::Method;
use percent_encoding::percent_decode_str;
use raftkv_base::text::decode_body;
use raftkv_front_end::UNAUTHENTICATED_BYTES_MAX;
use raftkv_front_end::http::body;
use raftkv_front_end::http::error::ApiError;
use raftkv_json_types::{AuthSetting, LoginRequest, SetAuthRequest, Token};
use raftkv_store::{self as store, AuthChange, Revisioned};
use serde::de::DeserializeOwned;

use super::{ApiRequest, HandlerResult, Success};

pub async fn status(mut request: ApiRequest<'_>) -> HandlerResult {
    match *request.method {
        Method::GET | Method::HEAD => {
            let consistency = request.parameters.consistency()?;
            request.reject_unused()?;
            let Revisioned { header, value } = request.kv.auth_status(consistency).await.map_err(ApiError::read)?;
            Ok(Success::json(header, &AuthSetting { enabled: value.is_enabled }))
        }
        Method::PUT => {
            request.reject_unused()?;
            let SetAuthRequest { enabled } = read_json(&mut request, r#"{"enabled": true}"#).await?;
            change(&request, if enabled { AuthChange::Enable } else { AuthChange::Disable }).await
        }
        _ => Err(ApiError::method("GET, HEAD, PUT")),
    }
}

/// Logs in, or logs out.
pub async fn tokens(mut request: ApiRequest<'_>) -> HandlerResult {
    request.reject_unused()?;
    if request.method == Method::DELETE {
        return Ok(Success::done(request.kv.log_out().await.map_err(ApiError::write)?.header));
    } else if request.method != Method::POST {
        return Err(ApiError::method("POST, DELETE"));
    }
    let LoginRequest { user, password } = read_json(&mut request, r#"{"user": "…", "password": "…"}"#).await?;
    let issued = request.kv.issue_token(&user, &password, &request.client.last_password).await;
    let Revisioned { header, value: token } = issued.map_err(ApiError::write)?;
    Ok(Success::json(header, &Token { token }))
}

pub async fn change(request: &ApiRequest<'_>, change: AuthChange) -> HandlerResult {
    Ok(Success::done(request.kv.change_auth(change).await.map_err(ApiError::write)?.header))
}

/// Decodes the name of a user or a role in a path.
pub fn name(segment: &str) -> Result<String, ApiError> {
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
        ApiError::bad_request(format!("not applied: invalid body at line {line}, column {column}; send {form}"))
    })
}
