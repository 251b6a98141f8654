//! `GET /v1/watch`: changes as server-sent events, for a browser's `EventSource` or `curl -N`. With
//! `wait=`, a long poll for scripts.
//!
//! An event ID is `REVISION.N.CLUSTER`, for the Nth change in a revision. A client can resume after
//! its last ID on any member. It gets an error if the cluster was re-created.
//!
//! A stream sends `progress` after the last event of each revision, and never within one. With
//! `initial`, a stream that cannot resume starts over: it sends `reset`, a put for each current key,
//! and `progress`.
//!
//! A member that is unavailable would show no changes, so it ends its watches and rejects new ones.

use std::sync::Arc;
use std::time::Duration;

use async_stream::stream;
use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use hyper::StatusCode;
use raftkv_front_end::Period;
use raftkv_front_end::http::client::ConnectedClient;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::response::{EVENTS, JSON, RECONNECT, ResponseBody};
use raftkv_json_types::{ErrorCode, WatchError, WatchMark, WatchMessage};
use raftkv_store::{
    self as store, ApplyError, ClusterId, Consistency, Header, KeyRange, ListParts, Query, Rejection, Revisioned,
    WatchPosition, Watcher,
};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, timeout_at};

use super::events::{Encoded, EventFormat, SharedEvents, encode_poll, id, put, write_end_of, write_message};
use super::{ApiRequest, HandlerResult, ResponseContent, Success};

/// Interval between progress events. They keep proxies from closing an idle stream.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The event ID of a `reset` and of the keys after it. It names no position, so a client that
/// reconnects with only some of the keys starts over.
const INITIAL_ID: &str = "initial";

pub async fn get(request: &mut ApiRequest<'_>) -> HandlerResult {
    let parameters = &mut request.parameters;
    let range = parameters.range()?.unwrap_or(KeyRange::ALL);
    let revision = parameters.number("revision")?;
    let prev = parameters.flag("prev")?;
    let initial = parameters.flag("initial")?;
    let wait_millis = parameters.millis("wait")?;
    let id_in_query = parameters.bytes("last_event_id");
    if initial && (revision.is_some() || wait_millis.is_some()) {
        return Err(ApiError::bad_request("initial= streams the current keys, so remove revision= and wait="));
    }
    let period = request.api.availability.period();
    if !period.is_available {
        return Err(no_leader());
    }

    let id_in_header = request.headers.last_event_id.as_ref().map(|id| id.as_bytes());
    // The header wins: a reconnecting browser reuses the URL, and sends the last event ID.
    let position = match id_in_header.or(id_in_query.as_deref()) {
        Some(event_id) => resume_position(request.kv, event_id, initial).await?,
        None => None,
    };
    let watch = match position {
        Some(position) => request.kv.resume(range, position).await,
        None => request.kv.watch(range, revision).await,
    };
    let Revisioned { header, value: watcher } = watch?;

    let cluster_id = request.api.service.cluster_id().await?;
    let format = if wait_millis.is_some() { EventFormat::LongPoll { prev } } else { EventFormat::Stream { prev } };
    let reader = EventReader {
        watcher,
        client: request.client.clone(),
        events: request.events.clone(),
        format,
        cluster_id,
        period,
    };
    if let Some(millis) = wait_millis {
        return long_poll(reader, Duration::from_millis(millis), header).await;
    }

    let phase = match position {
        None if initial => Phase::Reset,
        Some(WatchPosition { revision, offset: 1.. }) => Phase::Within(revision),
        Some(_) | None => Phase::Between,
    };
    let mut stream = EventStream { reader, initial, phase };
    // Without `initial`, a compacted position fails here, so the client gets an error status.
    let first = stream.next().await?;
    Ok(Success::stream(header, EVENTS, ResponseBody::stream(events(stream, first).map(Ok))))
}

/// Returns the position at which a client resumes after `event_id`.
///
/// An ID that is invalid or from another cluster is an error. With `initial`, it gives `None`
/// instead, so that the stream starts over.
async fn resume_position(
    kv: store::Session<'_>,
    event_id: &[u8],
    initial: bool,
) -> Result<Option<WatchPosition>, ApiError> {
    let Some((position, cluster_id)) = parse_id(event_id) else {
        if initial {
            return Ok(None);
        }
        return Err(ApiError::bad_request("invalid event ID; pass the last event's ID unchanged"));
    };
    match kv.check_cluster_id(cluster_id).await {
        Ok(_) => Ok(Some(position)),
        Err(failed) if initial && failed.error == store::Error::AnotherCluster => Ok(None),
        Err(failed) => Err(failed.into()),
    }
}

