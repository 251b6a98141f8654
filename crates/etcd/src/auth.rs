//! The Auth service: logins, users and roles.

use bytes::Bytes;
use raftkv_etcd_proto::authpb::Permission;
use raftkv_etcd_proto::authpb::permission::Type;
use raftkv_etcd_proto::etcdserverpb::*;
use raftkv_store::{
    Access, ApplyError, AuthChange, Bounds, Consistency, Denial, Error, KeyRange, PasswordHash, Revisioned,
};
use tonic::Status;

use crate::{EtcdServices, convert, error};

impl EtcdServices {
    async fn change(&self, change: AuthChange) -> Result<Option<ResponseHeader>, Status> {
        let changed = self.kv().change_auth(change).await.map_err(error::of)?;
        Ok(self.header(changed.header))
    }

    /// Hashes a new password. Returns `None` for an empty password, and the user then cannot log in
    /// with a password.
    async fn new_password(&self, password: &str, hashed: &str) -> Result<Option<PasswordHash>, Status> {
        match (password, hashed) {
            ("", "") => Ok(None),
            ("", _) => Err(error::invalid("raftkv does not accept bcrypt hashes; send the password itself")),
            _ => Ok(Some(self.kv().hash_password(password).await.map_err(error::of)?.value)),
        }
    }

    pub async fn auth_status(self, _: AuthStatusRequest) -> Result<AuthStatusResponse, Status> {
        let Revisioned { header, value } = self.kv().auth_status(Consistency::Linearizable).await.map_err(error::of)?;
        let header = self.header(header);
        // etcd's auth revision starts at 1, and the store's version at 0.
        Ok(AuthStatusResponse { header, enabled: value.is_enabled, auth_revision: value.version + 1 })
    }

    pub async fn authenticate(self, request: AuthenticateRequest) -> Result<AuthenticateResponse, Status> {
        let issued = self.kv().issue_token(&request.name, &request.password, &self.client.last_password).await;
        let Revisioned { header, value: token } = issued.map_err(|rejection| {
            if let Error::Apply(ApplyError::Denied(Denial::InvalidCredentials)) = rejection.error {
                error::invalid("authentication failed, invalid user ID or password")
            } else {
                error::of(rejection)
            }
        })?;
        Ok(AuthenticateResponse { header: self.header(header), token })
    }

    pub async fn auth_enable(self, _: AuthEnableRequest) -> Result<AuthEnableResponse, Status> {
        Ok(AuthEnableResponse { header: self.change(AuthChange::Enable).await? })
    }

    pub async fn auth_disable(self, _: AuthDisableRequest) -> Result<AuthDisableResponse, Status> {
        Ok(AuthDisableResponse { header: self.change(AuthChange::Disable).await? })
    }

    pub async fn user_list(self, _: AuthUserListRequest) -> Result<AuthUserListResponse, Status> {
        let Revisioned { header, value } = self.kv().users().await.map_err(error::of)?;
        let users = value.into_iter().map(|(name, _)| name).collect();
        Ok(AuthUserListResponse { header: self.header(header), users })
    }

    pub async fn user_add(self, request: AuthUserAddRequest) -> Result<AuthUserAddResponse, Status> {
        if request.name.is_empty() {
            return Err(error::invalid("user name is empty"));
        }
        let has_no_password = request.options.is_some_and(|options| options.no_password);
        let password =
            if has_no_password { None } else { self.new_password(&request.password, &request.hashed_password).await? };
        Ok(AuthUserAddResponse { header: self.change(AuthChange::AddUser { user: request.name, password }).await? })
    }

    pub async fn user_get(self, request: AuthUserGetRequest) -> Result<AuthUserGetResponse, Status> {
        let Revisioned { header, value } = self.kv().user(&request.name).await.map_err(error::of)?;
        Ok(AuthUserGetResponse { header: self.header(header), roles: value.roles.iter().cloned().collect() })
    }

    pub async fn user_delete(self, request: AuthUserDeleteRequest) -> Result<AuthUserDeleteResponse, Status> {
        Ok(AuthUserDeleteResponse { header: self.change(AuthChange::DeleteUser { user: request.name }).await? })
    }

