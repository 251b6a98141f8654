//! Leases: keys that expire together.
//!
//! A client grants a lease with a TTL, attaches keys to it, and renews it regularly. When the lease
//! expires or is revoked, the store deletes its keys.
//!
//! The first renewal of a lease goes through the log, and *opens* the lease. The leader serves
//! later renewals from its memory: see `renewals.rs`. The store's clock advances only with log
//! entries, so the leader also writes the entry at which a lease expires.
//!
//! ```text
//! renewals.rs     the leader renews and closes leases   clock_entries.rs  the leader lets them expire
//! open_leases.rs  their deadlines in its memory         unapplied.rs      what may forbid a renewal
//! ```
//!
//! The replicated side is in `raftkv-state`: `leases.rs` has the leases, and `commands/expiry.rs`
//! ends them.

mod clock_entries;
mod open_leases;
mod renewals;
mod unapplied;

use raftkv_log::internal::{command_format, is_disk_hung};
use raftkv_log::{Failure, Rejection};

pub(crate) use self::clock_entries::expire_missed_deadlines;
use self::renewals::LeaseRequest;
use crate::command::{Command, OPEN_LEASES_FORMAT};
use crate::service::session::Guarded;
use crate::service::writes::unexpected;
use crate::service::{Consistency, Result, Service, Session, StoreTime};
use crate::state::{ApplyError, Expiry, KeyEntry, Output, Requirement, WorkLimit};

/// Memory for a lease ID in a response.
const LISTED_LEASE_BYTES: usize = 32;

/// A lease, as one member sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseStatus {
    /// Never 0.
    pub id: u64,
    /// The time that each renewal grants.
    pub ttl_millis: u64,
    /// The time until the lease expires.
    pub left_millis: u64,
    /// The user that has granted the lease. It is `None` unless the caller is that user or has the
    /// role `root`.
    pub owner: Option<String>,
    /// The attached keys, if they were requested.
    pub keys: Vec<Vec<u8>>,
}

impl Service {
    /// Renews and expires leases whenever this member is the leader. Returns when the member stops.
    ///
    /// Run this in its own task, so that renewals do not have to wait while thousands of watchers
    /// are woken.
    pub async fn lead(self) {
        let log = &self.log;
        log.while_leading(|term| async move {
            tokio::join!(clock_entries::run(log, term), renewals::run(log, term));
        })
        .await;
    }
}

