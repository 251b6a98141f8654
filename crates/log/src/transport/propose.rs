//! The encoding of `POST /raft/propose`, with which a follower forwards writes to the leader.
//!
//! ```text
//! request   version u8 = 1, count u32, then for each:
//!             node u64, boot u64, counter u64 (little-endian, RequestId), length u32, command
//! response  version u8 = 1, count u32, then for each, in the order of the request:
//!             0 u8                         appended by the leader
//!             1 u8                         rejected: no leader
//!             2 u8                         rejected: busy
//!             3 u8                         rejected: the disk is full
//!             4 u8                         rejected: stopping
//!             5 u8                         rejected: this member is behind
//!             6 u8, member u64             rejected: this member cannot apply the command
//!             7 u8                         rejected: the disk is hung
//! ```
//!
//! All numbers are big-endian, except for the RequestId. It has the same bytes here as in the log.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::channel::{Rejection, RequestId};

/// The size limit of a request body.
pub const PROPOSE_BYTES_MAX: usize = 8 << 20;
/// Bytes of a proposal ahead of its command.
const PROPOSAL_OVERHEAD_BYTES: usize = RequestId::BYTES + 4;
const VERSION: u8 = 1;

/// Whether the leader appended or rejected a proposal.
pub type ProposalResult = Result<(), Rejection>;

/// Encodes the body of a request. Panics if it exceeds [`PROPOSE_BYTES_MAX`].
pub fn encode_proposals(proposals: &[(RequestId, Bytes)]) -> Bytes {
    let size = 5 + proposals.iter().map(|(_, command)| PROPOSAL_OVERHEAD_BYTES + command.len()).sum::<usize>();
    assert!(size <= PROPOSE_BYTES_MAX, "{} proposals of {size} bytes do not fit a request", proposals.len());
    let mut body = BytesMut::with_capacity(size);
    body.put_u8(VERSION);
    body.put_u32(proposals.len() as u32);
    for (id, command) in proposals {
        body.put_slice(&id.to_bytes());
        body.put_u32(command.len() as u32);
        body.put_slice(command);
    }
    body.freeze()
}

/// Decodes the body of a request. Returns `None` if it is malformed.
///
/// Each command is copied. Otherwise a command that stays in memory would keep the whole body
/// alive.
pub fn decode_proposals(mut body: &[u8]) -> Option<Vec<(RequestId, Bytes)>> {
    let count = decode_count(&mut body)?;
    // The count is untrusted. Allocate no more than the body can contain.
    let mut proposals = Vec::with_capacity(count.min(body.len() / PROPOSAL_OVERHEAD_BYTES));
    for _ in 0..count {
        let id = RequestId::from_bytes(body.split_off(..RequestId::BYTES)?)?;
        let size = body.try_get_u32().ok()? as usize;
        proposals.push((id, Bytes::copy_from_slice(body.split_off(..size)?)));
    }
    body.is_empty().then_some(proposals)
}

/// Encodes the body of a response.
pub fn encode_results(results: &[ProposalResult]) -> Bytes {
    let mut body = BytesMut::with_capacity(5 + results.len());
    body.put_u8(VERSION);
    body.put_u32(results.len() as u32);
    for result in results {
        match result {
            Ok(()) => body.put_u8(0),
            // A diverged leader is about to stop, so the follower waits for the next one.
            Err(Rejection::NoLeader | Rejection::Diverged) => body.put_u8(1),
            Err(Rejection::Busy) => body.put_u8(2),
            Err(Rejection::DiskFull) => body.put_u8(3),
            Err(Rejection::Stopping) => body.put_u8(4),
            Err(Rejection::Behind) => body.put_u8(5),
            Err(Rejection::NotUnderstood { member }) => {
                body.put_u8(6);
                body.put_u64(*member);
            }
            Err(Rejection::DiskHung) => body.put_u8(7),
            Err(Rejection::TooLarge) => body.put_u8(8),
        }
    }
    body.freeze()
}

/// Decodes the body of a response. Returns `None` if it is malformed.
pub fn decode_results(mut body: &[u8]) -> Option<Vec<ProposalResult>> {
    let count = decode_count(&mut body)?;
    let mut results = Vec::with_capacity(count.min(body.len()));
    for _ in 0..count {
        results.push(match body.try_get_u8().ok()? {
            0 => Ok(()),
            1 => Err(Rejection::NoLeader),
            2 => Err(Rejection::Busy),
            3 => Err(Rejection::DiskFull),
            4 => Err(Rejection::Stopping),
            5 => Err(Rejection::Behind),
            6 => Err(Rejection::NotUnderstood { member: body.try_get_u64().ok()? }),
            7 => Err(Rejection::DiskHung),
            8 => Err(Rejection::TooLarge),
            _ => return None,
        });
    }
    body.is_empty().then_some(results)
}

/// Decodes the version and count at the start of both bodies.
fn decode_count(body: &mut &[u8]) -> Option<usize> {
    let version = body.try_get_u8().ok()?;
    (version == VERSION).then(|| body.try_get_u32().ok().map(|count| count as usize))?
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
        let expected = [&[1, 0, 0, 0, 1][..], &id.to_bytes(), &[0, 0, 0, 3], b"cmd"].concat();
        assert_eq!(body[..], expected);
        let body = encode_results(&[Ok(()), Err(Rejection::Busy)]);
        assert_eq!(body[..], [1, 0, 0, 0, 2, 0, 2]);
    }

    #[test]
    fn wrong_count_is_rejected() {
        assert_eq!(decode_proposals(&[1, 0xff, 0xff, 0xff, 0xff]), None);
        assert_eq!(decode_results(&[1, 0xff, 0xff, 0xff, 0xff]), None);
        assert_eq!(decode_proposals(&[2, 0, 0, 0, 0]), None, "another version");
        assert_eq!(decode_proposals(&[1, 0, 0, 0, 0]), Some(vec![]));
        assert_eq!(decode_proposals(&[1, 0, 0, 0, 0, 0]), None, "a byte after the last proposal");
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
