//! Decides whether a failed request is *rejected* or has an *unknown* outcome.
//!
//! A member may make several attempts to get a write (`pending`) or a membership change (`changes`)
//! into the log. It opens an attempt when it proposes or forwards the request. It closes the
//! attempt only on proof that the attempt reached no log. "Rejected" promises the client that the
//! request will never take effect, so it requires that all attempts are closed.
//!
//! For example, a follower forwards a write, and the connection breaks before the response. The
//! follower retries, and the leader responds that its disk is full. That closes the second attempt.
//! The first attempt stays open, so the client waits for the commit, or gets "unknown" at its
//! deadline.

use raftkv_channels::{Failure, Rejection};

/// The attempts of one request that may be in a log, or may still get into one.
#[derive(Debug, Default, Clone, Copy)]
pub struct Attempts {
    open: u32,
}

impl Attempts {
    /// Records that the request is being proposed or forwarded.
    pub fn open(&mut self) {
        self.open += 1;
    }

    /// Records that one of the open attempts definitely reached no log.
    pub fn close(&mut self) {
        self.open -= 1;
    }

    /// Whether the request may take effect without a further attempt. Such a request must not be
    /// rejected.
    pub fn may_take_effect(self) -> bool {
        self.open > 0
    }

    /// Returns the outcome of a request that has timed out. `rejection` is the cause of the delay,
    /// which the client gets if no attempt is open.
    pub fn failure(self, rejection: Rejection) -> Failure {
        if self.may_take_effect() { Failure::Unknown } else { Failure::Rejected(rejection) }
    }
}
