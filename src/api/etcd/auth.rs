//! Users and roles. raftkv has none yet, so it responds like etcd with authentication disabled.

use raftkv_etcd_proto::etcdserverpb::*;
use tonic::{Code, Status};

use super::{Etcd, error};

fn missing(what: &str) -> Status {
    error::etcd(Code::FailedPrecondition, what)
}

fn no_user<T>() -> Result<T, Status> {
    Err(missing("user name not found"))
}

fn no_role<T>() -> Result<T, Status> {
    Err(missing("role name not found"))
}

fn not_yet<T>() -> Result<T, Status> {
    Err(Status::unimplemented("raftkv has no users and roles yet"))
}

impl Etcd {
    pub async fn auth_status(self, _: AuthStatusRequest) -> Result<AuthStatusResponse, Status> {
        let header = self.header(self.api.service.position());
        Ok(AuthStatusResponse { header, enabled: false, auth_revision: 1 })
    }

    pub async fn authenticate(self, _: AuthenticateRequest) -> Result<AuthenticateResponse, Status> {
        Err(missing("authentication is not enabled"))
    }

    pub async fn auth_enable(self, _: AuthEnableRequest) -> Result<AuthEnableResponse, Status> {
        Err(missing("root user does not exist"))
    }

    pub async fn auth_disable(self, _: AuthDisableRequest) -> Result<AuthDisableResponse, Status> {
        Ok(AuthDisableResponse { header: self.header(self.api.service.position()) })
    }

    pub async fn user_list(self, _: AuthUserListRequest) -> Result<AuthUserListResponse, Status> {
        Ok(AuthUserListResponse { header: self.header(self.api.service.position()), users: Vec::new() })
    }

    pub async fn user_add(self, _: AuthUserAddRequest) -> Result<AuthUserAddResponse, Status> {
        not_yet()
    }

    pub async fn user_get(self, _: AuthUserGetRequest) -> Result<AuthUserGetResponse, Status> {
        no_user()
    }

    pub async fn user_delete(self, _: AuthUserDeleteRequest) -> Result<AuthUserDeleteResponse, Status> {
        no_user()
    }

    pub async fn user_change_password(
        self,
        _: AuthUserChangePasswordRequest,
    ) -> Result<AuthUserChangePasswordResponse, Status> {
        no_user()
    }

    pub async fn user_grant_role(self, _: AuthUserGrantRoleRequest) -> Result<AuthUserGrantRoleResponse, Status> {
        no_user()
    }

    pub async fn user_revoke_role(self, _: AuthUserRevokeRoleRequest) -> Result<AuthUserRevokeRoleResponse, Status> {
        no_user()
    }

    pub async fn role_list(self, _: AuthRoleListRequest) -> Result<AuthRoleListResponse, Status> {
        Ok(AuthRoleListResponse { header: self.header(self.api.service.position()), roles: Vec::new() })
    }

    pub async fn role_add(self, _: AuthRoleAddRequest) -> Result<AuthRoleAddResponse, Status> {
        not_yet()
    }

    pub async fn role_get(self, _: AuthRoleGetRequest) -> Result<AuthRoleGetResponse, Status> {
        no_role()
    }

    pub async fn role_delete(self, _: AuthRoleDeleteRequest) -> Result<AuthRoleDeleteResponse, Status> {
        no_role()
    }

    pub async fn role_grant_permission(
        self,
        _: AuthRoleGrantPermissionRequest,
    ) -> Result<AuthRoleGrantPermissionResponse, Status> {
        no_role()
    }

    pub async fn role_revoke_permission(
        self,
        _: AuthRoleRevokePermissionRequest,
    ) -> Result<AuthRoleRevokePermissionResponse, Status> {
        no_role()
    }
}
