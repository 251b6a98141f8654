//! Turns the errors of rustls into messages that say what to do.

use std::error::Error;
use std::time::{Duration, UNIX_EPOCH};
use std::{io, iter};

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, InvalidMessage};

/// The keys that a certificate may have.
const KEYS: &str = "a P-256, P-384, Ed25519 or RSA key";

/// Who is at the other end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remote {
    Client,
    Member,
}

/// A TLS error with a message that says what to do.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct Annotated {
    message: String,
    source: io::Error,
}

/// Adds an explanation to a TLS failure on a connection to `remote`. Other errors are unchanged.
pub fn annotate(source: io::Error, remote: Remote) -> io::Error {
    let Some(message) = find(&source).map(|error| describe(error, Some(remote))) else { return source };
    io::Error::new(source.kind(), Annotated { message, source })
}

/// Explains a TLS failure anywhere in the chain of `error`. Returns `None` for other errors. The
/// remote end is a server, unless [`annotate`] has named another party.
///
/// In TLS 1.3, a client learns at its first read that the server has rejected its certificate. So
/// call this for a failed request, too, and not only for a failed handshake.
pub fn explain(error: &(dyn Error + 'static)) -> Option<String> {
    if let Some(annotated) = find::<Annotated>(error) {
        return Some(annotated.to_string());
    }
    find::<rustls::Error>(error).map(|error| describe(error, None))
}

/// Returns the message for a TLS error. `remote` is `None` if this process is a client.
fn describe(error: &rustls::Error, remote: Option<Remote>) -> String {
    use AlertDescription as Alert;
    let (remote, local) = match remote {
        None => ("the server", "this client"),
        Some(Remote::Client) => ("the client", "this server"),
        Some(Remote::Member) => ("the peer", "this member"),
    };
    match error {
        _ if is_plain(error) => format!(
            "{remote} speaks plain text, not TLS; use http:// instead of https://, without a secret or certificates, \
             or start the server with --secret-file"
        ),
        rustls::Error::InvalidCertificate(error) => format!("{remote}'s certificate {}", describe_certificate(error)),
        // A client withholds a certificate whose key fits none of the offered signature schemes.
        rustls::Error::NoCertificatesPresented => {
            format!("{remote} sent no certificate; if it has one, check that it is from a trusted CA and has {KEYS}")
        }
        rustls::Error::AlertReceived(Alert::DecryptError) => format!(
            "{remote} cannot verify {local}'s certificate: the secret or the CA file is wrong, or an algorithm is not \
             supported; see {remote}'s log"
        ),
        rustls::Error::AlertReceived(Alert::UnknownCA) => {
            format!("{remote} does not know the CA of {local}'s certificate: the secret or the CA file is wrong")
        }
        rustls::Error::AlertReceived(Alert::CertificateExpired) => format!(
            "{remote} says that {local}'s certificate has expired or is not valid yet; renew it, or correct the clock"
        ),
        rustls::Error::AlertReceived(Alert::CertificateRequired) => {
            format!("{remote} requires a certificate; is this its peer port?")
        }
        rustls::Error::AlertReceived(
            Alert::BadCertificate | Alert::CertificateUnknown | Alert::UnsupportedCertificate,
        ) => format!("{remote} rejected {local}'s certificate; see {remote}'s log for the reason"),
        error => format!("TLS failed: {error}"),
    }
}

/// Why a client's TLS handshake failed, as far as the client's settings can fix it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum HandshakeFailure {
    /// One side does not know the CA of the other side's certificate.
    UnknownCa,
    /// The server requires a client certificate.
    CertificateRequired,
    /// The client sent plain text to a port with TLS.
    TlsRequired,
    /// Any other cause, which the message explains.
    Other,
}

impl HandshakeFailure {
    /// Finds the cause anywhere in the chain of `error`.
    pub fn of(error: &(dyn Error + 'static)) -> Self {
        use rustls::Error::{AlertReceived, InvalidCertificate};
        match find(error) {
            Some(InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature))
            | Some(AlertReceived(AlertDescription::UnknownCA | AlertDescription::DecryptError)) => Self::UnknownCa,
            Some(AlertReceived(AlertDescription::CertificateRequired)) => Self::CertificateRequired,
            _ => Self::Other,
        }
    }
}

