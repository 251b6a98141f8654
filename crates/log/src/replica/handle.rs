//! A handle for the clients of a member: writes, reads, membership changes.

use std::future::pending;
use std::sync::Arc;

use bytes::Bytes;
use raftkv_net::{Port, Tls};
use tokio::sync::{mpsc, oneshot, watch};

use super::apply::View;
use super::backup::Backup;
use crate::channel::{Applied, COMMAND_BYTES_MAX, Change, ChangeFailure, Failure, Leadership, Rejection, Request};
use crate::clock::Timestamp;
use crate::cluster::{ClusterId, PeerUrl};
use crate::discovery::Report;
use crate::state_machine::StateMachine;
use crate::status::{Lags, NodeStatus, Positions};

/// A client of a running member, from [`Replica::handle`](crate::Replica::handle). Clones are
/// cheap.
#[derive(Debug)]
pub struct Handle<S: StateMachine> {
    pub(super) id: u64,
    pub(crate) requests: mpsc::Sender<Request<S::Output>>,
    pub(super) leadership: watch::Receiver<Leadership>,
    pub(super) view: View<S>,
    pub(super) own_urls: Arc<[PeerUrl]>,
    pub(super) tls: Tls,
}

impl<S: StateMachine> Clone for Handle<S> {
    fn clone(&self) -> Self {
        Handle {
            id: self.id,
            requests: self.requests.clone(),
            leadership: self.leadership.clone(),
            view: self.view.clone(),
            own_urls: self.own_urls.clone(),
            tls: self.tls.clone(),
        }
    }
}

impl<S: StateMachine> Handle<S> {
    /// Creates a handle for member 1 from the ends of its channels.
    #[cfg(any(test, feature = "testing"))]
    pub fn new(
        requests: mpsc::Sender<Request<S::Output>>,
        leadership: watch::Receiver<Leadership>,
        view: View<S>,
        own_urls: Vec<PeerUrl>,
    ) -> Self {
        Handle { id: 1, requests, leadership, view, own_urls: own_urls.into(), tls: Tls::default() }
    }

    /// Replicates a command, and returns its result once this member has applied it.
    ///
    /// If the caller drops the future, the command may still be applied.
    ///
    /// # Errors
    ///
    /// After [`Failure::Rejected`], the command is safe to retry. After [`Failure::Unknown`], it
    /// may still be applied, so retry it only if it is idempotent.
    /// A command above [`COMMAND_BYTES_MAX`] gets [`Rejection::TooLarge`].
    pub async fn write(&self, command: Bytes) -> Result<Applied<S::Output>, Failure> {
        if command.len() > COMMAND_BYTES_MAX {
            return Err(Failure::Rejected(Rejection::TooLarge));
        }
        let (reply, response) = oneshot::channel();
        self.send(Request::Write { command, reply }).map_err(Failure::Rejected)?;
        // If the member stops first, the write may already be in a log.
        response.await.unwrap_or(Err(Failure::Unknown))
    }

    /// Performs a linearizable read: `read` sees every write that any member acknowledged before
    /// this call. Writes wait while `read` runs.
    ///
    /// # Errors
    ///
    /// Fails if [`Handle::barrier`] does.
    pub async fn read<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, Rejection> {
        self.barrier().await?;
        Ok(self.read_stale(read))
    }

    /// Reads this member's local state, which may lack the newest writes.
    ///
    /// `read` runs under a lock: writes wait for it, and a nested read can deadlock.
    pub fn read_stale<T>(&self, read: impl FnOnce(&S) -> T) -> T {
        read(&self.view.state())
    }

    /// Whether this member has joined a cluster, and has not yet applied the entry or snapshot that
    /// lists it. Until then, [`Handle::read_stale`] may see an empty state.
    pub fn is_joining(&self) -> bool {
        self.view.is_joining()
    }

    /// Whether the node has stopped. The local state may then be unsafe to serve.
    pub fn has_stopped(&self) -> bool {
        self.requests.is_closed()
    }

    /// Waits until this member has applied every write that any member acknowledged before this
    /// call.
    ///
    /// # Errors
    ///
    /// Fails if the member is overloaded or stopping, or cannot catch up with a leader within the
    /// request timeout.
    pub async fn barrier(&self) -> Result<(), Rejection> {
        let (reply, response) = oneshot::channel();
        self.send(Request::Read { reply })?;
        response.await.unwrap_or(Err(Rejection::Stopping))
    }

