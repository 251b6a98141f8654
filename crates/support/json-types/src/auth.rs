//! Logins, users, roles and permissions. A type with a password or a token lacks `Debug`.

use serde::{Deserialize, Serialize};

use crate::range::Range;

/// A user of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct User {
    /// False if only a client certificate identifies the user.
    pub has_password: bool,
    /// 1 to 255 bytes, without control characters.
    pub name: String,
    /// The names of the user's roles.
    pub roles: Vec<String>,
}

/// A named set of permissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Role {
    /// The role `root` permits everything.
    pub name: String,
    /// What the role permits. Ranges may overlap.
    pub permissions: Vec<Permission>,
}

/// The right to read or write a key, a prefix, or the range from `start` to an optional, exclusive
/// `end`. The empty prefix covers all keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Permission {
    /// What the role may do with the keys.
    pub access: Access,
    /// The keys, whether or not they exist.
    #[serde(flatten)]
    pub keys: Range,
}

/// What a permission allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
pub enum Access {
    /// Get, list and watch.
    #[serde(rename = "read")]
    Read,
    /// Put and delete.
    #[serde(rename = "write")]
    Write,
    /// Both.
    #[serde(rename = "readwrite")]
    ReadWrite,
}

/// The response to `GET /v1/users`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UserList {
    /// All users, by name.
    pub users: Vec<User>,
}

/// The response to `GET /v1/roles`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RoleList {
    /// All roles, by name.
    pub roles: Vec<Role>,
}

/// The response to `GET /v1/auth`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AuthSetting {
    /// Whether requests need credentials.
    pub enabled: bool,
}

/// The response to `GET /v1/auth/whoami`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Whoami {
    /// The name of the caller's user. It is absent while authentication is off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Whether the caller may do everything, because it has the role `root` or authentication is off.
    pub is_root: bool,
    /// The permissions of all the user's roles. The list is empty if `is_root` is true.
    pub permissions: Vec<Permission>,
}

/// The response to a login.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Token {
    /// A bearer token that every member accepts.
    pub token: String,
}

/// Enables or disables authentication.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SetAuthRequest {
    /// Whether requests need credentials.
    pub enabled: bool,
}

/// Exchanges a password for a token.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct LoginRequest {
    /// The name of the user.
    #[cfg_attr(feature = "schema", schemars(length(min = 1)))]
    pub user: String,
    /// The user's password.
    #[cfg_attr(feature = "schema", schemars(extend("format" = "password")))]
    pub password: String,
}

/// Adds a user without roles.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct AddUserRequest {
    /// 1 to 255 bytes, without control characters.
    #[cfg_attr(feature = "schema", schemars(length(min = 1)))]
    pub name: String,
    /// Without it, only a client certificate identifies the user.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(extend("format" = "password", "default" = null)))]
    pub password: Option<String>,
}

/// Changes the password of a user.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SetPasswordRequest {
    /// The new password.
    #[cfg_attr(feature = "schema", schemars(extend("format" = "password")))]
    pub password: String,
}

/// Adds a role without permissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct AddRoleRequest {
    /// 1 to 255 bytes, without control characters.
    #[cfg_attr(feature = "schema", schemars(length(min = 1)))]
    pub name: String,
}

/// Gives a role access to a key, a prefix, or the range from `start` to an optional, exclusive `end`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct GrantPermissionRequest {
    /// What the role may do with the keys.
    pub access: Access,
    /// The keys, whether or not they exist.
    #[serde(flatten)]
    pub keys: Range,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Without its `end`, the range would cover more keys than the operator meant to grant.
    #[test]
    fn grant_with_misspelled_field_is_rejected() {
        let grant = |end: &str| json!({ "access": "read", "start": "a", end: "b" });
        assert!(GrantPermissionRequest::deserialize(grant("end")).is_ok());
        assert!(GrantPermissionRequest::deserialize(grant("ends")).is_err());
        assert!(Permission::deserialize(grant("ends")).is_ok());
    }

    #[test]
    fn permission_has_text_or_base64_fields() {
        for (keys, mut json) in [
            (Range::Key(b"k".into()), json!({ "key": "k" })),
            (Range::Prefix(Vec::new()), json!({ "prefix": "" })),
            (Range::Between { start: b"a".into(), end: None }, json!({ "start": "a" })),
            (
                Range::Between { start: b"a".into(), end: Some(vec![0xff]) },
                json!({ "start": "a", "end_base64": "/w==" }),
            ),
        ] {
            let permission = Permission { access: Access::ReadWrite, keys };
            json["access"] = "readwrite".into();
            assert_eq!(json!(permission), json);
            assert_eq!(Permission::deserialize(json).unwrap(), permission);
        }
    }
}
