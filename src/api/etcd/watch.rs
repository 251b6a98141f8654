//! Watches. One stream of a client carries many of them.
//!
//! Each watcher has a task, which sends its events. The task of the stream creates and cancels
//! watchers, and knows when all of them have sent everything. A client takes the answers to its
//! requests in their order.

use std::collections::{HashMap, HashSet};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use raftkv_etcd_proto::etcdserverpb::watch_create_request::FilterType;
use raftkv_etcd_proto::etcdserverpb::watch_request::RequestUnion;
use raftkv_etcd_proto::etcdserverpb::watch_server::Watch;
use raftkv_etcd_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use raftkv_etcd_proto::mvccpb::event::EventType;
use raftkv_etcd_proto::mvccpb::{Event, KeyValue};
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};
use tonic::codegen::BoxStream;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};

use super::kv::{key_value, keys};
use super::{Etcd, error, needs_leader};
use raftkv_kv::{self as kv, ApplyError, Entry, Header, Watcher};

/// Answers that wait for the client. Further events stay in the history of the store.
const ANSWERS_MAX: usize = 16;

/// Time without events after which a watcher with `progress_notify` says how far it is.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// How long a watcher may take to say how far it is. A slower one still has events to send.
const PROGRESS_REPLY_TIME: Duration = Duration::from_millis(100);

/// How often the watchers are asked for one progress request, while new events outdate their replies.
const PROGRESS_ROUNDS_MAX: usize = 5;

/// A client that wants a leader hears after this time that there is none, and goes to another member.
const LEADERLESS_MAX: Duration = Duration::from_secs(3);

/// The size of one answer, if the client can join parts.
const FRAGMENT_BYTES_MAX: usize = 1 << 20;

pub type Answers = ReceiverStream<Result<WatchResponse, Status>>;
type AnswerSender = mpsc::Sender<Result<WatchResponse, Status>>;

/// One watcher at a time reads events and sends them. So the pieces of an answer stay together, as
/// clientv3 expects it, and a client that reads nothing costs little memory.
///
/// The lock holds the newest revision that a watcher has sent.
type Turn = Arc<Mutex<u64>>;

#[tonic::async_trait]
impl Watch for Etcd {
    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<BoxStream<WatchResponse>>, Status> {
        let needs_leader = needs_leader(request.metadata().as_ref());
        Ok(Response::new(Box::pin(self.watch_all(request.into_inner(), needs_leader, None))))
    }
}

impl Etcd {
    /// Serves the watches that a client asks for. Without events, each says how far it is after
    /// `progress_interval`, also if the client does not ask for it.
    pub fn watch_all(
        &self,
        requests: impl Stream<Item = Result<WatchRequest, Status>> + Send + Unpin + 'static,
        needs_leader: bool,
        progress_interval: Option<Duration>,
    ) -> Answers {
        let (answers, receiver) = mpsc::channel(ANSWERS_MAX);
        let stream = WatchStream {
            etcd: self.clone(),
            answers,
            turn: Turn::default(),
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
    answers: AnswerSender,
    turn: Turn,
    progress_interval: Option<Duration>,
    running: HashMap<i64, RunningWatcher>,
    /// Watchers that lacked a part of the history. A client may still cancel them.
    ended: HashSet<i64>,
    /// They end with the stream.
    tasks: JoinSet<()>,
    next_id: i64,
}

struct RunningWatcher {
    /// Asks the watcher to send everything, and how far it is then.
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
        let (stopping, answers) = (self.etcd.stopping.clone(), self.answers.clone());
        let mut ticks = interval(LEADERLESS_MAX / 6);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut had_leader = Instant::now();
        let mut may_ask = true;
        // Without requests and watchers, nothing more can come.
        while may_ask || !self.tasks.is_empty() {
            let request = tokio::select! {
                request = requests.next(), if may_ask => request,
                () = answers.closed() => return,
                () = stopping.cancelled() => return self.end(error::stopped()).await,
                Some(_) = self.tasks.join_next() => {
                    self.note_ended();
                    continue;
                }
                _ = ticks.tick(), if needs_leader => {
                    if self.etcd.service.leadership().leader != 0 {
                        had_leader = Instant::now();
                    } else if had_leader.elapsed() >= LEADERLESS_MAX {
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
                    may_ask = false;
                    continue;
                }
            };
            let is_open = match request.request_union {
                Some(RequestUnion::CreateRequest(request)) => self.create(request).await,
                Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id).await,
                Some(RequestUnion::ProgressRequest(_)) => self.tell_progress().await,
                None => true,
            };
            if !is_open {
                return;
            }
        }
    }

    /// Notes which watchers have ended by themselves.
    fn note_ended(&mut self) {
        let ended = self.running.extract_if(|_, running| running.task.is_finished());
        self.ended.extend(ended.map(|(id, _)| id));
    }

    async fn end(&self, why: Status) {
        // The client may be gone.
        self.answers.send(Err(why)).await.ok();
    }

    /// Returns false if the client is gone.
    async fn send(&self, answer: WatchResponse) -> bool {
        let _turn = self.turn.lock().await;
        self.answers.send(Ok(answer)).await.is_ok()
    }

    async fn create(&mut self, request: WatchCreateRequest) -> bool {
        self.note_ended();
        let at = self.etcd.service.position();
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
            let answer = WatchResponse { header, watch_id: -1, created: true, canceled: true, ..Default::default() };
            return self.send(WatchResponse { cancel_reason, ..answer }).await;
        }
        let watch_id = if request.watch_id == 0 { self.unused_id() } else { request.watch_id };
        if !self.send(WatchResponse { header, watch_id, created: true, ..Default::default() }).await {
            return false;
        }
        let first_revision = match request.start_revision {
            0 => at.revision + 1,
            revision => revision.cast_unsigned(),
        };
        // An empty key is the first of all.
        let key = if request.key.is_empty() { &[0][..] } else { &request.key };
        let watcher = self.etcd.kv().resume(keys(key, &request.range_end), (first_revision, 0));
        let (progress, asked) = mpsc::channel(1);
        let progress_interval = if request.progress_notify { Some(PROGRESS_INTERVAL) } else { self.progress_interval };
        let task = WatcherTask {
            etcd: self.etcd.clone(),
            answers: self.answers.clone(),
            turn: self.turn.clone(),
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
            // It may be in the middle of an answer.
            let _turn = self.turn.lock().await;
            running.task.abort();
            while !running.task.is_finished() {
                self.tasks.join_next().await;
            }
        } else if !self.ended.remove(&watch_id) {
            // etcd does not answer either.
            return true;
        }
        let header = self.etcd.header(self.etcd.service.position());
        self.send(WatchResponse { header, watch_id, canceled: true, ..Default::default() }).await
    }

