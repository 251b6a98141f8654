//! `GET /v1/watch`: changes as server-sent events, which a browser's `EventSource` and `curl -N`
//! understand. With `wait=`, one answer for scripts.
//!
//! The ID of an event is `REVISION.N.STORE`, for the Nth change of a revision. A client that names its
//! last ID continues after it, at any member. If the store was replaced, the client learns that.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::HeaderValue;
use tokio::time::{Instant, interval, timeout_at};
use tokio_util::sync::CancellationToken;

use super::events::{Encoded, Format, SharedEvents, encode_answer, id};
use super::{Content, Outcome, Request, Success};
use crate::api::http::reply::{ApiError, Stream, StreamSender};
use raftkv_kv::{ApplyError, ClusterId, Header, KeyRange, Revisioned, Watcher};

/// Time between two progress events. They also show whether the client is still there.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

const EVENTS: HeaderValue = HeaderValue::from_static("text/event-stream");

pub async fn get(mut request: Request<'_>) -> Outcome {
    let parameters = &mut request.parameters;
    let range = parameters.range()?.unwrap_or(KeyRange::ALL);
    let revision = parameters.number("revision")?;
    let (prev, wait_millis) = (parameters.flag("prev")?, parameters.millis("wait")?);
    let last = parameters.bytes("last_event_id");
    parameters.end()?;
    let header = request.headers.last_event_id.as_ref().map(|id| id.as_bytes().to_vec());
    // The header is newer: a browser repeats the URL, and sends the ID of the last event.
    let watch = match header.or(last) {
        Some(id) => {
            let (position, cluster_id) = parse_id(&id)
                .ok_or_else(|| ApiError::bad_request("this is no event ID; use the one of the last event as it is"))?;
            request.kv.check_cluster_id(cluster_id).await.map(|same| same.map(|()| request.kv.resume(range, position)))
        }
        None => request.kv.watch(range, revision).await,
    };
    let Revisioned { header, value: watcher } = watch.map_err(ApiError::read)?;
    let cluster_id = request.api.service.cluster_id().await.map_err(ApiError::unread)?;
    let stop = request.stopping.clone();
    let format = if wait_millis.is_some() { Format::HttpResponse { prev } } else { Format::Stream { prev } };
    let mut reader = Reader { watcher, events: request.api.events.clone(), format, cluster_id };
    if let Some(millis) = wait_millis {
        return wait(reader, Duration::from_millis(millis), header, &stop).await;
    }
    // A watcher whose position is gone hears it at once, with a status that ends a browser's tries.
    let first = reader.next().await.map_err(|refused| ApiError::unread(refused.into()))?;
    let (sender, body) = Stream::new(1);
    tokio::spawn(send(reader, first, sender, stop));
    Ok(Success::new(StatusCode::OK, header, Content::Stream { kind: EVENTS, body, about_bytes: None }))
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

/// Answers with the first events, or with none after `time` or when the server stops.
async fn wait(mut reader: Reader, time: Duration, header: Header, stop: &CancellationToken) -> Outcome {
    let deadline = Instant::now() + time;
    let Encoded { text, revision } = loop {
        if let Some(found) = reader.next().await.map_err(|refused| ApiError::unread(refused.into()))? {
            break found;
        }
        let watcher = &mut reader.watcher;
        let changed = timeout_at(deadline, stop.run_until_cancelled(watcher.changed())).await;
        if !matches!(changed, Ok(Some(()))) {
            let (next, revision) = (watcher.position(), watcher.seen());
            break Encoded { text: encode_answer(&[], revision, next, reader.cluster_id, false).into(), revision };
        }
    };
    Ok(Success::new(StatusCode::OK, Header { revision, ..header }, Content::Json(text)))
}

/// Sends events until the client leaves, the server stops, or the history has lost the watcher's
/// position.
async fn send(mut reader: Reader, first: Option<Encoded>, mut sender: StreamSender, stop: CancellationToken) {
    let mut progress = interval(PROGRESS_INTERVAL);
    let mut found = Ok(first);
    loop {
        let (text, is_last) = match found {
            Ok(events) => (events.map(|events| events.text), false),
            Err(refused) => (Some(encode_error(refused)), true),
        };
        let is_taken = match text {
            Some(text) => sender.send_data(text).await.is_ok(),
            None => true,
        };
        if !is_taken || is_last {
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

fn encode_error(refused: ApplyError) -> Bytes {
    let data = serde_json::json!({ "code": "compacted", "detail": refused.to_string() });
    format!("event: error\ndata: {data}\n\n").into()
}

/// Returns the position in the changes, and the store.
fn parse_id(id: &[u8]) -> Option<((u64, usize), ClusterId)> {
    let mut parts = std::str::from_utf8(id).ok()?.splitn(3, '.');
    let (revision, number) = (parts.next()?.parse().ok()?, parts.next()?.parse::<u32>().ok()?);
    Some(((revision, number as usize), ClusterId::parse(parts.next()?)?))
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use tokio::time::timeout;

    use super::*;
    use raftkv_kv::testing::Member;

    /// Otherwise the connections of clients that are gone would use up all places.
    #[tokio::test(start_paused = true)]
    async fn lost_client_is_noticed_although_nothing_changes() {
        let watcher = Member::start().session().resume(KeyRange::ALL, (2, 0));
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
