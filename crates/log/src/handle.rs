//! A handle for the clients of a member: writes, reads, membership changes.
//!
//! Most methods send a [`Request`] to the node, the task that runs raft, and wait for its reply. A
//! read accesses the state directly, and needs the node only for its *barrier*: the wait until this
//! member has applied every acknowledged write.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use raftkv_channels::clock::Timestamp;
use raftkv_channels::{
    Applied, COMMAND_BYTES_MAX, ChangeFailure, ClusterChange, Conflict, Failure, Leadership, ProposeSender, Rejection,
    Request,
};
use raftkv_cluster::discovery::Report;
use raftkv_cluster::settings::SharedSettings;
use raftkv_cluster::status::{NodeStatus, Verification};
use raftkv_cluster::{ClusterId, Member, MemberId, PeerUrl};
use raftkv_net::{Port, Tls};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};
use tokio_util::task::task_tracker::{TaskTracker, TaskTrackerToken};

use crate::apply::View;
use crate::backup::Backup;
use crate::state_machine::StateMachine;

/// How long the first stale reads after a restart wait for a leader to compare this member's log
/// with its own.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(2);

/// Requests bypass the batcher while at least this many items wait in the propose channel. The node
/// has already been woken by then. Also, each batch counts as one item, so more batches would
/// multiply the number of requests that the channel can hold.
const BATCHED_BACKLOG_MAX: usize = 4;

/// A client of a running member, from [`Replica::handle`](crate::Replica::handle). Clones are
/// cheap.
///
/// In the examples of its methods, `leader` and `follower` are handles of two members of a cluster
/// of three. Their [`Replicated`](crate::Replicated) state is a counter: a command adds a number to
/// its field `total`, and returns the sum.
#[derive(Debug)]
pub struct Handle<S: StateMachine> {
    pub(crate) id: MemberId,
    pub(crate) is_new_member: bool,
    pub(crate) propose_channel: ProposeSender<S::Output>,
    /// Collects concurrent reads and writes into batches for the node. See `batcher.rs`.
    pub(crate) batcher: ProposeSender<S::Output>,
    /// Counts the reads and writes of all handles that wait for their replies.
    pub(crate) in_flight: TaskTracker,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) settings: watch::Receiver<SharedSettings>,
    pub(crate) view: View<S>,
    pub(crate) own_urls: Arc<[PeerUrl]>,
    pub(crate) tls: Tls,
}

impl<S: StateMachine> Clone for Handle<S> {
    fn clone(&self) -> Self {
        Handle {
            id: self.id,
            is_new_member: self.is_new_member,
            propose_channel: self.propose_channel.clone(),
            batcher: self.batcher.clone(),
            in_flight: self.in_flight.clone(),
            leadership: self.leadership.clone(),
            settings: self.settings.clone(),
            view: self.view.clone(),
            own_urls: self.own_urls.clone(),
            tls: self.tls.clone(),
        }
    }
}

impl<S: StateMachine> Handle<S> {
    /// Replicates an encoded command, and returns its result once this member has applied it. For a
    /// [`Typed`](crate::Typed) state, call [`Handle::propose`] instead.
    ///
    /// Concurrent commands are applied in any order. If the caller drops the future, the command
    /// may still be applied, even after later ones.
    ///
    /// # Errors
    ///
    /// After [`Failure::Rejected`], the command is safe to retry. After [`Failure::Unknown`], it
    /// may still be applied, so retry it only if it is idempotent.
    /// A command above [`COMMAND_BYTES_MAX`] gets [`Rejection::TooLarge`].
    pub async fn write(&self, command: Bytes) -> Result<Applied<S::Output>, Failure> {
        self.write_received_at(command, None).await
    }

    /// Like [`Handle::write`]. With `received_at`, the command is rejected unless it reaches a log
    /// within [`raftkv_base::WRITE_AGE_MAX`] of that time, whatever the request timeout is.
    #[doc(hidden)]
    pub async fn write_received_at(
        &self,
        command: Bytes,
        received_at: Option<Instant>,
    ) -> Result<Applied<S::Output>, Failure> {
        if command.len() > COMMAND_BYTES_MAX {
            return Err(Failure::Rejected(Rejection::TooLarge));
        }
        let (reply, response) = oneshot::channel();
        let request = Request::Write { command, received_at, reply };
        let _in_flight = self.send_batched(request).map_err(Failure::Rejected)?;
        // If the member stops first, the write may already be in a log.
        response.await.unwrap_or(Err(Failure::Unknown))
    }

