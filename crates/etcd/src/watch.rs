//! The Watch service. One stream multiplexes many watchers, each with its own ID.
//!
//! A stream produces a response only when its client has read the previous response. Further events
//! stay in the store's history. Clients match responses to requests by order.
//!
//! - A *fragment* is a response with a part of one large revision. The client joins the fragments.
//! - A *progress notification* tells an idle watcher the revision that it has reached.
//! - A *progress request* asks for the revision that all watchers of the stream have reached.

use std::collections::{HashMap, HashSet};
use std::future::pending;
use std::task::{Context, Waker};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{StreamExt, try_unfold};
use raftkv_etcd_proto::etcdserverpb::watch_create_request::FilterType;
use raftkv_etcd_proto::etcdserverpb::watch_request::RequestUnion;
use raftkv_etcd_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use raftkv_etcd_proto::mvccpb::event::EventType;
use raftkv_etcd_proto::mvccpb::{Event, KeyValue};
use raftkv_store::{self as store, ApplyError, Denial, KeyEntry, Rejection, WatchPosition, Watcher};
use tokio::task::coop;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Status;

use crate::convert::{key_value, keys};
use crate::encoding::Encoding;
use crate::ready_queue::ReadyQueue;
use crate::{EtcdServices, Messages, Queued, error};

/// How often per progress interval a stream looks for idle watchers.
const IDLE_CHECKS: u32 = 10;

/// If the client accepts fragments, a response ends when it reaches this size.
const FRAGMENT_BYTES: usize = 1 << 20;

/// The delay between the confirmation of a resumed watch and its past events, on the JSON gateway.
/// It keeps a proxy from merging the two responses. etcd's own delay is up to 100 ms.
const RESUME_DELAY: Duration = Duration::from_millis(50);

/// How long a resumed watch on the gateway waits for a restarted member to catch up.
const CATCH_UP_WAIT_MAX: Duration = Duration::from_secs(2);

/// Bounds the IDs of ended watchers that a stream remembers. The limit is the number of its running
/// watchers, plus this number.
const ENDED_MAX: usize = 256;

/// Memory for an event in a response, besides its key and values.
const EVENT_BYTES: usize = 256;

/// The ID in a response that belongs to no watcher.
const NO_WATCH_ID: i64 = -1;

impl EtcdServices {
    pub fn watch(self, requests: Messages<Queued<WatchRequest>>, encoding: Encoding) -> Messages<WatchResponse> {
        let stream = WatchStream {
            etcd: self,
            encoding,
            requests: Some(requests),
            watches: HashMap::new(),
            ended: HashSet::new(),
            next_id: 0,
            ready: ReadyQueue::new(),
            fragmented: None,
            progress: None,
            waiting_progress: 0,
            idle: Vec::new(),
            idle_check: None,
        };
        try_unfold(stream, async |mut stream| Ok(stream.next().await?.map(|response| (response, stream)))).boxed()
    }
}

/// The watchers of one stream.
struct WatchStream {
    etcd: EtcdServices,
    encoding: Encoding,
    /// `None` after the last request.
    requests: Option<Messages<Queued<WatchRequest>>>,
    watches: HashMap<i64, Watch>,
    /// Watchers that ended because of a compaction or a denial. A client may still cancel them.
    ended: HashSet<i64>,
    next_id: i64,
    ready: ReadyQueue,
    /// The watcher that has sent a fragment. Its remaining fragments are sent before any other
    /// response, as clientv3 expects.
    fragmented: Option<i64>,
    /// The progress request that is being served.
    progress: Option<PendingProgress>,
    /// The number of progress requests that wait until the store reaches the start revision of
    /// every watcher.
    waiting_progress: usize,
    /// The watchers that are due for a progress notification.
    idle: Vec<i64>,
    /// When to look for idle watchers again. `None` if no watcher wants notifications.
    idle_check: Option<Instant>,
}

/// A progress request. Its response must follow all events up to `revision`, and precede all later
/// events. A reconnecting client resumes after that revision, and would otherwise miss or repeat
/// events.
struct PendingProgress {
    revision: u64,
    /// The watchers that may not have reached the revision.
    behind: Vec<i64>,
}

