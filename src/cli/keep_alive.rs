//! Renews a lease for as long as a command needs it.

use std::time::Duration;

use raftkv_client::{Client, Error};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// A lease is renewed this many times per TTL. It counts as lost when only one such period is left.
const PERIODS: u32 = 4;

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Renews a lease whose last renewal was sent at `renewed`. Returns when the lease has ended, or
/// has at least a quarter of its TTL left but may end then.
///
/// The cluster starts a TTL after the request was sent, so counting from there is safe.
pub async fn until_lost(client: &Client, lease: u64, ttl: Duration, mut renewed: Instant) -> Error {
    let period = ttl / PERIODS;
    let client = client.clone().timeout(period).on_retry(|_| {});
    loop {
        sleep_until(renewed + period).await;
        let mut last = Error::NotApplied("no renewal succeeded in time".to_owned());
        let renew = async {
            loop {
                let sent = Instant::now();
                match client.renew(lease).await {
                    Ok(_) => return Ok(sent),
                    Err(error @ Error::NotFound(_)) => return Err(error),
                    Err(error) => last = error,
                }
                sleep(RETRY_DELAY).await;
            }
        };
        match timeout_at(renewed + ttl - period, renew).await {
            Ok(Ok(sent)) => renewed = sent,
            Ok(Err(error)) => return error,
            Err(_) => return last,
        }
    }
}
