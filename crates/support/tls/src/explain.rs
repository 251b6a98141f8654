//! Turns the errors of rustls into messages that say what to do.

use std::error::Error;
use std::time::{Duration, UNIX_EPOCH};
use std::{io, iter};

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, InvalidMessage};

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

/// Gives a TLS failure on a connection to `remote` its explanation. Other errors stay as they are.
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
        rustls::Error::NoCertificatesPresented => format!("{remote} sent no certificate"),
        rustls::Error::AlertReceived(Alert::UnknownCA | Alert::DecryptError) => {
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
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "is from an unknown CA: the secret or the CA file is wrong".to_owned()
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
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "uses an unsupported algorithm, such as P-521 or SHA-1; use P-256, P-384, Ed25519 or RSA".to_owned()
        }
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

/// Extracts the name from webpki's `DnsName("a")` or `IpAddress(::1)`.
fn bare(name: &str) -> &str {
    name.split_once('(').map_or(name, |(_, rest)| rest.trim_matches(['"', ')']))
}