    /// Performs a linearizable read: `read` sees every write that any member acknowledged before
    /// this call. Writes wait while `read` runs.
    ///
    /// # Errors
    ///
    /// Fails if [`Handle::barrier`] does, and with [`Rejection::Behind`] if the member has since
    /// begun to restore a snapshot.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), raftkv_log::Error> {
    /// # let (_cluster, leader, follower) = raftkv_log::testing::counter_cluster().await;
    /// leader.propose(5).await?;
    /// assert_eq!(follower.read(|counter| counter.total).await?, 5);
    /// # Ok(()) }
    /// ```
    pub async fn read<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, Rejection> {
        self.barrier().await?;
        let state = self.view.loaded_state().ok_or(Rejection::Behind)?;
        Ok(read(&state))
    }

    /// Reads this member's local state, which may lack the newest writes.
    ///
    /// `read` runs under a lock: writes wait for it, and a nested read can deadlock.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), raftkv_log::Error> {
    /// # let (_cluster, _, follower) = raftkv_log::testing::counter_cluster().await;
    /// // A member has applied its own writes when they return. Other members may still lack them.
    /// follower.propose(5).await?;
    /// assert_eq!(follower.read_stale(|counter| counter.total), 5);
    /// # Ok(()) }
    /// ```
    pub fn read_stale<T>(&self, read: impl FnOnce(&S) -> T) -> T {
        read(&self.view.state())
    }

    /// Whether this member has joined a cluster, but has not yet applied the entry or snapshot that
    /// lists it as a member. Until then, [`Handle::read_stale`] may see an empty state.
    pub fn is_joining(&self) -> bool {
        self.view.is_joining()
    }

    /// Checks that clients may see the result of [`Handle::read_stale`]. The check needs no quorum.
    /// After a restart, however, it first waits up to 2 s for a leader to compare this member's log
    /// with its own.
    ///
    /// # Errors
    ///
    /// Fails if the member is still joining, has stopped, or has diverged from its cluster.
    pub async fn check_stale_read(&self) -> Result<(), Rejection> {
        let from_node = &self.view.cells.from_node;
        if self.is_joining() {
            return Err(Rejection::Behind);
        }
        if from_node.is_unconfirmed.load(Ordering::Acquire) {
            // The barrier waits for contact with a leader, which compares the logs. If no leader
            // responds in time, the read goes ahead. Boxing this rare wait keeps the future small
            // for the common case.
            let waited = Box::pin(timeout(COMPARISON_TIMEOUT, self.barrier())).await;
            // An overloaded node has rejected the barrier without waiting for a leader.
            if let Ok(Err(Rejection::Busy)) = waited {
                return Err(Rejection::Busy);
            }
        }
        if from_node.has_diverged.load(Ordering::Relaxed) {
            return Err(Rejection::Diverged);
        }
        if self.propose_channel.is_closed() { Err(Rejection::Stopping) } else { Ok(()) }
    }

    /// Waits until this member has applied every write that any member acknowledged before this
    /// call.
    ///
    /// # Errors
    ///
    /// Fails if the member is overloaded or stopping, or cannot catch up with a leader within the
    /// request timeout.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), raftkv_log::Error> {
    /// # let (_cluster, leader, follower) = raftkv_log::testing::counter_cluster().await;
    /// leader.propose(5).await?;
    ///
    /// // One barrier serves any number of local reads.
    /// follower.barrier().await?;
    /// assert_eq!(follower.read_stale(|counter| counter.total), 5);
    /// # Ok(()) }
    /// ```
    pub async fn barrier(&self) -> Result<(), Rejection> {
        let (reply, response) = oneshot::channel();
        let _in_flight = self.send_batched(Request::Read { reply })?;
        response.await.unwrap_or(Err(Rejection::Stopping))
    }

    /// Returns the cluster's time. A follower's clock lags the leader's by the network delay. After
    /// [`Handle::barrier`], the result is no earlier than any time that a member returned before
    /// the barrier was called.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), raftkv_log::Error> {
    /// # let (_cluster, leader, _) = raftkv_log::testing::counter_cluster().await;
    /// let deadline = leader.now().after(1000);
    /// assert!(leader.now().clock_millis < deadline.clock_millis);
    ///
    /// tokio::time::sleep(Duration::from_secs(2)).await;
    /// assert!(leader.now().clock_millis > deadline.clock_millis);
    /// # Ok(()) }
    /// ```
    pub fn now(&self) -> Timestamp {
        self.view.cells.clock.now()
    }

    /// Returns this member's ID. A member that rejoins after losing its data has a new one.
    pub fn id(&self) -> MemberId {
        self.id
    }

