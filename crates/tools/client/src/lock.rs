//! Locks, which are shared with etcd's clients.

use std::time::Duration;

use hyper::Method;
use raftkv_json_types::Lock;

use crate::error::Error;
use crate::http::Client;
use crate::request::{Request, encode};

impl Client {
    /// Acquires a lock for a lease, or returns `None` if other clients are still ahead after
    /// `wait`. `value` describes the holder to other clients, for example by its host name.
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
        // A retry is safe without an idempotency key, because the lease keeps its position.
        let request = Request::new(Method::POST, &format!("/v1/locks/{}", encode(name))).without_idempotency_key();
        let mut request = request.parameter("lease", &lease.to_string()).parameter("value", value);
        if wait.as_millis() > 0 {
            request = request.parameter("wait", &format!("{}ms", wait.as_millis()));
        }
        match self.send(request).await {
            Ok(response) => Ok(Some(response.json()?)),
            Err(Error::Condition(_)) => Ok(None),
            Err(error) => Err(error),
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
