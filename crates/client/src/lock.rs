//! Locks, which are shared with etcd's clients.

use std::time::Duration;

use hyper::Method;
use raftkv_http_types::Lock;

use crate::error::Error;
use crate::http::Client;
use crate::request::{Request, encode};

impl Client {
    /// Acquires a lock for a lease, or returns `None` if other clients are still ahead after
    /// `wait`. Other clients see `value` as the description of this one.
    ///
    /// Unless `wait` is zero, the lease then stays in the queue, and the next call keeps its
    /// position. `wait` must be shorter than the request timeout divided by the number of
    /// endpoints.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the lease does not exist, or ends during the wait.
    /// - The [common errors](Error#common-errors).
    pub async fn lock(&self, name: &str, lease: u64, value: &str, wait: Duration) -> Result<Option<Lock>, Error> {
        let request = Request::new(Method::POST, &format!("/v1/locks/{}", encode(name))).without_idempotency_key();
        let request = request.parameter("lease", &lease.to_string()).parameter("value", value);
        let wait = (wait.as_millis() > 0).then(|| format!("{}ms", wait.as_millis()));
        match self.send(request.optional("wait", wait.as_deref())).await {
            Err(Error::Condition(_)) => Ok(None),
            response => response?.json().map(Some),
        }
    }

    /// Returns the holder of a lock.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the lock is free.
    /// - The [common errors](Error#common-errors).
    pub async fn lock_holder(&self, name: &str) -> Result<Lock, Error> {
        self.send(Request::new(Method::GET, &format!("/v1/locks/{}", encode(name)))).await?.json()
    }
}
