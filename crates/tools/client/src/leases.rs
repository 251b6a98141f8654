//! Grants, renews and revokes leases. A lease is a time to live (TTL) that several keys can share.

use std::time::Duration;

use hyper::Method;
use raftkv_json_types::Lease;

use crate::error::Error;
use crate::http::Client;
use crate::request::Request;

impl Client {
    /// Grants a lease that expires `ttl` after its last renewal. Returns the lease ID.
    ///
    /// # Errors
    ///
    /// - [`Error::Rejected`] if `ttl` is below 1 ms or above 3660 days.
    /// - The [common errors](Error#common-errors).
    pub async fn grant(&self, ttl: Duration) -> Result<u64, Error> {
        self.field(Request::new(Method::POST, "/v1/leases").ttl(ttl), "lease").await
    }

    /// Renews a lease for its full TTL, and returns the TTL.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the lease has expired, was revoked, or never existed.
    /// - The [common errors](Error#common-errors).
    pub async fn renew(&self, lease: u64) -> Result<Duration, Error> {
        let request = Request::new(Method::POST, &format!("/v1/leases/{lease}"));
        self.field(request, "ttl_ms").await.map(Duration::from_millis)
    }

    /// Revokes a lease and deletes its keys.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the lease has expired, was revoked, or never existed.
    /// - The [common errors](Error#common-errors).
    pub async fn revoke(&self, lease: u64) -> Result<(), Error> {
        self.send(Request::new(Method::DELETE, &format!("/v1/leases/{lease}"))).await.map(drop)
    }

    /// Returns the IDs of all leases.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Error#common-errors).
    pub async fn leases(&self) -> Result<Vec<u64>, Error> {
        self.field(Request::new(Method::GET, "/v1/leases"), "leases").await
    }

    /// Returns a lease with its remaining TTL and its keys.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the lease has expired, was revoked, or never existed.
    /// - The [common errors](Error#common-errors).
    pub async fn lease(&self, lease: u64) -> Result<Lease, Error> {
        self.send(Request::new(Method::GET, &format!("/v1/leases/{lease}"))).await?.json()
    }

    /// Returns the time until a lease or the TTL of a key ends. It needs no permission for the
    /// keys.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the lease has expired, was revoked, or never existed.
    /// - The [common errors](Error#common-errors).
    pub async fn time_left(&self, lease: u64) -> Result<Duration, Error> {
        let request = Request::new(Method::GET, &format!("/v1/leases/{lease}")).parameter("ttl_only", "true");
        Ok(Duration::from_millis(self.send(request).await?.json::<Lease>()?.left_ms))
    }
}
