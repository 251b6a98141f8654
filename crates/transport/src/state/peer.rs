//! One peer: its addresses, its outbox and its connection state.
//!
//! All tasks that talk to the peer share this state. The peer's raft messages arrive on two
//! *streams*. They open and close together, so this module calls the pair "the stream". An
//! *incarnation* is one run of the peer's process. A peer is *listed* if this member's log has it
//! as a member; a lagging log may not list a new member yet.

use std::mem;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::Full;
use hyper::HeaderMap;
use hyper::client::conn::http1::SendRequest;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use raftkv_base::LogThrottle;
use raftkv_base::window::{Seen, SeenWindow};
use raftkv_cluster::metrics::Metrics;
use raftkv_cluster::status::PeerStatus;
use raftkv_cluster::{ClusterId, MemberId, PeerUrl, metrics};
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::CancellationToken;

use super::connection_slot::ConnectionSlot;
use super::outbox::Outbox;
use super::timings::Timings;
use crate::protocol::frame::FrameError;
use crate::protocol::handshake::{Incarnation, omit_profile, set_host};
use crate::protocol::rejection::PeerRejection;
use crate::protocol::stream_kind::StreamKind;
use crate::snapshot::progress::Transfers;

/// The size of the deduplication window. Frames on different connections may arrive up to this many
/// positions out of order.
const WINDOW_FRAMES: usize = 8192;
/// The maximum number of concurrent calls per peer. Further calls wait.
const CALLS_MAX: usize = 8;
/// After a failed connection attempt, requests fail fast for this long. The stream has its own
/// backoff. Together, the requests and the stream dial a dead peer at most 10 times per second.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);
/// A peer that has never been reached gets this long to start before it is logged as unreachable.
const START_GRACE: Duration = Duration::from_secs(10);
/// The incarnation before the first handshake. No directory has the ID 0.
const NO_INCARNATION: Incarnation = Incarnation { directory_id: 0, boot: 0 };

/// One peer. The supervisor starts its tasks.
pub struct Peer {
    pub id: MemberId,
    pub outbox: Outbox,
    pub timings: Mutex<Timings>,
    /// Wakes the task that opens the stream, which then connects immediately.
    pub connect_now: Notify,
    /// Wakes the task that pings the peer.
    pub ping_now: Notify,
    /// Cancelled once a ping has read the peer's system clock.
    pub first_clock_reading: CancellationToken,
    /// The pool of idle connections.
    pub idle: Mutex<Vec<SendRequest<Full<Bytes>>>>,
    /// A connection that the peer has opened for this member's next request.
    pub reverse_slot: ConnectionSlot,
    /// A connection to a hinted address, for the next attempt to open the stream.
    pub hinted_slot: ConnectionSlot,
    /// Limits the *calls* in flight: requests to the peer's node, such as membership changes.
    pub calling: Semaphore,
    pub snapshots: Transfers,
    // These counters are looked up once, because they change with every message.
    pub sent_bytes: Counter,
    pub received_bytes: Counter,
    pub dropped_messages: Counter,
    round_trips: Histogram,
    pub log_throttles: LogThrottles,
    /// Cancelled when the peer is removed. Stops its tasks.
    pub stop: CancellationToken,
    address: Mutex<Address>,
    /// Whether the peer's stream is open. The `hints` task tries other addresses while it is not.
    has_route: watch::Sender<bool>,
    received: Mutex<ReceivedFrames>,
    /// Cancelled and replaced when a handshake shows that the peer has restarted.
    restarted: Mutex<CancellationToken>,
    /// The cluster ID that the peer last reported.
    cluster_id: Mutex<Option<ClusterId>>,
    health: Mutex<ConnectionHealth>,
    /// 1 while the stream is open.
    up: Gauge,
}

/// Where the peer is reached.
struct Address {
    urls: Arc<[PeerUrl]>,
    /// Index of the URL that worked last.
    preferred: usize,
    /// Whether the log lists the peer as a member. If not, the URLs are those that it advertised.
    is_listed: bool,
    /// After a failed connection attempt, requests open no connection until this time.
    no_connect_before: Option<Instant>,
    /// The route of the peer's stream, while it is open.
    route: Option<PeerRoute>,
    /// Cancelled when the URLs change, which closes the connections to the old URLs.
    connections: CancellationToken,
}

