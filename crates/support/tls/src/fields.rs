//! Reads the fields of a certificate.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    x509_parser::parse_x509_certificate(certificate).ok().map(|(_, parsed)| parsed)
}

/// Returns the subject's common name. Of several, it returns the last, as etcd does.
pub fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    Some(parse(certificate)?.subject().iter_common_name().last()?.as_str().ok()?.to_owned())
}

/// Returns the validity period, in seconds since 1970.
pub fn validity(certificate: &CertificateDer<'_>) -> Option<RangeInclusive<u64>> {
    let parsed = parse(certificate)?;
    let [start, end] = [parsed.validity().not_before, parsed.validity().not_after];
    Some(start.timestamp().try_into().unwrap_or(0)..=end.timestamp().try_into().unwrap_or(0))
}

/// Returns the DNS names and IP addresses among the subject alternative names.
pub fn host_names(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Some(parsed) = parse(certificate) else { return Vec::new() };
    let Ok(Some(names)) = parsed.subject_alternative_name() else { return Vec::new() };
    let host = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        GeneralName::IPAddress(bytes) => {
            let address = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            Some(address.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()?.to_string())
        }
        _ => None,
    };
    names.value.general_names.iter().filter_map(host).collect()
}
