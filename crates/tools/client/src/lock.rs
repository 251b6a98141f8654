//! Locks, which are shared with etcd's clients.

use std::time::Duration;

use hyper::Method;
use raftkv_json_types::Lock;
use tokio::time::{Instant, sleep};

use crate::error::Error;
use crate::http::Client;
use crate::request::{ClientRequest, Repetition, encode};

const RETRY_DELAY: Duration = Duration::from_millis(100);

impl Client {
    /// Acquires a lock for a lease, or returns `None` if other clients are still ahead after
    /// `wait`. `value` describes the holder to other clients, for example by its host name.
    ///
    /// Prefer [`Client::acquire`], which also grants, renews and revokes the lease.
    ///
    /// The wait may be longer than the request timeout, and continues through failovers and
    /// outages. `Duration::MAX` waits forever. Renew the lease meanwhile, with
    /// [`Client::keep_alive`].
    ///
    /// Unless `wait` is zero, the lease stays in the queue afterwards, and the next call keeps its
    /// position. Revoke the lease to leave the queue, or to release the lock. Use a new lease each
    /// time you acquire the lock, so that a delayed copy of an earlier request has no effect.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the lease does not exist, or ends during the wait.
    /// - [`Error::Unknown`] if the cluster is unavailable at the end of the wait, and the lease may
    ///   be in the queue. The call is safe to repeat.
    /// - The [common errors](Error#common-errors).
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = raftkv::Server::start(raftkv::Config::temporary()).await?;
    /// # let client = raftkv_client::Client::new(&server.addresses().client_url)?;
    /// let ann = client.grant(Duration::from_secs(60)).await?;
    /// let bob = client.grant(Duration::from_secs(60)).await?;
    ///
    /// let first = client.lock("report", ann, "ann", Duration::ZERO).await?.expect("it is free");
    /// assert!(client.lock("report", bob, "bob", Duration::ZERO).await?.is_none());
    ///
    /// // Revoking the lease releases the lock. The next holder gets a higher fencing token.
    /// client.revoke(ann).await?;
    /// let second = client.lock("report", bob, "bob", Duration::ZERO).await?.expect("it is free");
    /// assert!(second.token > first.token);
    /// # Ok(()) }
    /// ```
    pub async fn lock(&self, name: &str, lease: u64, value: &str, wait: Duration) -> Result<Option<Lock>, Error> {
        let request = || {
            let request = ClientRequest::new(Method::POST, &format!("/v1/locks/{}", encode(name)));
            request.parameter("lease", &lease.to_string()).parameter("value", value)
        };
        if wait.is_zero() {
            // An attempt whose response was lost may leave the lease in the queue, whatever its
            // retry reports. Without an idempotency key, the client reports that as an unknown
            // outcome.
            let mut attempt = request();
            attempt.repetition = Repetition::Harmless;
            return self.request_lock(attempt).await;
        }

        let began = Instant::now();
        let mut may_be_queued = false;
        loop {
            // Let the member wait for only half of its share of the timeout. Otherwise a second
            // attempt would start at the next member.
            let poll_time = wait.saturating_sub(began.elapsed()).min(self.time_per_endpoint() / 2);
            // Round up, because a request that does not wait leaves the queue.
            let mut poll = request().parameter("wait", &format!("{}ms", poll_time.as_millis() + 1));
            poll.wait = poll_time;
            let outcome = match self.request_lock(poll).await {
                Err(Error::NotApplied(why)) if may_be_queued => Err(Error::Unknown(why.without_outcome().into())),
                outcome => outcome,
            };
            may_be_queued = matches!(outcome, Ok(None) | Err(Error::Unknown(_)));
            match outcome {
                _ if began.elapsed() >= wait => return outcome,
                Ok(None) => {}
                Err(Error::NotApplied(_) | Error::Unknown(_)) => sleep(RETRY_DELAY).await,
                Ok(Some(_)) | Err(_) => return outcome,
            }
        }
    }

    /// Returns `None` if other clients are ahead.
    async fn request_lock(&self, request: ClientRequest) -> Result<Option<Lock>, Error> {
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
        self.fetch(ClientRequest::new(Method::GET, &format!("/v1/locks/{}", encode(name)))).await
    }
}
