//! Handles the results of background disk and snapshot tasks.

use raftkv_base::blocking;
use tokio::task::JoinError;
use tracing::warn;

use crate::disk::DiskEvent;
use crate::snapshots::Finished;
use crate::{Node, Stopped};

impl<A: Send + 'static> Node<A> {
    pub(crate) fn on_disk(&mut self, event: DiskEvent) -> Result<(), Stopped> {
        match event {
            DiskEvent::Wal(event) => self.disk.wal.on_event(event, &mut self.core)?,
            DiskEvent::Fetched(outcome) => {
                let is_intact = outcome.deliver(&mut self.core);
                if !is_intact {
                    self.integrity.verifier.expedite();
                }
            }
        }
        Ok(())
    }

    pub(crate) fn on_snapshot(&mut self, done: Result<Finished, JoinError>) -> Result<(), Stopped> {
        let Some(done) = blocking::outcome(done) else { return Ok(()) };
        match done {
            Finished::Taken(taken) => {
                if taken.is_err() {
                    self.metrics.snapshot_failures.inc();
                }
                self.snapshotter.on_taken(taken, &self.core, &self.disk.wal, self.now);
            }
            Finished::Copied(message, snapshot) => {
                // This member may have lost its leadership while the service made the copy.
                if self.core.awaits_transfer(&message) {
                    self.network.peers.send_snapshot(*message, snapshot);
                }
            }
            Finished::Removed(removed) => {
                self.snapshotter.receiver.on_removed();
                if let Err(error) = removed {
                    warn!(%error, "cannot remove unused snapshots; retrying after the next snapshot");
                }
            }
            Finished::Rewritten(deleted) => {
                let deleted = deleted.inspect_err(|error| warn!(%error, "cannot delete the old snapshots"));
                self.snapshotter.rewriter.finish(deleted.unwrap_or(false));
            }
            Finished::Purged(Ok(())) => {}
            Finished::Purged(Err(error)) => {
                warn!(%error, "cannot purge old snapshots; retrying after the next snapshot")
            }
            Finished::Opened(message, Ok(received)) => return self.on_received(*message, received),
            Finished::Opened(message, Err(error)) => {
                warn!(from = message.from, %error, "cannot open the snapshot from the leader; waiting for another one")
            }
        }
        Ok(())
    }
}
