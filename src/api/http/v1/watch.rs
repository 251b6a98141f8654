//! `GET /v1/watch`: changes as server-sent events, for a browser's `EventSource` or `curl -N`. With
//! `wait=`, a long poll for scripts.
//!
//! An event ID is `REVISION.N.CLUSTER`, for the Nth change in a revision. A client can resume after
//! its last ID on any member. It gets an error if the cluster was re-created.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::HeaderValue;
use raftkv_kv::{ApplyError, ClusterId, Header, KeyRange, Revisioned, WatchPosition, Watcher};
use tokio::time::{Instant, interval, timeout_at};
use tokio_util::sync::CancellationToken;

use super::events::{Encoded, Format, SharedEvents, encode_poll, id};
use super::{Content, HandlerResult, Request, Success};
use crate::api::error::ApiError;
use crate::api::response::{Stream, StreamSender};

/// Interval between progress events. They also detect disconnected clients.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

const EVENTS: HeaderValue = HeaderValue::from_static("text/event-stream");

pub async fn get(mut request: Request<'_>) -> HandlerResult {
    let parameters = &mut request.parameters;
    let range = parameters.range()?.unwrap_or(KeyRange::ALL);
    let revision = parameters.number("revision")?;
    let (prev, wait_millis) = (parameters.flag("prev")?, parameters.millis("wait")?);
    let last = parameters.bytes("last_event_id");
    parameters.end()?;
    let header = request.headers.last_event_id.as_ref().map(|id| id.as_bytes());
    // The header wins: a reconnecting browser reuses the URL, and sends the last event ID.
    let watch = match header.or(last.as_deref()) {
        Some(id) => {
            let (position, cluster_id) = parse_id(id)
                .ok_or_else(|| ApiError::bad_request("invalid event ID; pass the last event's ID unchanged"))?;
            request.kv.check_cluster_id(cluster_id).await.and_then(|_| request.kv.resume(range, position))
        }
        None => request.kv.watch(range, revision).await,
    };
    let Revisioned { header, value: watcher } = watch.map_err(ApiError::read)?;
    let cluster_id = request.api.service.cluster_id().await.map_err(ApiError::read_failed)?;
    let stop = request.client.stopping.clone();
    let format = if wait_millis.is_some() { Format::LongPoll { prev } } else { Format::Stream { prev } };
    let mut reader = Reader { watcher, events: request.events.clone(), format, cluster_id };
    if let Some(millis) = wait_millis {
        return wait(reader, Duration::from_millis(millis), header, &stop).await;
    }
    // A compacted position fails immediately, with a status that stops a browser's retries.
    let first = reader.next().await.map_err(|rejection| ApiError::read_failed(rejection.into()))?;
    let (sender, body) = Stream::new(1);
    tokio::spawn(send(reader, first, sender, stop));
    Ok(Success::stream(header, EVENTS, body, None))
}

/// A watcher whose events are encoded.
struct Reader {
    watcher: Watcher,
    events: Arc<SharedEvents>,
    format: Format,
    cluster_id: ClusterId,
}

impl Reader {
    async fn next(&mut self) -> Result<Option<Encoded>, ApplyError> {
        self.events.next(&mut self.watcher, self.format, self.cluster_id).await
    }
}

/// Responds with the first events, or with none after `time` or on shutdown.
async fn wait(mut reader: Reader, time: Duration, header: Header, stop: &CancellationToken) -> HandlerResult {
    let deadline = Instant::now() + time;
    let Encoded { text, revision } = loop {
        if let Some(found) = reader.next().await.map_err(|rejection| ApiError::read_failed(rejection.into()))? {
            break found;
        }
        let watcher = &mut reader.watcher;
        let changed = timeout_at(deadline, stop.run_until_cancelled(watcher.changed())).await;
        if !matches!(changed, Ok(Some(()))) {
            let (next, revision) = (watcher.position(), watcher.seen());
            break Encoded { text: encode_poll(&[], revision, next, reader.cluster_id, false).into(), revision };
        }
    };
    Ok(Success::new(StatusCode::OK, Header { revision, ..header }, Content::Json(text)))
}

/// Sends events until the client disconnects, the server stops, or the position is compacted.
async fn send(mut reader: Reader, first: Option<Encoded>, mut sender: StreamSender, stop: CancellationToken) {
    let mut progress = interval(PROGRESS_INTERVAL);
    let mut found = Ok(first);
    loop {
        let is_last = found.is_err();
        let text = found.map_or_else(|error| Some(encode_error(error)), |events| events.map(|events| events.text));
        if let Some(text) = text
            && (sender.send_data(text).await.is_err() || is_last)
        {
            return;
        }
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            () = reader.watcher.changed() => {}
            _ = progress.tick() => {
                let watcher = &mut reader.watcher;
                let (id, seen) = (id(watcher.position(), reader.cluster_id), watcher.seen());
                let text = format!("event: progress\nid: {id}\ndata: {{\"revision\":{seen}}}\n\n");
                if sender.send_data(Bytes::from(text)).await.is_err() {
                    return;
                }
            }
        }
        found = reader.next().await;
    }
}

fn encode_error(rejection: ApplyError) -> Bytes {
    let data = serde_json::json!({ "code": "compacted", "detail": rejection.to_string() });
    format!("event: error\ndata: {data}\n\n").into()
}

/// Parses an event ID.
fn parse_id(id: &[u8]) -> Option<(WatchPosition, ClusterId)> {
    let mut parts = std::str::from_utf8(id).ok()?.splitn(3, '.');
    let (revision, offset) = (parts.next()?.parse().ok()?, parts.next()?.parse::<u32>().ok()?);
    Some((WatchPosition { revision, offset: offset as usize }, ClusterId::parse(parts.next()?)?))
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use tokio::time::timeout;

    use super::*;
    use raftkv_kv::testing::Member;

    /// Otherwise dead connections would exhaust the connection limit.
    #[tokio::test(start_paused = true)]
    async fn lost_client_is_noticed_although_nothing_changes() {
        let watcher = Member::start().session().resume(KeyRange::ALL, WatchPosition::start_of(2)).unwrap().value;
        let format = Format::Stream { prev: false };
        let reader = Reader { watcher, events: Arc::default(), format, cluster_id: ClusterId::new(7).unwrap() };
        let (sender, mut body) = Stream::new(1);
        let sending = tokio::spawn(send(reader, None, sender, CancellationToken::new()));
        for _ in 0..3 {
            timeout(2 * PROGRESS_INTERVAL, body.frame()).await.expect("a progress event").unwrap().unwrap();
        }
        drop(body);
        timeout(2 * PROGRESS_INTERVAL, sending).await.expect("the watch ends").unwrap();
    }
}
