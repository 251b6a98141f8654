//! A running member, which replicates a [`StateMachine`].
//!
//! A member starts in two steps. [`Prepared::new`] opens the data directory and finds the cluster.
//! [`Prepared::start`] then spawns two tasks: the *node* runs raft, and the *applier* applies the
//! committed entries to the state machine.

use std::fmt;
use std::sync::Arc;

use raftkv_base::blocking;
use raftkv_node as node;
use raftkv_wal as wal;
use raftkv_wal::mark::Remedy;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::apply::ApplyStopped;
use crate::handle::Handle;
use crate::options::{Options, StartError};
use crate::prepared::Prepared;
use crate::state_machine::StateMachine;

/// Why a running member stopped on its own.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Stopped {
    /// The member was removed, or its log cannot continue.
    #[error(transparent)]
    Node(#[from] node::Stopped),
    /// The state machine cannot decode an entry or restore a snapshot.
    #[error(transparent)]
    Apply(#[from] ApplyStopped),
}

impl Stopped {
    /// Returns whether the member was removed from its cluster, which is not a fault.
    pub fn is_removed(&self) -> bool {
        matches!(self, Stopped::Node(node::Stopped::Removed))
    }

    /// Returns what must happen to the data directory before the member can restart, if anything.
    pub fn remedy(&self) -> Option<Remedy> {
        match self {
            Stopped::Node(stopped) => stopped.remedy(),
            Stopped::Apply(_) => None,
        }
    }
}

/// A running member. Dropping this value stops the member.
pub struct Replica<S: StateMachine> {
    handle: Handle<S>,
    running: JoinHandle<Result<(), Stopped>>,
    /// What `running` has returned.
    outcome: Option<Result<(), Arc<Stopped>>>,
    stop: CancellationToken,
}

impl<S: StateMachine> fmt::Debug for Replica<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replica").field("id", &self.handle.id()).finish_non_exhaustive()
    }
}

impl<S: StateMachine> Drop for Replica<S> {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl<S: StateMachine> Replica<S> {
    /// Starts a member. The first start bootstraps or joins a cluster, and later starts resume from
    /// the data directory. To export the member's metrics, start it with [`Prepared`] instead.
    ///
    /// # Errors
    ///
    /// Fails if [`Prepared::new`] or [`Prepared::start`] does.
    ///
    /// # Panics
    ///
    /// Panics outside of a Tokio runtime with I/O and timers enabled.
    pub async fn start(options: Options) -> Result<Self, StartError> {
        Prepared::new(options, Arc::default()).await?.start()
    }

    /// Supervises the two tasks of a member. `replaced` completes if the data directory is no
    /// longer this member's.
    pub(crate) fn new(
        handle: Handle<S>,
        node: JoinHandle<Result<(), node::Stopped>>,
        applier: JoinHandle<Result<(), ApplyStopped>>,
        replaced: impl Future<Output = wal::Error> + Send + 'static,
        stop: CancellationToken,
    ) -> Self {
        let running = tokio::spawn(run(node, applier, replaced));
        Replica { handle, running, outcome: None, stop }
    }

    /// Returns a handle for clients of this member.
    pub fn handle(&self) -> Handle<S> {
        self.handle.clone()
    }

    /// Begins a graceful shutdown, in which a leader first transfers leadership. [`Replica::ended`]
    /// waits for it to finish.
    pub fn stop(&self) {
        self.stop.cancel();
    }

    /// Waits until the member has stopped. This is cancel-safe, and later calls return the same
    /// result immediately.
    ///
    /// # Errors
    ///
    /// Fails if the member was removed or could not continue.
    ///
    /// # Panics
    ///
    /// Propagates a panic of the state machine.
    pub async fn ended(&mut self) -> Result<(), Arc<Stopped>> {
        if let Some(outcome) = &self.outcome {
            return outcome.clone();
        }
        let outcome = blocking::finished(&mut self.running).await.map_err(Arc::new);
        self.outcome = Some(outcome.clone());
        outcome
    }
}

/// Waits until both tasks of a member have ended, or until one could not continue.
///
/// `replaced` completes if the data directory is no longer this member's.
async fn run(
    mut node: JoinHandle<Result<(), node::Stopped>>,
    mut applier: JoinHandle<Result<(), ApplyStopped>>,
    replaced: impl Future<Output = wal::Error>,
) -> Result<(), Stopped> {
    tokio::select! {
        biased;
        outcome = blocking::finished(&mut node) => match outcome {
            // The node stops when the applier does, so the applier's result has the cause.
            Err(node::Stopped::ServiceGone(_)) | Ok(()) => Ok(blocking::finished(applier).await?),
            Err(stopped) => Err(stopped.into()),
        },
        outcome = blocking::finished(&mut applier) => {
            outcome?;
            // The applier ends without an error only after the node has closed the commit channel.
            Ok(blocking::finished(node).await?)
        }
        error = replaced => {
            // A graceful stop would write to files that may be another member's.
            node.abort();
            Err(node::Stopped::Wal(error).into())
        }
    }
}
