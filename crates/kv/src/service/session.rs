//! The operations of one caller.

use std::fmt;
use std::net::SocketAddr;

use raftkv_log::blocking;
use tokio_util::task::AbortOnDropHandle;

use super::{Error, Revisioned, Service};
use crate::store::{ApplyError, State};

/// The client that sent a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Caller {
    /// The client's protocol, for log messages.
    pub protocol: &'static str,
    pub address: SocketAddr,
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} over {}", self.address, self.protocol)
    }
}

/// Which writes a read must include.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// All writes that any member acknowledged before the read began.
    Linearizable,
    /// The writes that this member has applied. The read does not wait.
    Stale,
}

/// The operations of a caller. All access to the data goes through a session.
#[derive(Debug, Clone, Copy)]
pub struct Session<'a> {
    pub(super) service: &'a Service,
    pub(super) caller: &'a Caller,
}

impl Service {
    /// Returns the operations for this caller.
    pub fn by<'a>(&'a self, caller: &'a Caller) -> Session<'a> {
        Session { service: self, caller }
    }
}

impl Session<'_> {
    /// Returns `value` with the current position of this member.
    pub(super) fn now<T>(&self, value: T) -> Revisioned<T> {
        Revisioned { header: self.service.position(), value }
    }

    pub(super) fn reject(&self, error: impl Into<Error>) -> Revisioned<Error> {
        self.now(error.into())
    }

    /// Runs a short read on the local store. Writes wait until it returns.
    pub(super) fn read_local<T>(&self, read: impl FnOnce(&State) -> Result<T, ApplyError>) -> super::Result<T> {
        self.service
            .log
            .read_stale(|state| Revisioned { header: self.service.header(state), value: read(state) })
            .split()
    }

    /// Runs a long read on a copy of the state, on another thread, so that writes continue.
    pub(super) async fn read_copy<T: Send + 'static>(
        &self,
        read: impl FnOnce(&State) -> Result<T, ApplyError> + Send + 'static,
    ) -> super::Result<T> {
        let service = self.service.clone();
        // A response stream is not polled while its client does not read. Without a task, it could
        // be granted a permit and never use or release it.
        let task = tokio::spawn(async move {
            let permit = service.long_reads.clone().acquire_owned().await.expect("the semaphore is never closed");
            let state = service.log.read_stale(State::clone);
            let copy = Revisioned { header: service.header(&state), value: state };
            let read = move || {
                let _permit = permit;
                // This thread also drops the copy, which may be the last owner of a million keys.
                copy.map(|state| read(&state))
            };
            blocking::run(read).await
        });
        blocking::finished(AbortOnDropHandle::new(task)).await.split()
    }

    /// Waits at a read barrier if the read must be linearizable.
    pub(super) async fn wait_for(&self, consistency: Consistency) -> Result<(), Revisioned<Error>> {
        match consistency {
            Consistency::Linearizable => self.service.caught_up().await.map_err(|error| self.reject(error)),
            // A member that replaces a lost disk would report that existing keys are missing.
            Consistency::Stale if self.service.log.is_joining() => {
                Err(self.reject(Error::NotApplied(raftkv_log::Rejection::Behind)))
            }
            Consistency::Stale => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use crate::service::LONG_READS_MAX;
    use crate::testing::Member;

    /// Their clients have stopped reading, so nothing polls these reads again.
    #[tokio::test(start_paused = true)]
    async fn stalled_long_reads_do_not_block_others() {
        const WAIT: Duration = Duration::from_secs(1);
        let member = Member::start();
        let session = member.session();
        let busy = member.service.long_reads.acquire_many(LONG_READS_MAX as u32).await;
        let mut stalled = [(); LONG_READS_MAX].map(|()| Box::pin(session.hash(None)));
        for read in &mut stalled {
            assert!(timeout(WAIT, read).await.is_err(), "the read waits for a permit");
        }
        drop(busy);
        timeout(WAIT, session.hash(None)).await.expect("the permits are released").unwrap();
    }
}
