//! Decides whether a certificate belongs to a member. Both ends of a connection apply the same
//! rule.
//!
//! The peer CA that is derived from a secret signs only for members, so its signature is enough. An
//! operator's CA may also sign for clients. Its certificates must therefore name a member's host.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DistinguishedName, Error, OtherError, RootCertStore};

use crate::certificate::{Certificates, roots, verifier};
use crate::client::server_name;
use crate::fields::host_names;
use crate::provider::{delegate_signatures, provider};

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
        if !text.split('.').all(is_label) {
            return Err(format!("{text:?} is not a pattern like kv4, kv-*.example.com or 10.0.0.*"));
        }
        Ok(NamePattern(text.to_ascii_lowercase()))
    }
}

impl NamePattern {
    pub(crate) fn matches(&self, name: &str) -> bool {
        let label_matches = |(pattern, label): (&str, &str)| match pattern.split_once('*') {
            Some((start, end)) => label.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
            None => pattern == label,
        };
        let patterns = self.0.split('.');
        let labels = name.split('.');
        if patterns.clone().count() != labels.clone().count() {
            return false;
        }
        patterns.zip(labels).all(label_matches)
    }
}

/// The hosts that a member's certificate may name, if its CA also signs for clients.
#[derive(Debug, Default)]
pub struct PeerNames {
    patterns: Vec<NamePattern>,
    hosts: Mutex<Hosts>,
    accepts_all: AtomicBool,
    /// The names in the last certificate that was rejected only because it named no member's host.
    rejected_caller: Mutex<Vec<String>>,
}

#[derive(Debug, Default)]
struct Hosts {
    members: BTreeSet<String>,
    /// Hosts that are trusted only when this member dials them, such as a load balancer.
    servers: BTreeSet<String>,
}

impl PeerNames {
    pub fn new(patterns: Vec<NamePattern>) -> Self {
        PeerNames { patterns, ..PeerNames::default() }
    }

    /// Accepts all hosts, for a command that only looks for running members.
    pub fn all() -> Self {
        PeerNames { accepts_all: true.into(), ..PeerNames::default() }
    }

    /// Sets whether the CA's signature is enough, whatever hosts a certificate names.
    pub fn set_accepts_all(&self, accepts_all: bool) {
        self.accepts_all.store(accepts_all, Ordering::Relaxed);
    }

    /// Replaces the hosts that are accepted in addition to the patterns. `servers` are accepted
    /// only on outgoing connections.
    pub fn set_hosts(&self, members: BTreeSet<String>, servers: BTreeSet<String>) {
        *self.hosts.lock() = Hosts { members, servers };
    }

    /// Returns the hosts of the members.
    pub fn member_hosts(&self) -> BTreeSet<String> {
        self.hosts.lock().members.clone()
    }

    /// Returns a host, in URL syntax, from the last incoming certificate that was rejected only for
    /// its names. It prefers an IP address.
    pub fn take_rejected_caller(&self) -> Option<String> {
        let names = std::mem::take(&mut *self.rejected_caller.lock());
        match names.iter().filter_map(|name| name.parse::<IpAddr>().ok()).find(|ip| !ip.is_loopback()) {
            Some(IpAddr::V4(ip)) => Some(ip.to_string()),
            Some(IpAddr::V6(ip)) => Some(format!("[{ip}]")),
            None => names.into_iter().find(|name| name != "localhost" && !name.contains('*')),
        }
    }

    /// Checks the subject alternative names. The common name is ignored, because it names a user.
    fn check(&self, certificate: &CertificateDer<'_>, is_dialing: bool) -> Result<(), Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        let names = host_names(certificate);
        // The name must be literal: a wildcard certificate may belong to any service in the domain.
        let names_host = |host: &String| {
            let Ok(host) = server_name(host.trim_end_matches('.')) else { return false };
            let is_literal = names.iter().any(|name| *name == host.to_str());
            is_literal && verify_server_name(&parsed, &host).is_ok()
        };
        let matches_pattern = |pattern: &NamePattern| names.iter().any(|name| pattern.matches(name));
        let hosts = self.hosts.lock();
        let is_known = hosts.members.iter().any(names_host) || (is_dialing && hosts.servers.iter().any(names_host));
        if self.accepts_all.load(Ordering::Relaxed) || is_known || self.patterns.iter().any(matches_pattern) {
            return Ok(());
        }
        if !is_dialing {
            self.rejected_caller.lock().clone_from(&names);
        }
        let why = if names.is_empty() { NotAMember::NoHost } else { NotAMember::OtherHosts(names) };
        Err(why.into())
    }
}

