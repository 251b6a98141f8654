//! Leases. etcd's TTLs are in seconds.

use async_stream::try_stream;
use raftkv_etcd_proto::etcdserverpb::lease_server::Lease;
use raftkv_etcd_proto::etcdserverpb::*;
use raftkv_kv::Revisioned;
use tokio::sync::mpsc;
use tonic::codegen::BoxStream;
use tonic::{Code, Request, Response, Status, Streaming};

use super::{Etcd, RpcResult, error};

/// etcd's default minimum TTL, and its maximum.
const TTL_MIN: i64 = 2;
const TTL_MAX: i64 = 9_000_000_000;

/// Maximum number of leases renewed in one batch.
const KEEP_ALIVES_MAX: usize = 1000;

/// Keep-alives queued per stream, for example during an election. When the queue is full, the
/// stream is no longer read.
const WAITING_KEEP_ALIVES_MAX: usize = 1 << 16;

impl Etcd {
    /// Renews leases with one log entry.
    pub async fn keep_alive(&self, ids: &[i64]) -> Result<Vec<LeaseKeepAliveResponse>, Status> {
        let leases = ids.iter().map(|id| id.cast_unsigned()).collect();
        let Revisioned { header, value } = self.kv().renew_all(leases, None).await.map_err(error::of)?;
        let response = |(id, ttl_millis): (&i64, Option<u64>)| {
            // A TTL of 0 tells the client that the lease has expired.
            LeaseKeepAliveResponse { header: self.header(header), id: *id, ttl: seconds(ttl_millis.unwrap_or(0)) }
        };
        Ok(ids.iter().zip(value).map(response).collect())
    }
}

fn seconds(millis: u64) -> i64 {
    (millis / 1000).cast_signed()
}

#[tonic::async_trait]
impl Lease for Etcd {
    async fn lease_grant(&self, request: Request<LeaseGrantRequest>) -> RpcResult<LeaseGrantResponse> {
        let LeaseGrantRequest { ttl, id } = request.into_inner();
        if ttl > TTL_MAX {
            return Err(error::etcd(Code::OutOfRange, "too large lease TTL"));
        }
        let ttl = ttl.max(TTL_MIN);
        let granted = self.kv().grant(id.cast_unsigned(), 1000 * ttl.cast_unsigned(), None).await;
        let Revisioned { header, value } = granted.map_err(error::of)?;
        let header = self.header(header);
        Ok(Response::new(LeaseGrantResponse { header, id: value.cast_signed(), ttl, error: String::new() }))
    }

    async fn lease_revoke(&self, request: Request<LeaseRevokeRequest>) -> RpcResult<LeaseRevokeResponse> {
        let id = request.into_inner().id.cast_unsigned();
        let header = self.kv().revoke(id, None).await.map_err(error::of)?.header;
        Ok(Response::new(LeaseRevokeResponse { header: self.header(header) }))
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> RpcResult<BoxStream<LeaseKeepAliveResponse>> {
        let (queue, mut ids) = mpsc::channel(WAITING_KEEP_ALIVES_MAX);
        let (etcd, mut requests) = (self.clone(), request.into_inner());
        // A task reads requests during renewals, because h2 buffers only a limited number.
        tokio::spawn(async move {
            while let Ok(Some(request)) = requests.message().await {
                if queue.send(request.id).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(try_stream! {
            loop {
                let mut batch = Vec::new();
                let received = etcd.stopping.run_until_cancelled(ids.recv_many(&mut batch, KEEP_ALIVES_MAX)).await;
                if received.ok_or_else(error::stopped)? == 0 {
                    break;
                }
                for response in etcd.keep_alive(&batch).await? {
                    yield response;
                }
            }
        })))
    }

    async fn lease_time_to_live(&self, request: Request<LeaseTimeToLiveRequest>) -> RpcResult<LeaseTimeToLiveResponse> {
        let LeaseTimeToLiveRequest { id, keys } = request.into_inner();
        let Revisioned { header, value } = self.kv().lease(id.cast_unsigned()).await.map_err(error::of)?;
        let lost =
            LeaseTimeToLiveResponse { header: self.header(header), id, ttl: -1, granted_ttl: 0, keys: Vec::new() };
        Ok(Response::new(match value {
            None => lost,
            Some(lease) => LeaseTimeToLiveResponse {
                ttl: seconds(lease.left_millis),
                granted_ttl: seconds(lease.ttl_millis),
                keys: if keys { lease.keys.into_iter().map(Into::into).collect() } else { Vec::new() },
                ..lost
            },
        }))
    }

    async fn lease_leases(&self, _: Request<LeaseLeasesRequest>) -> RpcResult<LeaseLeasesResponse> {
        let Revisioned { header, value } = self.kv().leases().await.map_err(error::of)?;
        let leases = value.into_iter().map(|id| LeaseStatus { id: id.cast_signed() }).collect();
        Ok(Response::new(LeaseLeasesResponse { header: self.header(header), leases }))
    }
}
