//! Creates the propose channel and the commit channel, and connects the parts of a member with
//! them. [`Prepared::start`] does so through [`wire`], and so do the tests and the simulation.

use std::sync::Arc;
use std::time::Duration;

use raftkv_channels::{CommitReceiver, Leadership, commit_channel, propose_channel};
use raftkv_cluster::metrics::Metrics;
use raftkv_cluster::{PeerUrl, Process, Profile};
use raftkv_net::Tls;
use raftkv_node::{Node, NodeIo, Rules, Settings};
use raftkv_transport as transport;
use raftkv_transport::{Peers, Transport};
use raftkv_wal as wal;
use raftkv_wal::identity::DirectoryIdentity;
use raftkv_wal::writer::Writer;
use raftkv_wal::{Scrubber, Wal, writer};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::debug;

use crate::apply::Applier;
use crate::batcher;
use crate::data_dir::Opened;
use crate::handle::Handle;
use crate::options::{Options, StartError};
use crate::prepared::Prepared;
use crate::replica::Replica;
use crate::snapshot_files::SnapshotDirectory;
use crate::startup::Started;
use crate::state_machine::StateMachine;

impl<S: StateMachine> Prepared<S> {
    /// Starts the tasks. From now on the member takes part in the cluster.
    ///
    /// The state machine runs on the current runtime. Raft and the peer connections run on the one
    /// that ran [`Prepared::new`]. If that is a separate one, a busy service cannot delay
    /// heartbeats. A member that starts alone runs raft beside the state machine until another
    /// member is added.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot provide a thread or a random number.
    ///
    /// # Panics
    ///
    /// Panics outside of a Tokio runtime.
    pub fn start(self) -> Result<Replica<S>, StartError> {
        let Prepared { options, data_dir, started, environment, profile, raft_runtime } = self;
        let Started { opened, members, own_urls, monitor, .. } = started;
        let DirectoryIdentity { member: id, bootstrap_hash, .. } = opened.identity;
        debug!(
            id = id.0,
            bootstrap_hash = %format_args!("{bootstrap_hash:016x}"),
            members = members.len(),
            applied = opened.replay.applied(),
            "data directory open"
        );
        let replaced = data_dir.clone().watch_files(&opened, options.find_copies);

        let seed = getrandom::u64().map_err(wal::Error::Random)?;
        let Options { tick, election_ticks, request_timeout, is_last_resort, tls, .. } = options;
        let defaults = WireOptions::new(&opened, profile, seed, data_dir.metrics.clone());
        let node = Settings {
            tick,
            election_ticks,
            request_timeout,
            is_last_resort,
            is_temporary: data_dir.disk.is_temporary(),
            ..defaults.node
        };
        let transport = transport::Settings {
            id,
            bootstrap_hash,
            process: node.process.clone(),
            cluster_id: opened.replay.cluster_id(),
            replaces: opened.identity.replaces.clone(),
            urls: own_urls.clone(),
            inbound_peers: environment.inbound_peers.clone(),
            tls: tls.clone(),
            snapshots: Arc::new(SnapshotDirectory(opened.snapshots.clone())),
            metrics: data_dir.metrics.clone(),
            join_policy: None,
        };

        let stop_transport = CancellationToken::new();
        let Wired { handle, node, commit_channel, applier } = wire(
            opened,
            WireOptions { node, own_urls, tls, ..defaults },
            // If the disk hangs, the log thread may outlive the node. Its events are then dropped.
            |wal, events| Writer::spawn(wal, move |event| drop(events.send(event))),
            |handle, events| {
                let _entered = raft_runtime.enter();
                let join_policy = Some(join_policy(handle.clone(), options.startup.replaces_etcd));
                let transport = transport::Settings { join_policy, ..transport };
                if let Some(network) = environment.take_network() {
                    tokio::spawn(stop_transport.clone().run_until_cancelled_owned(network.follow(events.clone())));
                }
                let listeners = environment.take_listeners();
                tokio::spawn(monitor.run(environment, events.clone()));
                Box::new(Transport::start(transport, listeners, members, events, stop_transport.clone()))
            },
        )?;

        let stop = CancellationToken::new();
        let node = node.run_and_migrate(raft_runtime, stop.clone());
        let view = applier.view();
        let node = async move {
            // A node that is aborted cannot close the transport itself.
            let _stop_transport = stop_transport.drop_guard();
            let outcome = node.await;
            if let Err(stopped) = &outcome {
                data_dir.mark_if_unsafe(stopped, view.cluster_id()).await;
            }
            outcome
        };
        let node = tokio::spawn(node);
        let applier = tokio::spawn(applier.run(commit_channel));
        Ok(Replica::new(handle, node, applier, replaced, stop))
    }
}

/// Returns the rule for a machine that the cluster does not list. While the state restricts joins,
/// the machine needs a member's certificate. With etcd's flags, even that is not enough, as in etcd.
fn join_policy<S: StateMachine>(handle: Handle<S>, replaces_etcd: bool) -> transport::JoinPolicy {
    Arc::new(move |has_certificate| {
        let handle = handle.clone();
        Box::pin(async move {
            if has_certificate && !replaces_etcd {
                return Ok(true);
            }
            // The read is linearizable, because a member that lags may not know the restriction.
            handle.read(|state| !state.restricts_joins()).await
        })
    })
}

/// The connected parts of a member. The caller runs the node and the applier as two tasks.
pub struct Wired<S: StateMachine> {
    /// The client end of the propose channel, which also carries reads and membership changes.
    pub handle: Handle<S>,
    pub node: Node<S::Output>,
    /// The receiving end of the commit channel, for [`Applier::run`].
    pub commit_channel: CommitReceiver<S::Output>,
    pub applier: Applier<S>,
}

