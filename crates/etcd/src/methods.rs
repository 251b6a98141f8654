//! The table of all etcd methods. gRPC and the JSON gateway share it, so they cannot differ.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use raftkv_front_end::UNAUTHENTICATED_BYTES_MAX;
use raftkv_front_end::http::client::ConnectedClient;
use raftkv_front_end::http::credentials::Authorization;
use raftkv_front_end::metrics::{Operation, RequestLabel, RequestMeasurement};
use raftkv_store::Requirement;
use tonic::Status;

use crate::call::{CallResponse, GrpcCall};
use crate::encoding::REQUEST_BYTES_MAX;
use crate::{EtcdServices, error};

/// Which clients may start a call. The store then checks what the request itself needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    /// Credentials are ignored, so that a client with an expired token can log in.
    Anyone,
    /// Each request in the stream is checked instead. Clients expect that for watches.
    PerRequest,
    /// Any user, or any client while authentication is off.
    User,
    /// Like `User`, but a user needs the role `root`.
    Root,
}

#[derive(Debug)]
pub struct Method {
    pub(crate) grpc_path: &'static str,
    /// The paths below `/v3/`.
    gateway_paths: &'static [&'static str],
    pub operation: Operation,
    rule: Rule,
    pub(crate) is_client_streaming: bool,
    pub(crate) is_server_streaming: bool,
    pub(crate) run: for<'a> fn(GrpcCall<'a>, &'a mut RequestLabel<'_>) -> BoxFuture<'a, Result<CallResponse, Status>>,
}

/// Builds the table. Each row has the gRPC path, the gateway paths, the [`Operation`] in the
/// metrics, the access [`Rule`], the method of [`GrpcCall`] that drives the exchange, and the
/// handler.
///
/// For example, `=> Put User unary(put)` counts as `Operation::Put`, needs `Rule::User`, and runs
/// `call.unary(Etcd::put, label)`.
macro_rules! methods {
    ($($grpc:literal $($gateway:literal)* => $operation:ident $rule:ident $kind:ident($handler:ident),)*) => {
        &[$(Method {
            grpc_path: $grpc,
            gateway_paths: &[$($gateway),*],
            operation: Operation::$operation,
            rule: Rule::$rule,
            is_client_streaming: methods!(@client_streams $kind),
            is_server_streaming: methods!(@server_streams $kind),
            run: methods!(@run $kind $handler),
        }),*]
    };
    (@run bidirectional $handler:ident) => { |call, _| Box::pin(call.bidirectional(EtcdServices::$handler)) };
    (@run $kind:ident $handler:ident) => { |call, label| Box::pin(call.$kind(EtcdServices::$handler, label)) };
    (@client_streams bidirectional) => { true };
    (@client_streams $other:ident) => { false };
    (@server_streams server_streaming) => { true };
    (@server_streams $other:ident) => { methods!(@client_streams $other) };
}

