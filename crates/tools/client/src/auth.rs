//! Manages users, roles and authentication.
//!
//! These requests have no idempotency key, so the server cannot recognize a retry. If the response
//! is lost, the client does not send the request again, and the result is [`Error::Unknown`].

use hyper::Method;
use raftkv_json_types::{
    AddRoleRequest, AddUserRequest, AuthSetting, GrantPermissionRequest, LoginRequest, Permission, Range, Role,
    RoleList, SetAuthRequest, SetPasswordRequest, Token, User, UserList,
};

use crate::error::Error;
use crate::http::Client;
use crate::request::{ClientRequest, encode};

impl Client {
    /// Returns whether authentication is enabled. This needs no credentials.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Error#common-errors).
    pub async fn is_auth_enabled(&self) -> Result<bool, Error> {
        Ok(self.fetch::<AuthSetting>(ClientRequest::new(Method::GET, "/v1/auth")).await?.enabled)
    }

    /// Enables or disables authentication.
    ///
    /// # Errors
    ///
    /// - [`Error::Rejected`] if `enabled` is set, but there is no user `root` with the role `root`.
    /// - The [common errors](Error#common-errors).
    pub async fn set_auth_enabled(&self, enabled: bool) -> Result<(), Error> {
        self.change(ClientRequest::new(Method::PUT, "/v1/auth").json(&SetAuthRequest { enabled })).await
    }

    /// Returns a token for a user. The token works at every member, and expires after 1 hour
    /// without use.
    ///
    /// # Errors
    ///
    /// - [`Error::Unauthenticated`] if the user name or the password is wrong.
    /// - [`Error::Rejected`] if authentication is disabled.
    /// - The [common errors](Error#common-errors).
    pub async fn login(&self, user: &str, password: &str) -> Result<String, Error> {
        let request = ClientRequest::new(Method::POST, "/v1/auth/tokens").reads();
        let body = LoginRequest { user: user.to_owned(), password: password.to_owned() };
        Ok(self.fetch::<Token>(request.json(&body)).await?.token)
    }

    /// Returns all users.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Error#common-errors).
    pub async fn users(&self) -> Result<Vec<User>, Error> {
        Ok(self.fetch::<UserList>(ClientRequest::new(Method::GET, "/v1/users")).await?.users)
    }

    /// Returns a user with the names of its roles.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the user does not exist.
    /// - The [common errors](Error#common-errors).
    pub async fn user(&self, name: &str) -> Result<User, Error> {
        self.fetch(user_request(Method::GET, name, "")).await
    }

    /// Adds a user. Without a password, only a client certificate identifies it.
    ///
    /// # Errors
    ///
    /// - [`Error::Rejected`] if the user already exists.
    /// - The [common errors](Error#common-errors).
    pub async fn add_user(&self, name: &str, password: Option<&str>) -> Result<(), Error> {
        let body = AddUserRequest { name: name.to_owned(), password: password.map(str::to_owned) };
        self.change(ClientRequest::new(Method::POST, "/v1/users").json(&body)).await
    }

    /// Deletes a user, and revokes its tokens.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the user does not exist.
    /// - [`Error::Rejected`] for the user `root` while authentication is enabled.
    /// - The [common errors](Error#common-errors).
    pub async fn delete_user(&self, name: &str) -> Result<(), Error> {
        self.change(user_request(Method::DELETE, name, "")).await
    }

    /// Changes the password of a user, and revokes its tokens.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the user does not exist.
    /// - The [common errors](Error#common-errors).
    pub async fn set_password(&self, name: &str, password: &str) -> Result<(), Error> {
        let body = SetPasswordRequest { password: password.to_owned() };
        self.change(user_request(Method::PUT, name, "/password").json(&body)).await
    }

    /// Gives a role to a user.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the user or the role does not exist.
    /// - The [common errors](Error#common-errors).
    pub async fn grant_role(&self, name: &str, role: &str) -> Result<(), Error> {
        self.change(user_request(Method::PUT, name, &format!("/roles/{}", encode(role)))).await
    }

    /// Takes a role from a user.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the user does not exist, or does not have the role.
    /// - [`Error::Rejected`] if the user `root` would lose the role `root` while authentication is
    ///   enabled.
    /// - The [common errors](Error#common-errors).
    pub async fn revoke_role(&self, name: &str, role: &str) -> Result<(), Error> {
        self.change(user_request(Method::DELETE, name, &format!("/roles/{}", encode(role)))).await
    }

    /// Returns all roles.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Error#common-errors).
    pub async fn roles(&self) -> Result<Vec<Role>, Error> {
        Ok(self.fetch::<RoleList>(ClientRequest::new(Method::GET, "/v1/roles")).await?.roles)
    }

    /// Returns a role with its permissions.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the role does not exist.
    /// - The [common errors](Error#common-errors).
    pub async fn role(&self, name: &str) -> Result<Role, Error> {
        self.fetch(role_request(Method::GET, name, "")).await
    }

    /// Adds a role without permissions.
    ///
    /// # Errors
    ///
    /// - [`Error::Rejected`] if the role already exists.
    /// - The [common errors](Error#common-errors).
    pub async fn add_role(&self, name: &str) -> Result<(), Error> {
        self.change(ClientRequest::new(Method::POST, "/v1/roles").json(&AddRoleRequest { name: name.to_owned() })).await
    }

    /// Deletes a role, and takes it from its users.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the role does not exist.
    /// - [`Error::Rejected`] for the role `root` while authentication is enabled.
    /// - The [common errors](Error#common-errors).
    pub async fn delete_role(&self, name: &str) -> Result<(), Error> {
        self.change(role_request(Method::DELETE, name, "")).await
    }

    /// Gives a permission to a role. It replaces an earlier permission for exactly the same keys.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the role does not exist.
    /// - [`Error::Rejected`] if the range is empty.
    /// - The [common errors](Error#common-errors).
    pub async fn grant_permission(&self, name: &str, permission: &Permission) -> Result<(), Error> {
        let body = GrantPermissionRequest { access: permission.access, keys: permission.keys.clone() };
        self.change(role_request(Method::POST, name, "/permissions").json(&body)).await
    }

    /// Takes the permission for exactly these keys from a role.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the role does not exist, or has no permission for exactly these
    ///   keys.
    /// - The [common errors](Error#common-errors).
    pub async fn revoke_permission(&self, name: &str, keys: &Range) -> Result<(), Error> {
        self.change(role_request(Method::DELETE, name, "/permissions").range(keys)).await
    }

    async fn change(&self, request: ClientRequest) -> Result<(), Error> {
        self.send(request.without_idempotency_key()).await.map(drop)
    }
}

fn user_request(method: Method, name: &str, rest: &str) -> ClientRequest {
    ClientRequest::new(method, &format!("/v1/users/{}{rest}", encode(name)))
}

fn role_request(method: Method, name: &str, rest: &str) -> ClientRequest {
    ClientRequest::new(method, &format!("/v1/roles/{}{rest}", encode(name)))
}
