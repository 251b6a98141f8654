//! The table of all etcd methods. gRPC and the JSON gateway share it, so they cannot differ.

use futures_util::future::BoxFuture;
use tonic::Status;

use super::Etcd;
use super::call::{Call, Reply};

#[derive(Debug)]
pub struct Method {
    pub(super) grpc_path: &'static str,
    /// The paths below `/v3/`.
    gateway_paths: &'static [&'static str],
    pub(super) is_client_streaming: bool,
    pub(super) is_server_streaming: bool,
    pub(super) run: fn(Call) -> BoxFuture<'static, Result<Reply, Status>>,
}

/// Each row has the gRPC path, the gateway paths, the method of [`Call`] that drives the exchange,
/// and the handler.
macro_rules! methods {
    ($($grpc:literal $($gateway:literal)* => $kind:ident($handler:ident),)*) => {
        &[$(Method {
            grpc_path: $grpc,
            gateway_paths: &[$($gateway),*],
            is_client_streaming: methods!(@client_streams $kind),
            is_server_streaming: methods!(@server_streams $kind),
            run: |call| Box::pin(call.$kind(Etcd::$handler)),
        }),*]
    };
    (@client_streams bidirectional) => { true };
    (@client_streams $other:ident) => { false };
    (@server_streams server_streaming) => { true };
    (@server_streams $other:ident) => { methods!(@client_streams $other) };
}

/// The most frequent come first.
pub(super) static METHODS: &[Method] = methods! {
    "/etcdserverpb.KV/Range" "kv/range" => range(range),
    "/etcdserverpb.KV/Put" "kv/put" => unary(put),
    "/etcdserverpb.KV/Txn" "kv/txn" => unary(txn),
    "/etcdserverpb.KV/DeleteRange" "kv/deleterange" => unary(delete_range),
    "/etcdserverpb.KV/RangeStream" => server_streaming(range_stream),
    "/etcdserverpb.KV/Compact" "kv/compaction" => unary(compact),
    "/etcdserverpb.Watch/Watch" "watch" => bidirectional(watch),
    "/etcdserverpb.Lease/LeaseGrant" "lease/grant" => unary(lease_grant),
    "/etcdserverpb.Lease/LeaseRevoke" "lease/revoke" "kv/lease/revoke" => unary(lease_revoke),
    "/etcdserverpb.Lease/LeaseKeepAlive" "lease/keepalive" => bidirectional(lease_keep_alive),
    "/etcdserverpb.Lease/LeaseTimeToLive" "lease/timetolive" "kv/lease/timetolive" => unary(lease_time_to_live),
    "/etcdserverpb.Lease/LeaseLeases" "lease/leases" "kv/lease/leases" => unary(lease_leases),
    "/v3lockpb.Lock/Lock" "lock/lock" => unary(lock),
    "/v3lockpb.Lock/Unlock" "lock/unlock" => unary(unlock),
    "/v3electionpb.Election/Campaign" "election/campaign" => unary(campaign),
    "/v3electionpb.Election/Proclaim" "election/proclaim" => unary(proclaim),
    "/v3electionpb.Election/Leader" "election/leader" => unary(leader),
    "/v3electionpb.Election/Observe" "election/observe" => server_streaming(observe),
    "/v3electionpb.Election/Resign" "election/resign" => unary(resign),
    "/etcdserverpb.Cluster/MemberList" "cluster/member/list" => unary(member_list),
    "/etcdserverpb.Cluster/MemberAdd" "cluster/member/add" => unary(member_add),
    "/etcdserverpb.Cluster/MemberRemove" "cluster/member/remove" => unary(member_remove),
    "/etcdserverpb.Cluster/MemberUpdate" "cluster/member/update" => unary(member_update),
    "/etcdserverpb.Cluster/MemberPromote" "cluster/member/promote" => unary(member_promote),
    "/grpc.health.v1.Health/Check" => unary(check_health),
    "/grpc.health.v1.Health/Watch" => server_streaming(watch_health),
    "/etcdserverpb.Maintenance/Status" "maintenance/status" => unary(status),
    "/etcdserverpb.Maintenance/Alarm" "maintenance/alarm" => unary(alarm),
    "/etcdserverpb.Maintenance/Defragment" "maintenance/defragment" => unary(defragment),
    "/etcdserverpb.Maintenance/Hash" "maintenance/hash" => unary(hash),
    "/etcdserverpb.Maintenance/HashKV" "maintenance/hashkv" => unary(hash_kv),
    "/etcdserverpb.Maintenance/Snapshot" "maintenance/snapshot" => server_streaming(snapshot),
    "/etcdserverpb.Maintenance/MoveLeader" "maintenance/transfer-leadership" => unary(move_leader),
    "/etcdserverpb.Maintenance/Downgrade" "maintenance/downgrade" => unary(downgrade),
    "/etcdserverpb.Auth/Authenticate" "auth/authenticate" => unary(authenticate),
    "/etcdserverpb.Auth/AuthStatus" "auth/status" => unary(auth_status),
    "/etcdserverpb.Auth/AuthEnable" "auth/enable" => unary(auth_enable),
    "/etcdserverpb.Auth/AuthDisable" "auth/disable" => unary(auth_disable),
    "/etcdserverpb.Auth/UserAdd" "auth/user/add" => unary(user_add),
    "/etcdserverpb.Auth/UserGet" "auth/user/get" => unary(user_get),
    "/etcdserverpb.Auth/UserList" "auth/user/list" => unary(user_list),
    "/etcdserverpb.Auth/UserDelete" "auth/user/delete" => unary(user_delete),
    "/etcdserverpb.Auth/UserChangePassword" "auth/user/changepw" => unary(user_change_password),
    "/etcdserverpb.Auth/UserGrantRole" "auth/user/grant" => unary(user_grant_role),
    "/etcdserverpb.Auth/UserRevokeRole" "auth/user/revoke" => unary(user_revoke_role),
    "/etcdserverpb.Auth/RoleAdd" "auth/role/add" => unary(role_add),
    "/etcdserverpb.Auth/RoleGet" "auth/role/get" => unary(role_get),
    "/etcdserverpb.Auth/RoleList" "auth/role/list" => unary(role_list),
    "/etcdserverpb.Auth/RoleDelete" "auth/role/delete" => unary(role_delete),
    "/etcdserverpb.Auth/RoleGrantPermission" "auth/role/grant" => unary(role_grant_permission),
    "/etcdserverpb.Auth/RoleRevokePermission" "auth/role/revoke" => unary(role_revoke_permission),
};

impl Method {
    pub fn of_grpc(path: &str) -> Option<&'static Method> {
        METHODS.iter().find(|method| method.grpc_path == path)
    }

    pub(super) fn of_gateway(path: &str) -> Option<&'static Method> {
        METHODS.iter().find(|method| method.gateway_paths.contains(&path))
    }

    /// Returns the name without the service, such as `Put`.
    pub fn name(&self) -> &'static str {
        self.grpc_path.rsplit_once('/').map_or(self.grpc_path, |(_, name)| name)
    }

    pub(super) fn is_txn(&self) -> bool {
        self.grpc_path == "/etcdserverpb.KV/Txn"
    }

    /// Returns whether a client may leave the responses unread. Disconnecting it would also end its
    /// other calls. An unread backup would block all others.
    pub fn may_wait(&self) -> bool {
        self.is_server_streaming && self.name() != "Snapshot"
    }
}