/// Returns whether a handshake failed because the server does not speak TLS.
pub fn is_plain_server(error: &(dyn Error + 'static)) -> bool {
    find(error).is_some_and(is_plain)
}

/// Returns whether a handshake failed because the server has none of the offered ALPN protocols.
pub fn is_other_protocol(error: &(dyn Error + 'static)) -> bool {
    matches!(find(error), Some(rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol)))
}

/// Returns whether the server has rejected the client's certificate, and so has read no request.
pub fn is_rejection(error: &(dyn Error + 'static)) -> bool {
    use AlertDescription as Alert;
    matches!(
        find(error),
        Some(rustls::Error::AlertReceived(
            Alert::UnknownCA
                | Alert::DecryptError
                | Alert::CertificateExpired
                | Alert::CertificateRequired
                | Alert::BadCertificate
                | Alert::CertificateUnknown
                | Alert::UnsupportedCertificate
        ))
    )
}

fn is_plain(error: &rustls::Error) -> bool {
    matches!(error, rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType))
}

/// Returns the first error of type `E` in the chain of sources.
fn find<'a, E: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a E> {
    // `io::Error::source` skips the error that it wraps.
    let next = |&error: &&'a (dyn Error + 'static)| match error.downcast_ref::<io::Error>() {
        Some(error) => error.get_ref().map(|inner| inner as _),
        None => error.source(),
    };
    iter::successors(Some(error), next).find_map(|error| error.downcast_ref())
}

/// Returns the rest of a sentence whose subject is the certificate, such as "expired at …".
pub fn describe_certificate(error: &CertificateError) -> String {
    let date = |time: &UnixTime| humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(time.as_secs()));
    match error {
        CertificateError::UnknownIssuer => "is from an unknown CA: the secret or the CA file is wrong".to_owned(),
        // webpki reports a short key like a wrong signature.
        CertificateError::BadSignature => {
            "is from an unknown CA: the secret or the CA file is wrong, or an RSA key has fewer than 2048 bits"
                .to_owned()
        }
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("expired at {}; renew it, or correct the clock", date(not_after))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid before {}; correct the clock", date(not_before))
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            let host = expected.to_str();
            let names = Vec::from_iter(presented.iter().map(|name| bare(name)));
            let names = if names.is_empty() { "no host".to_owned() } else { names.join(", ") };
            format!(
                "is not valid for {host}: it names {names}; use one of its names, or start the server with \
                 --tls-name {host}"
            )
        }
        CertificateError::InvalidPurposeContext { required, .. } => {
            format!("does not allow {required}; add that to its extended key usage")
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { signature_algorithm_id, .. } => format!(
            "or one of its CAs is signed with {}, which is not supported; reissue it with SHA-256 or SHA-384, from a CA \
             with {KEYS}",
            algorithm_name(signature_algorithm_id)
        ),
        CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { public_key_algorithm_id, .. } => format!(
            "or one of its CAs has an unsupported key: {}; reissue it with {KEYS}",
            algorithm_name(public_key_algorithm_id)
        ),
        // rustls passes these errors of webpki on without a type of its own.
        CertificateError::Other(error) => match &*error.to_string() {
            "UnsupportedCertVersion" => {
                "is X.509 version 1; reissue it as version 3, for example by adding a subject alternative name"
                    .to_owned()
            }
            "CaUsedAsEndEntity" => {
                "is a CA certificate, probably self-signed; use a certificate issued by a separate CA".to_owned()
            }
            error => format!("was rejected: {error}"),
        },
        error => format!("was rejected: {error}"),
    }
}

/// Names an unsupported algorithm, given its identifier in DER.
fn algorithm_name(id: &[u8]) -> &'static str {
    const NAMES: [(&[u8], &str); 11] = [
        (b"\x2a\x86\x48\xce\x3d\x04\x01", "ECDSA and SHA-1"),
        (b"\x2a\x86\x48\xce\x3d\x04\x03\x01", "ECDSA and SHA-224"),
        (b"\x2a\x86\x48\xce\x3d\x04\x03\x04", "ECDSA and SHA-512"),
        (b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x04", "RSA and MD5"),
        (b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x05", "RSA and SHA-1"),
        (b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0a", "RSA-PSS with its own key type or unusual parameters"),
        (b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0e", "RSA and SHA-224"),
        (b"\x2b\x81\x04\x00\x0a", "secp256k1"),
        (b"\x2b\x81\x04\x00\x21", "P-224"),
        (b"\x2b\x81\x04\x00\x23", "P-521"),
        (b"\x2b\x65\x71", "Ed448"),
    ];
    let found = NAMES.iter().find(|(oid, _)| id.windows(oid.len()).any(|part| part == *oid));
    found.map_or("an unknown algorithm (see `openssl x509 -text`)", |(_, name)| name)
}

/// Extracts the name from webpki's `DnsName("a")` or `IpAddress(::1)`.
fn bare(name: &str) -> &str {
    name.split_once('(').map_or(name, |(_, rest)| rest.trim_matches(['"', ')']))
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::alg_id;

    use super::*;

    #[test]
    fn unsupported_algorithm_is_named() {
        let signature = CertificateError::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id: alg_id::ECDSA_SHA512.to_vec(),
            supported_algorithms: Vec::new(),
        };
        assert!(describe_certificate(&signature).contains("signed with ECDSA and SHA-512"));
        let key = CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext {
            signature_algorithm_id: alg_id::ECDSA_SHA256.to_vec(),
            public_key_algorithm_id: alg_id::ECDSA_P521.to_vec(),
        };
        assert!(describe_certificate(&key).contains("unsupported key: P-521"));
    }
}