/// The store's `Watcher`, with the state that this stream keeps for it.
struct Watch {
    watcher: Watcher,
    /// The request, without its keys.
    options: WatchCreateRequest,
    /// The revision in the response that confirmed the watcher. Changes up to this revision were
    /// made before the watcher was created.
    created_at: u64,
    last_sent: Instant,
    /// Puts the watcher into the stream's queue.
    waker: Waker,
}

impl WatchStream {
    /// Returns the next response, or `None` when there are no more requests and no watchers.
    async fn next(&mut self) -> Result<Option<WatchResponse>, Status> {
        while self.requests.is_some() || !self.watches.is_empty() || self.progress.is_some() {
            let response = if let Some(id) = self.fragmented {
                self.read(id).await?
            } else if self.progress.is_some() {
                self.advance_progress().await?
            } else if let Some(id) = self.idle.pop() {
                self.notify_progress(id)
            } else {
                self.wait().await?
            };
            if response.is_some() {
                return Ok(response);
            }
            // Lets other tasks run. This is tokio's scheduling budget, not the memory budget.
            coop::consume_budget().await;
        }
        Ok(None)
    }

    /// Waits for a request or a change, and handles it.
    async fn wait(&mut self) -> Result<Option<WatchResponse>, Status> {
        let client = &self.etcd.client;
        let requests = &mut self.requests;
        let request = async {
            match requests {
                Some(requests) => requests.next().await,
                // No request can follow, so only a shutdown or a disconnect ends this wait.
                None => client.wait(pending()).await.unwrap_or(Some(Err(error::stopped()))),
            }
        };
        // Completes when `has_started` holds for all watchers.
        let started = async {
            let last_start = self.watches.values().map(|watch| watch.options.start_revision).max().unwrap_or(0);
            self.etcd.api.service.wait_for_revision(last_start.cast_unsigned().saturating_sub(1)).await;
        };
        let idle_check = self.idle_check;
        tokio::select! {
            request = request => match request.transpose()? {
                Some(queued) => return self.serve(queued).await,
                None => self.requests = None,
            },
            id = self.ready.next() => if self.watches.contains_key(&id) {
                return self.read(id).await;
            },
            () = started, if self.waiting_progress > 0 => self.start_progress(),
            () = async { sleep_until(idle_check.expect("it is set")).await }, if idle_check.is_some() => {
                self.find_idle()
            }
        }
        Ok(None)
    }

