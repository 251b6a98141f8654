//! Renews a lease for as long as its holder needs it.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::error::Error;
use crate::http::Client;

/// The TTL is divided into this many periods. The lease is renewed after each period, and counts as
/// lost when only one period of its TTL is left.
const PERIODS: u32 = 4;

const RETRY_DELAY: Duration = Duration::from_millis(100);

impl Client {
    /// Renews a lease, and returns a future that keeps renewing it. See [`KeepAlive::until_lost`].
    ///
    /// # Errors
    ///
    /// Fails like [`Client::renew`] if the first renewal fails. The future returns later errors.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = raftkv::Server::start(raftkv::Config::temporary()).await?;
    /// # let client = raftkv_client::Client::new(&server.addresses().client_url)?;
    /// let lease = client.grant(Duration::from_secs(60)).await?;
    /// let lost = client.keep_alive(lease).await?;
    /// let work = async { client.put("workers/1", "busy").lease(lease).await };
    ///
    /// // The renewals run only while `lost` is polled. If the lease is lost, the work stops.
    /// tokio::select! {
    ///     error = lost => return Err(error.into()),
    ///     done = work => done?,
    /// };
    /// assert_eq!(client.lease(lease).await?.keys.len(), 1);
    /// # Ok(()) }
    /// ```
    pub async fn keep_alive(&self, lease: u64) -> Result<impl Future<Output = Error> + use<>, Error> {
        let keep_alive = KeepAlive::start(self.renew(lease)).await?;
        let quiet = self.clone().on_retry(|_| {});
        Ok(keep_alive.until_lost(move |timeout| {
            let client = quiet.clone().timeout(timeout);
            async move { client.renew(lease).await }
        }))
    }
}

/// The timing of the renewals of one lease, independent of how they are sent.
#[derive(Debug)]
pub struct KeepAlive {
    ttl: Duration,
    /// When the last successful renewal was sent. The cluster restarts the TTL after this instant,
    /// but possibly long before the response arrives. So the send time is the safe estimate.
    renewed: Instant,
}

impl KeepAlive {
    /// Sends a renewal, which returns the TTL of the lease.
    ///
    /// # Errors
    ///
    /// Returns the error of `renewal`, without a retry.
    pub async fn start(renewal: impl Future<Output = Result<Duration, Error>>) -> Result<Self, Error> {
        let sent = Instant::now();
        let ttl = renewal.await?;
        Ok(KeepAlive { ttl, renewed: sent })
    }

    /// Renews the lease until it is lost, and returns the last error. `renew` gets the request
    /// timeout.
    ///
    /// [`Error::NotFound`] means that the lease has ended. After any other error, the holder has a
    /// quarter of the TTL to stop its work. For example, with a TTL of 20 s and a renewal sent at
    /// 0 s, the attempts run from 5 s to 15 s, and the lease expires at 20 s at the earliest.
    pub async fn until_lost<F>(mut self, mut renew: impl FnMut(Duration) -> F) -> Error
    where
        F: Future<Output = Result<Duration, Error>>,
    {
        loop {
            let period = self.ttl / PERIODS;
            sleep_until(self.renewed + period).await;
            let mut last = Error::NotApplied("the lease could not be renewed in time".into());
            let attempts = async {
                loop {
                    match KeepAlive::start(renew(period)).await {
                        decided @ (Ok(_) | Err(Error::NotFound(_))) => return decided,
                        Err(error) => last = error,
                    }
                    sleep(RETRY_DELAY).await;
                }
            };
            match timeout_at(self.renewed + self.ttl - period, attempts).await {
                Ok(Ok(renewed)) => self = renewed,
                Ok(Err(error)) => return error,
                Err(_) => return last,
            }
        }
    }
}