/// Why a certificate from the peer CA is rejected.
#[derive(Debug, thiserror::Error)]
pub enum NotAMember {
    #[error("it has no subject alternative name; a member's certificate must name its host")]
    NoHost,
    #[error(
        "it names {0:?}, which matches no member's host and none in --cluster; to admit a new member, use \
         --peer-tls-name"
    )]
    OtherHosts(Vec<String>),
    #[error(
        "it names {0:?}, but the connection comes from {1}; add that address to the certificate, or see \
         docs/etcd-flags.md#translated-settings"
    )]
    OtherAddress(Vec<String>, IpAddr),
}

impl From<NotAMember> for Error {
    fn from(why: NotAMember) -> Self {
        CertificateError::Other(OtherError(Arc::new(why))).into()
    }
}

/// Verifies the other member's certificate, as the server and as the client of a connection.
///
/// The certificate is not matched against the dialed host, because that host may come from a URL
/// that an unauthenticated client has supplied.
#[derive(Debug)]
pub struct PeerVerifier {
    /// Checks the CA, the validity period, and that the certificate allows client authentication.
    pub chain: Arc<dyn ClientCertVerifier>,
    roots: RootCertStore,
    /// `None` if the CA signs for members only.
    names: Option<Arc<PeerNames>>,
    /// The hosts in this member's own certificate.
    own_hosts: Vec<String>,
}

impl PeerVerifier {
    pub fn new(
        authorities: &Certificates,
        names: Option<Arc<PeerNames>>,
        own_hosts: Vec<String>,
    ) -> Result<Self, crate::Error> {
        let is_required = true;
        Ok(PeerVerifier { chain: verifier(authorities, is_required)?, roots: roots(authorities)?, names, own_hosts })
    }

    /// A member is both a client and a server, so its certificate must allow both usages.
    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        is_dialing: bool,
    ) -> Result<(), Error> {
        self.chain.verify_client_cert(certificate, intermediates, now)?;
        let parsed = certificate.try_into()?;
        let algorithms = provider().signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, algorithms)?;
        self.check_hosts(certificate, is_dialing)
    }

    /// Checks that a certificate from the peer CA names a member's host, if it has to.
    pub fn check_hosts(&self, certificate: &CertificateDer<'_>, is_dialing: bool) -> Result<(), Error> {
        // Accept a certificate with exactly the same names as this member's own certificate. That
        // lets members share a wildcard certificate.
        if !self.own_hosts.is_empty() && host_names(certificate) == self.own_hosts {
            return Ok(());
        }
        self.names.as_ref().map_or(Ok(()), |names| names.check(certificate, is_dialing))
    }
}

impl ClientCertVerifier for PeerVerifier {
    /// Sends no CA names in the handshake. Members do not need them, and unauthenticated clients
    /// should not see them.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let is_dialing = false;
        self.verify(certificate, intermediates, now, is_dialing).map(|()| ClientCertVerified::assertion())
    }

    delegate_signatures!(chain);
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
        let is_dialing = true;
        self.verify(certificate, intermediates, now, is_dialing).map(|()| ServerCertVerified::assertion())
    }

    delegate_signatures!(chain);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_needs_literal_host_name() {
        let names = PeerNames::default();
        let host = |host: &str| BTreeSet::from([host.to_owned()]);
        names.set_hosts(host("kv1.example.com"), host("balancer"));
        for (name, accepted) in
            [("KV1.example.com", [true, true]), ("*.example.com", [false, false]), ("balancer", [false, true])]
        {
            let certificate = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap().cert;
            assert_eq!([false, true].map(|is_dialing| names.check(certificate.der(), is_dialing).is_ok()), accepted);
        }
    }
}
