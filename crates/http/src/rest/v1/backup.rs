//! `/v1/backup`: a copy of the whole store.

use futures_util::stream::{TryStreamExt, poll_fn};
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::response::{BYTES, ResponseBody, StreamAborted};
use raftkv_store::Revisioned;

use super::{ApiRequest, HandlerResult, Success};

/// Streams the file. On failure, the client sees a broken connection.
pub async fn get(request: ApiRequest<'_>) -> HandlerResult {
    request.reject_unused()?;
    let Revisioned { header, value: backup } = request.kv.backup().await.map_err(ApiError::read)?;
    let estimated_bytes = Some(backup.estimated_bytes);
    let mut parts = backup.parts();
    let parts = poll_fn(move |cx| parts.poll_recv(cx)).map_err(|error| StreamAborted(error.to_string()));
    Ok(Success { estimated_bytes, ..Success::stream(header, BYTES, ResponseBody::stream(parts)) })
}
