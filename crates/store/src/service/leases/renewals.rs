//! Renews leases in the leader's memory. See `docs/design/store.md`.
//!
//! ```text
//!  0 s   entry 7 grants a lease with a TTL of 10 s
//!  1 s   entry 8 renews it, and so *opens* it: the leader's memory now has its deadline, 11 s
//!  4 s   the leader renews it in memory, once a quorum has confirmed its leadership: 14 s
//!  7 s   likewise: 17 s
//! 17 s   entry 9 *closes* it with that deadline, and it expires
//! ```
//!
//! The leader can confirm a renewal, but never reports that a lease has expired. If the leader has
//! any doubt, it declines the request, and the client's member renews the lease through the log. So
//! only a committed entry can tell a client that its lease is gone.

use std::time::Duration;

use parking_lot::Mutex;
use raftkv_base::rare_paths::count_reached;
use raftkv_log::internal::{self, LeaderRequest};
use raftkv_log::{Failure, Handle};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing::debug;

use super::clock_entries::{self, RETRY_DELAY};
use super::open_leases::{Due, OpenLeases};
use super::unapplied::Unapplied;
use crate::command::{Command, Identity, from_bytes, to_bytes};
use crate::service::check_timer::CheckTimer;
use crate::state::{Requirement, State};
use crate::state_machine::Store;

/// A leader request about leases. The response has a number of milliseconds for each lease, or
/// `None` if the leader declines. The request and the response are part of the peer protocol.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum LeaseRequest<'a> {
    /// Restarts the TTLs of open leases, and returns the TTLs.
    Renew {
        #[serde(borrow)]
        identity: Identity<'a>,
        leases: Vec<u64>,
    },
    /// Returns the time until open leases expire.
    TimeLeft { leases: Vec<u64> },
}

impl LeaseRequest<'_> {
    /// Sends the request to the leader, and returns its response for each lease.
    pub async fn send(&self, log: &Handle<Store>) -> Result<Vec<Option<u64>>, Failure> {
        let (LeaseRequest::Renew { leases, .. } | LeaseRequest::TimeLeft { leases }) = self;
        let response = internal::ask_leader(log, to_bytes(self)).await?;
        let millis = response.and_then(|response| from_bytes::<Vec<Option<u64>>>(&response));
        Ok(millis.filter(|millis| millis.len() == leases.len()).unwrap_or_else(|| vec![None; leases.len()]))
    }
}

/// Serves renewals and closes leases while this member is the leader of `term`.
pub async fn run(log: &Handle<Store>, term: u64) {
    let leader = Leader { log, term, open: Mutex::default() };
    tokio::join!(leader.serve(internal::leader_requests(log, term)), leader.close_leases());
}

struct Leader<'a> {
    log: &'a Handle<Store>,
    term: u64,
    open: Mutex<OpenLeases>,
}

impl Leader<'_> {
    async fn serve(&self, mut requests: mpsc::Receiver<LeaderRequest>) {
        let mut unapplied = Unapplied::default();
        while let Some(LeaderRequest { body, unapplied: entries, reply }) = requests.recv().await {
            unapplied.extend(&entries, self.log.read_stale(|store| store.summary().applied));
            let Some(request) = from_bytes(&body) else {
                debug!("declining a request that this version does not know");
                continue;
            };
            if let Some(millis) = self.with_leases(|state, open| answer(request, state, open, &unapplied)) {
                // The client may have stopped waiting for the response.
                reply.send(Ok(to_bytes(&millis))).ok();
            }
        }
    }

    /// Closes each lease whose renewals have stopped, by proposing its deadline to the log.
    async fn close_leases(&self) {
        let mut timer = CheckTimer::new(self.log);
        loop {
            match self.with_leases(|state, open| open.next_due(state)).unwrap_or(Due::Later(Duration::MAX)) {
                Due::Closings(closings) => {
                    clock_entries::propose(self.log, Command::CloseLeases(closings).into()).await
                }
                Due::EmptyRequest => self.send_empty_request().await,
                Due::Later(wait) => tokio::select! {
                    biased;
                    () = timer.due() => {}
                    () = sleep(wait) => {}
                },
            }
        }
    }

    /// Sends an empty request along the same path as a renewal. If the request arrives, the leader
    /// is able to serve renewals, and the renewal clock keeps advancing.
    async fn send_empty_request(&self) {
        let request = to_bytes(&LeaseRequest::TimeLeft { leases: Vec::new() });
        let outcome = internal::ask_leader(self.log, request).await;
        if !matches!(outcome, Ok(Some(_))) {
            debug!(?outcome, "the leader cannot serve renewals; retrying");
            sleep(RETRY_DELAY).await;
        }
    }

    /// Brings the open leases up to date with the store, and runs `access`. Returns `None` unless
    /// the store's last applied entry is from this term, because a lease is open only for the term
    /// in which it was opened.
    fn with_leases<T>(&self, access: impl FnOnce(&State, &mut OpenLeases) -> T) -> Option<T> {
        self.log.read_stale(|store| {
            let state = store.loaded().ok().filter(|state| state.time_term() == self.term)?;
            let mut open = self.open.lock();
            open.update(state, self.log.now());
            Some(access(state, &mut open))
        })
    }
}

fn answer(request: LeaseRequest<'_>, state: &State, open: &mut OpenLeases, unapplied: &Unapplied) -> Vec<Option<u64>> {
    open.note_request();
    match request {
        LeaseRequest::TimeLeft { leases } => leases.iter().map(|id| open.left_millis(state, *id)).collect(),
        LeaseRequest::Renew { identity, leases } => {
            let command = Command::Renew { leases: leases.clone() };
            let is_permitted = state.authorize(identity, Requirement::Command(&command)).is_ok();
            let renew = |id: u64| {
                if !is_permitted || unapplied.may_forbid_renewal(state, identity, id) {
                    return None;
                }
                open.renew(state, id).inspect(|_| count_reached("leases: the leader renews in memory"))
            };
            leases.into_iter().map(renew).collect()
        }
    }
}

#[cfg(test)]
mod tests;
