//! Watches. One gRPC stream multiplexes many of them.
//!
//! Each watcher has a task that sends its events. The stream's task creates and cancels watchers,
//! and tracks their progress. Clients match responses to requests by order.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use raftkv_etcd_proto::etcdserverpb::watch_create_request::FilterType;
use raftkv_etcd_proto::etcdserverpb::watch_request::RequestUnion;
use raftkv_etcd_proto::etcdserverpb::watch_server::Watch;
use raftkv_etcd_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use raftkv_etcd_proto::mvccpb::event::EventType;
use raftkv_etcd_proto::mvccpb::{Event, KeyValue};
use raftkv_kv::{self as kv, ApplyError, Entry, Header, WatchPosition, Watcher};
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};
use tonic::codegen::BoxStream;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};

use super::convert::{key_value, keys};
use super::{Etcd, RpcResult, error, needs_leader};

/// Responses queued for the client. Further events stay in the store's history.
const RESPONSES_MAX: usize = 16;

/// Idle time after which a watcher with `progress_notify` sends a progress notification.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// How long a watcher may take to report its progress. A slower one still has events to send.
const PROGRESS_TIMEOUT: Duration = Duration::from_millis(100);

/// Attempts per progress request, while new events keep outdating the watchers' reports.
const PROGRESS_ROUNDS_MAX: usize = 5;

/// A stream that requires a leader fails after this long without one, so that the client fails
/// over.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum response size if the client accepts fragments.
const FRAGMENT_BYTES_MAX: usize = 1 << 20;

pub type Responses = ReceiverStream<Result<WatchResponse, Status>>;
type ResponseSender = mpsc::Sender<Result<WatchResponse, Status>>;

/// Only one watcher at a time reads and sends events. This keeps a response's fragments together,
/// as clientv3 expects, and bounds the memory for a client that does not read.
///
/// The lock holds the newest revision that a watcher has sent.
type SendLock = Arc<Mutex<u64>>;

#[tonic::async_trait]
impl Watch for Etcd {
    async fn watch(&self, request: Request<Streaming<WatchRequest>>) -> RpcResult<BoxStream<WatchResponse>> {
        let needs_leader = needs_leader(request.metadata().as_ref());
        Ok(Response::new(Box::pin(self.watch_all(request.into_inner(), needs_leader, None))))
    }
}

impl Etcd {
    /// Serves a stream of watch requests. With `progress_interval`, idle watchers send progress
    /// notifications even if the client did not ask for them.
    pub fn watch_all(
        &self,
        requests: impl Stream<Item = Result<WatchRequest, Status>> + Send + Unpin + 'static,
        needs_leader: bool,
        progress_interval: Option<Duration>,
    ) -> Responses {
        let (responses, receiver) = mpsc::channel(RESPONSES_MAX);
        let stream = WatchStream {
            etcd: self.clone(),
            responses,
            send_lock: SendLock::default(),
            progress_interval,
            running: HashMap::new(),
            ended: HashSet::new(),
            tasks: JoinSet::new(),
            next_id: 0,
        };
        tokio::spawn(stream.serve(requests, needs_leader));
        ReceiverStream::new(receiver)
    }
}

/// The watchers of one stream.
struct WatchStream {
    etcd: Etcd,
    responses: ResponseSender,
    send_lock: SendLock,
    progress_interval: Option<Duration>,
    running: HashMap<i64, RunningWatcher>,
    /// Watchers that ended because of a compaction. A client may still cancel them.
    ended: HashSet<i64>,
    /// They end with the stream.
    tasks: JoinSet<()>,
    next_id: i64,
}

struct RunningWatcher {
    /// Asks the watcher to flush its events and report the revision that it has reached.
    progress: mpsc::Sender<oneshot::Sender<u64>>,
    task: tokio::task::AbortHandle,
    first_revision: u64,
}

