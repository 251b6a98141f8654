//! A lock with a lease of its own.
//!
//! A hung member may still have a copy of the request that acquires a lock, and apply it after the
//! lock was released. That copy has no effect if its lease has ended. So each acquisition gets a new
//! lease, and releases the lock by revoking it.

use std::time::Duration;

use raftkv_json_types::Lock;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use crate::error::Error;
use crate::http::Client;

/// A lock whose lease is renewed in the background. See [`Client::acquire`].
///
/// Dropping it releases the lock in the background. If the program exits first, the lock expires
/// after its TTL, so call [`HeldLock::release`].
#[derive(Debug)]
#[must_use = "dropping it releases the lock"]
pub struct HeldLock {
    lock: Lock,
    lease: OwnLease,
}

impl Client {
    /// Acquires a lock, or returns `None` if other clients are still ahead after `wait`.
    ///
    /// `value` describes the holder to other clients. If the holder crashes, the lock expires after
    /// `ttl`. The wait continues through failovers, and `Duration::MAX` waits forever. Dropping the
    /// future leaves the lock's queue.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the lease ends during the wait.
    /// - The [common errors](Error#common-errors). The lock is then not held, and any place in its
    ///   queue is given up within `ttl`.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = raftkv::Server::start(raftkv::Config::temporary()).await?;
    /// # let client = raftkv_client::Client::new(&server.addresses().client_url)?;
    /// let ttl = Duration::from_secs(60);
    /// let held = client.acquire("report", "ann", ttl, Duration::ZERO).await?.expect("it is free");
    /// assert!(client.acquire("report", "bob", ttl, Duration::ZERO).await?.is_none());
    /// held.release().await?;
    /// # Ok(()) }
    /// ```
    pub async fn acquire(
        &self,
        name: &str,
        value: &str,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<HeldLock>, Error> {
        let id = self.grant(ttl).await?;
        let renewals = Some(tokio::spawn(self.keep_alive(id).await?));
        let mut lease = OwnLease { client: self.clone(), id, renewals, is_revoked: false, runtime: Handle::current() };
        let acquired = tokio::select! {
            biased;
            error = lease.lost() => return Err(error),
            acquired = self.lock(name, id, value, wait) => acquired?,
        };
        match acquired {
            Some(lock) => Ok(Some(HeldLock { lock, lease })),
            None => lease.revoke().await.map(|()| None),
        }
    }
}

impl HeldLock {
    /// Returns the lock's key, its lease and its fencing token.
    pub fn lock(&self) -> &Lock {
        &self.lock
    }

    /// Waits until the lease is lost, and returns why. This method is cancel safe.
    ///
    /// If the renewals have failed, a quarter of the TTL is left to stop the work. Only the fencing
    /// token protects against a paused holder, or against a client that deletes the lock's key.
    pub async fn lost(&mut self) -> Error {
        self.lease.lost().await
    }

    /// Releases the lock.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the lease had already ended, so the lock was lost earlier.
    /// - The [common errors](Error#common-errors). The lock then expires after its TTL.
    pub async fn release(self) -> Result<(), Error> {
        self.lease.revoke().await
    }
}

/// A lease that is renewed until it is revoked or dropped.
#[derive(Debug)]
struct OwnLease {
    client: Client,
    id: u64,
    /// `None` once the loss of the lease has been reported.
    renewals: Option<JoinHandle<Error>>,
    is_revoked: bool,
    runtime: Handle,
}

impl OwnLease {
    async fn lost(&mut self) -> Error {
        let stopped = || Error::NotApplied("the lease is no longer renewed".into());
        let Some(renewals) = &mut self.renewals else { return stopped() };
        let error = renewals.await.unwrap_or_else(|_| stopped());
        self.renewals = None;
        error
    }

    async fn revoke(mut self) -> Result<(), Error> {
        let outcome = self.client.revoke(self.id).await;
        self.is_revoked = true;
        outcome
    }
}

impl Drop for OwnLease {
    fn drop(&mut self) {
        if let Some(renewals) = &self.renewals {
            renewals.abort();
        }
        if !self.is_revoked {
            let (client, id) = (self.client.clone(), self.id);
            // If this fails, the lease expires.
            self.runtime.spawn(async move { client.revoke(id).await });
        }
    }
}
