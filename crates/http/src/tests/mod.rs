//! Tests the client port with raw bytes over real sockets. A fake node applies proposals to a real
//! store, rejects them, or holds them.

mod etcd_metrics;
mod gateway;
mod grpc;
mod hostile;
mod http2;
mod limits;
mod metrics;
mod origins;
mod requests;
mod shutdown;
mod v1;
mod watches;
mod writes;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use raftkv_base::WRITE_AGE_MAX;
use raftkv_channels as channel;
use raftkv_channels::{
    ChangeFailure, ClusterChange, Commit, CommitSender, Conflict, Failure, Leadership, Payload, Rejection, Request,
    RequestId, StateCopy,
};
use raftkv_cluster::{ClientUrl, ClusterId, LogPosition, Member, MemberId, PeerUrl, Profile};
use raftkv_front_end::http::options::Options;
use raftkv_front_end::http::origin::OriginPolicy;
use raftkv_front_end::metrics::Metrics;
use raftkv_front_end::{Api, Availability, Limits};
use raftkv_log::Handle;
use raftkv_log::status::{Lag, MemberStatus, NodeStatus, Queues, RaftRole, SnapshotStatus, WalStatus};
use raftkv_log::testing::Applier;
use raftkv_memory_budget::Budget;
use raftkv_store::state::{Results, State};
use raftkv_store::testing::caller;
use raftkv_store::{Caller, Service, Session};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::port;

/// A test that waits longer is considered hung.
const TIMEOUT: Duration = Duration::from_secs(20);

pub const VALUE_BYTES_MAX: usize = 64 << 10;

/// The cluster ID, as it appears in event IDs.
const CLUSTER_ID: &str = "00000000005704e1";

/// What the node does with proposals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Apply,
    Reject(Failure),
    /// Accepts proposals without completing them.
    Hold,
    /// Accepts no proposals.
    Stalled,
}

pub struct Server {
    pub address: SocketAddr,
    pub mode: watch::Sender<Mode>,
    pub held: watch::Receiver<usize>,
    /// The number of proposals that the node has received.
    pub taken: watch::Receiver<usize>,
    pub leadership: watch::Sender<Leadership>,
    /// Writes without a quota, as another member may.
    pub other_member: Service,
    other_caller: Caller,
    pub metrics: Arc<Metrics>,
    pub budget: Arc<Budget>,
    pub availability: Arc<Availability>,
    pub shutdown: CancellationToken,
    pub served: JoinHandle<()>,
}

impl Server {
    pub async fn start() -> Self {
        Self::with(Limits::default()).await
    }

    pub async fn with(limits: Limits) -> Self {
        Self::with_origins(limits, OriginPolicy::default()).await
    }

    pub async fn with_origins(limits: Limits, origins: OriginPolicy) -> Self {
        Self::with_quota(limits, origins, u64::MAX).await
    }

    pub async fn with_quota(limits: Limits, origins: OriginPolicy, quota_bytes: u64) -> Self {
        Self::with_availability(limits, origins, quota_bytes, Availability::always()).await
    }

    pub async fn with_availability(
        limits: Limits,
        origins: OriginPolicy,
        quota_bytes: u64,
        availability: Arc<Availability>,
    ) -> Self {
        let metrics = Arc::new(Metrics::default().with_etcd(raftkv_etcd::grpc_methods()));
        let applier = Applier::new(raftkv_store::Store::from(State::bootstrapped(1)));
        applier.identify(ClusterId::parse(CLUSTER_ID).unwrap());
        let (proposals, proposed) = mpsc::channel(1);
        let (leadership, leads) =
            watch::channel(Leadership { term: 3, leader: Some(MemberId(7)), is_transferred: false });
        let other_member =
            Service::new(MemberId(1), Handle::new(proposals, leads, applier.view(), Vec::new()), VALUE_BYTES_MAX);
        let service = other_member.clone().quota(quota_bytes);
        let background = service.clone();
        tokio::spawn(async move { background.run().await });
        tokio::spawn(service.clone().lead());
        let (commits, committed) = channel::commit_channel();
        tokio::spawn(applier.run(committed));
        let (mode, mode_set) = watch::channel(Mode::Apply);
        let ((holding, held), (taking, taken)) = (watch::channel(0), watch::channel(0));
        tokio::spawn(Node { commits, index: 1, held: Vec::new(), holding, taking }.run(proposed, mode_set));
        // A dual-stack listener, as in production. IPv4 clients appear as ::ffff:127.0.0.1.
        let listener = TcpListener::bind("[::]:0").await.unwrap();
        let address = SocketAddr::from(([127, 0, 0, 1], listener.local_addr().unwrap().port()));
        let shutdown = CancellationToken::new();
        let api = Api::new(service, availability.clone(), metrics.clone(), limits);
        let budget = api.limits.net.budget.clone();
        let options = Options { origins, ..Options::default() };
        let served = tokio::spawn(port::serve(api, options, vec![listener], Default::default(), shutdown.clone()));
        Server {
            address,
            mode,
            held,
            taken,
            leadership,
            other_member,
            other_caller: caller(),
            metrics,
            budget,
            availability,
            shutdown,
            served,
        }
    }