/// A watcher whose events are encoded.
struct EventReader {
    watcher: Watcher,
    client: Arc<ConnectedClient>,
    events: Arc<SharedEvents>,
    format: EventFormat,
    cluster_id: ClusterId,
    /// Ends when the member becomes unavailable.
    period: Period,
}

impl EventReader {
    async fn next(&mut self) -> Result<Option<Encoded>, store::Error> {
        self.events.next(&mut self.watcher, self.format, self.cluster_id, self.client.account()).await
    }

    /// Waits until there may be new events. Returns false if the client has left, the server stops,
    /// or the member has become unavailable.
    async fn changed(&mut self) -> bool {
        let changed = self.period.ended.run_until_cancelled(self.watcher.changed());
        self.client.wait(changed).await.flatten().is_some()
    }
}

fn no_leader() -> ApiError {
    store::Error::NotApplied(Rejection::NoLeader).into()
}

/// Responds with the first events, or with none after `time` or on shutdown.
async fn long_poll(mut reader: EventReader, time: Duration, header: Header) -> HandlerResult {
    let deadline = Instant::now() + time;
    let (text, revision) = loop {
        if let Some(found) = reader.next().await? {
            break (found.text, found.revision);
        }
        // `Err` means that the time is up, and `Ok(false)` that the watch has ended.
        if timeout_at(deadline, reader.changed()).await != Ok(true) {
            if reader.period.ended.is_cancelled() {
                return Err(no_leader());
            }
            let next = reader.watcher.position();
            let revision = reader.watcher.seen();
            break (encode_poll(&[], revision, next, reader.cluster_id, false).into(), revision);
        }
    };
    Ok(Success::new(StatusCode::OK, Header { revision, ..header }, ResponseContent::Whole(JSON, text)))
}

/// A watch that sends server-sent events.
struct EventStream {
    reader: EventReader,
    /// Whether the stream starts over after a compaction, instead of failing.
    initial: bool,
    phase: Phase,
}

/// What the client of a stream has received.
enum Phase {
    /// Nothing from which the stream can continue.
    Reset,
    /// Some of the keys at this revision.
    Listing { revision: u64, rest: Box<ListParts> },
    /// Some changes of this revision, but not its end.
    Within(u64),
    /// Only whole revisions.
    Between,
}

impl EventStream {
    /// Returns the next text to send, which may be empty.
    async fn next(&mut self) -> Result<Bytes, store::Error> {
        // The futures of a list are boxed, so that they do not enlarge every idle watch.
        match &mut self.phase {
            Phase::Reset => Box::pin(self.start_over()).await,
            Phase::Listing { revision, rest } => {
                let mut text = Vec::new();
                if let Some(part) = Box::pin(rest.next()).await {
                    for entry in part?.entries {
                        write_message(
                            &mut text,
                            Some(INITIAL_ID),
                            &WatchMessage::Change(put(&entry.key, &entry.found)),
                        );
                    }
                } else {
                    write_end_of(&mut text, *revision, self.reader.cluster_id);
                    self.phase = Phase::Between;
                }
                Ok(text.into())
            }
            Phase::Within(_) | Phase::Between => match self.reader.next().await {
                Err(store::Error::Apply(ApplyError::Compacted { .. })) if self.initial => {
                    Box::pin(self.start_over()).await
                }
                found => Ok(self.advance(found?)),
            },
        }
    }

    /// Starts to list the current keys, restarts the watcher just after the revision of that list,
    /// and returns the `reset` event.
    async fn start_over(&mut self) -> Result<Bytes, store::Error> {
        let EventReader { watcher, client, .. } = &mut self.reader;
        let kv = client.api.session(watcher.caller());
        let keys = watcher.keys().clone();
        // The list is not older than the client's copy: either the watch has just passed a read
        // barrier, or this member has compacted beyond the client's position.
        let list = kv.parts(Query::new(keys.clone()), Consistency::Stale).await?;
        let revision = list.header.revision;
        *watcher = kv.resume(keys, WatchPosition::start_of(revision + 1)).await?.value;
        self.phase = Phase::Listing { revision, rest: Box::new(list.value) };

        let mut text = Vec::new();
        write_message(&mut text, Some(INITIAL_ID), &WatchMessage::Reset(WatchMark { revision }));
        Ok(text.into())
    }

