//! The network and the clock, as startup uses them.
//!
//! Startup reaches the outside world only through [`Environment`], so that the simulation can run
//! the same code. A *report* tells other processes whether this one is loading, empty or running.
//! An *inbound peer* is a member of an existing cluster that has dialed this address.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftkv_channels::{ChangeFailure, JoinRequest};
use raftkv_cluster::discovery::{ClusterView, DiscoveryError, Report};
use raftkv_cluster::{Member, MemberId, PeerUrl};
use raftkv_net::{Listener, OwnAddresses, Port, Tls};
use raftkv_transport as transport;
use raftkv_transport::{InboundPeers, StartupPort};
use tokio::sync::watch;
use tracing::debug;

use super::address::Machine;
use super::decision::WaitsFor;
use super::listen::{adopt, listen, local_urls, routed_url};
use super::own_network::{OtherMembers, OwnNetwork};
use super::survey::Survey;
use crate::options::{BootstrapCheck, Options, StartError, Startup};

/// How long a member listens for former peers. By default, they reconnect at least every 2 s.
pub const LISTEN_PERIOD: Duration = Duration::from_secs(3);

/// Publishes why a member waits to start. The value is `None` before and after the wait.
pub type WaitReason = watch::Sender<Option<String>>;

/// What startup needs besides the disk. The simulation has its own implementation.
pub trait Environment: Clone + Send + Sync + 'static {
    /// Checks which of `urls` lead to this machine, and finds its route to the `join` URLs.
    fn machine(&self, urls: Vec<PeerUrl>, join: &[PeerUrl]) -> impl Future<Output = Machine> + Send;

    /// Finds the addresses at which the ports without TLS listen for `own_urls`. After an
    /// error, they listen only on loopback. Call this before [`Self::listen`].
    fn find_network(
        &self,
        _own_urls: &[PeerUrl],
        _others: &OtherMembers,
    ) -> impl Future<Output = Result<(), String>> + Send {
        async { Ok(()) }
    }

    /// Returns why the program forbids a bootstrap at the moment, if it does.
    fn bootstrap_obstacle(&self) -> Option<String> {
        None
    }

    /// Serves `report` at `own_urls`, until the next call or until raft starts.
    fn listen(&self, own_urls: &[PeerUrl], report: Report) -> impl Future<Output = Result<(), StartError>> + Send;

    /// Returns the URLs of the members of any established cluster that have tried to connect to
    /// this one since the last call.
    fn take_inbound_peers(&self) -> BTreeSet<PeerUrl>;

    /// Sets the hosts whose TLS certificates this member accepts: those of `members` and of the
    /// URLs in the flags. Unless `members` is empty, a join URL counts only for outgoing
    /// connections.
    ///
    /// The members must come from a log, not from what a peer claims about itself.
    fn trust_hosts(&self, members: &[Member]);

    /// Requests the report of the process at `url`.
    fn discover(self, url: PeerUrl) -> impl Future<Output = Result<Report, DiscoveryError>> + Send + 'static;

    /// Collects the reports at `urls`, and of the peers that they name. Skips `own_urls`.
    fn survey(&self, urls: BTreeSet<PeerUrl>, own_urls: &[PeerUrl]) -> impl Future<Output = Survey> + Send {
        Survey::take(urls, own_urls, |url| self.clone().discover(url))
    }

    /// Connects to the process at `url`, so that it finds this member among its inbound peers.
    fn invite(self, url: PeerUrl, own: ClusterView) -> impl Future<Output = ()> + Send + 'static;

    /// Asks the member at `url` to list this member at the URLs in the request. Returns this
    /// member's ID.
    ///
    /// The outer error means that no valid response has arrived. The inner result is the cluster's
    /// response.
    fn join(
        &self,
        url: &PeerUrl,
        request: &JoinRequest,
    ) -> impl Future<Output = Result<Result<MemberId, ChangeFailure>, DiscoveryError>> + Send;

    /// Returns whether the peer port has TLS.
    fn uses_tls(&self) -> bool {
        false
    }

    /// Returns how long an empty member listens for former peers.
    fn listen_period(&self) -> Duration {
        LISTEN_PERIOD
    }

    /// Records why this member waits: the row of the startup decision, and the message in its log.
    fn record_wait(&self, what: WaitsFor, reason: &str);

    /// Returns the wall-clock time in microseconds since 1970.
    fn now_micros(&self) -> u64;
}