    async fn serve(&mut self, queued: Queued<WatchRequest>) -> Result<Option<WatchResponse>, Status> {
        match queued.request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(request, queued.revision).await.map(Some),
            Some(RequestUnion::CancelRequest(request)) => Ok(self.cancel(request.watch_id)),
            Some(RequestUnion::ProgressRequest(_)) => {
                self.waiting_progress += 1;
                self.start_progress();
                Ok(None)
            }
            None => Ok(None),
        }
    }

    /// Creates a watcher. By default, the watcher starts after the revision at which its request
    /// arrived. Starting later could miss a write, because clients send their next write without
    /// waiting for the response.
    async fn create(
        &mut self,
        mut request: WatchCreateRequest,
        arrived_at: Option<u64>,
    ) -> Result<WatchResponse, Status> {
        // As in etcd, a client with an expired token keeps its watchers, but cannot create more.
        if self.etcd.kv().has_expired_token() {
            return Err(ask_for_login(Denial::InvalidCredentials));
        }
        // A restarted member must catch up first. Otherwise it would report the changes that it
        // missed while it was down as new events.
        if request.start_revision == 0 && arrived_at.is_none() {
            self.wait_for_start().await?;
        } else if arrived_at.is_none() && matches!(self.encoding, Encoding::Json) {
            // Catch up, so that the past events of a resumed watch include the changes that this
            // member has missed. A timeout is not an error: those changes are then sent in separate
            // responses.
            timeout(CATCH_UP_WAIT_MAX, self.etcd.api.service.caught_up()).await.ok();
        }

        let revision = arrived_at.unwrap_or_else(|| self.etcd.api.service.position().revision);
        let created = WatchResponse { created: true, ..self.response(NO_WATCH_ID, revision) };
        let key = std::mem::take(&mut request.key);
        let range_end = std::mem::take(&mut request.range_end);
        if let Some(reason) = self.reason_to_reject(&request, &key, &range_end) {
            return Ok(WatchResponse { canceled: true, cancel_reason: reason.to_owned(), ..created });
        }

        let first_revision = match request.start_revision {
            0 => revision + 1,
            revision => revision.cast_unsigned(),
        };
        // An empty key means the smallest key.
        let keys = keys(if key.is_empty() { &[0] } else { &key }, &range_end);
        let watcher = match self.etcd.kv().resume(keys, WatchPosition::start_of(first_revision)).await {
            Ok(watcher) => watcher.value,
            Err(failure) if self.ends_stream(&failure.error) => return Err(error::behind()),
            Err(failure) => return Ok(canceled(failure.error, created)),
        };

        let id = if request.watch_id == 0 { self.unused_id() } else { request.watch_id };
        // A client may send any number of filters, so only one of each kind stays in memory.
        request.filters = distinct_filters(&request.filters);
        let last_sent = Instant::now();
        if request.progress_notify {
            self.idle_check.get_or_insert(last_sent + self.etcd.api.limits.etcd_progress_interval);
        }
        let waker = self.ready.waker(id);
        // Queues the first read, because the history may already have events.
        if matches!(self.encoding, Encoding::Json) && first_revision <= revision {
            let waker = waker.clone();
            tokio::spawn(sleep(RESUME_DELAY).map(|()| waker.wake()));
        } else {
            waker.wake_by_ref();
        }
        self.ended.remove(&id);
        self.watches.insert(id, Watch { watcher, options: request, created_at: revision, last_sent, waker });
        Ok(WatchResponse { watch_id: id, ..created })
    }

    /// Returns etcd's message if a request to create a watcher is invalid.
    fn reason_to_reject(&self, request: &WatchCreateRequest, key: &[u8], range_end: &[u8]) -> Option<&'static str> {
        if request.start_revision < 0 {
            return Some("etcdserver: mvcc: required revision has been compacted");
        }
        let has_end = !matches!(range_end, [] | [0]);
        if has_end && range_end <= key {
            return Some("mvcc: watcher range is empty");
        }
        if request.watch_id != 0 && self.watches.contains_key(&request.watch_id) {
            return Some("mvcc: duplicate watch ID provided on the WatchStream");
        }
        None
    }

    /// Waits until the member has caught up. The wait times out only on a stream without watchers,
    /// so that the client tries another member.
    async fn wait_for_start(&mut self) -> Result<(), Status> {
        if self.watches.is_empty() {
            return self.etcd.api.service.caught_up().await.map_err(|_| error::behind());
        }
        self.etcd.api.availability.until_started().await;
        Ok(())
    }

    /// Returns whether a failure to create a watcher ends the whole stream. The client then retries
    /// on another member. But the stream stays open if it has watchers that this member can still
    /// serve.
    fn ends_stream(&self, failure: &store::Error) -> bool {
        // The store has rejected the watcher, as it would on every member.
        if let store::Error::Apply(_) = failure {
            return false;
        }
        let is_out_of_service = matches!(failure, store::Error::NotApplied(Rejection::Diverged | Rejection::Stopping));
        is_out_of_service || self.watches.is_empty()
    }

    fn unused_id(&mut self) -> i64 {
        loop {
            let id = self.next_id;
            self.next_id += 1;
            if !self.watches.contains_key(&id) {
                return id;
            }
        }
    }

    /// Cancels a watcher. As in etcd, an unknown ID gets no response.
    fn cancel(&mut self, watch_id: i64) -> Option<WatchResponse> {
        let was_running = self.watches.remove(&watch_id).is_some();
        let had_ended = self.ended.remove(&watch_id);
        if !was_running && !had_ended {
            return None;
        }
        let header = self.etcd.header(self.etcd.api.service.position());
        Some(WatchResponse { header, watch_id, canceled: true, ..Default::default() })
    }

    /// Begins to serve the next waiting progress request, if possible.
    fn start_progress(&mut self) {
        let revision = self.etcd.api.service.position().revision;
        // Delay the response while a watcher starts at a future revision. For example, if a watcher
        // starts at 10 and the response reports revision 5, a reconnecting client would resume that
        // watcher at 6.
        if self.waiting_progress > 0 && self.watches.values().all(|watch| watch.has_started(revision)) {
            self.waiting_progress -= 1;
            self.progress = Some(PendingProgress { revision, behind: self.watches.keys().copied().collect() });
        }
    }

    /// Returns the next events that must precede the progress response, or that response.
    async fn advance_progress(&mut self) -> Result<Option<WatchResponse>, Status> {
        let PendingProgress { revision, behind } = self.progress.as_mut().expect("a progress request is pending");
        let revision = *revision;
        let Some(&id) = behind.last() else {
            self.progress = None;
            self.start_progress();
            return Ok(Some(self.response(NO_WATCH_ID, revision)));
        };

        if let Some(watch) = self.watches.get_mut(&id)
            && watch.watcher.position().revision <= revision
        {
            return self.read(id).await;
        }
        behind.pop();
        Ok(None)
    }

    fn find_idle(&mut self) {
        let now = Instant::now();
        let interval = self.etcd.api.limits.etcd_progress_interval;
        self.idle = Vec::new();
        let mut needs_next_check = false;
        for (&id, watch) in &self.watches {
            if !watch.options.progress_notify {
                continue;
            }
            needs_next_check = true;
            if watch.last_sent + interval <= now {
                self.idle.push(id);
            }
        }
        self.idle_check = if needs_next_check { Some(now + interval / IDLE_CHECKS) } else { None };
    }

    fn notify_progress(&mut self, id: i64) -> Option<WatchResponse> {
        let watch = self.watches.get_mut(&id)?;
        let seen = watch.watcher.seen();
        watch.last_sent = Instant::now();
        if !watch.has_started(seen) {
            return None;
        }
        Some(self.response(id, seen))
    }

    /// Reads a watcher's next events. All events of a revision come in one response, or in
    /// consecutive fragments if the client accepts them.
    ///
    /// Each watcher copies and encodes its own events, which is about a third of the cost of a large
    /// push. It cannot use the cache of `/v1/watch`, whose unit is one read of the history. A response
    /// here spans several reads or a part of one, depending on the watcher's filters, its fragments
    /// and a pending progress request.
    async fn read(&mut self, id: i64) -> Result<Option<WatchResponse>, Status> {
        let watch = self.watches.get_mut(&id).expect("the caller has found it");
        let was_fragmented = self.fragmented.take().is_some();
        // Clients resume after the header's revision, so it must be the last event's.
        let mut revision = watch.watcher.position().revision;
        let mut revision_max = if was_fragmented {
            revision
        } else if let Some(progress) = &self.progress {
            progress.revision
        } else {
            u64::MAX
        };

        // The gateway sends all changes from before the watcher's creation in one response, as etcd
        // does. A proxy would merge separate responses into one chunk, which some clients cannot
        // parse.
        let mut is_resuming = matches!(self.encoding, Encoding::Json) && revision <= watch.created_at;
        if is_resuming {
            revision_max = revision_max.min(watch.created_at);
        }

        let mut events = Vec::new();
        let mut charge = self.etcd.caller.account.charge(0);
        let mut bytes = 0;
        loop {
            watch.watcher.wait_for_turn().await;
            let start = is_resuming.then(|| watch.watcher.position());
            let found = match self.encoding {
                Encoding::Json if is_resuming => watch.watcher.read_more(revision_max, bytes),
                // Some clients of the gateway read only the first event of a response.
                Encoding::Json => watch.watcher.read_revision(revision_max),
                Encoding::Grpc => watch.watcher.read_until(revision_max),
            };
            let found = match found {
                Ok(found) => found,
                Err(ApplyError::Compacted { oldest, .. }) => return Ok(Some(self.end(id, oldest))),
                Err(ApplyError::Denied(denial @ (Denial::NoCredentials | Denial::InvalidCredentials))) => {
                    return Err(ask_for_login(denial));
                }
                Err(other) => return Ok(Some(canceled(other.into(), self.end(id, 0)))),
            };
            revision = found.events.last().map_or(revision, |event| event.revision);
            for event in found.events.into_iter().filter_map(|event| watch.event(event)) {
                bytes += EVENT_BYTES + prost::Message::encoded_len(&event);
                events.push(event);
            }
            // The events are in memory twice while they are encoded.
            if charge.grow(2 * bytes).await.is_err() {
                // The client must read the keys again, because this revision does not fit into a
                // response.
                return Ok(Some(self.end(id, revision + 1)));
            }

            // A read also stops after it has skipped many changes of other keys. So keep reading
            // until the response is full.
            if let Some(start) = start {
                let end = watch.watcher.position();
                is_resuming = start < end && end.revision <= revision_max;
                if is_resuming {
                    continue;
                }
            }

            // `continues` means that the read has stopped in the middle of a revision.
            if !found.continues {
                break;
            } else if watch.options.fragment && bytes >= FRAGMENT_BYTES {
                self.fragmented = Some(id);
                break;
            }
            // The next read only completes the current revision.
            revision_max = watch.watcher.position().revision;
        }

        // Queues the watcher again: now if it has more events, and otherwise at its next change.
        if watch.watcher.poll_changed(&mut Context::from_waker(&watch.waker)).is_ready() {
            watch.waker.wake_by_ref();
        }
        // The last fragment is sent even if it is empty, because the client waits for it.
        if events.is_empty() && !was_fragmented {
            return Ok(None);
        }
        watch.last_sent = Instant::now();
        Ok(Some(WatchResponse { events, fragment: self.fragmented.is_some(), ..self.response(id, revision) }))
    }

    /// Ends a watcher, and tells the client the oldest revision that it can watch. `oldest` is 0 if
    /// the client must not interpret the cancellation as a compaction.
    fn end(&mut self, id: i64, oldest: u64) -> WatchResponse {
        self.watches.remove(&id);
        // Clients need not cancel an ended watcher, so the set could grow without bound.
        if self.ended.len() > self.watches.len() + ENDED_MAX {
            self.ended.clear();
        }
        self.ended.insert(id);
        WatchResponse { canceled: true, compact_revision: oldest.cast_signed(), ..self.response(id, 0) }
    }

    fn response(&self, watch_id: i64, revision: u64) -> WatchResponse {
        let header = ResponseHeader { revision: revision.cast_signed(), ..self.etcd.header_without_revision() };
        WatchResponse { header: Some(header), watch_id, ..Default::default() }
    }
}