/// How connections reach the peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerRoute {
    /// This member dials the address.
    Direct(SocketAddr),
    /// The peer dials this member.
    Reverse,
}

/// Rate limits for the log lines that a peer could otherwise trigger without bound.
#[derive(Default)]
pub struct LogThrottles {
    pub superseded: LogThrottle,
    pub snapshot_rejected: LogThrottle,
    pub snapshot_not_delivered: LogThrottle,
}

/// The newest incarnation of the peer, and the frames received from it.
struct ReceivedFrames {
    incarnation: Incarnation,
    /// A deduplication window for each stream, because one stream may be far ahead of the other.
    windows: [SeenWindow; 2],
}

impl ReceivedFrames {
    fn new(incarnation: Incarnation) -> Self {
        ReceivedFrames { incarnation, windows: StreamKind::ALL.map(|_| SeenWindow::new(WINDOW_FRAMES)) }
    }
}

/// What the status and the log messages report about the connection.
#[derive(Default)]
struct ConnectionHealth {
    stream: Option<StreamState>,
    /// The last state that was logged.
    logged: Option<StreamState>,
    /// When the first attempt to open the stream ended.
    first_attempt: Option<Instant>,
    log_throttle: LogThrottle,
    round_trip: Option<Duration>,
    round_trip_count: u64,
    clock_drift_seconds: Option<f64>,
    /// The last reading of the peer's system clock as a Unix time, and the local instant of that
    /// reading.
    system_clock: Option<(Duration, Instant)>,
    last_error: Option<String>,
    secrets: Vec<String>,
}

/// The state of the stream that carries the peer's messages to this member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamState {
    Open,
    Unreachable,
    /// A process listens, but has not started raft yet.
    Starting,
    /// A process listens, but the two sides cannot agree on TLS.
    TlsFailed,
    Rejected(PeerRejection),
}

impl Peer {
    pub fn new(id: MemberId, urls: Vec<PeerUrl>, is_listed: bool, metrics: &Metrics, stop: CancellationToken) -> Self {
        let label = metrics::PeerLabel { peer: id.0 };
        Peer {
            id,
            outbox: Outbox::default(),
            timings: Mutex::default(),
            connect_now: Notify::new(),
            ping_now: Notify::new(),
            first_clock_reading: CancellationToken::new(),
            idle: Mutex::default(),
            reverse_slot: ConnectionSlot::default(),
            hinted_slot: ConnectionSlot::default(),
            calling: Semaphore::new(CALLS_MAX),
            snapshots: Transfers::new(id, metrics),
            sent_bytes: metrics.peer_sent_bytes.get_or_create(&label).clone(),
            received_bytes: metrics.peer_received_bytes.get_or_create(&label).clone(),
            dropped_messages: metrics.peer_dropped_messages.get_or_create(&label).clone(),
            round_trips: metrics.round_trips_to(id),
            log_throttles: LogThrottles::default(),
            address: Mutex::new(Address {
                urls: urls.into(),
                preferred: 0,
                is_listed,
                no_connect_before: None,
                route: None,
                connections: stop.child_token(),
            }),
            stop,
            has_route: watch::Sender::new(false),
            received: Mutex::new(ReceivedFrames::new(NO_INCARNATION)),
            restarted: Mutex::default(),
            cluster_id: Mutex::default(),
            health: Mutex::default(),
            up: metrics.peer_up.get_or_create(&label).clone(),
        }
    }

    /// Sets the URLs that the log lists for the peer.
    pub fn set_listed_urls(&self, urls: Vec<PeerUrl>) {
        let mut address = self.address.lock();
        address.is_listed = true;
        self.set_urls(&mut address, urls);
    }

    /// Sets the URLs that the peer advertises. Ignored if the log lists the peer.
    ///
    /// The log takes precedence, because the peer's configuration may be outdated.
    pub fn set_claimed_urls(&self, urls: Vec<PeerUrl>) {
        let mut address = self.address.lock();
        if !address.is_listed {
            self.set_urls(&mut address, urls);
        }
    }

    fn set_urls(&self, address: &mut Address, urls: Vec<PeerUrl>) {
        if *address.urls == *urls {
            return;
        }
        address.urls = urls.into();
        address.preferred = 0;
        address.no_connect_before = None;
        // Close the existing connections, because an unrelated process may now listen at the old
        // URLs.
        self.reconnect(address);
    }

