//! Maps an HTTP response to the outcome of an operation, as `docs/http-api.md` defines it.

use super::{Call, Outcome};

/// Returns the outcome of `call`. `response` is the status and the body that arrived at the time
/// `at`, or None if the connection failed.
pub fn outcome(call: &Call, response: Option<(u16, &[u8])>, at: u64) -> Outcome {
    let Some((status, body)) = response else {
        return Outcome::Unknown;
    };
    match (call, status) {
        (Call::Get, 200) => Outcome::Done { at, read: Some(body.to_vec()) },
        (Call::Get | Call::Delete, 404) => Outcome::Done { at, read: None },
        (Call::Get, _) => Outcome::Unknown,
        (Call::Put(_) | Call::Delete, 204) => Outcome::Done { at, read: None },
        (Call::Put(_) | Call::Delete, 400 | 405 | 409 | 413 | 414 | 429 | 431 | 501 | 503 | 507) => {
            // The status is the guarantee, and the text must not contradict it.
            let line = String::from_utf8_lossy(body);
            assert!(!line.contains("outcome unknown"), "status {status} means not applied, but the body says: {line}");
            Outcome::NotApplied
        }
        // 504, and every status that guarantees nothing.
        (Call::Put(_) | Call::Delete, _) => Outcome::Unknown,
    }
}
