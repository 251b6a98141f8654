//! The errors that a member returns to its peers.
//!
//! An error response has an HTTP status, a message for the logs, and a *code* in the header
//! `X-Raft-Rejection`. The requester acts on the code. For example, it stops after `removed`.

use hyper::header::{HeaderMap, HeaderName};
use hyper::{Method, StatusCode};
use raftkv_base::message::quote;
use strum::VariantArray;

use super::frame::FrameError;

/// The header that carries the error code.
pub const REJECTION: HeaderName = HeaderName::from_static("x-raft-rejection");

/// The complete HTTP response to a plaintext request at a port that requires TLS.
pub const NEEDS_TLS_RESPONSE: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nx-raft-rejection: needs-tls\r\nconnection: close\r\n\
    content-length: 55\r\n\r\nthis peer port requires TLS and a member's certificate\n";

/// The error message for a requester that receives `needs-tls` although it has used TLS.
pub const CERTIFICATE_REJECTED: &str = "the peer rejected this member's certificate; see the peer's log for the reason";

/// Returns whether a response says that the requester lacks TLS, or a member's certificate.
pub fn needs_tls(headers: &HeaderMap) -> bool {
    headers.get(REJECTION).is_some_and(|code| code == "needs-tls")
}

/// The rejection code of a process that is reading its data directory, or checking that it may use
/// the directory.
pub const LOADING: &str = "loading";
/// The rejection code of a process that has no data, and is waiting to bootstrap or join a cluster.
pub const EMPTY: &str = "empty";

/// Describes a responder that has not started raft yet. Returns `None` for any other response.
pub fn describe_starting(headers: &HeaderMap) -> Option<&'static str> {
    match headers.get(REJECTION)?.to_str().ok()? {
        LOADING => Some("it is loading its data, or waiting until it is safe to start"),
        EMPTY => Some("it has no usable data, and is waiting to bootstrap or join a cluster"),
        _ => None,
    }
}

/// Why a member rejects another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, VariantArray)]
pub enum PeerRejection {
    /// The members were bootstrapped with different initial members.
    #[error("the members belong to different clusters; check --cluster and --data-dir on both")]
    BootstrapMismatch,
    /// The bootstrap hashes match, but the cluster IDs differ.
    #[error("the members have different cluster IDs: one of them belongs to an older cluster at the same addresses")]
    AnotherCluster,
    /// Disaster recovery has replaced the sender's cluster.
    #[error("the cluster was rebuilt by disaster recovery, so the rejected member's data is obsolete")]
    ClusterReplaced,
    /// The request is addressed to a different member ID.
    #[error("another member is listening at this address; check the peer URL and its DNS record")]
    WrongReceiver,
    /// The receiver does not support the sender's version.
    #[error("the versions of the members are too far apart; upgrade all members one minor version at a time")]
    Version,
    /// The receiver has a different directory ID on record for the sender.
    #[error("the rejected member's ID was used with a different data directory before")]
    OtherDirectory,
    /// Another process with the same data directory responds at the sender's logged address, or has
    /// a higher boot number.
    #[error("another process runs with the rejected member's data directory; check for a copy or a leftover process")]
    Superseded,
    /// The receiver's log does not list the sender.
    #[error("the rejected member is not in its peer's member list; check `raftkv member list`")]
    NotAMember,
    /// The sender's ID belongs to a removed member.
    #[error("the rejected member was removed from the cluster")]
    Removed,
    /// The sender was removed automatically, and may rejoin under a new ID.
    #[error("the rejected member was replaced by a new member")]
    MemberReplaced,
    /// The sender was replaced, and its log contradicts the cluster's. It must keep its files,
    /// which may hold the only copy of acknowledged writes.
    #[error("the rejected member was replaced, and its log has diverged from the cluster's")]
    Diverged,
}