/// The peer port, and the URLs for which it was bound.
struct Bound {
    own_urls: Vec<PeerUrl>,
    port: StartupPort,
}

/// The environment of a real process.
#[derive(Clone)]
pub struct RealEnvironment {
    flags: Startup,
    tls: Tls,
    pub inbound_peers: InboundPeers,
    /// The socket from the options, until it becomes the peer port.
    given: Arc<Mutex<Option<Arc<std::net::TcpListener>>>>,
    /// Whether the peer port stays the same when this member's URLs change.
    has_fixed_port: bool,
    bound: Arc<Mutex<Option<Bound>>>,
    wait_reason: WaitReason,
    own_addresses: OwnAddresses,
    /// Whether the peer port listens at `own_addresses` if its URL has a host name.
    restricts_peer_port: bool,
    /// Whether the program's client port listens at `own_addresses`.
    restricts_client_port: bool,
    /// The result of the last [`Environment::find_network`], if a port depends on it.
    network: Arc<Mutex<Option<OwnNetwork>>>,
    bootstrap_check: Option<BootstrapCheck>,
}

impl RealEnvironment {
    /// Takes the peer port's socket out of `options`, if they have one.
    pub fn new(options: &mut Options, wait_reason: WaitReason) -> Self {
        let listener = options.peer_listener.take();
        let flags = &options.startup;
        let tls = options.tls.clone();
        let has_fixed_port = flags.listen.is_some() || listener.is_some();
        // etcd's flags may not name the member that has the data. So until raft starts, this member
        // accepts every host with a certificate from the peer CA, as etcd always does.
        tls.peer_names.set_accepts_all(flags.replaces_etcd);
        RealEnvironment {
            flags: flags.clone(),
            own_addresses: options.client_addresses.clone().unwrap_or_default(),
            restricts_peer_port: tls.accepts_plaintext(Port::Peer)
                && !has_fixed_port
                && !options.listens_on_all_interfaces,
            restricts_client_port: options.client_addresses.is_some(),
            network: Arc::default(),
            bootstrap_check: options.bootstrap_check.clone(),
            tls,
            inbound_peers: InboundPeers::default(),
            has_fixed_port,
            given: Arc::new(Mutex::new(listener)),
            bound: Arc::default(),
            wait_reason,
        }
    }

    /// Passes the peer port on to the transport.
    pub fn take_listeners(&self) -> Vec<Listener> {
        self.tls.peer_names.set_accepts_all(false);
        self.bound.lock().take().expect("startup has bound the peer port").port.into_listeners()
    }

    /// Returns the network whose addresses the running member must keep current, if any.
    pub fn take_network(&self) -> Option<OwnNetwork> {
        self.network.lock().take()
    }

    /// Binds the peer port, or adopts the socket from the options, and serves `report` there.
    async fn bind(&self, own_urls: &[PeerUrl], report: Report) -> Result<StartupPort, StartError> {
        let failed = |source| StartError::Bind { address: own_urls[0].authority(), source };
        let given = self.given.lock().take();
        let listeners = match given {
            Some(listener) => vec![adopt(&listener).map_err(failed)?],
            None => {
                let named = self.restricts_peer_port.then_some(&self.own_addresses);
                listen(self.flags.listen.as_deref(), own_urls, named).await?
            }
        };
        let addresses = Vec::from_iter(listeners.iter().filter_map(|listener| listener.local_addr().ok()));
        debug!(?addresses, "listening for peers");
        StartupPort::serve(listeners, self.tls.clone(), report, self.inbound_peers.clone()).map_err(failed)
    }
}

impl Environment for RealEnvironment {
    /// With a longer election timeout, a former peer waits longer before it reopens its stream, so
    /// the period is scaled up. That peer still sends a ping every 4 s, so twice the default period
    /// is always enough.
    fn listen_period(&self) -> Duration {
        self.tls.timeout_scale.apply(LISTEN_PERIOD).min(2 * LISTEN_PERIOD)
    }

