//! The handlers of the native API under `/v1`, described by `docs/http-api.md` and `openapi.json`.
//!
//! Handlers only translate between HTTP and [`Session`](raftkv_store::Session).

pub(super) mod auth;
pub(super) mod backup;
pub(super) mod browse;
pub(super) mod clients;
mod cursor;
pub(super) mod history;
pub(super) mod keys;
pub(super) mod leases;
pub(super) mod list;
pub(super) mod lock_list;
pub(super) mod locks;
pub(crate) mod members;
pub(super) mod roles;
pub(super) mod txn;
pub(super) mod undo;
pub(super) mod users;
pub(super) mod watch;
pub(super) mod whoami;

use hyper::StatusCode;
use raftkv_front_end::http::response::JSON;

use super::request::ApiRequest;
use super::response::{HandlerResult, ResponseContent, Success};
use super::{events, fields};

pub const PREFIX: &str = "/v1/";

pub(super) async fn openapi(request: &ApiRequest<'_>) -> HandlerResult {
    let content = ResponseContent::Whole(JSON, include_str!("openapi.json").into());
    Ok(Success::new(StatusCode::OK, request.api.service.position(), content))
}
