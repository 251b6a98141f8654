//! The functions that raftkv's own server needs for memory control, watchers, leases and status.
//! This module is not part of the supported interface.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
pub use raftkv_channels::Payload;
use raftkv_channels::advisor::Advise;
pub use raftkv_channels::leader_requests::LeaderRequest;
use raftkv_channels::{Failure, Rejection, Request};
use raftkv_cluster::health::{Delays, HealthReports};
use raftkv_cluster::metrics::Metrics;
use raftkv_cluster::status::{Lags, Positions};
use tokio::sync::{mpsc, oneshot};

pub use crate::data_dir::ReplayHook;
use crate::handle::Handle;
pub use crate::options::BootstrapCheck;
use crate::options::{Options, StartError};
pub use crate::prepared::ApplicationFiles;
use crate::prepared::Prepared;
pub use crate::startup::environment::WaitReason;
pub use crate::startup::local_urls;
use crate::state_machine::StateMachine;

/// Like [`Prepared::new`], with a hook that runs while the log is replayed, and a channel that
/// reports why the member is waiting to start.
///
/// # Errors
///
/// As for [`Prepared::new`].
pub async fn prepare<S: StateMachine>(
    options: Options,
    metrics: Arc<Metrics>,
    replay_hook: Option<ReplayHook>,
    wait_reason: WaitReason,
) -> Result<Prepared<S>, StartError> {
    Prepared::open(options, metrics, replay_hook, wait_reason).await
}

/// Returns whether this member has started in an existing cluster, without that cluster's state.
pub fn is_new_member<S: StateMachine>(handle: &Handle<S>) -> bool {
    handle.is_new_member
}

/// The memory of a running member.
pub struct Memory<'a, S: StateMachine>(pub &'a Handle<S>);

impl<S: StateMachine> Memory<'_, S> {
    /// Changes how the local state is laid out in memory, for example to defragment it.
    ///
    /// `change` must not alter anything that a command, a reader or a snapshot can see. Otherwise
    /// the members diverge. Reads and writes wait while it runs.
    pub fn reorganize<T>(&self, change: impl FnOnce(&mut S) -> T) -> T {
        change(&mut self.0.view.state_mut())
    }

    /// Returns the memory usage of the log entries at the last tick.
    pub fn log_bytes(&self) -> u64 {
        self.0.view.cells.from_node.log_bytes.load(Ordering::Relaxed)
    }
}

/// Returns whether the member's disk is hung. Its writes then wait for the disk.
pub fn is_disk_hung<S: StateMachine>(handle: &Handle<S>) -> bool {
    handle.view.cells.from_node.is_disk_hung.load(Ordering::Relaxed)
}

/// Returns how many more free bytes the member's disk needs for a snapshot and a new segment.
pub fn missing_disk_bytes<S: StateMachine>(handle: &Handle<S>) -> u64 {
    let disk = handle.view.cells.to_node.usage.disk.lock();
    disk.needed_bytes.saturating_sub(disk.free_bytes)
}

/// Returns the delays that the member has recently measured in its disk, process and links.
pub fn delays<S: StateMachine>(handle: &Handle<S>) -> Delays {
    handle.view.cells.from_node.delays.lock().clone()
}

/// Sets whether clients are watching this member's state for changes. If they are, the leader
/// notifies this member of each commit immediately. Otherwise the leader waits up to 5 ms for the
/// next entries, which saves messages.
pub fn report_watchers<S: StateMachine>(handle: &Handle<S>, has_watchers: bool) {
    handle.view.cells.to_node.has_watchers.store(has_watchers, Ordering::Relaxed);
}

/// Returns the newest command format that all members support, as far as this member knows. It is 0
/// before the cluster is bootstrapped.
pub fn command_format<S: StateMachine>(handle: &Handle<S>) -> u32 {
    handle.view.cells.from_node.command_format.load(Ordering::Relaxed)
}

/// Sends a request to the leader's service. Returns the response, or `None` if the service gave no
/// response. The call needs a leader and a quorum, but no disk I/O. The service may receive the
/// request more than once.
///
/// # Errors
///
/// After [`Failure::Rejected`], no service has seen the request. After [`Failure::Unknown`], a
/// service may have seen it.
pub async fn ask_leader<S: StateMachine>(handle: &Handle<S>, body: Bytes) -> Result<Option<Bytes>, Failure> {
    let (reply, response) = oneshot::channel();
    let _in_flight = handle.send_batched(Request::ToLeader { body, reply }).map_err(Failure::Rejected)?;
    response.await.ok().transpose()
}

/// Returns a receiver for the requests that this member gets as the leader of `term`. Call this
/// function once per term.
pub fn leader_requests<S: StateMachine>(handle: &Handle<S>, term: u64) -> mpsc::Receiver<LeaderRequest> {
    handle.view.cells.leader_channel.open(term)
}

/// Returns how far each member is behind the leader, or `None` if no leader responds.
pub async fn lags<S: StateMachine>(handle: &Handle<S>) -> Option<Lags> {
    handle.ask(|reply| Request::Lags { reply }).await.ok()?
}

/// Returns the position of this member, and of each other member that responds within 1 s. The call
/// needs no quorum.
///
/// # Errors
///
/// Fails if the node is overloaded or has stopped.
pub async fn positions<S: StateMachine>(handle: &Handle<S>) -> Result<Positions, Rejection> {
    handle.ask(|reply| Request::Positions { reply }).await
}

/// Takes an ordinary snapshot, unless the newest snapshot already includes the applied entry at
/// `index`. The call needs no quorum. If the snapshot cannot be written, the member reports the
/// error in its status, and retries automatically.
///
/// # Errors
///
/// Fails if the node is overloaded or has stopped.
pub async fn take_snapshot<S: StateMachine>(handle: &Handle<S>, index: u64) -> Result<(), Rejection> {
    handle.ask(|reply| Request::TakeSnapshot { index, reply }).await
}

/// Replaces this member's files with a snapshot and a new segment, as far as it can. Returns whether
/// all older files are gone. It needs no quorum.
///
/// # Errors
///
/// Fails if the node is overloaded or has stopped.
pub async fn erase_files<S: StateMachine>(handle: &Handle<S>) -> Result<bool, Rejection> {
    handle.ask(|reply| Request::EraseFiles { reply }).await
}

/// Returns the health report of this member, and of each other member that responds within 2 s. The
/// call needs no quorum.
///
/// # Errors
///
/// Fails if the node is overloaded or has stopped.
pub async fn health_reports<S: StateMachine>(handle: &Handle<S>) -> Result<HealthReports, Rejection> {
    handle.ask(|reply| Request::HealthReports { reply }).await
}

/// Sets the function that supplies the problems in this member's health reports.
pub fn set_advisor<S: StateMachine>(handle: &Handle<S>, advise: Advise) {
    handle.view.cells.to_node.advisor.set(advise);
}
