//! What operators and health checks ask for.

use raftkv_etcd_proto::etcdserverpb::alarm_request::AlarmAction;
use raftkv_etcd_proto::etcdserverpb::downgrade_request::DowngradeAction;
use raftkv_etcd_proto::etcdserverpb::maintenance_server::Maintenance;
use raftkv_etcd_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse, DowngradeRequest,
    DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest, MoveLeaderResponse,
    SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
};
use raftkv_etcd_proto::health::health_check_response::ServingStatus;
use raftkv_etcd_proto::health::health_server::Health;
use raftkv_etcd_proto::health::{HealthCheckRequest, HealthCheckResponse};
use sha2::{Digest, Sha256};
use tokio::sync::mpsc;
use tonic::codegen::BoxStream;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status};

use super::{Etcd, VERSION, error};
use raftkv_kv::{Backup, Change, ChangeFailure, Revisioned, etcd_padding};

#[tonic::async_trait]
impl Maintenance for Etcd {
    async fn alarm(&self, request: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        // The alarm goes by itself once there is room. So disarming it has nothing to do.
        let is_asked = request.into_inner().action != AlarmAction::Deactivate as i32;
        let full = AlarmMember { member_id: self.service.id(), alarm: AlarmType::Nospace as i32 };
        let alarms = if is_asked && self.service.is_full() { vec![full] } else { Vec::new() };
        Ok(Response::new(AlarmResponse { header: self.header(self.service.position()), alarms }))
    }

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let status = self.service.status().await.map_err(error::status)?;
        // etcdctl divides by the size.
        let (node, size) = (status.node, self.service.size_bytes().max(1).cast_signed());
        let errors = [(node.leader == 0, "etcdserver: no leader"), (self.service.is_full(), "NOSPACE")];
        Ok(Response::new(StatusResponse {
            header: self.header(self.service.position()),
            version: VERSION.to_owned(),
            db_size: size,
            db_size_in_use: size,
            db_size_quota: self.service.quota_bytes().cast_signed(),
            leader: node.leader,
            raft_index: node.commit,
            raft_term: node.term,
            raft_applied_index: status.applied,
            errors: errors.into_iter().filter(|(is_so, _)| *is_so).map(|(_, text)| text.to_owned()).collect(),
            is_learner: node.members.iter().any(|member| member.id == node.id && !member.votes),
            ..StatusResponse::default()
        }))
    }

    async fn defragment(&self, _: Request<DefragmentRequest>) -> Result<Response<DefragmentResponse>, Status> {
        // The memory is never fragmented in etcd's sense.
        Ok(Response::new(DefragmentResponse::default()))
    }

    async fn hash(&self, _: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        let Revisioned { header, value } = self.kv().hash(None).await.map_err(error::of)?;
        Ok(Response::new(HashResponse { header: self.header(header), hash: value as u32 }))
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> Result<Response<HashKvResponse>, Status> {
        let revision = request.into_inner().revision.max(0).cast_unsigned();
        let status = self.service.status().await.map_err(error::status)?;
        let revision = if revision == 0 { status.revision } else { revision };
        let Revisioned { header, value } = self.kv().hash(Some(revision)).await.map_err(error::of)?;
        Ok(Response::new(HashKvResponse {
            header: self.header(header),
            hash: value as u32,
            // A new store was never compacted.
            compact_revision: if status.compacted > 1 { status.compacted.cast_signed() } else { -1 },
            hash_revision: revision.cast_signed(),
        }))
    }

    async fn snapshot(&self, _: Request<SnapshotRequest>) -> Result<Response<BoxStream<SnapshotResponse>>, Status> {
        let backup = self.kv().backup().await.map_err(error::of)?.value;
        let (sender, answers) = mpsc::channel(1);
        let stopping = self.stopping.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = send_backup(backup, &sender) => {}
                // The client may not take it.
                () = stopping.cancelled() => drop(sender.send(Err(error::stopped())).await),
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
    }

    async fn move_leader(&self, request: Request<MoveLeaderRequest>) -> Result<Response<MoveLeaderResponse>, Status> {
        let target = request.into_inner().target_id;
        if self.service.leadership().leader != self.service.id() {
            return Err(error::etcd(Code::FailedPrecondition, "not leader"));
        }
        let changed = self.kv().reconfigure(Change::Lead(target)).await;
        changed.map_err(|rejection| match rejection.value {
            ChangeFailure::Conflict(_) => error::etcd(Code::FailedPrecondition, "bad leader transferee"),
            failure => error::change(failure),
        })?;
        // etcd sends no header here.
        Ok(Response::new(MoveLeaderResponse::default()))
    }

    /// Checks the request as etcd does. raftkv has no format of etcd to convert, so nothing changes.
    async fn downgrade(&self, request: Request<DowngradeRequest>) -> Result<Response<DowngradeResponse>, Status> {
        let DowngradeRequest { action, version } = request.into_inner();
        let (major, minor) = major_and_minor(VERSION).expect("the version is valid");
        if action != DowngradeAction::Cancel as i32 {
            let target =
                major_and_minor(&version).ok_or_else(|| error::invalid("wrong downgrade target version format"))?;
            if target != (major, minor - 1) {
                return Err(error::invalid("invalid downgrade target version"));
            }
        }
        let header = self.header(self.service.position());
        Ok(Response::new(DowngradeResponse { header, version: format!("{major}.{minor}") }))
    }
}

fn major_and_minor(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}

/// Sends a backup as etcdctl wants a snapshot: with zeros up to a multiple of 512 bytes, and a
/// SHA-256 of all this.
async fn send_backup(backup: Backup, to: &mpsc::Sender<Result<SnapshotResponse, Status>>) {
    let (about_bytes, mut parts) = (backup.about_bytes, backup.parts());
    let (mut hash, mut sent_bytes) = (Sha256::new(), 0);
    loop {
        let (blob, is_last) = match parts.recv().await {
            Some(Ok(part)) => (part, false),
            Some(Err(error)) => {
                // The client may have left.
                return drop(to.send(Err(Status::internal(error.to_string()))).await);
            }
            None => (vec![0; etcd_padding(sent_bytes)].into(), true),
        };
        hash.update(&blob);
        sent_bytes += blob.len() as u64;
        // The length is known at the end. Until then, something remains.
        let remaining_bytes = about_bytes.saturating_sub(sent_bytes).max(1);
        if to.send(Ok(SnapshotResponse { remaining_bytes, blob, ..Default::default() })).await.is_err() {
            return;
        }
        if is_last {
            break;
        }
    }
    let blob = hash.finalize().to_vec().into();
    to.send(Ok(SnapshotResponse { blob, ..Default::default() })).await.ok();
}

#[tonic::async_trait]
impl Health for Etcd {
    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        match &request.into_inner().service[..] {
            "" => Ok(Response::new(HealthCheckResponse { status: ServingStatus::Serving as i32 })),
            _ => Err(Status::not_found("unknown service")),
        }
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<BoxStream<HealthCheckResponse>>, Status> {
        let known = request.into_inner().service.is_empty();
        let status = if known { ServingStatus::Serving } else { ServingStatus::ServiceUnknown } as i32;
        let (sender, answers) = mpsc::channel(1);
        let stopping = self.stopping.clone();
        tokio::spawn(async move {
            if sender.send(Ok(HealthCheckResponse { status })).await.is_ok() {
                tokio::select! {
                    () = stopping.cancelled() => {}
                    () = sender.closed() => {}
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
    }
}
