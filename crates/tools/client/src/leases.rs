//! Grants, renews and revokes leases. A lease is a time to live (TTL) that several keys can share.

use std::time::Duration;

use hyper::Method;
use raftkv_json_types::{Lease, LeaseList, LeaseTtl};

use crate::error::Error;
use crate::http::Client;
use crate::request::ClientRequest;

impl Client {
    /// Grants a lease that expires `ttl` after its last renewal. Returns the lease ID.
    ///
    /// # Errors
    ///
    /// - [`Error::Rejected`] if `ttl` is below 1 ms or above 3660 days.
    /// - The [common errors](Error#common-errors).
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = raftkv::Server::start(raftkv::Config::temporary()).await?;
    /// # let client = raftkv_client::Client::new(&server.addresses().client_url)?;
    /// let lease = client.grant(Duration::from_secs(60)).await?;
    /// client.put("workers/1", "10.0.0.1").lease(lease).await?;
    ///
    /// // The key ends with its lease.
    /// client.revoke(lease).await?;
    /// assert_eq!(client.get("workers/1").await?, None);
    /// # Ok(()) }
    /// ```
    pub async fn grant(&self, ttl: Duration) -> Result<u64, Error> {
        Ok(self.fetch::<LeaseTtl>(ClientRequest::new(Method::POST, "/v1/leases").ttl(ttl)).await?.lease)
    }

    /// Renews a lease for its full TTL, and returns the TTL.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the lease has expired, was revoked, or never existed.
    /// - The [common errors](Error#common-errors).
    pub async fn renew(&self, lease: u64) -> Result<Duration, Error> {
        let request = ClientRequest::new(Method::POST, &format!("/v1/leases/{lease}"));
        Ok(Duration::from_millis(self.fetch::<LeaseTtl>(request).await?.ttl_ms))
    }

    /// Revokes a lease and deletes its keys.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the lease has expired, was revoked, or never existed.
    /// - The [common errors](Error#common-errors).
    pub async fn revoke(&self, lease: u64) -> Result<(), Error> {
        self.send(ClientRequest::new(Method::DELETE, &format!("/v1/leases/{lease}"))).await.map(drop)
    }

    /// Returns the IDs of all leases.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Error#common-errors).
    pub async fn leases(&self) -> Result<Vec<u64>, Error> {
        Ok(self.fetch::<LeaseList>(ClientRequest::new(Method::GET, "/v1/leases")).await?.leases)
    }

    /// Returns a lease with its remaining TTL and its keys.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the lease has expired, was revoked, or never existed.
    /// - The [common errors](Error#common-errors).
    pub async fn lease(&self, lease: u64) -> Result<Lease, Error> {
        self.fetch(ClientRequest::new(Method::GET, &format!("/v1/leases/{lease}"))).await
    }

    /// Returns the time until a lease expires. It needs no permission for the lease's keys.
    ///
    /// A key with a TTL has a lease of its own, so pass the key's lease ID to get its TTL.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the lease has expired, was revoked, or never existed.
    /// - The [common errors](Error#common-errors).
    pub async fn time_left(&self, lease: u64) -> Result<Duration, Error> {
        let request = ClientRequest::new(Method::GET, &format!("/v1/leases/{lease}")).parameter("ttl_only", "true");
        Ok(Duration::from_millis(self.fetch::<Lease>(request).await?.left_ms))
    }
}
