//! Reads certificates and keys from PEM files.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftkv_base::{text, typed_path};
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
        let pem = read_pem(&self.certificate)?;
        let chain = parse_certificates(&pem, &self.certificate)?;
        // A file with both may be a pipe, which can be read only once.
        let pem = if self.key == self.certificate { pem } else { read_pem(&self.key)? };
        // The parser's error could quote the key.
        let key = PrivateKeyDer::from_pem_slice(pem.as_bytes())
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

pub fn read(path: &Path) -> Result<String, Error> {
    let content = text::read_file(path).map_err(|cause| Error::Read { path: typed_path::shown(path), cause })?;
    Ok(String::from_utf8_lossy(&content).into_owned())
}

/// Reads a PEM file, and moves each boundary to the start of a line. The parser would skip a
/// section that is indented, or that `cat` has appended to a file without a final line break.
fn read_pem(path: &Path) -> Result<String, Error> {
    let mut pem = String::new();
    for line in text::trimmed_lines(&read(path)?).filter(|line| !line.starts_with('#')) {
        pem += &if line.starts_with("-----END ") { line.replace("-----BEGIN ", "\n-----BEGIN ") } else { line.into() };
        pem.push('\n');
    }
    Ok(pem)
}

/// Reads one or more certificates.
pub fn read_certificates(path: &Path) -> Result<Certificates, Error> {
    parse_certificates(&read_pem(path)?, path)
}

/// Returns all certificates of a file, or an error. The parser alone skips what it does not know.
fn parse_certificates(pem: &str, path: &Path) -> Result<Certificates, Error> {
    // These are the dashes of a boundary in UTF-16 that is read as UTF-8, and the reverse.
    if pem.contains("-\0-\0-") || pem.contains("\u{2d2d}\u{2d2d}") {
        return Err(invalid(path, "mixes encodings, or is UTF-16 without a byte order mark; save it as UTF-8"));
    }
    let parsed = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Certificates, _>>();
    let certificates = parsed.map_err(|_| invalid(path, "is truncated or not in PEM format"))?;
    if certificates.is_empty() {
        return Err(invalid(path, "has no certificate in PEM format"));
    }
    if pem.matches("CERTIFICATE--").count() != 2 * certificates.len() {
        let why = "has a certificate that cannot be read; enclose each in the lines -----BEGIN CERTIFICATE----- and \
                   -----END CERTIFICATE-----";
        return Err(invalid(path, why));
    }
    Ok(certificates)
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
    Error::File { path: typed_path::shown(path), why: why.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    const SECOND: &str = "-----BEGIN CERTIFICATE-----\nBBBB\n-----END CERTIFICATE-----\n";

    fn count(parts: &[&[u8]]) -> Result<usize, Error> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, parts.concat()).unwrap();
        read_certificates(file.path()).map(|certificates| certificates.len())
    }

    fn utf16(text: &str) -> Vec<u8> {
        format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
    }

    #[test]
    fn concatenated_files_yield_all_certificates() {
        let forms: [fn(&str) -> Vec<u8>; 6] = [
            |pem| pem.into(),
            |pem| pem.trim_end().into(),
            |pem| format!("\u{feff}{pem}").into(),
            |pem| pem.replace('\n', "\r\n").into(),
            |pem| format!("  {}", pem.replace('\n', " \n  ")).into(),
            |pem| [b"\n# Z\xfcrich\n", pem.as_bytes()].concat(),
        ];
        for first in forms.map(|form| form(FIRST)) {
            for second in forms.map(|form| form(SECOND)) {
                assert_eq!(count(&[&first, &second]).unwrap(), 2, "{first:?} {second:?}");
            }
        }
        assert_eq!(count(&[&utf16(FIRST), &utf16(SECOND)]).unwrap(), 2);
        let commented_out = String::from_iter(SECOND.lines().map(|line| format!("# {line}\n")));
        assert_eq!(count(&[FIRST.as_bytes(), commented_out.as_bytes()]).unwrap(), 1);
    }

    #[test]
    fn unreadable_certificate_fails_the_whole_file() {
        let trusted = SECOND.replace("CERT", "TRUSTED CERT");
        for damaged in [&SECOND.as_bytes()[1..], &SECOND.as_bytes()[..33], trusted.as_bytes(), &utf16(SECOND)] {
            assert!(count(&[FIRST.as_bytes(), damaged]).is_err(), "{damaged:?}");
            assert!(count(&[damaged, FIRST.as_bytes()]).is_err(), "{damaged:?}");
        }
    }
}
