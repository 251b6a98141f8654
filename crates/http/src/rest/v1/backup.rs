//! `/v1/backup`: a copy of the whole store.

use futures_util::stream::{TryStreamExt, poll_fn};
use hyper::StatusCode;
use raftkv_front_end::http::response::{BYTES, ResponseBody, StreamAborted};
use raftkv_store::Revisioned;

use super::{ApiRequest, HandlerResult, ResponseContent, Success};

/// Streams the file. On failure, the client sees a broken connection.
pub async fn get(request: &ApiRequest<'_>) -> HandlerResult {
    let Revisioned { header, value: backup } = request.kv.backup().await?;
    let estimated_bytes = Some(backup.estimated_bytes);
    let mut parts = backup.parts();
    let parts = poll_fn(move |cx| parts.poll_recv(cx)).map_err(|error| StreamAborted(error.to_string()));
    let content = ResponseContent::Stream { kind: BYTES, body: ResponseBody::stream(parts), estimated_bytes };
    Ok(Success::new(StatusCode::OK, header, content))
}