    /// Returns a session on another member.
    pub fn other_client(&self) -> Session<'_> {
        self.other_member.session(&self.other_caller)
    }

    pub async fn client(&self) -> Client {
        Client { stream: TcpStream::connect(self.address).await.unwrap(), read: Vec::new() }
    }

    /// Sends one request on a new connection.
    pub async fn ask(&self, request: impl AsRef<[u8]>) -> Received {
        let mut client = self.client().await;
        client.ask(request).await
    }

    /// Waits until the memory that is charged to clients meets a condition.
    pub async fn until_clients_hold(&self, is_met: impl Fn(usize) -> bool) {
        let met = async {
            while !is_met(self.budget.used_bytes()) {
                tokio::task::yield_now().await;
            }
        };
        timeout(TIMEOUT, met).await.unwrap_or_else(|_| panic!("clients hold {} bytes", self.budget.used_bytes()));
    }

    /// Waits until the node holds this number of proposals.
    pub async fn holds(&mut self, count: usize) {
        timeout(TIMEOUT, self.held.wait_for(|&held| held == count)).await.unwrap().unwrap();
    }
}

struct Node {
    commits: CommitSender<Results>,
    index: u64,
    held: Vec<Request<Results>>,
    holding: watch::Sender<usize>,
    taking: watch::Sender<usize>,
}

impl Node {
    async fn run(mut self, mut proposals: mpsc::Receiver<Request<Results>>, mut mode: watch::Receiver<Mode>) {
        loop {
            let now = *mode.borrow_and_update();
            tokio::select! {
                proposal = proposals.recv(), if now != Mode::Stalled => match proposal {
                    Some(proposal) => {
                        self.held.push(proposal);
                        self.taking.send_modify(|taken| *taken += 1);
                    }
                    None => return,
                },
                changed = mode.changed() => if changed.is_err() {
                    return;
                },
            }
            let now = *mode.borrow();
            if !matches!(now, Mode::Hold | Mode::Stalled) {
                for proposal in std::mem::take(&mut self.held) {
                    self.respond(proposal, now);
                }
            }
            self.holding.send_replace(self.held.len());
        }
    }