/// Returns the known filters among `requested`, without duplicates.
fn distinct_filters(requested: &[i32]) -> Vec<i32> {
    let known = [FilterType::Noput as i32, FilterType::Nodelete as i32];
    known.into_iter().filter(|filter| requested.contains(filter)).collect()
}

/// Returns the error that ends a stream without a valid login. If the server only canceled the
/// watcher, clientv3 would close it without an error. After `Unavailable`, clientv3 logs in again,
/// opens a new stream and resumes all its watches.
fn ask_for_login(denial: Denial) -> Status {
    Status::unavailable(error::status(ApplyError::Denied(denial).into()).message())
}

/// Turns `response` into a cancellation. The reason has Go's format for a gRPC error, because
/// clientv3 compares that text to decide whether to log in again.
fn canceled(failure: store::Error, response: WatchResponse) -> WatchResponse {
    let status = error::status(failure);
    let cancel_reason = format!("rpc error: code = {:?} desc = {}", status.code(), status.message());
    WatchResponse { canceled: true, cancel_reason, ..response }
}

impl Watch {
    /// Returns whether resuming after `revision` gives only events that the client has asked for.
    fn has_started(&self, revision: u64) -> bool {
        self.options.start_revision <= revision.cast_signed() + 1
    }

    /// Converts an event. Returns `None` if the watcher's filters exclude it.
    fn event(&self, event: store::Event) -> Option<Event> {
        let is_put = event.after.is_some();
        let (kind, filter) =
            if is_put { (EventType::Put, FilterType::Noput) } else { (EventType::Delete, FilterType::Nodelete) };
        if self.options.filters.contains(&(filter as i32)) {
            return None;
        }
        let key = event.key;
        let prev_kv = if self.options.prev_kv { event.before } else { None };
        let prev_kv = prev_kv.map(|found| key_value(KeyEntry { key: key.clone(), found }));
        let kv = match event.after {
            Some(found) => key_value(KeyEntry { key, found }),
            None => KeyValue { key, mod_revision: event.revision.cast_signed(), ..KeyValue::default() },
        };
        Some(Event { r#type: kind as i32, kv: Some(kv), prev_kv })
    }
}