impl WatchStream {
    async fn serve(
        mut self,
        mut requests: impl Stream<Item = Result<WatchRequest, Status>> + Unpin,
        needs_leader: bool,
    ) {
        let (stopping, responses) = (self.etcd.stopping.clone(), self.responses.clone());
        let mut ticks = interval(LEADERLESS_TIMEOUT / 6);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut had_leader = Instant::now();
        let mut is_receiving = true;
        // Without requests and watchers, nothing more can come.
        while is_receiving || !self.tasks.is_empty() {
            let request = tokio::select! {
                request = requests.next(), if is_receiving => request,
                () = responses.closed() => return,
                () = stopping.cancelled() => return self.end(error::stopped()).await,
                Some(_) = self.tasks.join_next() => {
                    self.note_ended();
                    continue;
                }
                _ = ticks.tick(), if needs_leader => {
                    if self.etcd.api.service.leadership().leader != 0 {
                        had_leader = Instant::now();
                    } else if had_leader.elapsed() >= LEADERLESS_TIMEOUT {
                        return self.end(error::no_leader()).await;
                    }
                    continue;
                }
            };
            let request = match request {
                Some(Ok(request)) => request,
                // The stream is broken.
                Some(Err(_)) => return,
                None => {
                    is_receiving = false;
                    continue;
                }
            };
            let is_open = match request.request_union {
                Some(RequestUnion::CreateRequest(request)) => self.create(request).await,
                Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id).await,
                Some(RequestUnion::ProgressRequest(_)) => self.report_progress().await,
                None => true,
            };
            if !is_open {
                return;
            }
        }
    }

    /// Moves finished watchers from `running` to `ended`.
    fn note_ended(&mut self) {
        let ended = self.running.extract_if(|_, running| running.task.is_finished());
        self.ended.extend(ended.map(|(id, _)| id));
    }

    async fn end(&self, why: Status) {
        // The client may be gone.
        self.responses.send(Err(why)).await.ok();
    }

    /// Returns false if the client is gone.
    async fn send(&self, response: WatchResponse) -> bool {
        let _guard = self.send_lock.lock().await;
        self.responses.send(Ok(response)).await.is_ok()
    }

    async fn create(&mut self, request: WatchCreateRequest) -> bool {
        self.note_ended();
        let at = self.etcd.api.service.position();
        let header = self.etcd.header(at);
        let ends_early = !matches!(request.range_end[..], [] | [0]) && request.range_end <= request.key;
        let rejection = match request.start_revision {
            ..0 => Some("etcdserver: mvcc: required revision has been compacted"),
            _ if ends_early => Some("mvcc: watcher range is empty"),
            _ if self.running.contains_key(&request.watch_id) && request.watch_id != 0 => {
                Some("mvcc: duplicate watch ID provided on the WatchStream")
            }
            _ => None,
        };
        if let Some(reason) = rejection {
            let cancel_reason = reason.to_owned();
            let response = WatchResponse { header, watch_id: -1, created: true, canceled: true, ..Default::default() };
            return self.send(WatchResponse { cancel_reason, ..response }).await;
        }
        let watch_id = if request.watch_id == 0 { self.unused_id() } else { request.watch_id };
        if !self.send(WatchResponse { header, watch_id, created: true, ..Default::default() }).await {
            return false;
        }
        let first_revision = match request.start_revision {
            0 => at.revision + 1,
            revision => revision.cast_unsigned(),
        };
        // An empty key means the smallest key.
        let key = if request.key.is_empty() { &[0][..] } else { &request.key };
        let watcher =
            match self.etcd.kv().resume(keys(key, &request.range_end), WatchPosition::start_of(first_revision)) {
                Ok(resumed) => resumed.value,
                Err(rejection) => {
                    self.end(error::of(rejection)).await;
                    return false;
                }
            };
        let (progress, asked) = mpsc::channel(1);
        let progress_interval = if request.progress_notify { Some(PROGRESS_INTERVAL) } else { self.progress_interval };
        let task = WatcherTask {
            etcd: self.etcd.clone(),
            responses: self.responses.clone(),
            send_lock: self.send_lock.clone(),
            watch_id,
            request,
            progress_interval,
        };
        self.ended.remove(&watch_id);
        let task = self.tasks.spawn(task.run(watcher, asked));
        self.running.insert(watch_id, RunningWatcher { progress, task, first_revision });
        true
    }

    fn unused_id(&mut self) -> i64 {
        loop {
            let id = self.next_id;
            self.next_id += 1;
            if !self.running.contains_key(&id) {
                return id;
            }
        }
    }

    async fn cancel(&mut self, watch_id: i64) -> bool {
        if let Some(running) = self.running.remove(&watch_id) {
            // The watcher may be between two fragments.
            let _guard = self.send_lock.lock().await;
            running.task.abort();
            while !running.task.is_finished() {
                self.tasks.join_next().await;
            }
        } else if !self.ended.remove(&watch_id) {
            // etcd does not respond either.
            return true;
        }
        let header = self.etcd.header(self.etcd.api.service.position());
        self.send(WatchResponse { header, watch_id, canceled: true, ..Default::default() }).await
    }

    /// Sends a progress notification if all watchers have caught up.
    ///
    /// Its revision must not be older than any event already sent. A reconnecting client resumes
    /// after that revision, and would receive the event twice.
    async fn report_progress(&mut self) -> bool {
        let at = self.etcd.api.service.position();
        self.note_ended();
        // A watcher that starts later has no progress to report.
        if self.running.values().any(|running| running.first_revision > at.revision + 1) {
            return true;
        }
        for _ in 0..PROGRESS_ROUNDS_MAX {
            let Some(revision) = self.all_sent_up_to().await else { break };
            let newest_sent = self.send_lock.lock().await;
            if revision >= at.revision.max(*newest_sent) {
                let header = self.etcd.header(Header { revision, ..at });
                let response = WatchResponse { header, watch_id: -1, ..Default::default() };
                return self.responses.send(Ok(response)).await.is_ok();
            }
        }
        true
    }

    /// Returns the revision up to which all watchers have sent their events. Returns `None` if a
    /// watcher is busy, or if there is none.
    async fn all_sent_up_to(&self) -> Option<u64> {
        // All watchers are asked concurrently, so that few events arrive between their reports.
        let mut replies = Vec::new();
        for running in self.running.values() {
            let (reply, seen) = oneshot::channel();
            running.progress.try_send(reply).ok()?;
            replies.push(seen);
        }
        let mut revisions = Vec::new();
        for seen in replies {
            revisions.push(timeout(PROGRESS_TIMEOUT, seen).await.ok()?.ok()?);
        }
        revisions.into_iter().min()
    }
}

