//! Turns the errors of rustls into messages that say what to do.

use std::error::Error;
use std::time::{Duration, UNIX_EPOCH};
use std::{io, iter};

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, InvalidMessage};

/// Explains a TLS failure anywhere in the chain of `error`. Returns `None` for other errors.
///
/// In TLS 1.3, a client learns at its first read that the server has rejected its certificate. So
/// the errors of a request need this, too.
pub fn explain(error: &(dyn Error + 'static)) -> Option<String> {
    use AlertDescription as Alert;
    let error = find(error)?;
    Some(match error {
        _ if is_plain(error) => "the other side speaks plain text, not TLS; use http:// instead of https://, or \
                                 start the server with --secret-file"
            .to_owned(),
        rustls::Error::InvalidCertificate(error) => explain_certificate(error),
        rustls::Error::NoCertificatesPresented => "the other side sent no certificate".to_owned(),
        rustls::Error::AlertReceived(Alert::UnknownCA | Alert::DecryptError) => {
            "the other side does not know the CA of this side's certificate: the secret or the CA file is wrong"
                .to_owned()
        }
        rustls::Error::AlertReceived(Alert::CertificateExpired) => {
            "the other side says that this side's certificate has expired or is not valid yet; renew it, or correct \
             the clock"
                .to_owned()
        }
        rustls::Error::AlertReceived(Alert::CertificateRequired) => {
            "the other side requires a certificate; is this its peer port?".to_owned()
        }
        rustls::Error::AlertReceived(
            Alert::BadCertificate | Alert::CertificateUnknown | Alert::UnsupportedCertificate,
        ) => "the other side rejected this side's certificate; its log or its error message says why".to_owned(),
        error => format!("TLS failed: {error}"),
    })
}

/// Returns whether a handshake failed because the server does not speak TLS.
pub fn is_plain_server(error: &(dyn Error + 'static)) -> bool {
    find(error).is_some_and(is_plain)
}

/// Returns whether the other side has rejected this side's certificate, and so has read no request.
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

fn find<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    // `io::Error::source` skips the error that it wraps.
    let next = |&error: &&'a (dyn Error + 'static)| match error.downcast_ref::<io::Error>() {
        Some(error) => error.get_ref().map(|inner| inner as _),
        None => error.source(),
    };
    iter::successors(Some(error), next).find_map(|error| error.downcast_ref())
}

fn explain_certificate(error: &CertificateError) -> String {
    let date = |time: &UnixTime| humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(time.as_secs()));
    let why = match error {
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
            let (host, names) = (expected.to_str(), Vec::from_iter(presented.iter().map(|name| bare(name))));
            let names = if names.is_empty() { "no host".to_owned() } else { names.join(", ") };
            format!(
                "is not valid for {host}: it names {names}; use one of its names, or start the server with \
                 --tls-name {host}"
            )
        }
        CertificateError::Other(error) => format!("was rejected: {error}"),
        error => format!("was rejected: {error}"),
    };
    format!("the other side's certificate {why}")
}

/// Extracts the name from webpki's `DnsName("a")` or `IpAddress(::1)`.
fn bare(name: &str) -> &str {
    name.split_once('(').map_or(name, |(_, rest)| rest.trim_matches(['"', ')']))
}