/// Connects a node to its clients, its WAL, its peers and its state machine.
///
/// ```text
///                           start_wal      start_transport
///                                ▲ │        ▲ │
///                        appends │ ▼ events │ ▼ events
/// Handle ──propose channel──▶         Node          ──commit channel──▶ Applier
/// ```
///
/// The server starts threads and sockets in `start_wal` and `start_transport`. The simulation
/// starts a simulated disk and network instead. The batcher starts on the current runtime.
pub fn wire<S: StateMachine>(
    opened: Opened<S>,
    options: WireOptions,
    start_wal: impl FnOnce(Wal, mpsc::UnboundedSender<writer::WalEvent>) -> Result<Writer, wal::Error>,
    start_transport: impl FnOnce(&Handle<S>, mpsc::Sender<transport::PeerEvent>) -> Box<dyn Peers>,
) -> Result<Wired<S>, wal::Error> {
    let is_new_member = opened.is_new_member();
    let Opened { identity, wal, snapshots, replay, applier, .. } = opened;
    let WireOptions { node: settings, rules, own_urls, tls, metrics, .. } = options;

    let (propose_sender, propose_receiver) = propose_channel(options.requests_max);
    let (commit_sender, commit_receiver) = commit_channel();
    let (wal_events_in, wal_events) = mpsc::unbounded_channel();
    let (peer_events_in, peer_events) = mpsc::channel(options.peer_events_max);
    let (leadership, leadership_out) = watch::channel(Leadership::default());

    let id = settings.id;
    let view = applier.view();
    let own_urls = own_urls.into();
    let scrubber = Scrubber::new(&wal, identity);
    let handle = Handle {
        id,
        is_new_member,
        propose_channel: propose_sender.clone(),
        batcher: batcher::spawn(propose_sender),
        in_flight: TaskTracker::new(),
        leadership: leadership_out,
        settings: replay.watch_settings(),
        view,
        own_urls,
        tls,
    };
    let wal = start_wal(wal, wal_events_in)?;
    let peers = start_transport(&handle, peer_events_in);
    let io = NodeIo {
        propose_channel: propose_receiver,
        commit_channel: commit_sender,
        rules,
        leadership,
        wal,
        wal_events,
        peers,
        peer_events,
        snapshots,
        cells: handle.view.cells.clone(),
        scrubber,
        metrics,
    };
    Ok(Wired { handle, node: Node::new(settings, replay, io), commit_channel: commit_receiver, applier })
}

/// The settings of a member and the sizes of its channels.
pub struct WireOptions {
    pub node: Settings,
    pub rules: Rules,
    /// Requests on their way to the node. Further ones are rejected as busy.
    pub requests_max: usize,
    /// Events on their way from the peers to the node. Further ones wait in TCP's buffers.
    pub peer_events_max: usize,
    pub own_urls: Vec<PeerUrl>,
    pub tls: Tls,
    pub metrics: Arc<Metrics>,
}

impl WireOptions {
    /// Returns the defaults for the member that owns a data directory.
    pub fn new<S: StateMachine>(opened: &Opened<S>, profile: Profile, seed: u64, metrics: Arc<Metrics>) -> Self {
        let node = Settings {
            id: opened.identity.member,
            bootstrap_hash: opened.identity.bootstrap_hash,
            process: Process { directory_id: opened.identity.directory_id, boot: opened.recovered.boot, profile },
            tick: Duration::from_millis(100),
            election_ticks: 10,
            seed,
            request_timeout: Duration::from_secs(5),
            // Log space that stays free, so that the member can still vote on a full disk.
            reserve_bytes: 1 << 20,
            message_bytes_max: 1 << 20,
            is_last_resort: false,
            verify_interval: Duration::from_secs(30 * 60),
            is_temporary: false,
        };
        let rules = Rules { format: S::format, is_valid: |command| S::decode(command).is_ok(), space: S::space };
        let tls = Tls::default();
        WireOptions { node, rules, requests_max: 8192, peer_events_max: 4096, own_urls: Vec::new(), tls, metrics }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use bytes::Bytes;
    use raftkv_cluster::MemberId;

    use super::*;
    use crate::testing::TestCluster;
    use crate::{LogPosition, Timestamp, WriteSnapshot};

    /// Restricts joins from its first command on.
    #[derive(Debug, PartialEq)]
    struct Restriction(bool);

    impl StateMachine for Restriction {
        type Command<'a> = ();
        type Output = ();

        fn initial(_: u64) -> Self {
            Restriction(false)
        }

        fn decode(_: &[u8]) -> Result<(), crate::Error> {
            Ok(())
        }

        fn apply(&mut self, _: LogPosition, (): (), _: Timestamp) {
            self.0 = true;
        }

        fn snapshot(&self) -> WriteSnapshot {
            let byte = u8::from(self.0);
            Box::new(move |out| out.write_all(&[byte]))
        }

        fn restore(_: u64, data: &mut dyn Read) -> Result<Self, crate::Error> {
            let mut byte = [0];
            data.read_exact(&mut byte)?;
            Ok(Restriction(byte == [1]))
        }

        fn restricts_joins(&self) -> bool {
            self.0
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lagging_member_admits_no_unlisted_machine() {
        let mut cluster = TestCluster::<Restriction>::start(3);
        let leader = cluster.leader().await;
        let follower = MemberId(leader.0 % 3 + 1);
        let policy = join_policy(cluster.handle(follower), false);
        let has_certificate = false;
        assert_eq!(policy(has_certificate).await, Ok(true));

        cluster.isolate(follower);
        cluster.handle(leader).write(Bytes::from_static(b"restrict")).await.unwrap();
        assert!(policy(has_certificate).await.is_err());

        cluster.reconnect(follower);
        assert_eq!(policy(has_certificate).await, Ok(false));
    }
}
