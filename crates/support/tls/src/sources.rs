//! Reads and checks the secrets and the certificate files of a member.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::UnixTime;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::CertifiedKey;

use crate::certificate::{Certificates, KeyFiles, invalid, read_authorities};
use crate::error::Error;
use crate::explain::describe_certificate;
use crate::fields::validity;
use crate::peer::PeerVerifier;
use crate::secret::{SecretSource, Secrets};

/// Where a member's secrets and certificates come from. Certificate files take precedence over
/// the certificates that are derived from the secret.
#[derive(Debug, Clone, Default)]
pub struct TlsSources {
    pub secret: Option<SecretSource>,
    /// The certificate of the client ports.
    pub server: Option<KeyFiles>,
    /// The CAs of client certificates, in addition to those of the secret.
    pub client_ca: Option<PathBuf>,
    pub peer: Option<PeerFiles>,
}

/// The certificate that a member presents to its peers, and the CAs that sign the peers'
/// certificates.
#[derive(Debug, Clone)]
pub struct PeerFiles {
    pub own: KeyFiles,
    pub ca: PathBuf,
}

/// A file with CA certificates.
pub(crate) struct CaFile(pub PathBuf);

/// One of the four [`TlsSources`].
pub(crate) trait CredentialSource {
    type Content: PartialEq;

    /// Returns whether the source has only regular files. A second read of a pipe is empty, or
    /// blocks.
    fn is_reloadable(&self) -> bool;

    fn load(&self) -> Result<Self::Content, Error>;

    /// Reads the source again. Fails if the new content must not replace the current one.
    fn reload(&self, _current: &Self::Content) -> Result<Self::Content, Error> {
        self.load()
    }
}

impl CredentialSource for SecretSource {
    type Content = Secrets;

    fn is_reloadable(&self) -> bool {
        matches!(self, SecretSource::File(path) if path.is_file())
    }

    fn load(&self) -> Result<Secrets, Error> {
        self.read()
    }
}

impl CredentialSource for CaFile {
    type Content = Certificates;

    fn is_reloadable(&self) -> bool {
        self.0.is_file()
    }

    fn load(&self) -> Result<Certificates, Error> {
        read_authorities(&self.0)
    }
}

impl CredentialSource for KeyFiles {
    type Content = OwnCertificate;

    fn is_reloadable(&self) -> bool {
        self.certificate.is_file() && self.key.is_file()
    }

    fn load(&self) -> Result<OwnCertificate, Error> {
        Ok(OwnCertificate { key: self.read()?, path: self.certificate.clone() })
    }

    fn reload(&self, current: &OwnCertificate) -> Result<OwnCertificate, Error> {
        let next = self.load()?;
        current.check_successor(&next)?;
        Ok(next)
    }
}

impl CredentialSource for PeerFiles {
    type Content = PeerCertificates;

    fn is_reloadable(&self) -> bool {
        self.own.is_reloadable() && self.ca.is_file()
    }

    /// Reads the files, and checks that a peer with the same CAs would accept the certificate.
    fn load(&self) -> Result<PeerCertificates, Error> {
        let own = self.own.load()?;
        let authorities = read_authorities(&self.ca)?;
        let (certificate, intermediates) = own.key.cert.split_first().expect("a chain is not empty");
        // A member with an expired certificate or a wrong clock still starts, and warns. So the
        // check uses the nearest time within the validity period.
        let now = UnixTime::now().as_secs();
        let time = validity(certificate).map_or(now, |valid| now.max(*valid.start()).min(*valid.end()));
        let time = UnixTime::since_unix_epoch(Duration::from_secs(time));
        let verifier = PeerVerifier::new(&authorities, None, Vec::new())?;
        let why = match verifier.verify_client_cert(certificate, intermediates, time) {
            Ok(_) => return Ok(PeerCertificates { own, authorities }),
            Err(rustls::Error::InvalidCertificate(why)) => describe_certificate(&why),
            Err(error) => format!("was rejected: {error}"),
        };
        Err(invalid(&own.path, format!("is not a member's certificate from {}: it {why}", self.ca.display())))
    }

    fn reload(&self, current: &PeerCertificates) -> Result<PeerCertificates, Error> {
        let next = self.load()?;
        current.own.check_successor(&next.own)?;
        Ok(next)
    }
}

/// The content of [`PeerFiles`].
#[derive(PartialEq)]
pub(crate) struct PeerCertificates {
    pub own: OwnCertificate,
    pub authorities: Certificates,
}

/// The content of [`KeyFiles`]: a certificate chain and its private key.
pub(crate) struct OwnCertificate {
    pub key: Arc<CertifiedKey>,
    /// The certificate file.
    path: PathBuf,
}

impl OwnCertificate {
    /// Fails if this certificate is valid now, and `next` is not.
    fn check_successor(&self, next: &Self) -> Result<(), Error> {
        let now = UnixTime::now();
        if self.is_valid_at(now) && !next.is_valid_at(now) {
            return Err(invalid(&next.path, "has expired or is not valid yet"));
        }
        Ok(())
    }

    fn is_valid_at(&self, time: UnixTime) -> bool {
        validity(&self.key.cert[0]).is_some_and(|period| period.contains(&time.as_secs()))
    }
}

impl PartialEq for OwnCertificate {
    /// Compares only the chains, because equal chains have equal keys.
    fn eq(&self, other: &Self) -> bool {
        self.key.cert == other.key.cert
    }
}