    async fn machine(&self, urls: Vec<PeerUrl>, join: &[PeerUrl]) -> Machine {
        let host_name = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let routed_url = routed_url(join).await;
        Machine { host_name, local_urls: local_urls(urls).await, routed_url }
    }

    async fn find_network(&self, own_urls: &[PeerUrl], others: &OtherMembers) -> Result<(), String> {
        let restricts_peer_port = self.restricts_peer_port && own_urls.iter().any(PeerUrl::has_name);
        let flags = match (self.restricts_client_port, restricts_peer_port) {
            (true, true) => "--listen and --listen-peer",
            (true, false) => "--listen",
            (false, true) => "--listen-peer",
            (false, false) => return Ok(()),
        };
        // A member that waits to start calls this for each attempt.
        let previous = self.take_network().filter(|network| network.own_urls == own_urls);
        let new = || OwnNetwork::new(own_urls, &self.flags, flags, self.own_addresses.clone());
        let mut network = previous.unwrap_or_else(new);
        let outcome = network.find(others).await;
        *self.network.lock() = Some(network);
        outcome
    }

    fn bootstrap_obstacle(&self) -> Option<String> {
        self.bootstrap_check.as_ref().and_then(|BootstrapCheck(check)| check())
    }

    async fn listen(&self, own_urls: &[PeerUrl], report: Report) -> Result<(), StartError> {
        let bound = self.bound.lock().take();
        let port = match bound {
            Some(bound) if bound.own_urls == own_urls || self.has_fixed_port => bound.port,
            outdated => {
                // The new URLs may need the same port, so release it first.
                drop(outdated);
                self.bind(own_urls, report.clone()).await?
            }
        };
        port.set_report(report);
        *self.bound.lock() = Some(Bound { own_urls: own_urls.to_vec(), port });
        Ok(())
    }

    fn take_inbound_peers(&self) -> BTreeSet<PeerUrl> {
        let mut peers = self.inbound_peers.take();
        // An empty member trusts only the hosts in its flags, so a former peer may fail the TLS
        // handshake. That peer must still prevent a bootstrap. Assume that it uses this member's
        // port. A wrong guess is harmless, because an unreachable former peer prevents a bootstrap,
        // too.
        if let Some(Bound { own_urls, .. }) = &*self.bound.lock()
            && let Some(host) = self.tls.peer_names.take_rejected_caller()
        {
            peers.extend(PeerUrl::parse(&format!("https://{host}:{}", own_urls[0].port())));
        }
        peers
    }

    fn trust_hosts(&self, members: &[Member]) {
        let host = |url: &PeerUrl| url.host().to_owned();
        let join_urls = self.flags.join.as_deref().unwrap_or_default();
        let mut member_urls = Vec::from_iter(members.iter().chain(&self.flags.members).flat_map(|member| &member.urls));
        // A join URL may name a load balancer, whose certificate must not make it a member.
        if members.is_empty() {
            member_urls.extend(join_urls);
        }
        let member_hosts = member_urls.into_iter().map(host).collect();
        let join_hosts = join_urls.iter().map(host).collect();
        self.tls.peer_names.set_hosts(member_hosts, join_hosts);
    }

    async fn discover(self, url: PeerUrl) -> Result<Report, DiscoveryError> {
        transport::discover(&self.tls, &url).await
    }

    async fn invite(self, url: PeerUrl, own: ClusterView) {
        transport::invite(&self.tls, &url, &own).await;
    }

    async fn join(
        &self,
        url: &PeerUrl,
        request: &JoinRequest,
    ) -> Result<Result<MemberId, ChangeFailure>, DiscoveryError> {
        transport::join(&self.tls, url, request).await
    }

    fn uses_tls(&self) -> bool {
        self.tls.secures(Port::Peer)
    }

    fn record_wait(&self, _: WaitsFor, reason: &str) {
        self.wait_reason.send_replace(Some(reason.to_owned()));
    }

    fn now_micros(&self) -> u64 {
        transport::unix_micros()
    }
}
