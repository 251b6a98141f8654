//! The node: a single task that owns raft and orders its side effects.
//!
//! ```text
//!                     network
//!                       ↑ ↓
//! clients → requests → core → service
//!                       ↑ ↓
//!                       disk
//! ```
//!
//! It receives client requests and peer messages, persists entries, sends messages, and publishes
//! commits. It only waits for events, and never blocks on the disk, a peer or the service. The
//! *service* is the replicated application, such as the key-value store. Time is counted in
//! *ticks*, the heartbeat intervals since startup.
//!
//! `Node::serve` is the event loop, and `handlers` has a file for each kind of event. The other
//! modules are the parts of the node:
//!
//! | module | job |
//! |---|---|
//! | `core` | raft and its `Ready`, and which message must wait for which disk write |
//! | `requests` | the waiting `writes`, `reads` and `leader_requests` |
//! | `network` | outgoing messages, the validation of incoming ones, handshakes |
//! | `disk` | appends in flight, free space, hung disks, reads of old entries |
//! | `service` | the `commits` for the service, and whether it applies them |
//! | `membership` | the members, and which of them are healthy |
//! | `reconfiguration` | membership changes and their validation |
//! | `leadership` | early elections, and which member should lead |
//! | `snapshots` | taking, sending and installing them, and how much of the log is kept |
//! | `integrity` | comparisons with the peers, verification of memory and files, repairs |
//! | `formats` | the node's own log entries and peer messages |
//! | `replay` | reads the log at startup |
//! | `start_and_stop` | assembles the node, runs it, and shuts it down |
//!
//! `ARCHITECTURE.md` follows a write through these files.

#![warn(clippy::disallowed_types)]

mod commits;
pub mod core;
mod delays;
mod disk;
#[cfg(test)]
mod fixtures;
pub mod formats;
mod handlers;
mod integrity;
mod invariants;
mod leader_requests;
mod leadership;
mod membership;
mod network;
mod node_io;
mod reads;
mod recent_indexes;
mod reconfiguration;
mod replay;
mod requests;
mod service;
mod settings;
pub mod snapshots;
mod start_and_stop;
mod stopped;
#[cfg(any(debug_assertions, feature = "testing"))]
pub mod testing;
mod timer;
mod writes;

use std::sync::Arc;

use raftkv_base::rare_paths::Threshold;
use raftkv_channels::advisor::Advisor;
use raftkv_channels::cells::FromNode;
use raftkv_channels::usage::Usage;
use raftkv_cluster::metrics::Metrics;
use tokio_util::sync::CancellationToken;

use self::core::Core;
use self::delays::DelayMeter;
use self::disk::DiskIo;
use self::integrity::Integrity;
use self::leadership::election::Election;
use self::leadership::succession::Succession;
use self::membership::members::Members;
use self::network::Network;
pub use self::node_io::NodeIo;
use self::reconfiguration::changes::Changes;
pub use self::replay::Replay;
use self::requests::Requests;
use self::service::ServiceHandle;
pub use self::settings::Settings;
use self::snapshots::Snapshotter;
pub use self::snapshots::retention::{SMALL_STATE_BYTES, SnapshotPolicy};
pub use self::stopped::Stopped;
use self::timer::Tick;
pub use self::writes::rules::Rules;

/// Limit per iteration on peer messages, and on client requests, so that neither starves the other.
const EVENTS_PER_ITERATION: Threshold = Threshold { normal: 1024, tiny: 2 };

/// The node's task. `A` is the result of a write, which the service defines.
pub struct Node<A> {
    settings: Settings,
    now: Tick,
    /// The tick at which shutdown completes, even if the leadership transfer has not.
    stop_by: Option<Tick>,

    // The raft core, and its four interfaces: to the clients, the peers, the disk and the service.
    core: Core,
    requests: Requests<A>,
    network: Network,
    disk: DiskIo,
    service: ServiceHandle<A>,

    // The jobs that raft leaves to its caller.
    members: Members,
    changes: Changes,
    election: Election,
    succession: Succession,
    snapshotter: Snapshotter,
    integrity: Integrity,

    delays: DelayMeter,

    // What the service has supplied, and what it reads.
    rules: Rules,
    advisor: Arc<Advisor>,
    usage: Arc<Usage>,
    to_service: Arc<FromNode>,
    metrics: Arc<Metrics>,
}

impl<A: Send + 'static> Node<A> {
    /// Handles events until the node has stopped, or `until` holds after an iteration.
    /// [`Node::run_and_migrate`] uses `until` to move the node to another runtime.
    async fn serve(&mut self, stop: &CancellationToken, until: fn(&Self) -> bool) -> Result<(), Stopped> {
        self.begin()?;
        let (mut ticks, mut fast_ticks) = timer::intervals(self.settings.tick).await;
        let mut stop_requested = std::pin::pin!(stop.cancelled());

        loop {
            // An iteration asks for another if it has unblocked a request.
            while self.iterate()? {}
            self.check_invariants();
            self.core.trace_election_timer();
            if self.has_stopped() || until(self) {
                return Ok(());
            }
            // The branches are polled in order. Under client load, disk and network events may
            // always be ready, so the rare events come first to avoid starvation.
            tokio::select! {
                biased;
                () = &mut stop_requested, if self.stop_by.is_none() => self.begin_stop(),
                _ = ticks.tick() => self.tick()?,
                // Fast ticks shorten the election timeout once the leader seems to be gone.
                _ = fast_ticks.tick(), if self.election.has_fast_ticks() && !self.disk.hung.is_late() => {
                    self.election.fast_tick(&mut self.core);
                }
                Some(done) = self.changes.next_forwarded() => self.changes.on_forwarded(done, self.now),
                Some(done) = self.snapshotter.done() => self.on_snapshot(done)?,
                Some(event) = self.disk.next_event() => self.on_disk(event)?,
                Some(event) = self.network.next_event() => self.on_peer(event)?,
                // This timer only wakes the loop. The next iteration does the work.
                () = self.service.commits.notification_due() => {}
                request = self.requests.next() => {
                    if let Some(request) = request {
                        self.on_request(request);
                    }
                }
            }
            self.drain()?;
        }
    }

    /// Handles the other queued events, so that one iteration serves them all.
    fn drain(&mut self) -> Result<(), Stopped> {
        self.disk.drain(&mut self.core)?;
        for _ in 0..EVENTS_PER_ITERATION.get() {
            let Some(event) = self.network.try_next_event() else { break };
            self.on_peer(event)?;
        }
        for _ in 0..EVENTS_PER_ITERATION.get() {
            let Some(request) = self.requests.try_next() else { break };
            self.on_request(request);
        }
        self.requests.forward_finished_responses();
        Ok(())
    }
}