impl PeerRejection {
    /// Returns the `X-Raft-Rejection` value. These codes are part of the peer protocol.
    pub fn code(self) -> &'static str {
        match self {
            PeerRejection::BootstrapMismatch => "bootstrap-mismatch",
            PeerRejection::AnotherCluster => "another-cluster",
            PeerRejection::ClusterReplaced => "cluster-replaced",
            PeerRejection::WrongReceiver => "wrong-receiver",
            PeerRejection::Version => "version",
            PeerRejection::OtherDirectory => "other-directory",
            PeerRejection::Superseded => "superseded",
            PeerRejection::NotAMember => "not-a-member",
            PeerRejection::Removed => "removed",
            PeerRejection::MemberReplaced => "member-replaced",
            PeerRejection::Diverged => "diverged",
        }
    }

    /// Returns whether the responder must prove its identity before this rejection is trusted. The
    /// other rejections mean that an unrelated or incompatible process listens at the peer's
    /// address.
    pub fn is_from_peer(self) -> bool {
        match self {
            PeerRejection::BootstrapMismatch
            | PeerRejection::AnotherCluster
            | PeerRejection::WrongReceiver
            | PeerRejection::Version => false,
            PeerRejection::ClusterReplaced
            | PeerRejection::OtherDirectory
            | PeerRejection::Superseded
            | PeerRejection::NotAMember
            | PeerRejection::Removed
            | PeerRejection::MemberReplaced
            | PeerRejection::Diverged => true,
        }
    }

    fn status(self) -> StatusCode {
        match self {
            PeerRejection::BootstrapMismatch
            | PeerRejection::AnotherCluster
            | PeerRejection::ClusterReplaced
            | PeerRejection::WrongReceiver
            | PeerRejection::Version
            | PeerRejection::OtherDirectory
            | PeerRejection::Superseded => StatusCode::PRECONDITION_FAILED,
            PeerRejection::NotAMember => StatusCode::FORBIDDEN,
            PeerRejection::Removed | PeerRejection::MemberReplaced | PeerRejection::Diverged => StatusCode::GONE,
        }
    }

    /// Returns the rejection in the headers of a response. Returns `None` for any other error, and
    /// for a response that is not from a member.
    pub fn from_headers(headers: &HeaderMap) -> Option<PeerRejection> {
        let code = headers.get(REJECTION)?;
        PeerRejection::VARIANTS.iter().copied().find(|rejection| code == rejection.code())
    }
}

/// Why a peer's request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("this is the peer port, which serves only other members; use the client port{}", curl_example(.client_url))]
    NotFound { client_url: Option<String> },
    #[error("only {0} is allowed here")]
    Method(Method),
    #[error("{0}")]
    Rejected(#[from] PeerRejection),
    #[error("this peer port requires TLS and a member's certificate")]
    NeedsTls,
    #[error("malformed: {0}")]
    Malformed(&'static str),
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("the body is too large")]
    TooLarge,
    #[error("the snapshot file is corrupt")]
    SnapshotCorrupt,
    #[error("the snapshot file does not match the message")]
    SnapshotMismatch,
    #[error("the snapshot could not be stored")]
    SnapshotNotStored,
    #[error("the peer is too busy, try again")]
    Busy,
    /// The request may still take effect. The text does not say so, because a joining member quotes
    /// it to clients whose own requests were not applied.
    #[error("the peer has timed out")]
    Timeout,
}

fn curl_example(client_url: &Option<String>) -> String {
    client_url.as_ref().map(|url| format!(", as in: curl {}", quote(format!("{url}/my-key")))).unwrap_or_default()
}

impl RequestError {
    /// Returns the `X-Raft-Rejection` value, which is also the `reason` label in the metrics.
    pub fn code(&self) -> &'static str {
        match self {
            RequestError::Rejected(rejection) => rejection.code(),
            RequestError::Frame(error) => error.code(),
            RequestError::NotFound { .. } => "not-found",
            RequestError::Method(_) => "method",
            RequestError::NeedsTls => "needs-tls",
            RequestError::Malformed(_) => "malformed",
            RequestError::TooLarge => "too-large",
            RequestError::SnapshotCorrupt => "snapshot-corrupt",
            RequestError::SnapshotMismatch => "snapshot-mismatch",
            RequestError::SnapshotNotStored => "snapshot-not-stored",
            RequestError::Busy => "busy",
            RequestError::Timeout => "timeout",
        }
    }

    pub fn status(&self) -> StatusCode {
        match self {
            RequestError::NotFound { .. } => StatusCode::NOT_FOUND,
            RequestError::Method(_) => StatusCode::METHOD_NOT_ALLOWED,
            RequestError::Rejected(rejection) => rejection.status(),
            RequestError::Frame(FrameError::TooLong(_)) | RequestError::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            RequestError::NeedsTls
            | RequestError::Malformed(_)
            | RequestError::Frame(
                FrameError::TooShort(_)
                | FrameError::TooManyEntries
                | FrameError::Checksum
                | FrameError::Undecodable
                | FrameError::Truncated
                | FrameError::WrongSender(_)
                | FrameError::WrongReceiver(_)
                | FrameError::OldBoot(_),
            )
            | RequestError::SnapshotCorrupt
            | RequestError::SnapshotMismatch => StatusCode::BAD_REQUEST,
            RequestError::SnapshotNotStored => StatusCode::INTERNAL_SERVER_ERROR,
            RequestError::Busy => StatusCode::SERVICE_UNAVAILABLE,
            RequestError::Timeout => StatusCode::GATEWAY_TIMEOUT,
        }
    }
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;

    use super::*;

    #[test]
    fn rejection_is_read_back_from_its_token() {
        for &rejection in PeerRejection::VARIANTS {
            let headers = HeaderMap::from_iter([(REJECTION, HeaderValue::from_static(rejection.code()))]);
            assert_eq!(PeerRejection::from_headers(&headers), Some(rejection));
        }
    }
}
