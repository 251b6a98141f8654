//! Leases: keys that expire together.
//!
//! A client grants a lease with a TTL, attaches keys to it, and renews it regularly. When the lease
//! expires or is revoked, the store deletes its keys.

use super::writes::unexpected;
use crate::command::Command;
use crate::service::session::Guarded;
use crate::service::{Consistency, Result, Session, Timestamp};
use crate::state::{ApplyError, KeyEntry, Output, Requirement, WorkLimit};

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

impl Session<'_> {
    /// Creates a lease, and returns its ID. The store chooses the ID if `lease` is 0.
    pub async fn grant(&self, lease: u64, ttl_millis: u64, idempotency_key: Option<&[u8]>) -> Result<u64> {
        let done = self.write(Command::Grant { lease, ttl_millis }, idempotency_key).await?;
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
        let renewed = self.renew_all(vec![lease]).await?;
        let ttl = renewed.map(|ttls| match ttls.first() {
            Some(&Some(ttl_millis)) => Ok(ttl_millis),
            Some(None) | None => Err(ApplyError::LeaseNotFound(lease)),
        });
        ttl.split()
    }

    /// Restarts the TTLs of several leases. Returns each TTL, or `None` for a lease that does not
    /// exist.
    pub async fn renew_all(&self, leases: Vec<u64>) -> Result<Vec<Option<u64>>> {
        let done = self.write(Command::Renew { leases }, None).await?;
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
        let log = self.service.log.clone();
        let caller = self.caller.clone();
        self.read(move |state: Guarded<'_>, work_limit: &WorkLimit| {
            let state = state.require(if with_keys { Requirement::ReadLease(id) } else { Requirement::User })?;
            let Some(lease) = state.leases().get(id) else { return Ok(None) };
            let Some(deadline) = state.leases().deadline_millis(id) else { return Ok(None) };
            let left_millis = deadline.saturating_sub(state.time_at(log.now()).clock_millis);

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

    /// Returns the store's time, to which the deadline in a [`Page`](crate::Page) refers.
    pub fn time(&self) -> Timestamp {
        self.service.now()
    }

    /// Returns the IDs of all leases that clients created, in the order in which they expire.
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
            ids.sort_by_cached_key(|id| leases.deadline_millis(*id));
            Ok(ids)
        })
        .await
    }
}
