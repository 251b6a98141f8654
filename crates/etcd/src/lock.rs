//! The Lock and Election services.
//!
//! An election is a lock whose holder publishes a value. The *leader* in this file is the client
//! that holds such a lock, not the raft leader.

use async_stream::try_stream;
use bytes::Bytes;
use raftkv_etcd_proto::v3electionpb::*;
use raftkv_etcd_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use raftkv_store::{Failed, Revisioned};
use tonic::{Code, Status};

use crate::convert::key_value;
use crate::{EtcdServices, Messages, error};

/// Replaces some codes with `Unknown`, as etcd does for locks and elections.
fn failed(rejection: Failed) -> Status {
    let error = error::of(rejection);
    match error.code() {
        Code::NotFound | Code::InvalidArgument | Code::PermissionDenied => Status::unknown(error.message()),
        _ => error,
    }
}

fn leader_key(leader: Option<LeaderKey>) -> Result<LeaderKey, Status> {
    leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))
}

impl EtcdServices {
    pub async fn lock(self, request: LockRequest) -> Result<LockResponse, Status> {
        let LockRequest { name, lease } = request;
        let Revisioned { header, value } =
            self.wait(self.kv().lock(&name, lease.cast_unsigned(), Bytes::new())).await?;
        Ok(LockResponse { header: self.header(header), key: value.key })
    }

    pub async fn unlock(self, request: UnlockRequest) -> Result<UnlockResponse, Status> {
        let key = request.key;
        if key.is_empty() {
            return Err(error::etcd(Code::Unknown, "key is not provided"));
        }
        let header = self.kv().unlock(&key, None).await.map_err(failed)?.header;
        Ok(UnlockResponse { header: self.header(header) })
    }

    pub async fn campaign(self, request: CampaignRequest) -> Result<CampaignResponse, Status> {
        let CampaignRequest { name, lease, value } = request;
        let Revisioned { header, value } = self.wait(self.kv().lock(&name, lease.cast_unsigned(), value)).await?;
        let rev = value.create_revision.cast_signed();
        let leader = LeaderKey { name, key: value.key, rev, lease: value.lease.cast_signed() };
        Ok(CampaignResponse { header: self.header(header), leader: Some(leader) })
    }

    pub async fn proclaim(self, request: ProclaimRequest) -> Result<ProclaimResponse, Status> {
        let ProclaimRequest { leader, value } = request;
        let leader = leader_key(leader)?;
        let result = self.kv().proclaim(&leader.key, leader.rev.cast_unsigned(), &value).await;
        let Revisioned { header, value: is_leader } = result.map_err(failed)?;
        if !is_leader {
            return Err(Status::unknown("election: not leader"));
        }
        Ok(ProclaimResponse { header: self.header(header) })
    }

    pub async fn leader(self, request: LeaderRequest) -> Result<LeaderResponse, Status> {
        let name = request.name;
        let Revisioned { header, value } = self.kv().holder(&name).await.map_err(failed)?;
        let leader = value.ok_or_else(|| Status::unknown("election: no leader"))?;
        Ok(LeaderResponse { header: self.header(header), kv: Some(key_value(leader)) })
    }

    pub async fn observe(self, request: LeaderRequest) -> Result<Messages<LeaderResponse>, Status> {
        let name = request.name;
        Ok(Box::pin(try_stream! {
            let mut known = None;
            loop {
                let Revisioned { header, value } = self.wait(self.kv().next_holder(&name, known.as_ref())).await?;
                known = Some(value.clone());
                yield LeaderResponse { header: self.header(header), kv: Some(key_value(value)) };
            }
        }))
    }

    pub async fn resign(self, request: ResignRequest) -> Result<ResignResponse, Status> {
        let leader = leader_key(request.leader)?;
        let header = self.kv().unlock(&leader.key, Some(leader.rev.cast_unsigned())).await.map_err(failed)?.header;
        Ok(ResignResponse { header: self.header(header) })
    }

    /// Runs an operation that may wait indefinitely, until the server stops or the client leaves.
    async fn wait<T>(&self, operation: impl Future<Output = raftkv_store::Result<T>>) -> Result<Revisioned<T>, Status> {
        let result = self.client.wait(operation).await.ok_or_else(error::stopped)?;
        result.map_err(failed)
    }
}
