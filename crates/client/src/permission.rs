//! Users, roles and permissions, and their JSON form.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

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
    pub keys: Keys,
}

/// What a permission allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Access {
    /// Get, list and watch.
    Read,
    /// Put and delete.
    Write,
    /// Both.
    ReadWrite,
}

/// The keys that a permission covers.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant's comment covers its fields")]
pub enum Keys {
    /// Exactly this key.
    Key(Vec<u8>),
    /// The empty prefix covers all keys.
    Prefix(Vec<u8>),
    /// From `start` (inclusive) to `end` (exclusive), or to the last key.
    Range { start: Vec<u8>, end: Option<Vec<u8>> },
}

impl Keys {
    /// Returns the names and values that describe the keys in a query and in JSON.
    pub fn fields(&self) -> Vec<(&'static str, &[u8])> {
        match self {
            Keys::Key(key) => vec![("key", key)],
            Keys::Prefix(prefix) => vec![("prefix", prefix)],
            Keys::Range { start, end: None } => vec![("start", start)],
            Keys::Range { start, end: Some(end) } => vec![("start", start), ("end", end)],
        }
    }
}

impl Serialize for Keys {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.fields().into_iter().map(|(name, bytes)| match std::str::from_utf8(bytes) {
            Ok(text) => (name.to_owned(), text.to_owned()),
            Err(_) => (format!("{name}_base64"), BASE64_STANDARD.encode(bytes)),
        }))
    }
}

impl<'de> Deserialize<'de> for Keys {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let fields = BTreeMap::<String, serde_json::Value>::deserialize(deserializer)?;
        let text = |name: &str| fields.get(name)?.as_str();
        let bytes = |name: &str| match text(&format!("{name}_base64")) {
            Some(base64) => BASE64_STANDARD.decode(base64).map(Some).map_err(D::Error::custom),
            None => Ok(text(name).map(Vec::from)),
        };
        match (bytes("key")?, bytes("prefix")?, bytes("start")?) {
            (Some(key), None, None) => Ok(Keys::Key(key)),
            (None, Some(prefix), None) => Ok(Keys::Prefix(prefix)),
            (None, None, Some(start)) => Ok(Keys::Range { start, end: bytes("end")? }),
            _ => Err(D::Error::custom("a permission needs one of key, prefix and start")),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn permission_has_text_or_base64_fields() {
        for (keys, mut json) in [
            (Keys::Key(b"k".into()), json!({ "key": "k" })),
            (Keys::Prefix(Vec::new()), json!({ "prefix": "" })),
            (Keys::Range { start: b"a".into(), end: None }, json!({ "start": "a" })),
            (Keys::Range { start: b"a".into(), end: Some(vec![0xff]) }, json!({ "start": "a", "end_base64": "/w==" })),
        ] {
            let permission = Permission { access: Access::ReadWrite, keys };
            json["access"] = "readwrite".into();
            assert_eq!(json!(permission), json);
            assert_eq!(Permission::deserialize(json).unwrap(), permission);
        }
    }
}
