//! Decides whether a certificate belongs to a member. Both ends of a connection apply the same rule.

use std::collections::BTreeSet;
use std::str::FromStr;
use std::sync::{Arc, Mutex, MutexGuard};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme};

use crate::certificate::host_names;
use crate::client::server_name;

/// A host name or an IP address, in which `*` stands for any part of one label.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamePattern(String);

impl FromStr for NamePattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_label = |label: &str| {
            let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-_:*".contains(&byte);
            !label.is_empty() && label.bytes().all(is_valid) && label.matches('*').count() <= 1
        };
        match text.split('.').all(is_label) {
            true => Ok(NamePattern(text.to_ascii_lowercase())),
            false => Err(format!("{text:?} is not a pattern like kv4, kv-*.example.com or 10.0.0.*")),
        }
    }
}

impl NamePattern {
    pub(crate) fn matches(&self, name: &str) -> bool {
        let matches = |(pattern, label): (&str, &str)| match pattern.split_once('*') {
            Some((start, end)) => label.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
            None => pattern == label,
        };
        self.0.split('.').count() == name.split('.').count() && self.0.split('.').zip(name.split('.')).all(matches)
    }
}

/// The hosts that a member's certificate may name, if its CA also signs for clients.
#[derive(Debug, Default)]
pub struct PeerNames {
    patterns: Vec<NamePattern>,
    hosts: Mutex<BTreeSet<String>>,
}

impl PeerNames {
    pub fn new(patterns: Vec<NamePattern>) -> Self {
        PeerNames { patterns, hosts: Mutex::default() }
    }

    /// Replaces the hosts that count besides the patterns.
    pub fn set_hosts(&self, hosts: BTreeSet<String>) {
        *self.hosts() = hosts;
    }

    fn hosts(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.hosts.lock().expect("no holder of the lock panics")
    }

    /// Checks the subject alternative names. The common name never counts, because it names users.
    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        let (parsed, names) = (ParsedCertificate::try_from(certificate)?, host_names(certificate));
        let is_named = |host: &String| server_name(host).is_ok_and(|host| verify_server_name(&parsed, &host).is_ok());
        let is_matched = |pattern: &NamePattern| names.iter().any(|name| pattern.matches(name));
        if self.hosts().iter().any(is_named) || self.patterns.iter().any(is_matched) {
            return Ok(());
        }
        Err(CertificateError::Other(OtherError(Arc::new(NotAMember(names)))).into())
    }
}

#[derive(Debug, thiserror::Error)]
#[error("it names {0:?}, but no host of a member or of --cluster; to admit a new member, use --peer-tls-name")]
struct NotAMember(Vec<String>);

/// Verifies the other member's certificate, as the server and as the client of a connection.
///
/// The dialed host plays no part: it may come from a URL that a stranger has claimed.
#[derive(Debug)]
pub struct PeerVerifier {
    /// Checks the CA, the dates and the purpose. Every member is also a client of the others.
    pub chain: Arc<dyn ClientCertVerifier>,
    /// `None` if the CA signs for members only.
    pub names: Option<Arc<PeerNames>>,
}

impl ClientCertVerifier for PeerVerifier {
    /// The names of the CAs are of no use to members, and strangers need not see them.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.chain.verify_client_cert(certificate, intermediates, now)?;
        self.names.as_ref().map_or(Ok(()), |names| names.check(certificate))?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _dialed: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify_client_cert(certificate, intermediates, now).map(|_| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}
