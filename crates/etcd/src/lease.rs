//! The Lease service. etcd's TTLs are in seconds, and the store's are in milliseconds.
//!
//! The leader renews a lease in its memory if it can. Other renewals *need the log*: they are
//! written as a log entry, and so wait for the disks.

use std::time::Duration;

use async_stream::try_stream;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use raftkv_etcd_proto::etcdserverpb::*;
use raftkv_store::{Header, Revisioned};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use crate::encoding::Encoding;
use crate::{EtcdServices, Messages, Queued, error};

/// etcd's default minimum TTL, and its maximum.
const TTL_SECONDS_MIN: i64 = 2;
const TTL_SECONDS_MAX: i64 = 9_000_000_000;

/// Maximum number of leases renewed in one batch.
const KEEP_ALIVES_MAX: usize = 1000;

/// How long a keep-alive stream waits for the renewals that need the log, before it sends the
/// responses to the other renewals.
const LOG_WAIT_MAX: Duration = Duration::from_millis(500);

/// How long a stream stays open after the log has rejected a renewal. The client must then try
/// another member. But the other renewals that it has already sent may not need the log, and can
/// still succeed here.
const LINGER: Duration = Duration::from_millis(50);

type LoggedRenewals<'s> = BoxFuture<'s, Result<Vec<LeaseKeepAliveResponse>, Status>>;

/// The responses to send, and the error that then ends the stream.
type Renewed = (Vec<LeaseKeepAliveResponse>, Result<(), Status>);

fn seconds(millis: u64) -> i64 {
    (millis / 1000).cast_signed()
}

impl EtcdServices {
    pub async fn lease_grant(self, request: LeaseGrantRequest) -> Result<LeaseGrantResponse, Status> {
        let LeaseGrantRequest { ttl, id } = request;
        if ttl > TTL_SECONDS_MAX {
            return Err(error::etcd(Code::OutOfRange, "too large lease TTL"));
        }
        let ttl = ttl.max(TTL_SECONDS_MIN);
        let granted = self.kv().grant(id.cast_unsigned(), 1000 * ttl.cast_unsigned(), None).await;
        let Revisioned { header, value } = granted.map_err(error::of)?;
        let header = self.header(header);
        Ok(LeaseGrantResponse { header, id: value.cast_signed(), ttl, error: String::new() })
    }

    pub async fn lease_revoke(self, request: LeaseRevokeRequest) -> Result<LeaseRevokeResponse, Status> {
        let id = request.id.cast_unsigned();
        let header = self.kv().revoke(id, None).await.map_err(error::of)?.header;
        Ok(LeaseRevokeResponse { header: self.header(header) })
    }

    /// Renews leases until the stream ends or the caller's login is revoked. Requests that arrive
    /// together share one query to the leader, and one log entry if they need the log.
    ///
    /// The responses have the order of the requests, unless the log is slow. A client renews all
    /// its leases in one stream. While the disks stall, a renewal that needs the log, such as that
    /// of a new lease, must not delay the other renewals until their leases expire.
    pub fn lease_keep_alive(
        self,
        requests: Messages<Queued<LeaseKeepAliveRequest>>,
        _: Encoding,
    ) -> Messages<LeaseKeepAliveResponse> {
        let batches = requests.map_ok(|queued| queued.request.id.cast_unsigned()).try_ready_chunks(KEEP_ALIVES_MAX);
        Box::pin(try_stream! {
            let mut batches = batches.take_until(Box::pin(async { self.kv().until_revoked().await }));
            // The renewals that have waited for the log longer than `LOG_WAIT_MAX`, and the errors
            // that will end the stream after `LINGER`.
            let mut late = FuturesUnordered::new();
            loop {
                let (responses, outcome) = tokio::select! {
                    biased;
                    Some(logged) = late.next() => merge(Vec::new(), logged),
                    Some(batch) = batches.next() => match batch {
                        Ok(ids) => self.renew_batch(ids, &mut late).await,
                        // The error is a pair: the IDs that were collected so far, and the status.
                        Err(error) => (Vec::new(), Err(error.1)),
                    },
                    else => break,
                };
                for response in responses {
                    yield response;
                }
                outcome?;
            }
            if let Some(denial) = batches.take_result() {
                Err(error::status(denial))?;
            }
        })
    }