    pub async fn user_change_password(
        self,
        request: AuthUserChangePasswordRequest,
    ) -> Result<AuthUserChangePasswordResponse, Status> {
        let password = self.new_password(&request.password, &request.hashed_password).await?;
        let header = self.change(AuthChange::SetPassword { user: request.name, password }).await?;
        Ok(AuthUserChangePasswordResponse { header })
    }

    pub async fn user_grant_role(self, request: AuthUserGrantRoleRequest) -> Result<AuthUserGrantRoleResponse, Status> {
        let AuthUserGrantRoleRequest { user, role } = request;
        Ok(AuthUserGrantRoleResponse { header: self.change(AuthChange::GrantRole { user, role }).await? })
    }

    pub async fn user_revoke_role(
        self,
        request: AuthUserRevokeRoleRequest,
    ) -> Result<AuthUserRevokeRoleResponse, Status> {
        let AuthUserRevokeRoleRequest { name: user, role } = request;
        Ok(AuthUserRevokeRoleResponse { header: self.change(AuthChange::RevokeRole { user, role }).await? })
    }

    pub async fn role_list(self, _: AuthRoleListRequest) -> Result<AuthRoleListResponse, Status> {
        let Revisioned { header, value } = self.kv().roles().await.map_err(error::of)?;
        let roles = value.into_iter().map(|(name, _)| name).collect();
        Ok(AuthRoleListResponse { header: self.header(header), roles })
    }

    pub async fn role_add(self, request: AuthRoleAddRequest) -> Result<AuthRoleAddResponse, Status> {
        if request.name.is_empty() {
            return Err(error::invalid("role name is empty"));
        }
        Ok(AuthRoleAddResponse { header: self.change(AuthChange::AddRole { role: request.name }).await? })
    }

    pub async fn role_get(self, request: AuthRoleGetRequest) -> Result<AuthRoleGetResponse, Status> {
        let Revisioned { header, value } = self.kv().role(&request.role).await.map_err(error::of)?;
        let perm = value.permissions().iter().map(|(keys, access)| permission(keys, *access)).collect();
        Ok(AuthRoleGetResponse { header: self.header(header), perm })
    }

    pub async fn role_delete(self, request: AuthRoleDeleteRequest) -> Result<AuthRoleDeleteResponse, Status> {
        Ok(AuthRoleDeleteResponse { header: self.change(AuthChange::DeleteRole { role: request.role }).await? })
    }

    pub async fn role_grant_permission(
        self,
        request: AuthRoleGrantPermissionRequest,
    ) -> Result<AuthRoleGrantPermissionResponse, Status> {
        let permission = request.perm.ok_or_else(|| error::invalid("permission not given"))?;
        let kind = Type::try_from(permission.perm_type).map_err(|_| error::invalid("invalid auth management"))?;
        let access = match kind {
            Type::Read => Access::Read,
            Type::Write => Access::Write,
            Type::Readwrite => Access::ReadWrite,
        };
        // An empty key may come from an unset shell variable, and must not grant all keys.
        if permission.key.is_empty() {
            return Err(error::status(Error::EmptyRange));
        }
        let keys = Bounds::of(&convert::keys(&permission.key, &permission.range_end));
        let header = self.change(AuthChange::GrantPermission { role: request.name, keys, access }).await?;
        Ok(AuthRoleGrantPermissionResponse { header })
    }

    pub async fn role_revoke_permission(
        self,
        request: AuthRoleRevokePermissionRequest,
    ) -> Result<AuthRoleRevokePermissionResponse, Status> {
        let keys = Bounds::of(&convert::keys(&request.key, &request.range_end));
        let header = self.change(AuthChange::RevokePermission { role: request.role, keys }).await?;
        Ok(AuthRoleRevokePermissionResponse { header })
    }
}

fn permission(keys: &Bounds, access: Access) -> Permission {
    let kind = match access {
        Access::Read => Type::Read,
        Access::Write => Type::Write,
        Access::ReadWrite => Type::Readwrite,
    };
    let range_end = match keys.to_range() {
        KeyRange::One(_) => Bytes::new(),
        // For etcd, a single zero byte means that the range has no end.
        KeyRange::Prefix(_) | KeyRange::Span { .. } => keys.end.clone().unwrap_or(vec![0]).into(),
    };
    Permission { perm_type: kind as i32, key: keys.start.clone().into(), range_end }
}
