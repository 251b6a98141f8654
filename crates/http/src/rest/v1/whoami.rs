//! `GET /v1/auth/whoami`: the caller's user and its permissions.

use raftkv_json_types::Whoami;
use raftkv_store::{Requirement, Revisioned};

use super::{ApiRequest, HandlerResult, Success, roles};

pub async fn get(request: &ApiRequest<'_>) -> HandlerResult {
    let user = request.kv.own_name().await?.value;
    let Revisioned { header, value: own_roles } = request.kv.own_roles().await?;
    let permissions = own_roles.iter().flat_map(|role| roles::describe_permissions(role)).collect();
    let is_root = request.kv.is_permitted(Requirement::Root);
    Success::large_json(header, &Whoami { user, is_root, permissions }, request.client)
}
