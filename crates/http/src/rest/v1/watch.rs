//! `GET /v1/watch`: changes as server-sent events, for a browser's `EventSource` or `curl -N`. With
//! `wait=`, a long poll for scripts.
//!
//! An event ID is `REVISION.N.CLUSTER`, for the Nth change in a revision. A client can resume after
//! its last ID on any member. It gets an error if the cluster was re-created.
//!
//! A member that is unavailable would show no changes, so it ends its watches and rejects new ones.

use std::sync::Arc;
use std::time::Duration;

use async_stream::stream;
use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use hyper::StatusCode;
use raftkv_front_end::Period;
use raftkv_front_end::http::client::Client;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::response::{EVENTS, RECONNECT, ResponseBody};
use raftkv_store::{self as store, ClusterId, Header, KeyRange, Rejection, Revisioned, WatchPosition, Watcher};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout_at};

use super::events::{Encoded, Format, SharedEvents, encode_poll, id};
use super::{Content, HandlerResult, Request, Success};

/// Interval between progress events. They keep proxies from closing an idle stream.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

pub async fn get(mut request: Request<'_>) -> HandlerResult {
    let parameters = &mut request.parameters;
    let range = parameters.range()?.unwrap_or(KeyRange::ALL);
    let revision = parameters.number("revision")?;
    let prev = parameters.flag("prev")?;
    let wait_millis = parameters.millis("wait")?;
    let id_in_query = parameters.bytes("last_event_id");
    parameters.reject_unused()?;
    let period = request.api.availability.period();
    if !period.is_available {
        return Err(no_leader());
    }

    let id_in_header = request.headers.last_event_id.as_ref().map(|id| id.as_bytes());
    // The header wins: a reconnecting browser reuses the URL, and sends the last event ID.
    let watch = match id_in_header.or(id_in_query.as_deref()) {
        Some(id) => {
            let (position, cluster_id) = parse_id(id)
                .ok_or_else(|| ApiError::bad_request("invalid event ID; pass the last event's ID unchanged"))?;
            request.kv.check_cluster_id(cluster_id).await.map_err(ApiError::read)?;
            request.kv.resume(range, position).await
        }
        None => request.kv.watch(range, revision).await,
    };
    let Revisioned { header, value: watcher } = watch.map_err(ApiError::read)?;

    let cluster_id = request.api.service.cluster_id().await.map_err(ApiError::read_failed)?;
    let format = if wait_millis.is_some() { Format::LongPoll { prev } } else { Format::Stream { prev } };
    let mut reader =
        Reader { watcher, client: request.client.clone(), events: request.events.clone(), format, cluster_id, period };
    if let Some(millis) = wait_millis {
        return long_poll(reader, Duration::from_millis(millis), header).await;
    }
    // A compacted position fails immediately, with a status that stops a browser's retries.
    let first = reader.next().await.map_err(ApiError::read_failed)?;
    Ok(Success::stream(header, EVENTS, ResponseBody::stream(events(reader, first).map(Ok))))
}

/// A watcher whose events are encoded.
struct Reader {
    watcher: Watcher,
    client: Arc<Client>,
    events: Arc<SharedEvents>,
    format: Format,
    cluster_id: ClusterId,
    /// Ends when the member becomes unavailable.
    period: Period,
}

impl Reader {
    async fn next(&mut self) -> Result<Option<Encoded>, store::Error> {
        self.events.next(&mut self.watcher, self.format, self.cluster_id, self.client.account()).await
    }

    /// Waits until there may be new events. Returns false if the client has left, the server stops,
    /// or the member has become unavailable.
    async fn changed(&mut self) -> bool {
        let changed = self.period.ended.run_until_cancelled(self.watcher.changed());
        self.client.wait(changed).await.flatten().is_some()
    }

    /// Returns an event with the position at which the client can resume.
    fn progress(&mut self) -> String {
        let id = id(self.watcher.position(), self.cluster_id);
        let seen = self.watcher.seen();
        format!("event: progress\nid: {id}\ndata: {{\"revision\":{seen}}}\n\n")
    }
}

fn no_leader() -> ApiError {
    ApiError::read_failed(store::Error::NotApplied(Rejection::NoLeader))
}

/// Responds with the first events, or with none after `time` or on shutdown.
async fn long_poll(mut reader: Reader, time: Duration, header: Header) -> HandlerResult {
    let deadline = Instant::now() + time;
    let Encoded { text, revision } = loop {
        if let Some(found) = reader.next().await.map_err(ApiError::read_failed)? {
            break found;
        }
        // `Err` means that the time is up, and `Ok(false)` that the watch has ended.
        if timeout_at(deadline, reader.changed()).await != Ok(true) {
            if reader.period.ended.is_cancelled() {
                return Err(no_leader());
            }
            let next = reader.watcher.position();
            let revision = reader.watcher.seen();
            break Encoded { text: encode_poll(&[], revision, next, reader.cluster_id, false).into(), revision };
        }
    };
    Ok(Success::new(StatusCode::OK, Header { revision, ..header }, Content::Json(text)))
}

/// Why a stream has stopped waiting.
enum Wakeup {
    Changed,
    ProgressDue,
    /// The client has left, the server stops, or the member has become unavailable.
    Ended,
}

/// Returns events until the client leaves, the server stops or becomes unavailable, or the position
/// is compacted.
fn events(mut reader: Reader, first: Option<Encoded>) -> impl Stream<Item = Bytes> {
    stream! {
        let mut progress = interval(PROGRESS_INTERVAL);
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut found = Ok(first);
        loop {
            match found {
                Ok(Some(events)) => yield events.text,
                Ok(None) => {}
                Err(error) => {
                    yield encode_error(error);
                    return;
                }
            }

            let wakeup = tokio::select! {
                biased;
                is_changed = reader.changed() => if is_changed { Wakeup::Changed } else { Wakeup::Ended },
                _ = progress.tick() => Wakeup::ProgressDue,
            };
            match wakeup {
                Wakeup::Changed => {}
                Wakeup::ProgressDue => yield reader.progress().into(),
                Wakeup::Ended => {
                    let is_unavailable = reader.period.ended.is_cancelled();
                    if is_unavailable {
                        yield (reader.progress() + RECONNECT).into();
                    }
                    return;
                }
            }
            found = reader.next().await;
        }
    }
}

fn encode_error(error: store::Error) -> Bytes {
    let error = ApiError::read_failed(error);
    let data = serde_json::json!({ "code": error.code(), "detail": error.reason });
    format!("event: error\ndata: {data}\n\n").into()
}

/// Parses an event ID.
fn parse_id(id: &[u8]) -> Option<(WatchPosition, ClusterId)> {
    let mut parts = std::str::from_utf8(id).ok()?.splitn(3, '.');
    let revision = parts.next()?.parse().ok()?;
    let offset = parts.next()?.parse::<u32>().ok()?;
    Some((WatchPosition { revision, offset: offset as usize }, ClusterId::parse(parts.next()?)?))
}
