//! Handles the results of background disk and snapshot tasks.

use raftkv_base::blocking;
use tokio::task::JoinError;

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
                    self.integrity.suspect_corruption();
                }
            }
        }
        Ok(())
    }

    pub(crate) fn on_snapshot(&mut self, done: Result<Finished, JoinError>) -> Result<(), Stopped> {
        let Some(finished) = blocking::outcome(done) else { return Ok(()) };
        let peers = &*self.network.peers;
        match self.snapshotter.on_finished(finished, &self.core, &self.disk.wal, peers, &self.metrics, self.now) {
            Some((message, received)) => self.on_received(message, received),
            None => Ok(()),
        }
    }
}