/// All methods. Lookups are linear, so the most frequent methods come first.
pub(crate) static METHODS: &[Method] = methods! {
    "/etcdserverpb.KV/Range" "kv/range" => Get User range(range),
    "/etcdserverpb.KV/Put" "kv/put" => Put User unary(put),
    "/etcdserverpb.KV/Txn" "kv/txn" => Txn User unary(txn),
    "/etcdserverpb.KV/DeleteRange" "kv/deleterange" => Delete User unary(delete_range),
    "/etcdserverpb.KV/RangeStream" => List User server_streaming(range_stream),
    "/etcdserverpb.KV/Compact" "kv/compaction" => Compact Root unary(compact),
    "/etcdserverpb.Watch/Watch" "watch" => Watch PerRequest bidirectional(watch),
    "/etcdserverpb.Lease/LeaseGrant" "lease/grant" => Lease User unary(lease_grant),
    "/etcdserverpb.Lease/LeaseRevoke" "lease/revoke" "kv/lease/revoke" => Lease User unary(lease_revoke),
    "/etcdserverpb.Lease/LeaseKeepAlive" "lease/keepalive" => Lease User bidirectional(lease_keep_alive),
    "/etcdserverpb.Lease/LeaseTimeToLive" "lease/timetolive" "kv/lease/timetolive"
        => Lease User unary(lease_time_to_live),
    "/etcdserverpb.Lease/LeaseLeases" "lease/leases" "kv/lease/leases" => Lease User unary(lease_leases),
    "/v3lockpb.Lock/Lock" "lock/lock" => Lock User unary(lock),
    "/v3lockpb.Lock/Unlock" "lock/unlock" => Lock User unary(unlock),
    "/v3electionpb.Election/Campaign" "election/campaign" => Lock User unary(campaign),
    "/v3electionpb.Election/Proclaim" "election/proclaim" => Lock User unary(proclaim),
    "/v3electionpb.Election/Leader" "election/leader" => Lock User unary(leader),
    "/v3electionpb.Election/Observe" "election/observe" => Lock User server_streaming(observe),
    "/v3electionpb.Election/Resign" "election/resign" => Lock User unary(resign),
    "/etcdserverpb.Cluster/MemberList" "cluster/member/list" => Members User unary(member_list),
    "/etcdserverpb.Cluster/MemberAdd" "cluster/member/add" => Members Root unary(member_add),
    "/etcdserverpb.Cluster/MemberRemove" "cluster/member/remove" => Members Root unary(member_remove),
    "/etcdserverpb.Cluster/MemberUpdate" "cluster/member/update" => Members Root unary(member_update),
    "/etcdserverpb.Cluster/MemberPromote" "cluster/member/promote" => Members Root unary(member_promote),
    "/grpc.health.v1.Health/Check" => Status Anyone unary(check_health),
    "/grpc.health.v1.Health/Watch" => Status Anyone server_streaming(watch_health),
    "/etcdserverpb.Maintenance/Status" "maintenance/status" => Status User unary(status),
    "/etcdserverpb.Maintenance/Alarm" "maintenance/alarm" => Status User unary(alarm),
    "/etcdserverpb.Maintenance/Defragment" "maintenance/defragment" => Other Root unary(defragment),
    "/etcdserverpb.Maintenance/Hash" "maintenance/hash" => Status Root unary(hash),
    "/etcdserverpb.Maintenance/HashKV" "maintenance/hashkv" => Status Root unary(hash_kv),
    "/etcdserverpb.Maintenance/Snapshot" "maintenance/snapshot" => Backup Root server_streaming(snapshot),
    "/etcdserverpb.Maintenance/MoveLeader" "maintenance/transfer-leadership" => Members Root unary(move_leader),
    "/etcdserverpb.Maintenance/Downgrade" "maintenance/downgrade" => Other Root unary(downgrade),
    "/etcdserverpb.Auth/Authenticate" "auth/authenticate" => Auth Anyone unary(authenticate),
    "/etcdserverpb.Auth/AuthStatus" "auth/status" => Auth Anyone unary(auth_status),
    "/etcdserverpb.Auth/AuthEnable" "auth/enable" => Auth Root unary(auth_enable),
    "/etcdserverpb.Auth/AuthDisable" "auth/disable" => Auth Root unary(auth_disable),
    "/etcdserverpb.Auth/UserAdd" "auth/user/add" => Auth Root unary(user_add),
    "/etcdserverpb.Auth/UserGet" "auth/user/get" => Auth User unary(user_get),
    "/etcdserverpb.Auth/UserList" "auth/user/list" => Auth Root unary(user_list),
    "/etcdserverpb.Auth/UserDelete" "auth/user/delete" => Auth Root unary(user_delete),
    "/etcdserverpb.Auth/UserChangePassword" "auth/user/changepw" => Auth Root unary(user_change_password),
    "/etcdserverpb.Auth/UserGrantRole" "auth/user/grant" => Auth Root unary(user_grant_role),
    "/etcdserverpb.Auth/UserRevokeRole" "auth/user/revoke" => Auth Root unary(user_revoke_role),
    "/etcdserverpb.Auth/RoleAdd" "auth/role/add" => Auth Root unary(role_add),
    "/etcdserverpb.Auth/RoleGet" "auth/role/get" => Auth User unary(role_get),
    "/etcdserverpb.Auth/RoleList" "auth/role/list" => Auth Root unary(role_list),
    "/etcdserverpb.Auth/RoleDelete" "auth/role/delete" => Auth Root unary(role_delete),
    "/etcdserverpb.Auth/RoleGrantPermission" "auth/role/grant" => Auth Root unary(role_grant_permission),
    "/etcdserverpb.Auth/RoleRevokePermission" "auth/role/revoke" => Auth Root unary(role_revoke_permission),
};

impl Method {
    pub fn of_grpc(path: &str) -> Option<&'static Method> {
        METHODS.iter().find(|method| method.grpc_path == path)
    }

    pub(crate) fn of_gateway(path: &str) -> Option<&'static Method> {
        METHODS.iter().find(|method| method.gateway_paths.contains(&path))
    }

    /// Returns the name without the service, such as `Put`.
    pub fn name(&self) -> &'static str {
        self.grpc_path.rsplit_once('/').map_or(self.grpc_path, |(_, name)| name)
    }

    /// Applies the method's access rule, before any request is read.
    pub(crate) async fn authorize(
        &self,
        client: &Arc<ConnectedClient>,
        authorization: Option<Authorization>,
    ) -> Result<EtcdServices, Status> {
        let caller = match self.rule {
            Rule::Anyone => client.identify(None).await,
            Rule::PerRequest => {
                let caller = client.identify(authorization).await;
                if let Ok(caller) = &caller {
                    // A valid login removes the limits that apply before a login.
                    client.api.session(caller).assign_connection_to_user();
                }
                caller
            }
            Rule::User => client.authorize(authorization, Requirement::User).await,
            Rule::Root => client.authorize(authorization, Requirement::RootTo(&format!("call {}", self.name()))).await,
        };
        Ok(EtcdServices::new(client, caller.map_err(error::status)?.into_owned()))
    }

    /// Starts a call. The latency of a stream is not recorded, because a stream lasts as long as
    /// its client wants.
    pub(crate) fn start<'a>(
        &self,
        call: GrpcCall<'a>,
        measurement: &'a mut RequestMeasurement<'_>,
    ) -> BoxFuture<'a, Result<CallResponse, Status>> {
        if self.is_server_streaming {
            measurement.skip_latency();
        }
        (self.run)(call, &mut measurement.label)
    }

    /// Returns the size limit for the request of a call that is not client-streaming.
    pub(crate) fn request_bytes_max(&self) -> usize {
        if self.rule == Rule::Anyone { UNAUTHENTICATED_BYTES_MAX } else { REQUEST_BYTES_MAX }
    }

    pub(crate) fn is_txn(&self) -> bool {
        self.grpc_path == "/etcdserverpb.KV/Txn"
    }

    pub(crate) fn is_keep_alive(&self) -> bool {
        self.grpc_path == "/etcdserverpb.Lease/LeaseKeepAlive"
    }

    /// Returns whether a client may leave the responses unread without being disconnected.
    ///
    /// That holds for streams, because a disconnect would also end the other calls on the
    /// connection. `Snapshot` is the exception: a member sends one backup at a time, so an unread
    /// backup would block the next.
    pub fn may_stay_unread(&self) -> bool {
        self.is_server_streaming && self.name() != "Snapshot"
    }
}
