//! Checks the invariants that must hold whenever the node waits for its next event.
//!
//! Each part states its own invariants in a method `check_invariants`, which panics if one is
//! broken. The simulation and the node's tests check them after every step. A bug in the
//! bookkeeping then fails where it happens, even if no client would have noticed it in that run.

use raftkv_base::blocking;

use crate::Node;

/// Whether the checks are compiled in. Some take linear time, so only a simulation runs them.
const IS_ENABLED: bool = cfg!(debug_assertions);

impl<A> Node<A> {
    /// Checks the invariants of all parts if this thread runs a simulation.
    pub(crate) fn check_invariants(&self) {
        if !IS_ENABLED || !blocking::is_in_place() {
            return;
        }
        self.core.check_invariants();
        self.disk.wal.check_invariants();
        self.service.commits.check_invariants(&self.core);
        self.requests.proposals.check_invariants(self.now);
        self.changes.check_invariants(&self.core, self.now);
        self.snapshotter.check_invariants(&self.core, self.service.commits.published());
        self.integrity.check_invariants();
        // The two memberships differ during a restore: raft adopts that of a received snapshot
        // immediately, while the node waits until the snapshot is durable.
        if !self.core.is_restoring() {
            self.members.check_invariants(self.core.configuration());
        }
    }
}
