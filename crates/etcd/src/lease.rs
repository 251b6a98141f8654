//! The Lease service. etcd's TTLs are in seconds, and the store's are in milliseconds.

use async_stream::try_stream;
use futures_util::{StreamExt, TryStreamExt};
use raftkv_etcd_proto::etcdserverpb::*;
use raftkv_store::Revisioned;
use tonic::{Code, Status};

use crate::{EtcdServices, Messages, Queued, error};

/// etcd's default minimum TTL, and its maximum.
const TTL_SECONDS_MIN: i64 = 2;
const TTL_SECONDS_MAX: i64 = 9_000_000_000;

/// Maximum number of leases renewed in one batch.
const KEEP_ALIVES_MAX: usize = 1000;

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
    /// together share one log entry.
    pub fn lease_keep_alive(
        self,
        requests: Messages<Queued<LeaseKeepAliveRequest>>,
    ) -> Messages<LeaseKeepAliveResponse> {
        let batches = requests.map_ok(|queued| queued.request.id.cast_unsigned()).try_ready_chunks(KEEP_ALIVES_MAX);
        Box::pin(try_stream! {
            let mut batches = batches.take_until(Box::pin(async { self.kv().until_revoked().await }));
            // The error is a pair: the IDs that were collected so far, and the stream's status.
            while let Some(ids) = batches.try_next().await.map_err(|error| error.1)? {
                let Revisioned { header, value } = self.kv().renew_all(ids.clone()).await.map_err(error::of)?;
                for (id, ttl_millis) in ids.into_iter().zip(value) {
                    // A TTL of 0 tells the client that the lease has expired.
                    let ttl = seconds(ttl_millis.unwrap_or(0));
                    yield LeaseKeepAliveResponse { header: self.header(header), id: id.cast_signed(), ttl };
                }
            }
            if let Some(denial) = batches.take_result() {
                Err(error::status(denial))?;
            }
        })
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
