//! A handle for the clients of a member: writes, reads, membership changes.

use std::sync::Arc;
use std::sync::RwLockReadGuard;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot, watch};

use super::apply::View;
use super::backup::Backup;
use crate::channel::{Applied, Change, ChangeFailure, Failure, Leadership, Proposal, Rejection};
use crate::cluster::{ClusterId, PeerUrl};
use crate::state_machine::StateMachine;
use crate::status::{Lags, NodeStatus};

/// Talks to a running member. Clones are cheap.
#[derive(Debug)]
pub struct Handle<S: StateMachine> {
    proposals: mpsc::Sender<Proposal<S::Output>>,
    leadership: watch::Receiver<Leadership>,
    view: View<S>,
    own_urls: Arc<[PeerUrl]>,
}

impl<S: StateMachine> Clone for Handle<S> {
    fn clone(&self) -> Self {
        Handle {
            proposals: self.proposals.clone(),
            leadership: self.leadership.clone(),
            view: self.view.clone(),
            own_urls: self.own_urls.clone(),
        }
    }
}

impl<S: StateMachine> Handle<S> {
    /// Makes a handle from the ends of a member's channels. [`super::Replica::handle`] returns one
    /// for a running member.
    pub fn new(
        proposals: mpsc::Sender<Proposal<S::Output>>,
        leadership: watch::Receiver<Leadership>,
        view: View<S>,
        own_urls: Vec<PeerUrl>,
    ) -> Self {
        Handle { proposals, leadership, view, own_urls: own_urls.into() }
    }

    /// Replicates a command. The answer comes once it is committed and applied here.
    ///
    /// If the caller drops the future, the command may still be applied. After
    /// [`Failure::Unknown`], too: repeat it only if applying it twice does no harm.
    pub async fn write(&self, command: Bytes) -> Result<Applied<S::Output>, Failure> {
        let (reply, answer) = oneshot::channel();
        self.send(Proposal::Write { command, reply }).map_err(Failure::Rejected)?;
        // If the member ends first, the write may be in a log.
        answer.await.unwrap_or(Err(Failure::Unknown))
    }

    /// Reads the state with every write that any member has acknowledged before this call.
    pub async fn read<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, Rejection> {
        self.barrier().await?;
        Ok(self.read_stale(read))
    }

    /// Reads this member's own state, which may lack the newest writes. Writes wait while `read` runs.
    pub fn read_stale<T>(&self, read: impl FnOnce(&S) -> T) -> T {
        read(&self.state())
    }

    /// Waits until every write that was acknowledged before, by any member, is applied here.
    pub async fn barrier(&self) -> Result<(), Rejection> {
        let (reply, answer) = oneshot::channel();
        self.send(Proposal::Read { reply })?;
        answer.await.unwrap_or(Err(Rejection::Stopping))
    }

    /// Returns this member's own state, which may be stale. Writes wait while the caller holds it, so
    /// never hold it across an await.
    #[doc(hidden)]
    pub fn state(&self) -> RwLockReadGuard<'_, S> {
        self.view.state()
    }

    /// Returns the identity of the replicated state. `None` only before the first write, and in a
    /// member that has not received it yet. After [`Handle::barrier`] it is known.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.view.cluster_id()
    }

    /// Returns a receiver that sees a change after each batch of writes that was applied here.
    pub fn watch_state(&self) -> watch::Receiver<()> {
        self.view.changes()
    }

    /// Changes the members, or the leader. Returns the ID of the member that the change is about.
    pub async fn reconfigure(&self, change: Change) -> Result<u64, ChangeFailure> {
        let (reply, answer) = oneshot::channel();
        self.send(Proposal::Reconfigure { change, reply }).map_err(ChangeFailure::Rejected)?;
        answer.await.unwrap_or(Err(ChangeFailure::Unknown))
    }

    pub async fn status(&self) -> Result<NodeStatus, Rejection> {
        let (reply, answer) = oneshot::channel();
        self.send(Proposal::Status { reply })?;
        answer.await.map_err(|_| Rejection::Stopping)
    }

    /// Returns a copy of the state with every write that any member has acknowledged before this call.
    pub async fn backup(&self) -> Result<Backup, Rejection> {
        self.barrier().await?;
        let (reply, answer) = oneshot::channel();
        self.send(Proposal::Copy { reply })?;
        let mut copy = answer.await.unwrap_or(Err(Rejection::Stopping))?;
        let image = (&mut copy.image).await.map_err(|_| Rejection::Stopping)?;
        Ok(Backup::new(copy, image))
    }

    /// Returns how far each member is behind the leader, or `None` if no leader answers.
    pub async fn lags(&self) -> Option<Lags> {
        let (reply, answer) = oneshot::channel();
        self.send(Proposal::Lags { reply }).ok()?;
        answer.await.ok()?
    }

    /// Returns term and leader as this member knows them.
    pub fn leadership(&self) -> Leadership {
        *self.leadership.borrow()
    }

    /// Returns a stream of changes of term and leader.
    pub fn watch_leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Returns the URLs at which other members reach this one.
    pub fn own_urls(&self) -> &[PeerUrl] {
        &self.own_urls
    }

    fn send(&self, proposal: Proposal<S::Output>) -> Result<(), Rejection> {
        self.proposals.try_send(proposal).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => Rejection::Busy,
            mpsc::error::TrySendError::Closed(_) => Rejection::Stopping,
        })
    }
}