    /// Renews a batch of leases. If the log is slow or unavailable, the renewals that need it are
    /// added to `late`.
    async fn renew_batch<'s>(&'s self, ids: Vec<u64>, late: &mut FuturesUnordered<LoggedRenewals<'s>>) -> Renewed {
        let Revisioned { header, value: ttls } = match self.kv().renew_in_memory(&ids).await {
            Ok(renewed) => renewed,
            Err(error) => return (Vec::new(), Err(error::of(error))),
        };
        let mut in_memory = Vec::with_capacity(ids.len());
        let mut others = Vec::new();
        for (id, ttl_millis) in ids.into_iter().zip(ttls) {
            in_memory.push(ttl_millis.map(|ttl_millis| self.renewed(header, id, ttl_millis)));
            if ttl_millis.is_none() {
                others.push(id);
            }
        }
        if !others.is_empty() {
            let mut logged = self.renew_in_log(others).boxed();
            match timeout(LOG_WAIT_MAX, &mut logged).await {
                Ok(Err(status)) if status.code() == Code::Unavailable => {
                    late.push(sleep(LINGER).map(|()| Err(status)).boxed());
                }
                Ok(logged) => return merge(in_memory, logged),
                Err(_elapsed) => late.push(logged),
            }
        }
        merge(in_memory, Ok(Vec::new()))
    }

    async fn renew_in_log(&self, ids: Vec<u64>) -> Result<Vec<LeaseKeepAliveResponse>, Status> {
        let Revisioned { header, value: ttls } = self.kv().renew_in_log(ids.clone()).await.map_err(error::of)?;
        // A TTL of 0 tells the client that the lease has expired.
        Ok(ids
            .into_iter()
            .zip(ttls)
            .map(|(id, ttl_millis)| self.renewed(header, id, ttl_millis.unwrap_or(0)))
            .collect())
    }

    fn renewed(&self, header: Header, id: u64, ttl_millis: u64) -> LeaseKeepAliveResponse {
        LeaseKeepAliveResponse { header: self.header(header), id: id.cast_signed(), ttl: seconds(ttl_millis) }
    }

    pub async fn lease_time_to_live(self, request: LeaseTimeToLiveRequest) -> Result<LeaseTimeToLiveResponse, Status> {
        let LeaseTimeToLiveRequest { id, keys } = request;
        let Revisioned { header, value } = self.kv().lease(id.cast_unsigned(), keys).await.map_err(error::of)?;
        let expired =
            LeaseTimeToLiveResponse { header: self.header(header), id, ttl: -1, granted_ttl: 0, keys: Vec::new() };
        Ok(match value {
            None => expired,
            Some(lease) => LeaseTimeToLiveResponse {
                ttl: seconds(lease.left_millis),
                granted_ttl: seconds(lease.ttl_millis),
                keys: lease.keys.into_iter().map(Into::into).collect(),
                ..expired
            },
        })
    }

    pub async fn lease_leases(self, _: LeaseLeasesRequest) -> Result<LeaseLeasesResponse, Status> {
        let Revisioned { header, value } = self.kv().leases().await.map_err(error::of)?;
        let leases = value.into_iter().map(|id| LeaseStatus { id: id.cast_signed() }).collect();
        Ok(LeaseLeasesResponse { header: self.header(header), leases })
    }
}

/// Merges the responses of a batch in request order. The responses in `logged` replace each `None`
/// in `in_memory`, and any that remain are appended.
fn merge(
    in_memory: Vec<Option<LeaseKeepAliveResponse>>,
    logged: Result<Vec<LeaseKeepAliveResponse>, Status>,
) -> Renewed {
    let (mut logged, outcome) = match logged {
        Ok(logged) => (logged.into_iter(), Ok(())),
        Err(status) => (Vec::new().into_iter(), Err(status)),
    };
    let mut responses = Vec::from_iter(in_memory.into_iter().filter_map(|response| response.or_else(|| logged.next())));
    responses.extend(logged);
    (responses, outcome)
}
