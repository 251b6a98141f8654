//! `GET /v1/locks`: the names of the locks that are in use.

use raftkv_json_types::{ListedLock, LockList};
use raftkv_store::Revisioned;

use super::fields::borrow;
use super::{ApiRequest, HandlerResult, Success};

pub async fn get(request: &ApiRequest<'_>) -> HandlerResult {
    let Revisioned { header, value: names } = request.kv.lock_names().await?;
    let locks = names.iter().map(|name| ListedLock { name: borrow(name) }).collect();
    Success::large_json(header, &LockList { locks }, request.client)
}
