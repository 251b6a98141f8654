//! Parses the key in a request path.
//!
//! The key is the path without its first slash, percent-decoded once. It can contain any bytes,
//! also `..` and empty segments. Some prefixes and names are reserved for endpoints. A name is
//! reserved only as a whole: `metrics/x` is a key.

use std::borrow::Cow;
use std::iter::zip;

use percent_encoding::percent_decode;
use raftkv_front_end::http::error::ApiError;
use raftkv_store::{self as store, KEY_BYTES_MAX};

const RESERVED_NAMES: [&str; 6] = ["/metrics", "/health", "/livez", "/readyz", "/version", "/status"];
const RESERVED_PREFIXES: [&str; 7] = ["/api/", "/v1/", "/v2/", "/v3/", "/v3beta/", "/raft/", "/ui/"];

/// One more than the longest reserved name or prefix, so that a longer key differs from each name.
const DECISIVE_BYTES: usize = 9;

/// The reserved names, for error messages.
pub const RESERVED: &str = "api/… v1/… v2/… v3/… v3beta/… raft/… ui/… metrics health livez readyz version status";

/// Returns whether a path has a reserved name or prefix in any spelling, such as `/%6detrics`.
pub fn is_reserved(path: &str) -> bool {
    // Decodes only the start, which needs no allocation.
    let mut buffer = [0; DECISIVE_BYTES];
    let mut length = 0;
    for (slot, byte) in zip(&mut buffer, percent_decode(path.as_bytes())) {
        *slot = byte;
        length += 1;
    }
    let start = &buffer[..length];
    RESERVED_NAMES.iter().any(|name| start == name.as_bytes())
        || RESERVED_PREFIXES.iter().any(|prefix| start.starts_with(prefix.as_bytes()))
}

/// Decodes a key in a path. The key has 1 to [`KEY_BYTES_MAX`] bytes.
pub fn decode_key(path: &str) -> Result<Cow<'_, [u8]>, ApiError> {
    let key = decode(path.as_bytes()).ok_or_else(|| {
        ApiError::bad_request("malformed percent escape in the key; a percent sign itself is written %25")
    })?;
    // `read_failed` adds no "not applied" to these messages, so they suit any method.
    match key.len() {
        0 => Err(ApiError::read_failed(store::Error::EmptyKey)),
        1..=KEY_BYTES_MAX => Ok(key),
        _ => Err(ApiError::read_failed(store::Error::KeyTooLong { max: KEY_BYTES_MAX })),
    }
}

/// Decodes `%` and two hexadecimal digits to one byte. Returns `None` if an escape is malformed.
fn decode(path: &[u8]) -> Option<Cow<'_, [u8]>> {
    let escapes = path.iter().filter(|byte| **byte == b'%').count();
    if escapes == 0 {
        return Some(Cow::Borrowed(path));
    }
    let mut key = Vec::with_capacity(path.len());
    key.extend(percent_decode(path));
    // The decoder keeps a malformed escape as it is. Each valid one saves two bytes.
    (key.len() + 2 * escapes == path.len()).then_some(Cow::Owned(key))
}

#[cfg(test)]
mod tests {
    use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn escapes_are_decoded_once_and_strictly() {
        let cases: [(&str, Option<&[u8]>); 11] = [
            ("", Some(b"")),
            ("a/../b//c", Some(b"a/../b//c")),
            ("%00", Some(&[0])),
            ("%ff%FE", Some(&[0xff, 0xfe])),
            ("%2541", Some(b"%41")),
            ("a%2Fb+c", Some(b"a/b+c")),
            ("%", None),
            ("%4", None),
            ("a%zz", None),
            ("%+1", None),
            ("%%41", None),
        ];
        for (path, key) in cases {
            assert_eq!(decode(path.as_bytes()).as_deref(), key, "{path}");
        }
    }

    #[test]
    fn reserved_key_is_rejected_in_any_spelling() {
        for path in ["/metrics", "/%6detrics", "/%61pi/v1", "/raft/stream"] {
            assert!(is_reserved(path), "{path}");
        }
        for key in ["/metricsx", "/metrics/", "/api", "//api/", "/v4/", "/API/", "/x/api/"] {
            assert!(!is_reserved(key), "{key}");
        }
    }

    proptest! {
        #[test]
        fn encoded_key_is_decoded(bytes in prop::collection::vec(any::<u8>(), 0..99)) {
            let path = percent_encode(&bytes, NON_ALPHANUMERIC).to_string();
            let decoded = decode(path.as_bytes());
            prop_assert_eq!(decoded.as_deref(), Some(&bytes[..]));
        }

        #[test]
        fn random_path_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            prop_assert!(decode(&bytes).is_none_or(|key| key.len() <= bytes.len()));
        }
    }
}
