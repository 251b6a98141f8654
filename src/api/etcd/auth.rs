//! Users and roles. raftkv has none yet, so it responds like etcd with authentication disabled.

use raftkv_etcd_proto::etcdserverpb::auth_server::Auth;
use raftkv_etcd_proto::etcdserverpb::*;
use tonic::{Code, Request, Response, Status};

use super::{Etcd, RpcResult, error};

fn missing(what: &str) -> Status {
    error::etcd(Code::FailedPrecondition, what)
}

fn no_user<T>() -> RpcResult<T> {
    Err(missing("user name not found"))
}

fn no_role<T>() -> RpcResult<T> {
    Err(missing("role name not found"))
}

fn not_yet<T>() -> RpcResult<T> {
    Err(Status::unimplemented("raftkv has no users and roles yet"))
}

#[tonic::async_trait]
impl Auth for Etcd {
    async fn auth_status(&self, _: Request<AuthStatusRequest>) -> RpcResult<AuthStatusResponse> {
        let header = self.header(self.api.service.position());
        Ok(Response::new(AuthStatusResponse { header, enabled: false, auth_revision: 1 }))
    }

    async fn authenticate(&self, _: Request<AuthenticateRequest>) -> RpcResult<AuthenticateResponse> {
        Err(missing("authentication is not enabled"))
    }

    async fn auth_enable(&self, _: Request<AuthEnableRequest>) -> RpcResult<AuthEnableResponse> {
        Err(missing("root user does not exist"))
    }

    async fn auth_disable(&self, _: Request<AuthDisableRequest>) -> RpcResult<AuthDisableResponse> {
        Ok(Response::new(AuthDisableResponse { header: self.header(self.api.service.position()) }))
    }

    async fn user_list(&self, _: Request<AuthUserListRequest>) -> RpcResult<AuthUserListResponse> {
        Ok(Response::new(AuthUserListResponse { header: self.header(self.api.service.position()), users: Vec::new() }))
    }

    async fn user_add(&self, _: Request<AuthUserAddRequest>) -> RpcResult<AuthUserAddResponse> {
        not_yet()
    }

    async fn user_get(&self, _: Request<AuthUserGetRequest>) -> RpcResult<AuthUserGetResponse> {
        no_user()
    }

    async fn user_delete(&self, _: Request<AuthUserDeleteRequest>) -> RpcResult<AuthUserDeleteResponse> {
        no_user()
    }

    async fn user_change_password(
        &self,
        _: Request<AuthUserChangePasswordRequest>,
    ) -> RpcResult<AuthUserChangePasswordResponse> {
        no_user()
    }

    async fn user_grant_role(&self, _: Request<AuthUserGrantRoleRequest>) -> RpcResult<AuthUserGrantRoleResponse> {
        no_user()
    }

    async fn user_revoke_role(&self, _: Request<AuthUserRevokeRoleRequest>) -> RpcResult<AuthUserRevokeRoleResponse> {
        no_user()
    }

    async fn role_list(&self, _: Request<AuthRoleListRequest>) -> RpcResult<AuthRoleListResponse> {
        Ok(Response::new(AuthRoleListResponse { header: self.header(self.api.service.position()), roles: Vec::new() }))
    }

    async fn role_add(&self, _: Request<AuthRoleAddRequest>) -> RpcResult<AuthRoleAddResponse> {
        not_yet()
    }

    async fn role_get(&self, _: Request<AuthRoleGetRequest>) -> RpcResult<AuthRoleGetResponse> {
        no_role()
    }

    async fn role_delete(&self, _: Request<AuthRoleDeleteRequest>) -> RpcResult<AuthRoleDeleteResponse> {
        no_role()
    }

    async fn role_grant_permission(
        &self,
        _: Request<AuthRoleGrantPermissionRequest>,
    ) -> RpcResult<AuthRoleGrantPermissionResponse> {
        no_role()
    }

    async fn role_revoke_permission(
        &self,
        _: Request<AuthRoleRevokePermissionRequest>,
    ) -> RpcResult<AuthRoleRevokePermissionResponse> {
        no_role()
    }
}
