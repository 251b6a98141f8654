//! Downloads a backup of the store.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Method;
use hyper::body::Incoming;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::attempt::LONG_TIMEOUT;
use crate::error::{Error, Reason};
use crate::http::Client;
use crate::request::ClientRequest;

/// The download fails if the member sends nothing for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A backup download. It is complete once [`Backup::next`] returns `None`.
#[derive(Debug)]
pub struct Backup {
    /// The backup has all writes up to this revision, and perhaps later ones.
    pub revision: u64,
    /// The estimated size in bytes.
    pub estimated_bytes: Option<u64>,
    body: Incoming,
}

impl Client {
    /// Requests a backup from each member in turn, until one sends it.
    ///
    /// A member sends one backup at a time. The request waits for its turn for up to an hour, as
    /// long as the member is ready.
    ///
    /// # Errors
    ///
    /// [`Error::Unauthenticated`] or [`Error::Forbidden`] as soon as a member rejects the
    /// credentials. Otherwise the error of the last member, typically [`Error::NotApplied`] because
    /// that member is unreachable or has no leader.
    pub async fn backup(&self) -> Result<Backup, Error> {
        let request = ClientRequest::new(Method::GET, "/v1/backup");
        let hung = |endpoint: usize| request.not_sent(Reason::at(&self.endpoints()[endpoint], "no response"));
        let mut endpoint = self.liveness.current();
        let mut last = None;
        for _ in self.endpoints() {
            let since = Instant::now();
            let mut next = (endpoint + 1) % self.endpoints().len();
            let opened = tokio::select! {
                biased;
                opened = self.open(endpoint, &request) => opened,
                winner = self.until_hung(endpoint, since, self.liveness.patience()) => {
                    next = winner;
                    Err(hung(endpoint))
                }
                () = self.until_idle(endpoint, since) => Err(hung(endpoint)),
                () = sleep(LONG_TIMEOUT) => Err(request.not_sent("the backup did not begin within an hour; check \
                                                                  whether another client is still downloading a backup \
                                                                  from this member")),
            };
            match opened {
                Ok((headers, body)) => {
                    let number = |name: &str| headers.get(name)?.to_str().ok()?.parse().ok();
                    let revision = number("x-raft-revision").unwrap_or(0);
                    return Ok(Backup { revision, estimated_bytes: number("x-estimated-length"), body });
                }
                Err(error @ (Error::Unauthenticated(_) | Error::Forbidden(_))) => return Err(error),
                Err(error) => last = Some(error),
            }
            endpoint = next;
        }
        Err(last.expect("a client has an endpoint"))
    }

    /// Waits until a member has passed no probe for [`IDLE_TIMEOUT`]. No other member may have
    /// passed either, for example because this is the only endpoint.
    async fn until_idle(&self, endpoint: usize, since: Instant) {
        let idle_at = || self.liveness.silent_since(endpoint, since) + IDLE_TIMEOUT;
        while Instant::now() < idle_at() {
            sleep_until(idle_at()).await;
        }
    }
}

impl Backup {
    /// Returns the next part of the file, or `None` at its end.
    ///
    /// # Errors
    ///
    /// [`Error::NotApplied`] if the connection breaks, or stays idle for 30 s. Discard the parts
    /// that have arrived, and request a new backup.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let broken = |why: String| Error::NotApplied(format!("the backup was interrupted: {why}; try again").into());
        let idle = |_| broken(format!("no data for {} s", IDLE_TIMEOUT.as_secs()));
        while let Some(frame) = timeout(IDLE_TIMEOUT, self.body.frame()).await.map_err(idle)? {
            let frame = frame.map_err(|error| broken(error.to_string()))?;
            if let Ok(part) = frame.into_data() {
                return Ok(Some(part));
            }
        }
        Ok(None)
    }
}
