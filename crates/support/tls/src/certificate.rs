//! Reads certificates and keys from PEM files.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
#[cfg(feature = "secret")]
use rustls::server::{WebPkiClientVerifier, danger::ClientCertVerifier};
use rustls::sign::CertifiedKey;

use crate::error::Error;
use crate::provider::provider;

/// The start of the peer CA's common name. A change would also give that CA another key.
pub const PEER_CA_NAME: &str = "raftkv peer CA";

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
#[cfg(feature = "secret")]
pub fn verifier(authorities: &Certificates, is_required: bool) -> Result<Arc<dyn ClientCertVerifier>, Error> {
    let builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots(authorities)?), provider());
    let builder = if is_required { builder } else { builder.allow_unauthenticated() };
    Ok(builder.build().expect("there is a CA, and no revocation list"))
}

pub fn invalid(path: &Path, why: impl Into<String>) -> Error {
    Error::File { path: path.to_owned(), why: why.into() }
}
