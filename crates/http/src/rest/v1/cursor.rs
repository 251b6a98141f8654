//! The opaque cursors of `/v1/kv`, `/v1/browse` and `/v1/history`. A cursor says where the next
//! page starts. Each handler chooses the numbers that it needs, such as the revision of the first
//! page.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use bytes::Buf;
use raftkv_front_end::http::error::ApiError;

/// Returns a cursor with some numbers, followed by a key.
pub fn encode<const N: usize>(numbers: [u64; N], key: &[u8]) -> String {
    let numbers = numbers.map(u64::to_be_bytes);
    BASE64_URL_SAFE_NO_PAD.encode([numbers.as_flattened(), key].concat())
}

/// Returns the numbers and the key of a cursor. The client may have forged them.
pub fn decode<const N: usize>(cursor: &[u8]) -> Result<([u64; N], Vec<u8>), ApiError> {
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(cursor).map_err(|_| invalid())?;
    let mut rest = &bytes[..];
    let mut numbers = [0; N];
    for number in &mut numbers {
        *number = rest.try_get_u64().map_err(|_| invalid())?;
    }
    Ok((numbers, rest.to_vec()))
}

pub fn invalid() -> ApiError {
    ApiError::bad_request("invalid cursor; pass the cursor from the last response unchanged")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_is_read_as_written() {
        let cursor = encode([5, 7, 9], b"\0\xffa");
        assert_eq!(decode(cursor.as_bytes()).unwrap(), ([5, 7, 9], b"\0\xffa".to_vec()));
        for wrong in [&b""[..], b"abc", b"!!!!!!!!!!!!!!!!!!!!!!!!!!!!"] {
            assert!(decode::<3>(wrong).is_err());
        }
    }
}
