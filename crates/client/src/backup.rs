//! Receives a backup of the whole store.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Method;
use hyper::body::Incoming;
use tokio::time::{Instant, timeout};

use crate::http::{Client, Error, Request, check};

/// A member that sends nothing for this long is given up.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// A backup that arrives. It is complete once [`Backup::next`] returns `None`.
#[derive(Debug)]
pub struct Backup {
    /// The backup has all writes up to this revision, and perhaps later ones.
    pub revision: u64,
    /// About how many bytes will come.
    pub about_bytes: Option<u64>,
    body: Incoming,
}

impl Client {
    /// Asks one member after the other for a backup, until one sends it.
    pub async fn backup(&self) -> Result<Backup, Error> {
        let request = Request::new(Method::GET, "/v1/backup");
        let (first, mut last) = (self.current(), None);
        for nth in 0..self.endpoints().len() {
            let connect_by = Instant::now() + self.connect_timeout(nth);
            let opening = self.open((first + nth) % self.endpoints().len(), &request, connect_by);
            let silent = || Err(request.not_sent("no answer in time"));
            match timeout(SILENCE_MAX, opening).await.unwrap_or_else(|_| silent()) {
                Ok((status, headers, body)) if status.is_success() => {
                    let number = |name: &str| headers.get(name)?.to_str().ok()?.parse().ok();
                    let revision = number("x-raft-revision").unwrap_or(0);
                    return Ok(Backup { revision, about_bytes: number("x-about-length"), body });
                }
                Ok((status, _, body)) => {
                    let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
                    last = check(status, &body).err();
                }
                Err(error) => last = Some(error),
            }
        }
        Err(last.expect("a client has an endpoint"))
    }
}

impl Backup {
    /// Returns the next part of the file, or `None` at its end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let broken = |why: String| Error::NotApplied(format!("the backup broke off: {why}"));
        loop {
            match timeout(SILENCE_MAX, self.body.frame()).await {
                Ok(None) => return Ok(None),
                Ok(Some(Ok(frame))) => {
                    if let Ok(part) = frame.into_data() {
                        return Ok(Some(part));
                    }
                }
                Ok(Some(Err(error))) => return Err(broken(error.to_string())),
                Err(_) => return Err(broken(format!("no data for {} s", SILENCE_MAX.as_secs()))),
            }
        }
    }
}
