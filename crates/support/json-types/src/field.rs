//! Keys and values in JSON, for the server and its clients.

use std::borrow::Cow;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Arbitrary bytes under a name: `{"key": "a"}` if they are UTF-8, and otherwise
/// `{"key_base64": "/w=="}`.
#[derive(Debug, Clone, Copy)]
pub struct Field<'a> {
    /// The name, without `_base64`.
    pub name: &'a str,
    /// The content, before any encoding.
    pub bytes: &'a [u8],
}

/// Why the field with this name cannot be decoded.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum FieldError {
    #[error("both {0} and {0}_base64 are set; use only one of them")]
    GivenTwice(&'static str),
    #[error("{0}_base64 is not valid base64")]
    InvalidBase64(&'static str),
}

impl<'a> Field<'a> {
    /// Returns a field. `name` is without `_base64`.
    pub fn new(name: &'a str, bytes: &'a [u8]) -> Self {
        Field { name, bytes }
    }

    /// Returns the name and the string that JSON has for this field.
    pub fn encode(self) -> (Cow<'a, str>, Cow<'a, str>) {
        match str::from_utf8(self.bytes) {
            Ok(text) => (self.name.into(), text.into()),
            Err(_) => (format!("{}_base64", self.name).into(), BASE64_STANDARD.encode(self.bytes).into()),
        }
    }

    /// Returns the bytes of a field that is given as text or as base64, or `None` if it is absent.
    ///
    /// # Errors
    ///
    /// Fails if the field is given in both forms, or if its base64 is invalid.
    pub fn decode(
        name: &'static str,
        text: Option<String>,
        base64: Option<String>,
    ) -> Result<Option<Vec<u8>>, FieldError> {
        match (text, base64) {
            (text, None) => Ok(text.map(String::into_bytes)),
            (None, Some(base64)) => {
                BASE64_STANDARD.decode(base64).map(Some).map_err(|_| FieldError::InvalidBase64(name))
            }
            (Some(_), Some(_)) => Err(FieldError::GivenTwice(name)),
        }
    }
}

impl Serialize for Field<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map([self.encode()])
    }
}

/// How a response holds its keys and values: as `Vec<u8>` in a client, or [`Borrowed`] in the server.
pub trait FieldBytes {
    /// Returns the bytes, or `None` to omit the field.
    fn to_field(&self) -> Option<&[u8]>;

    /// Takes the bytes of a field, which are `None` if it was omitted.
    fn from_field(bytes: Option<Vec<u8>>) -> Self;
}

impl FieldBytes for Vec<u8> {
    fn to_field(&self) -> Option<&[u8]> {
        Some(self)
    }

    fn from_field(bytes: Option<Vec<u8>>) -> Self {
        bytes.unwrap_or_default()
    }
}

/// Bytes that the server sends without copying them. `None` omits the field.
pub type Borrowed<'a> = Option<Cow<'a, [u8]>>;

impl FieldBytes for Borrowed<'_> {
    fn to_field(&self) -> Option<&[u8]> {
        self.as_deref()
    }

    fn from_field(bytes: Option<Vec<u8>>) -> Self {
        bytes.map(Cow::Owned)
    }
}

/// Defines the JSON form of a [`Field`], for use as `#[serde(flatten, with = "KeyField")]`.
macro_rules! field_format {
    ($format:ident, $text:ident, $base64:ident) => {
        #[derive(Deserialize)]
        #[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
        pub(crate) struct $format {
            #[doc = concat!("The ", stringify!($text), ", if it is UTF-8.")]
            #[serde(skip_serializing_if = "Option::is_none")]
            $text: Option<String>,
            #[doc = concat!("The ", stringify!($text), ", if it is not UTF-8.")]
            #[serde(skip_serializing_if = "Option::is_none")]
            $base64: Option<String>,
        }

        impl $format {
            pub fn serialize<S: Serializer>(bytes: &impl FieldBytes, serializer: S) -> Result<S::Ok, S::Error> {
                bytes.to_field().map(|bytes| Field::new(stringify!($text), bytes)).serialize(serializer)
            }

            pub fn deserialize<'de, B: FieldBytes, D: Deserializer<'de>>(deserializer: D) -> Result<B, D::Error> {
                let $format { $text, $base64 } = Deserialize::deserialize(deserializer)?;
                Field::decode(stringify!($text), $text, $base64).map(B::from_field).map_err(D::Error::custom)
            }
        }
    };
}

field_format!(KeyField, key, key_base64);
field_format!(NameField, name, name_base64);
field_format!(ValueField, value, value_base64);