    fn respond(&mut self, proposal: Request<Results>, mode: Mode) {
        match (proposal, mode) {
            (Request::Write { reply, .. }, Mode::Reject(failure)) => channel::respond(reply, Err(failure)),
            (Request::Write { received_at: Some(at), reply, .. }, _) if at.elapsed() > WRITE_AGE_MAX => {
                channel::respond(reply, Err(Failure::Rejected(Rejection::NoLeader)));
            }
            // Reads continue while a disk is full.
            (Request::Read { reply }, Mode::Reject(Failure::Rejected(rejection)))
                if rejection != Rejection::DiskFull { member: MemberId(1) } =>
            {
                channel::respond(reply, Err(rejection));
            }
            (Request::Write { command, reply, .. }, _) => {
                self.index += 1;
                let request = RequestId { node: MemberId(1), boot: 1, counter: self.index };
                let (index, payload, replies) = (self.index, Payload::one(request, command), vec![Some(reply)]);
                self.commits
                    .publish(vec![Commit::Apply { position: LogPosition { index, term: 3 }, payload, replies }])
                    .unwrap();
            }
            (Request::ToLeader { .. }, _) => panic!("this log has no format that opens leases"),
            (Request::Read { reply }, _) => {
                self.commits.publish(vec![Commit::Barrier { replies: vec![reply] }]).unwrap();
            }
            (Request::Reconfigure { reply, .. }, Mode::Reject(Failure::Rejected(rejection))) => {
                channel::respond(reply, Err(ChangeFailure::Rejected(rejection)));
            }
            (Request::Reconfigure { reply, .. }, Mode::Reject(Failure::Unknown)) => {
                channel::respond(reply, Err(ChangeFailure::Unknown));
            }
            // It accepts odd IDs only.
            (Request::Reconfigure { change: ClusterChange::Join(_), reply }, _) => {
                channel::respond(reply, Ok(MemberId(5)))
            }
            (Request::Reconfigure { change, reply }, _) => {
                let id = change.member();
                channel::respond(reply, if id.0 % 2 == 1 { Ok(id) } else { Err(Conflict::LastVoter(id).into()) });
            }
            (Request::Batch(_), _) => unreachable!("the handle has no batcher"),
            (Request::Describe { reply }, _) => drop(reply.send(Default::default())),
            (Request::Lags { reply }, _) => {
                channel::respond(
                    reply,
                    Some(
                        [(
                            MemberId(7),
                            Lag {
                                entries: 3,
                                health: raftkv_log::status::MemberHealth::Healthy,
                                votes: true,
                                is_receiving_snapshot: false,
                                trend: None,
                            },
                        )]
                        .into(),
                    ),
                );
            }
            (Request::Verify { reply }, _) => channel::respond(reply, Default::default()),
            (Request::Positions { reply }, _) => channel::respond(reply, Default::default()),
            (Request::HealthReports { reply }, _) => channel::respond(reply, [(MemberId(1), health_report())].into()),
            (Request::Status { reply }, _) => channel::respond(reply, status(self.index)),
            (Request::TakeSnapshot { reply, .. }, _) => channel::respond(reply, ()),
            (Request::EraseFiles { reply }, _) => channel::respond(reply, true),
            (Request::Copy { reply }, _) => {
                let (snapshot_reply, data) = oneshot::channel();
                self.commits.publish(vec![Commit::Snapshot { reply: snapshot_reply }]).unwrap();
                let members = vec![Member { id: MemberId(1), urls: Vec::new() }];
                let copy = StateCopy {
                    position: LogPosition { index: self.index, term: 3 },
                    cluster_id: None,
                    command_format: 1,
                    members,
                    data,
                };
                channel::respond(reply, Ok(copy));
            }
        }
    }
}

fn health_report() -> raftkv_log::health::HealthReport {
    let report = serde_json::json!({
        "version": "0.3.0", "role": "follower", "term": 1, "leader": 0, "applied": 1, "health": "full_disk",
        "writes_fail": false, "sheds_writes": true, "connection_errors": {}, "problems": [],
    });
    serde_json::from_value(report).unwrap()
}

fn status(commit: u64) -> NodeStatus {
    NodeStatus {
        id: MemberId(7),
        bootstrap_hash: "0123456789abcdef".into(),
        cluster_id: Some(CLUSTER_ID.into()),
        role: RaftRole::Leader,
        term: 3,
        leader: Some(MemberId(7)),
        commit,
        position: raftkv_log::status::Position {
            role: RaftRole::Leader,
            term: 3,
            leader: Some(MemberId(7)),
            stored: commit,
            committed: commit,
            applied: commit,
            log_terms: Vec::new(),
            round_trip_seconds: None,
            is_last_resort: false,
        },
        findings: Vec::new(),
        verify_error: None,
        set_aside: Vec::new(),
        upgrade_waits_for: Vec::new(),
        members: vec![MemberStatus {
            stays_learner: false,
            is_too_small: false,
            id: MemberId(7),
            urls: vec![PeerUrl::parse("http://a:1").unwrap()],
            profile: Profile {
                name: "seven".into(),
                client_urls: vec![ClientUrl::parse("http://a:2").unwrap()],
                command_format: 1,
                ..Profile::default()
            },
            secrets: Vec::new(),
            votes: true,
            progress: None,
            connection: None,
        }],
        snapshot: SnapshotStatus { index: 0, log_from: 2, error: None },
        wal: WalStatus {
            segments: 1,
            disk_bytes: 0,
            active_bytes: 0,
            available_bytes: 0,
            queued_bytes: 0,
            full: false,
            hung: false,
            syncs: 0,
            written_bytes: 0,
            cut_bytes: 0,
        },
        queues: Queues { proposals: 0, proposed_bytes: 0, reads: 0, unapplied_bytes: 0 },
    }
}

