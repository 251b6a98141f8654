//! The channels and handles with which a node is created.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32};

use raftkv_channels::advisor::Advisor;
use raftkv_channels::clock::Clock;
use raftkv_channels::leader_requests::LeaderChannel;
use raftkv_channels::state_checks::StateChecks;
use raftkv_channels::usage::Usage;
use raftkv_channels::{CommitSender, Leadership, ProposeReceiver};
use raftkv_cluster::metrics::Metrics;
use raftkv_transport::{PeerEvent, Peers};
use raftkv_wal::Scrubber;
use raftkv_wal::snapshot::Snapshots;
use raftkv_wal::writer::{WalEvent, Writer};
use tokio::sync::{mpsc, watch};

use crate::Rules;

/// The node's connections to the clients, its peers, the disk and the service.
pub struct NodeIo<A> {
    pub propose_channel: ProposeReceiver<A>,
    /// Whether any client is watching this member's state for changes. The handles set this flag.
    pub has_watchers: Arc<AtomicBool>,
    pub leadership: watch::Sender<Leadership>,

    pub peers: Box<dyn Peers>,
    pub peer_events: mpsc::Receiver<PeerEvent>,
    pub clock: Arc<Clock>,

    pub wal: Writer,
    pub wal_events: mpsc::UnboundedReceiver<WalEvent>,
    pub snapshots: Arc<Snapshots>,
    pub scrubber: Scrubber,

    pub commit_channel: CommitSender<A>,
    pub leader_channel: Arc<LeaderChannel>,
    /// The newest command format that all members support. The node sets it.
    pub command_format: Arc<AtomicU32>,
    pub rules: Rules,
    pub checks: Arc<StateChecks>,
    pub usage: Arc<Usage>,
    pub advisor: Arc<Advisor>,
    pub metrics: Arc<Metrics>,
}