    /// Returns the cluster's time. A follower is behind the leader by the network's delay. After
    /// [`Handle::barrier`], the result is not before any that a member returned before that call.
    pub fn now(&self) -> Timestamp {
        self.view.clock.now()
    }

    /// Returns the cluster ID, or `None` until this member has received it. It is always known
    /// after [`Handle::barrier`].
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.view.cluster_id()
    }

    /// Returns a receiver that sees a change after each batch of writes that was applied here.
    pub fn watch_state(&self) -> watch::Receiver<()> {
        self.view.changes()
    }

    /// Changes the membership or the leader. Returns the ID of the affected member.
    ///
    /// # Errors
    ///
    /// After [`ChangeFailure::Unknown`], the change may still take effect. Any other failure means
    /// that it was not applied.
    pub async fn reconfigure(&self, change: Change) -> Result<u64, ChangeFailure> {
        let (reply, response) = oneshot::channel();
        self.send(Request::Reconfigure { change, reply }).map_err(ChangeFailure::Rejected)?;
        response.await.unwrap_or(Err(ChangeFailure::Unknown))
    }

    /// Returns this member's status.
    ///
    /// # Errors
    ///
    /// Fails if the member is overloaded or stopping.
    pub async fn status(&self) -> Result<NodeStatus, Rejection> {
        let (reply, response) = oneshot::channel();
        self.send(Request::Status { reply })?;
        let mut status = response.await.map_err(|_| Rejection::Stopping)?;
        // The node knows nothing about TLS.
        for member in &mut status.members {
            member.urls.iter_mut().for_each(|url| *url = url.with_https(self.tls.secures(Port::Peer)));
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
        let (reply, response) = oneshot::channel();
        self.send(Request::Copy { reply })?;
        let mut copy = response.await.unwrap_or(Err(Rejection::Stopping))?;
        let write_data = (&mut copy.data).await.map_err(|_| Rejection::Stopping)?;
        Ok(Backup::new(copy, write_data))
    }

    /// Returns how far each member is behind the leader, or `None` if no leader responds.
    pub async fn lags(&self) -> Option<Lags> {
        let (reply, response) = oneshot::channel();
        self.send(Request::Lags { reply }).ok()?;
        response.await.ok()?
    }

    /// Returns the position of this member, and of each other one that responds within 1 s. It needs
    /// no quorum.
    ///
    /// # Errors
    ///
    /// Fails if the node is overloaded or has stopped.
    pub async fn positions(&self) -> Result<Positions, Rejection> {
        let (reply, response) = oneshot::channel();
        self.send(Request::Positions { reply })?;
        response.await.map_err(|_| Rejection::Stopping)
    }

    /// Returns term and leader as this member knows them.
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
    pub fn while_leading<T, F>(&self, mut task: T) -> impl Future<Output = ()> + use<S, T, F>
    where
        T: FnMut(u64) -> F,
        F: Future<Output = ()>,
    {
        let (id, mut leadership) = (self.id, self.watch_leadership());
        async move {
            while let Ok(elected) = leadership.wait_for(|now| now.leader == id).await.map(|now| *now) {
                let run = task(elected.term);
                tokio::select! {
                    biased;
                    changed = leadership.wait_for(|now| *now != elected) => if changed.is_err() { return },
                    () = async { run.await; pending().await } => {}
                }
            }
        }
    }

    /// Returns the URLs at which other members reach this one.
    pub fn own_urls(&self) -> &[PeerUrl] {
        &self.own_urls
    }

    /// Returns this member's discovery report. A service that serves it as JSON at
    /// `GET /v1/discovery` lets new members join through its client URL.
    ///
    /// # Errors
    ///
    /// Fails if the member is overloaded or stopping.
    pub async fn report(&self) -> Result<Report, Rejection> {
        let (reply, response) = oneshot::channel();
        self.send(Request::Describe { reply })?;
        response.await.map(Report::Member).map_err(|_| Rejection::Stopping)
    }

    fn send(&self, request: Request<S::Output>) -> Result<(), Rejection> {
        self.requests.try_send(request).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => Rejection::Busy,
            mpsc::error::TrySendError::Closed(_) => Rejection::Stopping,
        })
    }
}
