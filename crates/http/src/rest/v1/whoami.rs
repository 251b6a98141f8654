//! `GET /v1/auth/whoami`: the caller's user and its permissions.

use raftkv_front_end::http::error::ApiError;
use raftkv_json_types::Whoami;
use raftkv_store::{Requirement, Revisioned};

use super::{ApiRequest, HandlerResult, Success, roles};

pub async fn get(request: ApiRequest<'_>) -> HandlerResult {
    request.reject_unused()?;
    let user = request.kv.own_name().await.map_err(ApiError::read)?.value;
    let Revisioned { header, value: own_roles } = request.kv.own_roles().await.map_err(ApiError::read)?;
    let permissions = own_roles.iter().flat_map(|role| roles::describe_permissions(role)).collect();
    let is_root = request.kv.is_permitted(Requirement::Root);
    Success::large_json(header, &Whoami { user, is_root, permissions }, request.client)
}