    /// Closes all connections to the peer. New ones begin with a handshake.
    pub fn disconnect(&self) {
        self.reconnect(&mut self.address.lock());
    }

    fn reconnect(&self, address: &mut Address) {
        address.connections.cancel();
        address.connections = self.stop.child_token();
        address.route = None;
        self.idle.lock().clear();
        self.connect_now.notify_one();
    }

    /// Records the cluster ID from the peer's handshake, if it sent one.
    pub fn record_cluster_id(&self, cluster_id: Option<ClusterId>) {
        *self.cluster_id.lock() = cluster_id;
    }

    /// Returns the cluster ID that the peer last reported.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        *self.cluster_id.lock()
    }

    /// Returns the token that is cancelled when the URLs change or the peer is removed.
    ///
    /// Get the token before calling [`Peer::urls`], and run every connection to those URLs under
    /// the token. In the opposite order, a connection to an old URL could miss the cancellation.
    pub fn connections(&self) -> CancellationToken {
        self.address.lock().connections.clone()
    }

    /// Returns whether the peer was removed, or this member is stopping. In both cases, no further
    /// connections are opened.
    pub fn is_stopping(&self) -> bool {
        // Check a child token. Cancellation reaches child tokens first, so `stop` itself may not be
        // marked as cancelled yet.
        self.connections().is_cancelled()
    }

    /// Returns why a connection was cancelled.
    pub fn why_cancelled(&self) -> &'static str {
        if self.is_stopping() {
            "the peer was removed, or this member is stopping"
        } else {
            "the peer's URLs have changed"
        }
    }

    /// Returns whether the log lists the peer as a member.
    pub fn is_listed(&self) -> bool {
        self.address.lock().is_listed
    }

    /// Skips the reconnect backoff. Called when the peer has connected to this member.
    pub fn wake(&self) {
        self.address.lock().no_connect_before = None;
        self.connect_now.notify_one();
    }

    /// Returns the URLs with their indices, starting with the one that worked last.
    pub fn urls(&self) -> Vec<(usize, PeerUrl)> {
        let address = self.address.lock();
        let mut urls: Vec<_> = address.urls.iter().cloned().enumerate().collect();
        urls.rotate_left(address.preferred);
        urls
    }

    /// Returns the URL that worked last, or else the first one.
    pub fn url(&self) -> Option<PeerUrl> {
        let address = self.address.lock();
        address.urls.get(address.preferred).cloned()
    }

    /// Sets a request's `Host` header to the host of the peer's URL, so that a proxy can route the
    /// request.
    ///
    /// While the peer's stream is open, this method also removes this member's profile from the
    /// headers. The peer has already received the profile with the request for that stream.
    pub fn adapt_request(&self, headers: &mut HeaderMap) {
        let address = self.address.lock();
        if let Some(url) = address.urls.get(address.preferred) {
            set_host(headers, url);
            if address.route.is_some() {
                omit_profile(headers);
            }
        }
    }

    /// Returns the route of the peer's stream, if it is open.
    pub fn route(&self) -> Option<PeerRoute> {
        self.address.lock().route
    }

    /// Records that the peer's stream has opened on `route`, or that it has ended.
    pub fn set_route(&self, route: Option<PeerRoute>) {
        let mut address = self.address.lock();
        address.route = route;
        address.no_connect_before = None;
        // Discard the unused connections. They may lead to another process, or may have died with
        // the stream.
        self.idle.lock().clear();
        drop(self.hinted_slot.take());
        self.has_route.send_replace(route.is_some());
        if route.is_none() {
            drop(self.reverse_slot.take());
        }
    }

    /// Waits until the peer's stream is closed.
    pub async fn until_disconnected(&self) {
        self.has_route.subscribe().wait_for(|has_route| !has_route).await.expect("this value has the sender");
    }

    /// Waits until the peer's stream is open.
    pub async fn until_connected(&self) {
        self.has_route.subscribe().wait_for(|has_route| *has_route).await.expect("this value has the sender");
    }

    /// Returns whether a request may open a connection now.
    ///
    /// After a failed attempt, one request per [`RECONNECT_DELAY`] may retry.
    pub fn may_connect(&self) -> bool {
        let mut address = self.address.lock();
        let now = Instant::now();
        match address.no_connect_before {
            None => true,
            Some(instant) if now < instant => false,
            Some(_) => {
                address.no_connect_before = Some(now + RECONNECT_DELAY);
                true
            }
        }
    }

    /// Records a connection attempt: the index of the URL that worked, or `None` if all failed.
    pub fn record_connect(&self, url: Option<usize>) {
        let mut address = self.address.lock();
        match url {
            Some(index) => {
                address.no_connect_before = None;
                // The list of URLs may have changed since the attempt began.
                address.preferred = if index < address.urls.len() { index } else { 0 };
            }
            None => {
                address.no_connect_before = Some(Instant::now() + RECONNECT_DELAY);
                address.preferred = 0;
            }
        }
    }

    /// Rejects an incarnation that is older than the newest known one on the same data directory.
    ///
    /// Either the older process has exited and its packets arrive late, or it runs on a copy of the
    /// directory and must stop. A new incarnation is accepted and recorded. Boot numbers of
    /// different directories are not compared, because the node decides which directory belongs to
    /// the member.
    pub fn check_incarnation(&self, incarnation: Incarnation) -> Result<(), PeerRejection> {
        let mut received = self.received.lock();
        let is_same_directory = received.incarnation.directory_id == incarnation.directory_id;
        if is_same_directory && incarnation.boot < received.incarnation.boot {
            if self.log_throttles.superseded.is_due() {
                let peer = self.id.0;
                let boot = incarnation.boot;
                let newest = received.incarnation.boot;
                tracing::warn!(
                    peer,
                    start_number = boot,
                    newest_start_number = newest,
                    "rejected an older process of this peer; check whether it is running twice"
                );
            }
            return Err(PeerRejection::Superseded);
        }
        if received.incarnation != incarnation {
            let previous = mem::replace(&mut *received, ReceivedFrames::new(incarnation));
            if previous.incarnation != NO_INCARNATION {
                self.on_restart();
            }
        }
        Ok(())
    }

    /// Closes the unused connections to the peer's previous process, and cancels all operations
    /// that are waiting for that process.
    fn on_restart(&self) {
        self.idle.lock().clear();
        drop(self.reverse_slot.take());
        *self.timings.lock() = Timings::default();
        mem::take(&mut *self.restarted.lock()).cancel();
    }

    /// Runs `wait`, but fails as soon as a handshake shows that the peer has restarted.
    ///
    /// A machine that reboots loses its connections without closing them. Without this check,
    /// `wait` would continue until it times out.
    pub async fn unless_restarted<T>(&self, wait: impl Future<Output = T>) -> Result<T, String> {
        let restarted = self.restarted.lock().clone();
        restarted.run_until_cancelled(wait).await.ok_or_else(|| "the peer has restarted".to_owned())
    }

    /// Records a frame as received. Returns `true` if it is new, `false` if it is a duplicate.
    pub fn check_sequence(&self, kind: StreamKind, boot: u64, sequence: u64) -> Result<bool, FrameError> {
        let mut received = self.received.lock();
        if boot < received.incarnation.boot {
            return Err(FrameError::OldBoot(boot));
        }
        if boot > received.incarnation.boot {
            *received = ReceivedFrames::new(Incarnation { boot, ..received.incarnation });
        }
        // A frame that is older than the window counts as a duplicate. Dropping it is the safe
        // choice, because raft tolerates every lost message, but not every duplicate.
        Ok(received.windows[kind as usize].insert(sequence) == Seen::New)
    }

    /// Records the state of the stream, and logs it if it has changed.
    ///
    /// A flapping stream logs at most one disconnect per second. A suppressed disconnect is logged
    /// at the next failed attempt.
    pub fn set_stream_state(&self, stream: StreamState, error: Option<String>) {
        let mut health = self.health.lock();
        health.stream = Some(stream);
        self.up.set((stream == StreamState::Open).into());
        if stream == StreamState::Open {
            // Ping the peer now. An election may follow, and the new leader needs a reading of the
            // peer's clock.
            self.ping_now.notify_one();
        }
        if error.is_some() {
            health.last_error = error;
        }

        // Members that start together find each other's ports closed, or not ready yet. That is
        // normal, so it is not logged during the grace period.
        let is_new = health.first_attempt.get_or_insert_with(Instant::now).elapsed() < START_GRACE;
        let may_be_starting =
            is_new && health.logged.is_none() && matches!(stream, StreamState::Unreachable | StreamState::Starting);
        if may_be_starting || health.logged == Some(stream) {
            return;
        }
        // `Open` is recorded only once per stream, so a suppressed line would never be logged
        // later. The throttle therefore does not apply to it.
        if stream != StreamState::Open && !health.log_throttle.is_due() {
            return;
        }
        health.logged = Some(stream);
        let peer = self.id.0;
        let error = health.last_error.as_deref().unwrap_or_default();
        match stream {
            StreamState::Open => tracing::info!(peer, "connected to peer"),
            StreamState::Unreachable => tracing::warn!(peer, error, "peer is unreachable; retrying"),
            StreamState::Starting => tracing::warn!(peer, error, "peer has not started yet; retrying"),
            StreamState::TlsFailed => tracing::warn!(peer, error, "cannot establish TLS with peer; retrying"),
            StreamState::Rejected(rejection) => tracing::warn!(peer, error, "peer rejected this member: {rejection}"),
        }
    }

    /// Records an error that does not change the state of the stream.
    pub fn record_error(&self, error: String) {
        self.health.lock().last_error = Some(error);
    }

    pub fn record_round_trip(&self, round_trip: Duration, metrics: &Metrics) {
        let mut health = self.health.lock();
        health.round_trip = Some(round_trip);
        health.round_trip_count += 1;
        drop(health);
        self.round_trips.observe(round_trip.as_secs_f64());
        // The supervisor deletes the metrics of a removed peer. Do not create them again.
        if !self.stop.is_cancelled() {
            let label = metrics::PeerLabel { peer: self.id.0 };
            metrics.peer_round_trip_seconds.get_or_create(&label).set(round_trip.as_secs_f64());
        }
    }

    pub fn record_clock_drift(&self, seconds: f64) {
        self.health.lock().clock_drift_seconds = Some(seconds);
    }

    pub fn record_secrets(&self, secrets: Vec<String>) {
        self.health.lock().secrets = secrets;
    }

    pub fn record_system_clock(&self, unix_time: Duration) {
        self.health.lock().system_clock = Some((unix_time, Instant::now()));
        self.first_clock_reading.cancel();
    }

    /// Estimates the peer's current Unix time: the result of the last ping, plus the time since.
    pub fn system_clock(&self) -> Option<Duration> {
        self.health.lock().system_clock.map(|(unix_time, read_at)| unix_time + read_at.elapsed())
    }

    pub fn status(&self) -> PeerStatus {
        let (queued_messages, queued_bytes) = self.outbox.queued();
        let is_reversed = matches!(self.route(), Some(PeerRoute::Reverse));
        let health = self.health.lock();
        PeerStatus {
            id: self.id,
            urls: self.address.lock().urls.to_vec(),
            stream_in: health.stream == Some(StreamState::Open),
            stream_out: self.outbox.is_attached(),
            round_trip_seconds: health.round_trip.map(|round_trip| round_trip.as_secs_f64()),
            round_trip_count: health.round_trip_count,
            clock_drift_seconds: health.clock_drift_seconds,
            queued_messages,
            queued_bytes,
            snapshot: self.snapshots.progress(),
            last_error: health.last_error.clone(),
            is_rejected: matches!(health.stream, Some(StreamState::TlsFailed | StreamState::Rejected(_))),
            is_starting: health.stream == Some(StreamState::Starting),
            is_reversed,
            secrets: health.secrets.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StreamKind::{Control, Entries};

    fn unlisted_peer() -> Peer {
        let urls = ["http://a:1", "http://b:2"].map(|url| PeerUrl::parse(url).unwrap());
        Peer::new(MemberId(2), urls.into(), false, &Metrics::default(), CancellationToken::new())
    }

    #[test]
    fn duplicate_or_old_boot_frame_is_not_new() {
        let peer = unlisted_peer();
        assert_eq!(peer.check_sequence(Control, 5, 1), Ok(true));
        assert_eq!(peer.check_sequence(Control, 5, 1), Ok(false));
        assert_eq!(peer.check_sequence(Control, 6, 1), Ok(true), "each boot has its own sequence numbers");
        assert_eq!(peer.check_sequence(Control, 5, 2), Err(FrameError::OldBoot(5)));
    }

    #[test]
    fn entry_far_behind_the_control_stream_is_new() {
        let peer = unlisted_peer();
        assert_eq!(peer.check_sequence(Control, 5, 100_000), Ok(true));
        assert_eq!(peer.check_sequence(Entries, 5, 1), Ok(true));
    }

    #[test]
    fn older_boot_on_same_directory_is_rejected() {
        let (peer, incarnation) = (unlisted_peer(), |directory_id, boot| Incarnation { directory_id, boot });
        assert_eq!(peer.check_incarnation(incarnation(1, 5)), Ok(()));
        assert_eq!(peer.check_sequence(Control, 5, 1), Ok(true));
        assert_eq!(peer.check_incarnation(incarnation(1, 5)), Ok(()));
        assert_eq!(
            peer.check_sequence(Control, 5, 1),
            Ok(false),
            "a second handshake keeps the received sequence numbers"
        );
        assert_eq!(peer.check_incarnation(incarnation(1, 6)), Ok(()));
        assert_eq!(
            peer.check_sequence(Control, 5, 2),
            Err(FrameError::OldBoot(5)),
            "open streams of the older boot end"
        );
        assert_eq!(peer.check_incarnation(incarnation(1, 5)), Err(PeerRejection::Superseded));
        assert_eq!(peer.check_incarnation(incarnation(2, 1)), Ok(()), "the node decides between directories");
    }

    #[test]
    fn new_peer_gets_time_to_start_before_a_warning() {
        let logged_after = |peer: &Peer, state| {
            peer.set_stream_state(state, None);
            peer.health.lock().logged
        };
        let absent = unlisted_peer();
        assert_eq!(logged_after(&absent, StreamState::Unreachable), None);
        absent.health.lock().first_attempt = Some(Instant::now() - START_GRACE);
        assert_eq!(logged_after(&absent, StreamState::Unreachable), Some(StreamState::Unreachable));

        let crashed = unlisted_peer();
        crashed.set_stream_state(StreamState::Open, None);
        assert_eq!(logged_after(&crashed, StreamState::Unreachable), Some(StreamState::Unreachable));
        assert_eq!(logged_after(&unlisted_peer(), StreamState::TlsFailed), Some(StreamState::TlsFailed));
    }

    /// The stream keeps breaking right after it opens. Its final state must be logged.
    #[test]
    fn flapping_stream_logs_one_disconnect_per_second() {
        let peer = unlisted_peer();
        let logged = || peer.health.lock().logged;
        peer.set_stream_state(StreamState::Open, None);
        for _ in 0..10 {
            peer.set_stream_state(StreamState::Unreachable, None);
            assert!(logged().is_some());
            peer.set_stream_state(StreamState::Open, None);
            assert_eq!(logged(), Some(StreamState::Open));
        }
        peer.set_stream_state(StreamState::Unreachable, None);
        assert_eq!(logged(), Some(StreamState::Open), "the disconnect is suppressed");
        peer.health.lock().log_throttle = LogThrottle::default();
        peer.set_stream_state(StreamState::Unreachable, None);
        assert_eq!(logged(), Some(StreamState::Unreachable), "the disconnect is logged a second later");
    }

    #[test]
    fn url_that_worked_last_is_tried_first() {
        let peer = unlisted_peer();
        peer.record_connect(Some(1));
        assert_eq!(peer.urls()[0].1.authority(), "b:2");
        peer.set_claimed_urls(vec![PeerUrl::parse("http://c:3").unwrap()]);
        assert_eq!(peer.urls()[0], (0, PeerUrl::parse("http://c:3").unwrap()));
    }

    #[test]
    fn listed_urls_take_precedence_over_claimed_urls() {
        let peer = unlisted_peer();
        peer.set_listed_urls(vec![PeerUrl::parse("http://c:3").unwrap()]);
        peer.set_claimed_urls(vec![PeerUrl::parse("http://d:4").unwrap()]);
        assert_eq!(peer.status().urls[0].authority(), "c:3");
    }

    #[test]
    fn unreachable_peer_is_not_dialed_until_woken() {
        let peer = unlisted_peer();
        peer.record_connect(None);
        assert!(!peer.may_connect());
        peer.wake();
        assert!(peer.may_connect());
    }
}