    /// Returns the text for one read of the watcher.
    ///
    /// The previous read may have stopped in the middle of a revision whose remaining changes
    /// affect only unwatched keys. No further event would then mark the end of that revision, so
    /// this function adds the `progress` event.
    fn advance(&mut self, found: Option<Encoded>) -> Bytes {
        let mut end = Vec::new();
        if let Phase::Within(revision) = self.phase {
            let next_revision = match &found {
                Some(events) => *events.span.start(),
                None => self.reader.watcher.position().revision,
            };
            if next_revision > revision {
                write_end_of(&mut end, revision, self.reader.cluster_id);
                self.phase = Phase::Between;
            }
        }

        let Some(Encoded { text, revision: complete, span }) = found else { return end.into() };
        self.phase = if *span.end() > complete { Phase::Within(*span.end()) } else { Phase::Between };
        if end.is_empty() { text } else { [&end[..], &text].concat().into() }
    }

    /// Returns an event with the position at which the client can resume, unless the client has
    /// only a part of a revision.
    fn progress(&mut self) -> Option<Bytes> {
        let Phase::Between = self.phase else { return None };
        let EventReader { watcher, cluster_id, .. } = &mut self.reader;
        let id = id(watcher.position(), *cluster_id);
        let mut text = Vec::new();
        write_message(&mut text, Some(&id), &WatchMessage::Progress(WatchMark { revision: watcher.seen() }));
        Some(text.into())
    }
}

/// Why a stream has stopped waiting.
enum Wakeup {
    Changed,
    ProgressDue,
    /// The client has left, the server stops, or the member has become unavailable.
    Ended,
}

/// Returns events until the client leaves, the server stops or becomes unavailable, or the watch
/// fails.
fn events(mut stream: EventStream, first: Bytes) -> impl Stream<Item = Bytes> {
    stream! {
        let mut progress = interval(PROGRESS_INTERVAL);
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
        if let Phase::Listing { .. } = stream.phase {
            // The list ends with a progress event, which replaces the immediate first one.
            progress.reset();
        }
        let mut found = Ok(first);
        loop {
            match found {
                Ok(text) if text.is_empty() => {}
                Ok(text) => yield text,
                Err(error) => {
                    yield encode_error(error);
                    return;
                }
            }

            match wait(&mut stream, &mut progress).await {
                Wakeup::Changed => {}
                Wakeup::ProgressDue => if let Some(text) = stream.progress() {
                    yield text;
                },
                Wakeup::Ended => {
                    let is_unavailable = stream.reader.period.ended.is_cancelled();
                    if is_unavailable {
                        yield [&stream.progress().unwrap_or_default(), RECONNECT.as_bytes()].concat().into();
                    }
                    return;
                }
            }
            found = stream.next().await;
        }
    }
}

/// Waits for a change, for the next progress event, or for the end of the stream.
async fn wait(stream: &mut EventStream, progress: &mut Interval) -> Wakeup {
    // A new watcher counts as changed until its first read, so a list does not wait here.
    tokio::select! {
        biased;
        is_changed = stream.reader.changed() => if is_changed { Wakeup::Changed } else { Wakeup::Ended },
        _ = progress.tick() => Wakeup::ProgressDue,
    }
}

/// Returns the last text of a stream that has failed.
fn encode_error(error: store::Error) -> Bytes {
    let error = ApiError::read_failed(error);
    if error.code == ErrorCode::Unavailable {
        return RECONNECT.into();
    }
    let message = WatchMessage::Error(WatchError { code: error.code.as_str().to_owned(), detail: error.message() });
    let mut text = Vec::new();
    write_message(&mut text, None, &message);
    text.into()
}

/// Parses an event ID.
fn parse_id(id: &[u8]) -> Option<(WatchPosition, ClusterId)> {
    let mut parts = std::str::from_utf8(id).ok()?.splitn(3, '.');
    let revision = parts.next()?.parse().ok()?;
    let offset = parts.next()?.parse::<u32>().ok()?;
    Some((WatchPosition { revision, offset: offset as usize }, ClusterId::parse(parts.next()?)?))
}
