//! The Lock and Election services.

use async_stream::try_stream;
use bytes::Bytes;
use raftkv_etcd_proto::v3electionpb::election_server::Election;
use raftkv_etcd_proto::v3electionpb::*;
use raftkv_etcd_proto::v3lockpb::lock_server::Lock;
use raftkv_etcd_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use raftkv_kv::Revisioned;
use tonic::codegen::BoxStream;
use tonic::{Code, Request, Response, Status};

use super::convert::key_value;
use super::{Etcd, RpcResult, error};

impl Etcd {
    /// Runs an operation that may wait indefinitely, until the server stops.
    async fn wait<T>(&self, operation: impl Future<Output = raftkv_kv::Result<T>>) -> Result<Revisioned<T>, Status> {
        let result = self.stopping.run_until_cancelled(operation).await.ok_or_else(error::stopped)?;
        result.map_err(error::of).map_err(without_code)
    }
}

/// Replaces `NotFound` and `InvalidArgument` with `Unknown`, as etcd does for locks and elections.
fn without_code(error: Status) -> Status {
    match error.code() {
        Code::NotFound | Code::InvalidArgument => Status::unknown(error.message()),
        _ => error,
    }
}

fn leader_key(leader: Option<LeaderKey>) -> Result<LeaderKey, Status> {
    leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))
}

#[tonic::async_trait]
impl Lock for Etcd {
    async fn lock(&self, request: Request<LockRequest>) -> RpcResult<LockResponse> {
        let LockRequest { name, lease } = request.into_inner();
        let Revisioned { header, value } =
            self.wait(self.kv().lock(&name, lease.cast_unsigned(), Bytes::new())).await?;
        Ok(Response::new(LockResponse { header: self.header(header), key: value.key }))
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> RpcResult<UnlockResponse> {
        let key = request.into_inner().key;
        if key.is_empty() {
            return Err(error::etcd(Code::Unknown, "key is not provided"));
        }
        let header = self.kv().unlock(&key, None).await.map_err(error::of)?.header;
        Ok(Response::new(UnlockResponse { header: self.header(header) }))
    }
}

#[tonic::async_trait]
impl Election for Etcd {
    async fn campaign(&self, request: Request<CampaignRequest>) -> RpcResult<CampaignResponse> {
        let CampaignRequest { name, lease, value } = request.into_inner();
        let Revisioned { header, value } = self.wait(self.kv().lock(&name, lease.cast_unsigned(), value)).await?;
        let leader = LeaderKey {
            name,
            key: value.key,
            rev: value.create_revision.cast_signed(),
            lease: value.lease.cast_signed(),
        };
        Ok(Response::new(CampaignResponse { header: self.header(header), leader: Some(leader) }))
    }

    async fn proclaim(&self, request: Request<ProclaimRequest>) -> RpcResult<ProclaimResponse> {
        let ProclaimRequest { leader, value } = request.into_inner();
        let leader = leader_key(leader)?;
        let result = self.kv().proclaim(&leader.key, leader.rev.cast_unsigned(), &value).await;
        let Revisioned { header, value: is_leader } = result.map_err(error::of)?;
        if !is_leader {
            return Err(Status::unknown("election: not leader"));
        }
        Ok(Response::new(ProclaimResponse { header: self.header(header) }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> RpcResult<LeaderResponse> {
        let name = request.into_inner().name;
        let Revisioned { header, value } = self.kv().holder(&name).await.map_err(error::of)?;
        let leader = value.ok_or_else(|| Status::unknown("election: no leader"))?;
        Ok(Response::new(LeaderResponse { header: self.header(header), kv: Some(key_value(leader)) }))
    }

    async fn observe(&self, request: Request<LeaderRequest>) -> RpcResult<BoxStream<LeaderResponse>> {
        let (etcd, name) = (self.clone(), request.into_inner().name);
        Ok(Response::new(Box::pin(try_stream! {
            let mut known = None;
            loop {
                let Revisioned { header, value } = etcd.wait(etcd.kv().next_holder(&name, known.as_ref())).await?;
                known = Some(value.clone());
                yield LeaderResponse { header: etcd.header(header), kv: Some(key_value(value)) };
            }
        })))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> RpcResult<ResignResponse> {
        let leader = leader_key(request.into_inner().leader)?;
        let header = self.kv().unlock(&leader.key, Some(leader.rev.cast_unsigned())).await.map_err(error::of)?.header;
        Ok(Response::new(ResignResponse { header: self.header(header) }))
    }
}