/// One watcher of a stream.
struct WatcherTask {
    etcd: Etcd,
    responses: ResponseSender,
    send_lock: SendLock,
    watch_id: i64,
    request: WatchCreateRequest,
    progress_interval: Option<Duration>,
}

impl WatcherTask {
    /// Sends events until the client disconnects or the next revision is compacted.
    async fn run(self, mut watcher: Watcher, mut asked: mpsc::Receiver<oneshot::Sender<u64>>) {
        let mut last_sent = Instant::now();
        loop {
            let mut newest_sent = self.send_lock.lock().await;
            let mut events = Vec::new();
            let mut revision = 0;
            // All events of a revision come together.
            loop {
                let found = match watcher.read() {
                    Ok(found) => found,
                    Err(rejection) => return self.send_canceled(rejection).await,
                };
                revision = found.events.last().map_or(revision, |event| event.revision);
                events.extend(found.events.into_iter().filter_map(|event| self.event(event)));
                if !found.continues {
                    break;
                }
            }
            if !events.is_empty() {
                last_sent = Instant::now();
                *newest_sent = revision.max(*newest_sent);
                // Clients resume after the header's revision, so it must be the last event's.
                if !self.send(events, revision).await {
                    return;
                }
            }
            drop(newest_sent);
            let progress_due = last_sent + self.progress_interval.unwrap_or_default();
            let reply = tokio::select! {
                biased;
                () = watcher.changed() => continue,
                Some(reply) = asked.recv() => Some(reply),
                () = sleep_until(progress_due), if self.progress_interval.is_some() => None,
            };
            let seen = watcher.seen();
            match reply {
                // The stream may have ended.
                Some(reply) => drop(reply.send(seen)),
                // A reconnecting client would resume from there, before its start revision.
                None if self.request.progress_notify && seen.cast_signed() + 1 < self.request.start_revision => {
                    last_sent = Instant::now();
                }
                None => {
                    last_sent = Instant::now();
                    let mut newest_sent = self.send_lock.lock().await;
                    *newest_sent = seen.max(*newest_sent);
                    if !self.send(Vec::new(), seen).await {
                        return;
                    }
                }
            }
        }
    }

    fn event(&self, event: kv::Event) -> Option<Event> {
        let (kind, filter) = if event.after.is_some() {
            (EventType::Put, FilterType::Noput)
        } else {
            (EventType::Delete, FilterType::Nodelete)
        };
        if self.request.filters.contains(&(filter as i32)) {
            return None;
        }
        let key = event.key;
        let prev_kv = event.before.filter(|_| self.request.prev_kv);
        let prev_kv = prev_kv.map(|found| key_value(Entry { key: key.clone(), found }));
        let kv = match event.after {
            Some(found) => key_value(Entry { key, found }),
            None => KeyValue { key, mod_revision: event.revision.cast_signed(), ..KeyValue::default() },
        };
        Some(Event { r#type: kind as i32, kv: Some(kv), prev_kv })
    }

    /// Sends events in one response, or in fragments if the client accepts them.
    async fn send(&self, mut events: Vec<Event>, revision: u64) -> bool {
        loop {
            let mut bytes = 0;
            let mut fits = |event: &Event| {
                let sizes = event.kv.iter().chain(&event.prev_kv).map(|found| found.key.len() + found.value.len());
                bytes += sizes.sum::<usize>();
                bytes <= FRAGMENT_BYTES_MAX
            };
            let count = if self.request.fragment {
                events.iter().take_while(|event| fits(event)).count().max(1)
            } else {
                events.len()
            };
            let rest = events.split_off(count.min(events.len()));
            let header = ResponseHeader { revision: revision.cast_signed(), ..self.etcd.header_without_revision() };
            let fragment = !rest.is_empty();
            let response =
                WatchResponse { header: Some(header), watch_id: self.watch_id, fragment, events, ..Default::default() };
            if self.responses.send(Ok(response)).await.is_err() {
                return false;
            }
            if rest.is_empty() {
                return true;
            }
            events = rest;
        }
    }

    /// Tells the client that the next revision is compacted.
    async fn send_canceled(&self, rejection: ApplyError) {
        let compact_revision =
            if let ApplyError::Compacted { oldest, .. } = rejection { oldest.cast_signed() } else { 0 };
        let header = Some(self.etcd.header_without_revision());
        let response =
            WatchResponse { header, watch_id: self.watch_id, canceled: true, compact_revision, ..Default::default() };
        // The client may be gone.
        self.responses.send(Ok(response)).await.ok();
    }
}
