//! Starts a watch, or resumes one.

use super::{WatchPosition, Watcher};
use crate::command::KeyRange;
use crate::service::{Consistency, Failed, Result, Revisioned, Session};
use crate::state::{ApplyError, Requirement};

impl Session<'_> {
    /// Watches a range from `revision` on. Without a revision, the watch starts right after the
    /// revision in the result's header.
    ///
    /// If `revision` is compacted, the watcher's first read fails.
    pub async fn watch(&self, keys: KeyRange<'static>, revision: Option<u64>) -> Result<Watcher> {
        // Catch up first. A lagging member would otherwise report old writes as new, or reject a
        // revision that the cluster already has.
        if revision.is_none_or(|revision| revision > self.service.position().revision + 1) {
            self.wait_for(Consistency::Linearizable).await?;
        }
        let header = self.service.position();
        let revision = revision.unwrap_or(header.revision + 1);
        if revision > header.revision + 1 {
            // Such a revision can only come from another cluster.
            return Err(Failed::from(ApplyError::FutureRevision { revision, newest: header.revision }).at(header));
        }
        Ok(Revisioned { header, ..self.resume(keys, WatchPosition::start_of(revision)).await? })
    }

    /// Resumes a watch at the position of an earlier watcher on any member.
    pub async fn resume(&self, keys: KeyRange<'static>, position: WatchPosition) -> Result<Watcher> {
        // A joining member replays old states, in which authentication may be off. It must catch up
        // before it checks the permission.
        let consistency = if self.service.log.is_joining() { Consistency::Linearizable } else { Consistency::Stale };
        self.wait_for(consistency).await?;
        self.authorize(Requirement::Read(&keys)).await?;
        let log = self.service.log.clone();
        let watchers = self.service.watchers.clone();
        Ok(self.now(Watcher::new(log, watchers, keys, position, self.caller.clone())))
    }
}
