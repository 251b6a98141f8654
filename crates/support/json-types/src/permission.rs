//! Users, roles and permissions, and their JSON form.

use serde::{Deserialize, Serialize};

use crate::range::Range;

/// A user of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// 1 to 255 bytes, without control characters.
    pub name: String,
    /// The names of the user's roles.
    pub roles: Vec<String>,
    /// False if only a client certificate identifies the user.
    pub has_password: bool,
}

/// A named set of permissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Role {
    /// The role `root` permits everything.
    pub name: String,
    /// What the role permits. Ranges may overlap.
    pub permissions: Vec<Permission>,
}

/// The right to read or write some keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permission {
    /// What the role may do with the keys.
    pub access: Access,
    /// The keys, whether or not they exist.
    #[serde(flatten)]
    pub keys: Range,
}

/// What a permission allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
