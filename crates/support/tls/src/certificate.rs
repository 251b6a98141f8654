//! Reads certificates and keys from PEM files, and the fields of a certificate.

use std::fs;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::CertifiedKey;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use crate::error::Error;
use crate::provider::provider;

pub type Certificates = Vec<CertificateDer<'static>>;

/// The PEM files of a certificate chain and its private key. Both may be the same file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl KeyFiles {
    /// Reads both files, and checks that they belong together.
    pub(crate) fn read(&self) -> Result<Arc<CertifiedKey>, Error> {
        let pem = read(&self.certificate)?;
        let chain = parse_certificates(&pem, &self.certificate)?;
        // A file with both may be a pipe, which can be read only once.
        let pem = if self.key == self.certificate { pem } else { read(&self.key)? };
        // The parser's error could quote the key.
        let key = PrivateKeyDer::from_pem_slice(&pem)
            .map_err(|_| invalid(&self.key, "has no private key in PEM format without a passphrase"))?;
        CertifiedKey::from_der(chain, key, &provider()).map(Arc::new).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => {
                invalid(&self.key, format!("is not the key of the first certificate in {}", self.certificate.display()))
            }
            rustls::Error::InvalidCertificate(why) => invalid(
                &self.certificate,
                format!("is not a usable certificate ({why}); reissue it as X.509 version 3"),
            ),
            error => invalid(&self.key, format!("is not an RSA, P-256, P-384 or Ed25519 key: {error}")),
        })
    }
}

pub fn read(path: &Path) -> Result<Vec<u8>, Error> {
    fs::read(path).map_err(|cause| Error::Read { path: path.to_owned(), cause })
}

/// Reads one or more certificates.
pub fn read_certificates(path: &Path) -> Result<Certificates, Error> {
    parse_certificates(&read(path)?, path)
}

fn parse_certificates(pem: &[u8], path: &Path) -> Result<Certificates, Error> {
    match CertificateDer::pem_slice_iter(pem).collect::<Result<Certificates, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Ok(_) => Err(invalid(path, "has no certificate in PEM format")),
        Err(_) => Err(invalid(path, "is truncated or not in PEM format")),
    }
}

/// Reads one or more CA certificates.
pub fn read_authorities(path: &Path) -> Result<Certificates, Error> {
    let authorities = read_certificates(path)?;
    roots(&authorities).map_err(|error| invalid(path, format!("has an unusable CA certificate: {error}")))?;
    Ok(authorities)
}

pub fn roots(authorities: &Certificates) -> Result<RootCertStore, rustls::Error> {
    let mut roots = RootCertStore::empty();
    authorities.iter().try_for_each(|authority| roots.add(authority.clone()))?;
    Ok(roots)
}

/// Returns a verifier for client certificates from these CAs, of which there must be at least one.
/// Unless `is_required`, it also accepts a client without a certificate.
pub fn verifier(authorities: &Certificates, is_required: bool) -> Result<Arc<dyn ClientCertVerifier>, Error> {
    let builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots(authorities)?), provider());
    let builder = if is_required { builder } else { builder.allow_unauthenticated() };
    Ok(builder.build().expect("there is a CA, and no revocation list"))
}

pub fn invalid(path: &Path, why: impl Into<String>) -> Error {
    Error::File { path: path.to_owned(), why: why.into() }
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    x509_parser::parse_x509_certificate(certificate).ok().map(|(_, parsed)| parsed)
}

/// Returns the subject's common name. Of several, it returns the last, as etcd does.
pub fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    Some(parse(certificate)?.subject().iter_common_name().last()?.as_str().ok()?.to_owned())
}

/// Returns the issuer's common name.
pub fn issuer_name(certificate: &CertificateDer<'_>) -> Option<String> {
    Some(parse(certificate)?.issuer().iter_common_name().last()?.as_str().ok()?.to_owned())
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