pub struct Client {
    pub stream: TcpStream,
    read: Vec<u8>,
}

impl Client {
    pub async fn ask(&mut self, request: impl AsRef<[u8]>) -> Received {
        let request = request.as_ref();
        self.send(request).await;
        if request.starts_with(b"HEAD ") { self.head().await } else { self.receive().await }
    }

    pub async fn send(&mut self, bytes: impl AsRef<[u8]>) {
        timeout(TIMEOUT, self.stream.write_all(bytes.as_ref())).await.unwrap().unwrap();
    }

    /// Receives the next response.
    pub async fn receive(&mut self) -> Received {
        let mut received = self.head().await;
        let length = received.header("content-length").map_or(0, |length| length.parse().unwrap());
        while self.read.len() < length {
            assert!(self.fill().await, "closed within a body: {received:?}");
        }
        received.body = self.read.drain(..length).collect();
        received
    }

    /// Receives only the head of the next response.
    pub async fn head(&mut self) -> Received {
        let end = loop {
            if let Some(end) = self.read.windows(4).position(|window| window == b"\r\n\r\n") {
                break end;
            }
            assert!(self.fill().await, "closed within a head: {:?}", String::from_utf8_lossy(&self.read));
        };
        let head: Vec<u8> = self.read.drain(..end + 4).collect();
        let head = String::from_utf8(head[..end].to_vec()).unwrap();
        let mut lines = head.split("\r\n").map(str::to_owned);
        let line = lines.next().unwrap();
        assert!(line.starts_with("HTTP/1."), "{line}");
        Received { status: line[9..12].parse().unwrap(), headers: lines.collect(), body: Vec::new() }
    }

    /// Reads a streamed response up to and including `text`.
    pub async fn read_until(&mut self, text: &str) -> String {
        loop {
            if let Some(start) = self.read.windows(text.len()).position(|window| window == text.as_bytes()) {
                return String::from_utf8(self.read.drain(..start + text.len()).collect()).unwrap();
            }
            assert!(self.fill().await, "closed before {text:?}: {:?}", String::from_utf8_lossy(&self.read));
        }
    }

    /// Waits until the server closes the connection, without another response.
    pub async fn closed(&mut self) {
        while self.fill().await {}
        assert_eq!(String::from_utf8_lossy(&self.read), "");
    }

    async fn fill(&mut self) -> bool {
        timeout(TIMEOUT, self.stream.read_buf(&mut self.read)).await.expect("a response arrives in time").unwrap() > 0
    }
}

#[derive(Debug)]
pub struct Received {
    pub status: u16,
    pub headers: Vec<String>,
    pub body: Vec<u8>,
}

impl Received {
    /// Returns a header's value. Like some clients of etcd, it finds `content-length` only if the
    /// server spells it `Content-Length`.
    pub fn header(&self, name: &str) -> Option<&str> {
        let words = name.split('-').map(|word| word[..1].to_uppercase() + &word[1..]);
        let name = Vec::from_iter(words).join("-");
        self.headers.iter().find_map(|line| line.strip_prefix(&name)?.strip_prefix(": "))
    }

    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }

    /// Checks the status, and that the body is one line of text that contains `what`.
    pub fn rejects(&self, status: u16, what: &str) {
        assert_eq!(self.status, status, "{self:?}: {}", self.text());
        assert!(self.text().contains(what), "{what}: {}", self.text());
        assert_eq!(self.text().matches('\n').count(), 1, "{}", self.text());
        assert!(self.text().ends_with('\n'), "{}", self.text());
        assert_eq!(self.header("content-type"), Some("text/plain; charset=utf-8"));
        assert_eq!(self.header("x-content-type-options"), Some("nosniff"));
    }

    pub fn closes(&self) -> bool {
        self.header("connection") == Some("close")
    }
}

pub fn put(key: &str, value: &str) -> String {
    format!("PUT /{key} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n{value}", value.len())
}

pub fn post(target: &str, body: &str) -> String {
    format!("POST {target} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

pub fn get(key: &str) -> String {
    request("GET", &format!("/{key}"))
}

pub fn request(method: &str, target: &str) -> String {
    format!("{method} {target} HTTP/1.1\r\nhost: localhost\r\n\r\n")
}

pub fn rejected(rejection: Rejection) -> Mode {
    Mode::Reject(Failure::Rejected(rejection))
}
