//! The encoding of `POST /raft/propose`, with which a follower forwards writes to the leader.
//!
//! ```text
//! request   count u64, then for each: node u64, boot u64, counter u64, length u64, command
//! response  count u64, then for each, in the order of the request:
//!             0 u32                        appended by the leader
//!             1 u32, variant u32, fields   rejected, with a `Rejection`
//! ```
//!
//! Both bodies are bincode with fixed-width, little-endian integers. The order of the variants of
//! [`Rejection`] is therefore part of the peer protocol.

use bincode::Options;
use bytes::Bytes;
use raftkv_channels::{Rejection, RequestId};

/// The size limit of a request body.
pub const PROPOSE_BYTES_MAX: usize = 8 << 20;

/// Whether the leader appended or rejected a proposal.
pub type ProposalResult = Result<(), Rejection>;

/// Encodes the body of a request. Panics if it exceeds [`PROPOSE_BYTES_MAX`].
pub fn encode_proposals(proposals: &[(RequestId, Bytes)]) -> Bytes {
    let body = codec().serialize(proposals).expect("proposals are plain data");
    let size = body.len();
    assert!(size <= PROPOSE_BYTES_MAX, "{} proposals of {size} bytes do not fit a request", proposals.len());
    body.into()
}

/// Decodes the body of a request. Returns `None` if it is malformed.
///
/// Each command is copied. Otherwise a command that stays in memory would keep the whole body
/// alive.
pub fn decode_proposals(body: &[u8]) -> Option<Vec<(RequestId, Bytes)>> {
    codec().deserialize(body).ok()
}

/// Encodes the body of a response.
pub fn encode_results(results: &[ProposalResult]) -> Bytes {
    codec().serialize(results).expect("results are plain data").into()
}

/// Decodes the body of a response. Returns `None` if it is malformed.
pub fn decode_results(body: &[u8]) -> Option<Vec<ProposalResult>> {
    codec().deserialize(body).ok()
}

/// Returns the bincode options. They are safe for untrusted input: serde reserves at most 1 MiB for
/// a count, and bincode checks a length against the body before it allocates.
fn codec() -> impl Options {
    bincode::DefaultOptions::new().with_fixint_encoding().reject_trailing_bytes()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Compares the bytes with the tables above. Any change needs a new version.
    #[test]
    fn request_and_response_have_the_documented_bytes() {
        let id = RequestId { node: 1, boot: 2, counter: 3 };
        let body = encode_proposals(&[(id, Bytes::from_static(b"cmd"))]);
        let expected = [&1u64.to_le_bytes()[..], &id.to_bytes(), &3u64.to_le_bytes(), b"cmd"].concat();
        assert_eq!(body[..], expected);
        let body = encode_results(&[Ok(()), Err(Rejection::Busy)]);
        assert_eq!(body[..], [2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0]);
    }

    #[test]
    fn wrong_count_is_rejected() {
        assert_eq!(decode_proposals(&[0xff; 8]), None);
        assert_eq!(decode_results(&[0xff; 8]), None);
        assert_eq!(decode_proposals(&[0; 8]), Some(vec![]));
        assert_eq!(decode_proposals(&[0; 9]), None, "a byte after the last proposal");
    }

    proptest! {
        #[test]
        fn proposals_are_decoded_unless_truncated(
            commands in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20), 1..5),
            cut in any::<prop::sample::Index>(),
        ) {
            let ids = (1..).map(|counter| RequestId { node: 1, boot: 2, counter });
            let proposals: Vec<_> = ids.zip(commands.into_iter().map(Bytes::from)).collect();
            let body = encode_proposals(&proposals);
            prop_assert_eq!(decode_proposals(&body[..cut.index(body.len())]), None);
            prop_assert_eq!(decode_proposals(&body), Some(proposals));
        }

        #[test]
        fn decoding_never_panics_on_any_bytes(body in prop::collection::vec(any::<u8>(), 0..100)) {
            decode_proposals(&body);
            decode_results(&body);
        }

        #[test]
        fn results_are_decoded(tags in prop::collection::vec(0u8..9, 0..10)) {
            let results: Vec<ProposalResult> = tags.iter().map(|tag| match tag {
                0 => Ok(()),
                1 => Err(Rejection::NoLeader),
                2 => Err(Rejection::Busy),
                3 => Err(Rejection::DiskFull),
                4 => Err(Rejection::DiskHung),
                5 => Err(Rejection::NotUnderstood { member: 7 }),
                6 => Err(Rejection::Behind),
                7 => Err(Rejection::TooLarge),
                _ => Err(Rejection::Stopping),
            }).collect();
            prop_assert_eq!(decode_results(&encode_results(&results)), Some(results));
        }
    }
}
