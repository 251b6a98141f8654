//! The maintenance and health services.

use async_stream::try_stream;
use futures_util::stream::{self, StreamExt};
use raftkv_etcd_proto::etcdserverpb::alarm_request::AlarmAction;
use raftkv_etcd_proto::etcdserverpb::downgrade_request::DowngradeAction;
use raftkv_etcd_proto::etcdserverpb::*;
use raftkv_etcd_proto::health::health_check_response::ServingStatus;
use raftkv_etcd_proto::health::{HealthCheckRequest, HealthCheckResponse};
use raftkv_etcd_proto::snapshot_trailer::padding_bytes;
use raftkv_front_end::EtcdVersion;
use raftkv_store::{Backup, ChangeFailure, ClusterChange, MemberId, Revisioned};
use sha2::{Digest, Sha256};
use tonic::{Code, Status};
use tracing::warn;

use crate::{EtcdServices, Messages, error};

impl EtcdServices {
    /// Lists, raises or clears the `NOSPACE` alarm. The alarm of a store above its quota cannot be
    /// cleared: it ends once there is space.
    pub async fn alarm(self, request: AlarmRequest) -> Result<AlarmResponse, Status> {
        let service = &self.api.service;
        // Without a leader, the local alarm is still worth reporting.
        if service.leadership().leader.is_some() {
            service.caught_up().await.map_err(error::status)?;
        }
        // The ID of the member that the reported alarm names, or `None` to report no alarm.
        let member = match (request.action(), request.alarm()) {
            (AlarmAction::Get, AlarmType::None | AlarmType::Nospace) => service.alarm(),
            (AlarmAction::Activate, AlarmType::Nospace) => {
                self.kv().set_alarm(Some(MemberId(request.member_id))).await.map_err(error::of)?;
                Some(MemberId(request.member_id))
            }
            (AlarmAction::Activate, AlarmType::Corrupt) => {
                return Err(error::invalid("only the NOSPACE alarm can be raised"));
            }
            (AlarmAction::Deactivate, AlarmType::Nospace) => {
                let raised = service.alarm();
                self.kv().set_alarm(None).await.map_err(error::of)?;
                // The response lists the alarms that were cleared.
                if service.is_full() { None } else { raised }
            }
            _ => None,
        };
        let alarms = member.map(|MemberId(member_id)| AlarmMember { member_id, alarm: AlarmType::Nospace as i32 });
        Ok(AlarmResponse { header: self.header(service.position()), alarms: alarms.into_iter().collect() })
    }

    pub async fn status(self, _: StatusRequest) -> Result<StatusResponse, Status> {
        let status = self.api.service.status().await.map_err(error::status)?;
        let node = status.node;
        // etcdctl divides by the size.
        let size = self.api.service.size_bytes().max(1).cast_signed();
        let mut errors = Vec::new();
        if node.leader.is_none() {
            errors.push("etcdserver: no leader".to_owned());
        }
        if self.api.service.is_full() {
            errors.push("NOSPACE".to_owned());
        }

        Ok(StatusResponse {
            header: self.header(self.api.service.position()),
            version: self.api.limits.etcd_version.to_string(),
            storage_version: self.api.limits.etcd_version.without_patch().to_string(),
            db_size: size,
            db_size_in_use: size,
            db_size_quota: self.api.service.quota_bytes().cast_signed(),
            leader: MemberId::or_zero(node.leader),
            raft_index: node.commit,
            raft_term: node.term,
            raft_applied_index: status.applied,
            errors,
            is_learner: node.members.iter().any(|member| member.id == node.id && !member.votes),
            downgrade_info: Some(DowngradeInfo::default()),
        })
    }

    /// Takes an ordinary snapshot. It succeeds even if that does not fit, because jobs and programs
    /// that defragment routinely would otherwise fail on a full disk.
    pub async fn defragment(self, _: DefragmentRequest) -> Result<DefragmentResponse, Status> {
        self.kv().take_snapshot().await.map_err(error::of)?;
        Ok(DefragmentResponse::default())
    }

    pub async fn hash(self, _: HashRequest) -> Result<HashResponse, Status> {
        let Revisioned { header, value } = self.kv().hash(None).await.map_err(error::of)?;
        Ok(HashResponse { header: self.header(header), hash: value as u32 })
    }

    pub async fn hash_kv(self, request: HashKvRequest) -> Result<HashKvResponse, Status> {
        let revision = request.revision.max(0).cast_unsigned();
        let status = self.api.service.status().await.map_err(error::status)?;
        let revision = if revision == 0 { status.revision } else { revision };
        let Revisioned { header, value } = self.kv().hash(Some(revision)).await.map_err(error::of)?;
        Ok(HashKvResponse {
            header: self.header(header),
            hash: value as u32,
            // The history of a new store begins at revision 1. etcd reports "never compacted" as
            // -1.
            compact_revision: if status.compacted > 1 { status.compacted.cast_signed() } else { -1 },
            hash_revision: revision.cast_signed(),
        })
    }