    /// Returns the cluster ID, or `None` until this member has received it. It is always known
    /// after [`Handle::barrier`].
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.view.cluster_id()
    }

    /// Returns a receiver that sees a change after each batch of writes that was applied here.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), raftkv_log::Error> {
    /// # let (_cluster, leader, follower) = raftkv_log::testing::counter_cluster().await;
    /// let mut changes = follower.watch_state();
    /// leader.propose(5).await?;
    ///
    /// while follower.read_stale(|counter| counter.total) == 0 {
    ///     changes.changed().await?;
    /// }
    /// assert_eq!(follower.read_stale(|counter| counter.total), 5);
    /// # Ok(()) }
    /// ```
    pub fn watch_state(&self) -> watch::Receiver<()> {
        self.view.changes()
    }

    /// Changes the membership or the leader. Returns the ID of the affected member.
    ///
    /// # Errors
    ///
    /// After [`ChangeFailure::Unknown`], the change may still take effect. Any other failure means
    /// that it was not applied.
    ///
    /// # Examples
    ///
    /// ```
    /// # use raftkv_log::ClusterChange;
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), raftkv_log::Error> {
    /// # let (_cluster, leader, follower) = raftkv_log::testing::counter_cluster().await;
    /// leader.reconfigure(ClusterChange::Remove(follower.id())).await?;
    ///
    /// let members = leader.status().await?.members;
    /// assert!(members.iter().all(|member| member.id != follower.id()));
    /// # Ok(()) }
    /// ```
    pub async fn reconfigure(&self, change: ClusterChange) -> Result<MemberId, ChangeFailure> {
        let (reply, response) = oneshot::channel();
        self.send(Request::Reconfigure { change, reply }).map_err(ChangeFailure::Rejected)?;
        response.await.unwrap_or(Err(ChangeFailure::Unknown))
    }

    /// Adds a learner, which becomes a voter once it has started and caught up. Returns its ID.
    ///
    /// # Errors
    ///
    /// As for [`Handle::reconfigure`]. If a member had this ID and other URLs before the call, it
    /// fails with [`Conflict::IdInUse`], whereas [`ClusterChange::Add`] would move that member.
    pub async fn add_member(&self, new: Member) -> Result<MemberId, ChangeFailure> {
        self.barrier().await.map_err(ChangeFailure::Rejected)?;
        let members = self.status().await.map_err(ChangeFailure::Rejected)?.members;
        if members.iter().any(|member| member.id == new.id && member.urls != new.urls) {
            return Err(Conflict::IdInUse(new.id).into());
        }
        self.reconfigure(ClusterChange::Add(new)).await
    }

    /// Returns this member's status.
    ///
    /// # Errors
    ///
    /// Fails if the member is overloaded or stopping.
    ///
    /// # Examples
    ///
    /// ```
    /// # use raftkv_log::status::RaftRole;
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), raftkv_log::Error> {
    /// # let (_cluster, _, follower) = raftkv_log::testing::counter_cluster().await;
    /// let status = follower.status().await?;
    /// assert_eq!(status.role, RaftRole::Follower);
    /// assert_eq!((status.members.len(), status.quorum()), (3, 2));
    /// # Ok(()) }
    /// ```
    pub async fn status(&self) -> Result<NodeStatus, Rejection> {
        let mut status = self.ask(|reply| Request::Status { reply }).await?;
        // The node knows nothing about TLS, so add the secrets' fingerprints.
        for member in &mut status.members {
            member.secrets = match &member.connection {
                Some(peer) if peer.stream_in => peer.secrets.clone(),
                None if member.id == status.id => self.tls.fingerprints(),
                _ => Vec::new(),
            };
        }
        Ok(status)
    }

    /// Returns a copy of the state with every write that any member acknowledged before this call.
    ///
    /// # Errors
    ///
    /// Fails for the same reasons as [`Handle::barrier`].
    pub async fn backup(&self) -> Result<Backup, Rejection> {
        self.barrier().await?;
        let mut copy = self.ask(|reply| Request::Copy { reply }).await??;
        let write_data = (&mut copy.data).await.map_err(|_| Rejection::Stopping)?;
        Ok(Backup::new(copy, write_data, self.view.cells.to_node.checks.clone()))
    }

    /// Makes all members verify their memory and their files now, and compare their hashes. It
    /// needs no quorum, and takes as long as the slowest member needs to read its files.
    ///
    /// # Errors
    ///
    /// Fails if the node is overloaded or has stopped.
    pub async fn verify(&self) -> Result<Verification, Rejection> {
        self.ask(|reply| Request::Verify { reply }).await
    }

    /// Reads the settings of the current voters. After [`Handle::barrier`], they include every
    /// change that was committed before that call.
    ///
    /// `read` runs under a lock, and may block the node while it holds that lock.
    pub fn read_settings<T>(&self, read: impl FnOnce(&SharedSettings) -> T) -> T {
        read(&self.settings.borrow())
    }

    /// Returns a receiver that sees changes of the voters and their settings.
    pub fn watch_settings(&self) -> watch::Receiver<SharedSettings> {
        self.settings.clone()
    }

    /// Returns term and leader as this member knows them.
    ///
    /// # Examples
    ///
    /// ```
    /// # use raftkv_log::ClusterChange;
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), raftkv_log::Error> {
    /// # let (_cluster, leader, follower) = raftkv_log::testing::counter_cluster().await;
    /// let before = leader.leadership();
    /// leader.reconfigure(ClusterChange::Lead(follower.id())).await?;
    ///
    /// let after = follower.leadership();
    /// assert_ne!(after.leader, before.leader);
    /// assert!(after.term > before.term);
    /// # Ok(()) }
    /// ```
    pub fn leadership(&self) -> Leadership {
        *self.leadership.borrow()
    }

    /// Returns a receiver that sees changes of the term and the leader.
    pub fn watch_leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Returns a future that runs `task` once for each term in which this member is the leader.
    ///
    /// The task receives the term, and is cancelled when the member learns that it has lost
    /// leadership. It may therefore overlap with the next leader's task. To fence it, put the term
    /// into its commands and compare it in [`StateMachine::apply`]. The future completes when the
    /// member stops.
    ///
    /// # Examples
    ///
    /// ```
    /// # use raftkv_log::ClusterChange;
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), raftkv_log::Error> {
    /// # let (_cluster, leader, follower) = raftkv_log::testing::counter_cluster().await;
    /// let (started, mut terms) = tokio::sync::mpsc::channel(1);
    /// tokio::spawn(follower.while_leading(move |term| {
    ///     let started = started.clone();
    ///     async move { started.send(term).await.expect("the receiver exists") }
    /// }));
    ///
    /// // The task starts when its member becomes the leader.
    /// leader.reconfigure(ClusterChange::Lead(follower.id())).await?;
    /// assert_eq!(terms.recv().await, Some(follower.leadership().term));
    /// # Ok(()) }
    /// ```
    pub fn while_leading<T, F>(&self, mut task: T) -> impl Future<Output = ()> + use<S, T, F>
    where
        T: FnMut(u64) -> F,
        F: Future<Output = ()>,
    {
        let id = self.id;
        let mut leadership = self.watch_leadership();
        async move {
            while let Ok(elected) = leadership.wait_for(|now| now.leader == Some(id)).await.map(|now| *now) {
                let run = task(elected.term);
                tokio::select! {
                    biased;
                    changed = leadership.wait_for(|now| *now != elected) => if changed.is_err() { return },
                    // A task that finishes early must not run again in the same term.
                    () = async { run.await; pending().await } => {}
                }
            }
        }
    }

    /// Returns the URLs at which other members reach this one.
    pub fn own_urls(&self) -> &[PeerUrl] {
        &self.own_urls
    }

    /// Returns a peer URL with the scheme that the members use: `https://` if they have TLS.
    pub fn full_url(&self, url: &PeerUrl) -> String {
        url.to_url(self.tls.secures(Port::Peer))
    }

    /// Returns whether the peer port or the client port has TLS.
    pub fn has_tls(&self) -> bool {
        self.tls.secures(Port::Peer) || self.tls.secures(Port::Client)
    }

    /// Returns this member's discovery report. A service that serves it as JSON at
    /// `GET /v1/discovery` lets new members join through its client URL.
    ///
    /// # Errors
    ///
    /// Fails if the member is overloaded or stopping.
    pub async fn report(&self) -> Result<Report, Rejection> {
        self.ask(|reply| Request::Describe { reply }).await.map(Report::Member)
    }

    pub(crate) async fn ask<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> Request<S::Output>,
    ) -> Result<T, Rejection> {
        let (reply, response) = oneshot::channel();
        self.send(request(reply))?;
        response.await.map_err(|_| Rejection::Stopping)
    }

    /// Sends a read, a write or a leader request, which counts as in flight until the token is
    /// dropped.
    ///
    /// A request that is alone skips the batcher, so a single client pays nothing for it.
    pub(crate) fn send_batched(&self, request: Request<S::Output>) -> Result<TaskTrackerToken, Rejection> {
        let backlog = self.propose_channel.max_capacity() - self.propose_channel.capacity();
        if self.in_flight.is_empty() || backlog >= BATCHED_BACKLOG_MAX {
            self.send(request)?;
        } else if let Err(full_or_closed) = self.batcher.try_send(request) {
            self.send(full_or_closed.into_inner())?;
        }
        Ok(self.in_flight.token())
    }

    fn send(&self, request: Request<S::Output>) -> Result<(), Rejection> {
        self.propose_channel.try_send(request).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => Rejection::Busy,
            mpsc::error::TrySendError::Closed(_) => Rejection::Stopping,
        })
    }
}

#[cfg(test)]
mod tests;
