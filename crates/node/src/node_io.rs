//! The channels and handles with which a node is created.

use std::sync::Arc;

use raftkv_channels::cells::Cells;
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
    pub leadership: watch::Sender<Leadership>,

    pub peers: Box<dyn Peers>,
    pub peer_events: mpsc::Receiver<PeerEvent>,

    pub wal: Writer,
    pub wal_events: mpsc::UnboundedReceiver<WalEvent>,
    pub snapshots: Arc<Snapshots>,
    pub scrubber: Scrubber,

    pub commit_channel: CommitSender<A>,
    pub cells: Cells,
    pub rules: Rules,
    pub metrics: Arc<Metrics>,
}