    /// Tells the client that it has all events up to now, if that is so.
    ///
    /// The revision must not be older than an event that was sent. A client that reconnects goes on
    /// after this revision, and would get that event twice.
    async fn tell_progress(&mut self) -> bool {
        let at = self.etcd.service.position();
        self.note_ended();
        // A watcher that starts later has no progress to report.
        if self.running.values().any(|running| running.first_revision > at.revision + 1) {
            return true;
        }
        for _ in 0..PROGRESS_ROUNDS_MAX {
            let Some(revision) = self.all_sent_up_to().await else { break };
            let newest_sent = self.turn.lock().await;
            if revision >= at.revision.max(*newest_sent) {
                let header = self.etcd.header(Header { revision, ..at });
                let answer = WatchResponse { header, watch_id: -1, ..Default::default() };
                return self.answers.send(Ok(answer)).await.is_ok();
            }
        }
        true
    }

    /// Returns the revision up to which all watchers have sent their events. Returns `None` if a
    /// watcher is busy, or if there is none.
    async fn all_sent_up_to(&self) -> Option<u64> {
        // All are asked at once, so that few events come between their replies.
        let mut replies = Vec::new();
        for running in self.running.values() {
            let (reply, seen) = oneshot::channel();
            running.progress.try_send(reply).ok()?;
            replies.push(seen);
        }
        let mut revisions = Vec::new();
        for seen in replies {
            revisions.push(timeout(PROGRESS_REPLY_TIME, seen).await.ok()?.ok()?);
        }
        revisions.into_iter().min()
    }
}

/// One watcher of a stream.
struct WatcherTask {
    etcd: Etcd,
    answers: AnswerSender,
    turn: Turn,
    watch_id: i64,
    request: WatchCreateRequest,
    progress_interval: Option<Duration>,
}

impl WatcherTask {
    /// Sends events until the client is gone, or until the history lacks the next ones.
    async fn run(self, mut watcher: Watcher, mut asked: mpsc::Receiver<oneshot::Sender<u64>>) {
        let mut last_sent = Instant::now();
        loop {
            let mut newest_sent = self.turn.lock().await;
            let mut events = Vec::new();
            let mut revision = 0;
            // All events of a revision come together.
            loop {
                let found = match watcher.read() {
                    Ok(found) => found,
                    Err(refused) => return self.send_canceled(refused).await,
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
                // A client may go on after the revision in the header, so it is that of the last event.
                if !self.send(events, revision).await {
                    return;
                }
            }
            drop(newest_sent);
            let progress = async {
                match self.progress_interval {
                    Some(interval) => sleep_until(last_sent + interval).await,
                    None => pending().await,
                }
            };
            let reply = tokio::select! {
                biased;
                () = watcher.changed() => continue,
                Some(reply) = asked.recv() => Some(reply),
                () = progress => None,
            };
            let seen = watcher.seen();
            match reply {
                // The stream may have ended.
                Some(reply) => drop(reply.send(seen)),
                // A client that reconnects would go on from there, before the revision that it asked for.
                None if self.request.progress_notify && seen.cast_signed() + 1 < self.request.start_revision => {
                    last_sent = Instant::now();
                }
                None => {
                    last_sent = Instant::now();
                    let mut newest_sent = self.turn.lock().await;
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

    /// Sends events in one answer, or in parts if the client can join them.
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
            let answer =
                WatchResponse { header: Some(header), watch_id: self.watch_id, fragment, events, ..Default::default() };
            if self.answers.send(Ok(answer)).await.is_err() {
                return false;
            }
            if rest.is_empty() {
                return true;
            }
            events = rest;
        }
    }

    /// Tells the client that the history lacks the next events.
    async fn send_canceled(&self, refused: ApplyError) {
        let compact_revision =
            if let ApplyError::Compacted { oldest, .. } = refused { oldest.cast_signed() } else { 0 };
        let header = Some(self.etcd.header_without_revision());
        let answer =
            WatchResponse { header, watch_id: self.watch_id, canceled: true, compact_revision, ..Default::default() };
        // The client may be gone.
        self.answers.send(Ok(answer)).await.ok();
    }
}