    /// Streams a backup as etcdctl expects it: zero-padded to a multiple of 512 bytes, and followed
    /// by its SHA-256.
    pub async fn snapshot(self, _: SnapshotRequest) -> Result<Messages<SnapshotResponse>, Status> {
        let backup = self.begin_snapshot().await.map_err(error::of)?.value;
        let estimated_bytes = backup.estimated_bytes;
        let mut parts = backup.parts();
        let failed = |error: std::io::Error| match error.downcast() {
            Ok(denial) => error::status(denial),
            Err(other) => Status::internal(other.to_string()),
        };
        let version = self.api.limits.etcd_version.without_patch().to_string();
        Ok(Box::pin(try_stream! {
            let mut hash = Sha256::new();
            let mut sent_bytes = 0;
            let mut is_padded = false;
            while !is_padded {
                let part = parts.recv().await.transpose().map_err(failed)?;
                // After the last part, one more round sends the padding.
                is_padded = part.is_none();
                let blob = part.unwrap_or_else(|| vec![0; padding_bytes(sent_bytes)].into());
                // JSON omits an empty blob, and clients expect one in every message.
                if blob.is_empty() {
                    continue;
                }
                hash.update(&blob);
                sent_bytes += blob.len() as u64;
                // The size is an estimate, and only the last message may report 0.
                let remaining_bytes = estimated_bytes.saturating_sub(sent_bytes).max(1);
                yield SnapshotResponse { remaining_bytes, blob, version: version.clone(), header: None };
            }
            yield SnapshotResponse { blob: hash.finalize().to_vec().into(), version, ..Default::default() };
        }))
    }

    async fn begin_snapshot(&self) -> raftkv_store::Result<Backup> {
        let Some(encoder) = self.api.limits.etcd_snapshot_encoder else { return self.kv().backup().await };
        // As in etcd, a member that has lost its quorum still sends its local state.
        let is_current = self.api.wait_for_leader().await && self.api.service.caught_up().await.is_ok();
        let backup = self.kv().export(encoder).await?;
        if !is_current {
            let revision = backup.header.revision;
            warn!(revision, "this member cannot reach a quorum, so its snapshot may lack the newest writes");
        }
        Ok(backup)
    }

    pub async fn move_leader(self, request: MoveLeaderRequest) -> Result<MoveLeaderResponse, Status> {
        let target = request.target_id;
        if self.api.service.leadership().leader != Some(self.api.service.id()) {
            return Err(error::etcd(Code::FailedPrecondition, "not leader"));
        }
        let changed = self.membership().await?.reconfigure(ClusterChange::Lead(MemberId(target))).await;
        changed.map_err(|rejection| match rejection.error {
            ChangeFailure::Conflict(_) => error::etcd(Code::FailedPrecondition, "bad leader transferee"),
            failure @ (ChangeFailure::Invalid(_) | ChangeFailure::Rejected(_) | ChangeFailure::Unknown) => {
                error::change(failure)
            }
        })?;
        // etcd sends no header here.
        Ok(MoveLeaderResponse::default())
    }

    /// Validates the request as etcd does. There is no etcd storage format to convert.
    pub async fn downgrade(self, request: DowngradeRequest) -> Result<DowngradeResponse, Status> {
        let DowngradeRequest { action, version } = request;
        let EtcdVersion { major, minor, .. } = self.api.limits.etcd_version;
        if action != DowngradeAction::Cancel as i32 {
            let target =
                major_and_minor(&version).ok_or_else(|| error::invalid("wrong downgrade target version format"))?;
            // etcd allows only the previous minor version.
            if minor == 0 || target != (major, minor - 1) {
                return Err(error::invalid("invalid downgrade target version"));
            }
        }
        let header = self.header(self.api.service.position());
        Ok(DowngradeResponse { header, version: format!("{major}.{minor}") })
    }
}

fn major_and_minor(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.');
    let major = numbers.next()?.parse().ok()?;
    let minor = numbers.next()?.parse().ok()?;
    Some((major, minor))
}

impl EtcdServices {
    pub async fn check_health(self, request: HealthCheckRequest) -> Result<HealthCheckResponse, Status> {
        // In gRPC's health protocol, the empty name stands for the whole server.
        match &request.service[..] {
            "" => Ok(HealthCheckResponse { status: ServingStatus::Serving as i32 }),
            _ => Err(Status::not_found("unknown service")),
        }
    }

    pub async fn watch_health(self, request: HealthCheckRequest) -> Result<Messages<HealthCheckResponse>, Status> {
        let known = request.service.is_empty();
        let status = if known { ServingStatus::Serving } else { ServingStatus::ServiceUnknown };
        Ok(stream::iter([Ok(HealthCheckResponse { status: status as i32 })]).chain(stream::pending()).boxed())
    }
}