impl Session<'_> {
    /// Creates a lease, and returns its ID. The store chooses the ID if `lease` is 0.
    pub async fn grant(&self, lease: u64, ttl_millis: u64, idempotency_key: Option<&[u8]>) -> Result<u64> {
        let done = self.write(Command::Grant { lease, ttl_millis }, idempotency_key).await?;
        self.account().count_new_lease();
        Ok(done.map(|output| {
            let Output::Granted { lease, .. } = output else { unexpected(&output) };
            lease
        }))
    }

    /// Restarts the TTL of a lease, and returns the TTL in milliseconds.
    ///
    /// A renewal has no idempotency key, because a stored result would report a full TTL to a retry
    /// that has not restarted it.
    pub async fn renew(&self, lease: u64) -> Result<u64> {
        let mut renewed = self.renew_in_memory(&[lease]).await?;
        if renewed.value == [None] {
            renewed = self.renew_in_log(vec![lease]).await?;
        }
        let ttl = renewed.map(|ttls| match ttls.first() {
            Some(&Some(ttl_millis)) => Ok(ttl_millis),
            Some(None) | None => Err(ApplyError::LeaseNotFound(lease)),
        });
        ttl.split()
    }

    /// Restarts the TTLs of those leases that the leader can renew without a disk. Returns each
    /// TTL, or `None` for a lease that needs [`Session::renew_in_log`].
    pub async fn renew_in_memory(&self, leases: &[u64]) -> Result<Vec<Option<u64>>> {
        // This lets an operator find the holder of a lock, which may send nothing else.
        if let Some(lease) = leases.first()
            && self.account().needs_sample()
        {
            self.account().sample_request(&format!("renew {lease}"), &[]);
        }
        if !self.is_any_open(leases) {
            return Ok(self.now(vec![None; leases.len()]));
        }
        if self.checks_writes_early() {
            self.authorize(Requirement::Command(&Command::Renew { leases: leases.to_vec() })).await?;
        }
        let request = LeaseRequest::Renew { identity: self.caller.identity(), leases: leases.to_vec() };
        let ttls = request.send(&self.service.log).await?;
        Ok(self.now(ttls))
    }

    /// Returns whether this member's store has an open one among these leases. It may be outdated,
    /// which costs a leader request or a write, but changes no result.
    fn is_any_open(&self, leases: &[u64]) -> bool {
        self.service.log.read_stale(|store| {
            store.loaded().is_ok_and(|state| leases.iter().any(|id| state.leases().opening(*id).is_some()))
        })
    }

    /// Restarts the TTLs of several leases in one log entry. Returns each TTL, or `None` for a
    /// lease that does not exist.
    ///
    /// Unlike other writes, this does not wait for a hung disk. The client needs the rest of the
    /// TTL to try another member.
    pub async fn renew_in_log(&self, leases: Vec<u64>) -> Result<Vec<Option<u64>>> {
        if is_disk_hung(&self.service.log) {
            return Err(Rejection::DiskHung.into());
        }
        let may_open = command_format(&self.service.log) >= OPEN_LEASES_FORMAT.into();
        let command = if may_open { Command::OpenLeases { leases } } else { Command::Renew { leases } };
        let done = self.write(command, None).await?;
        Ok(done.map(|output| {
            let Output::Renewed(ttls) = output else { unexpected(&output) };
            ttls
        }))
    }

    /// Revokes a lease and deletes its keys.
    pub async fn revoke(&self, lease: u64, idempotency_key: Option<&[u8]>) -> Result<()> {
        self.write(Command::Revoke { lease }, idempotency_key).await.map(|done| done.map(drop))
    }

    /// Returns a lease, or `None` if it does not exist. Its `keys` are empty unless `with_keys` is
    /// set.
    pub async fn lease(&self, id: u64, with_keys: bool) -> Result<Option<LeaseStatus>> {
        self.wait_for(Consistency::Linearizable).await?;
        let left_at_leader = self.left_at_leader(id).await?.value;
        let log = self.service.log.clone();
        let caller = self.caller.clone();
        self.read(move |state: Guarded<'_>, work_limit: &WorkLimit| {
            let state = state.require(if with_keys { Requirement::ReadLease(id) } else { Requirement::User })?;
            let Some(lease) = state.leases().get(id) else { return Ok(None) };
            let now = state.time_at(log.now());
            let left_millis = match (state.leases().expiry(id), left_at_leader) {
                (Some(Expiry::Open { .. }), Some(left_millis)) => left_millis.min(lease.ttl_millis),
                (Some(expiry), _) => expiry.left_millis(now),
                (None, _) => return Ok(None),
            };

            let mut keys = Vec::new();
            if with_keys {
                for key in state.leases().keys(id) {
                    work_limit.visit(1)?;
                    work_limit.copy(KeyEntry::OVERHEAD_BYTES + key.len())?;
                    keys.push(key.to_vec());
                }
            }

            let is_visible = |owner: &&str| caller.authorize(state, Requirement::OwnUser(owner)).is_ok();
            let owner = state.leases().owner(id).filter(is_visible).map(str::to_owned);
            Ok(Some(LeaseStatus { id, ttl_millis: lease.ttl_millis, left_millis, owner, keys }))
        })
        .await
    }

    /// Returns the remaining time of an open lease, according to the leader. Returns `None` if the
    /// lease is not open, or if a new leader is about to give it a full TTL.
    async fn left_at_leader(&self, id: u64) -> Result<Option<u64>> {
        if !self.is_any_open(&[id]) {
            return Ok(self.now(None));
        }
        match (LeaseRequest::TimeLeft { leases: vec![id] }).send(&self.service.log).await {
            Ok(left) if left[0].is_some() => return Ok(self.now(left[0])),
            // The lease was closed or revoked meanwhile.
            Ok(_) => self.wait_for(Consistency::Linearizable).await?,
            Err(Failure::Rejected(rejection)) => return Err(rejection.into()),
            // This request changes nothing, so an unknown outcome can be reported as a rejection.
            Err(Failure::Unknown) => return Err(Rejection::NoLeader.into()),
        }
        Ok(self.now(None))
    }

    /// Returns the store's time, to which the expiry in a [`Page`](crate::Page) refers.
    pub fn time(&self) -> StoreTime {
        self.service.now()
    }

    /// Returns the IDs of all leases that clients created, in the order in which they expire. An
    /// open lease is sorted as if its full TTL remained.
    pub async fn leases(&self) -> Result<Vec<u64>> {
        self.wait_for(Consistency::Linearizable).await?;
        self.read(move |guarded: Guarded<'_>, work_limit: &WorkLimit| {
            let state = guarded.require(Requirement::User)?;
            let leases = state.leases();
            let mut ids = Vec::new();
            for (id, _) in leases.granted() {
                work_limit.visit(1)?;
                guarded.require(Requirement::ReadLease(id))?;
                work_limit.copy(LISTED_LEASE_BYTES)?;
                ids.push(id);
            }
            ids.sort_by_cached_key(|id| leases.expiry(*id).map(|expiry| expiry.deadline(state.time())));
            Ok(ids)
        })
        .await
    }
}
