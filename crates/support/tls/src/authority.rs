//! The two certificate authorities (CAs) that are derived from a secret, and their certificates.
//!
//! The derivation is deterministic. All members with the same secret therefore have the same CAs,
//! and each member issues its own certificates without asking another.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hkdf::Hkdf;
use p256::pkcs8::EncodePrivateKey;
use raftkv_base::hex;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::sign::CertifiedKey;
use sha2::{Digest, Sha256};

use crate::certificate::PEER_CA_NAME;
use crate::error::Error;
use crate::provider::provider;

/// The user that the holder of a secret logs in as.
pub const ROOT: &str = "root";

const DAY: Duration = Duration::from_secs(24 * 3600);
const USER_LIFETIME: Duration = DAY.saturating_mul(365);
const SERVER_LIFETIME: Duration = DAY.saturating_mul(90);
/// Certificates are backdated by this much, so that machines whose clock is behind accept them.
const BACKDATING: Duration = DAY;

/// Whom a CA vouches for. Separate CAs keep clients off the peer port.
#[derive(Debug, Clone, Copy)]
pub enum CaKind {
    Peer,
    Client,
}

// The names of both CAs are inputs of the key derivation. A change would give every existing secret
// other keys, and lock out all members and clients.
const CLIENT_CA_NAME: &str = "raftkv client CA";

impl CaKind {
    /// Returns the CA's name. Its certificate's common name is this name plus the fingerprint.
    pub fn name(self) -> &'static str {
        match self {
            CaKind::Peer => PEER_CA_NAME,
            CaKind::Client => CLIENT_CA_NAME,
        }
    }
}

/// A CA whose name and key are derived from a secret.
pub struct Authority {
    name: &'static str,
    key: KeyPair,
}

impl Authority {
    /// Derives the CA's P-256 key with HKDF-SHA-256. A change here would lock out all existing
    /// members and clients.
    pub fn derive(secret: &[u8; 32], kind: CaKind) -> Self {
        let name = kind.name();
        let hkdf = Hkdf::<Sha256>::new(None, secret);
        // One in 2^32 candidates exceeds the order of the curve.
        let key = (0..=u8::MAX).find_map(|attempt| {
            let mut scalar = [0; 32];
            hkdf.expand_multi_info(&[name.as_bytes(), &[attempt]], &mut scalar).expect("HKDF can return 32 bytes");
            p256::SecretKey::from_slice(&scalar).ok()
        });
        let der = key.expect("a candidate is in range").to_pkcs8_der().expect("a P-256 key has a PKCS #8 form");
        Authority { name, key: KeyPair::try_from(der.as_bytes()).expect("ring supports P-256") }
    }

    /// Returns the first 8 bytes of the public key's SHA-256, in hex.
    pub fn fingerprint(&self) -> String {
        let digest = Sha256::digest(self.key.public_key_raw());
        hex(&digest[..8])
    }

    /// Returns the CA's own certificate. Only the signature differs between calls.
    pub fn certificate(&self) -> Result<Certificate, Error> {
        Ok(self.params().self_signed(&self.key)?)
    }

    /// Issues a client's certificate. It names no host, so it cannot impersonate a server.
    pub fn issue_user(&self, user: &str) -> Result<Issued, Error> {
        self.issue(expiring(params(user), USER_LIFETIME), vec![ClientAuth])
    }

    /// Issues the certificate of a client port. It is not valid for client authentication.
    pub fn issue_server(&self, hosts: Vec<String>) -> Result<Issued, Error> {
        let mut params = expiring(params("raftkv server"), SERVER_LIFETIME);
        params.subject_alt_names = CertificateParams::new(hosts)?.subject_alt_names;
        self.issue(params, vec![ServerAuth])
    }

    /// Issues a member's certificate. It never expires, so a wrong clock cannot split a cluster.
    pub fn issue_peer(&self) -> Result<Issued, Error> {
        self.issue(params("raftkv member"), vec![ServerAuth, ClientAuth])
    }

    fn issue(&self, mut params: CertificateParams, purposes: Vec<ExtendedKeyUsagePurpose>) -> Result<Issued, Error> {
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = purposes;
        // Python requires this extension.
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let issuer = Issuer::new(self.params(), &self.key);
        let certificate = params.signed_by(&key, &issuer)?;
        Ok(Issued { certificate, key })
    }

    fn params(&self) -> CertificateParams {
        let mut params = params(&format!("{} {}", self.name, self.fingerprint()));
        // A path length of 0 forbids intermediate CAs.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params
    }
}

/// Describes a certificate that is valid from 1970 to 9999.
fn params(common_name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.not_before = date_time_ymd(1970, 1, 1);
    params.not_after = date_time_ymd(9999, 12, 31);
    params
}

/// Limits the validity to `lifetime` from now.
fn expiring(mut params: CertificateParams, lifetime: Duration) -> CertificateParams {
    let epoch = date_time_ymd(1970, 1, 1);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    params.not_before = epoch + now.saturating_sub(BACKDATING);
    params.not_after = epoch + now + lifetime;
    params
}

/// A new key and its certificate.
pub struct Issued {
    certificate: Certificate,
    key: KeyPair,
}

impl Issued {
    pub fn into_pem(self) -> UserCertificate {
        UserCertificate { certificate_pem: self.certificate.pem(), key_pem: self.key.serialize_pem() }
    }

    pub fn into_identity(self) -> Result<Arc<CertifiedKey>, Error> {
        let key = PrivatePkcs8KeyDer::from(self.key.serialize_der());
        Ok(Arc::new(CertifiedKey::from_der(vec![self.certificate.into()], key.into(), &provider())?))
    }
}

/// A client's certificate and private key, both as PEM.
pub struct UserCertificate {
    pub certificate_pem: String,
    pub key_pem: String,
}
