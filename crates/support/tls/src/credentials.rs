//! The TLS configurations of a member at one moment. A reload replaces them as a whole.

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, NoClientAuth, NoServerSessionStorage};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{ALL_VERSIONS, ClientConfig, ServerConfig, SupportedProtocolVersion};

use crate::certificate::{Certificates, verifier};
use crate::error::Error;
use crate::explain::Remote;
use crate::fields::{host_names, validity};
use crate::peer::{PeerNames, PeerVerifier};
use crate::policy::ClientPolicy;
use crate::provider::provider;

/// The ALPN protocol by which a member asks for the peer handshake, also on a client port.
const MEMBER_PROTOCOL: &[u8] = b"raftkv-member";

/// A port of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Port {
    Client,
    Redis,
    Peer,
}

impl Port {
    /// Returns the port's name in log messages and metric labels.
    pub fn name(self) -> &'static str {
        match self {
            Port::Client => "client",
            Port::Redis => "redis",
            Port::Peer => "peer",
        }
    }
}

/// When a certificate in use expires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateExpiry {
    /// `server`, `client-ca`, `peer` or `peer-ca`.
    pub certificate: &'static str,
    /// Seconds since 1970. For a chain or a bundle, this is the earliest expiry.
    pub unix_seconds: i64,
    /// The length of that certificate's validity period.
    pub lifetime_seconds: u64,
}

/// What a member presents and whom it trusts. The default has no TLS.
#[derive(Debug, Default)]
pub struct MemberCredentials {
    clients: Option<ForClients>,
    peers: Option<ForPeers>,
    /// The fingerprints of the secrets, starting with the one that signs.
    pub fingerprints: Vec<String>,
    pub expiries: Vec<CertificateExpiry>,
}

#[derive(Debug)]
struct ForClients {
    http: Arc<ServerConfig>,
    redis: Arc<ServerConfig>,
    allows_members: bool,
    /// Verifies the certificate chain of a client.
    chain: Arc<dyn ClientCertVerifier>,
}

#[derive(Debug)]
struct ForPeers {
    /// The peer handshake at the client port.
    accept: Arc<ServerConfig>,
    /// The handshake at the peer port. It does not check the certificate's host names, which
    /// [`MemberCredentials::check_hosts`] does afterwards.
    accept_any_host: Arc<ServerConfig>,
    dial: Arc<ClientConfig>,
    verifier: Arc<PeerVerifier>,
}

impl MemberCredentials {
    /// Adds TLS for clients. They may present a certificate from one of the `authorities`.
    pub(crate) fn serve_clients(
        &mut self,
        own: Arc<CertifiedKey>,
        authorities: &Certificates,
        policy: &ClientPolicy,
    ) -> Result<(), Error> {
        let chain = if authorities.is_empty() {
            Arc::new(NoClientAuth)
        } else {
            verifier(authorities, policy.requires_certificate)?
        };
        let http = server_config(&own, chain.clone(), policy.provider(), ALL_VERSIONS, &[b"h2", b"http/1.1"])?;
        // A browser offers only HTTP in ALPN, so its handshake at the Redis port fails. A web page
        // therefore cannot use the browser's client certificate there.
        let redis = server_config(&own, chain.clone(), policy.provider(), ALL_VERSIONS, &[b"redis"])?;
        self.record_expiry("server", &own.cert);
        self.record_expiry("client-ca", authorities);
        // If client certificates are required, they must come from the client CAs. The peer
        // handshake trusts the peer CA instead, and would bypass that rule.
        let allows_members = !policy.requires_certificate && !policy.excludes_members;
        self.clients = Some(ForClients { http, redis, allows_members, chain });
        Ok(())
    }

    /// Adds mutual TLS between members. A peer's certificate must name one of `names`, or the same
    /// hosts as `own`. `None` skips that check, for CAs that sign only for members.
    pub(crate) fn serve_peers(
        &mut self,
        own: Arc<CertifiedKey>,
        authorities: &Certificates,
        names: Option<Arc<PeerNames>>,
    ) -> Result<(), Error> {
        let verifier = Arc::new(PeerVerifier::new(authorities, names, host_names(&own.cert[0]))?);
        let accept = server_config(&own, verifier.clone(), provider(), &[&TLS13], &[])?;
        let any_host = Arc::new(PeerVerifier::new(authorities, None, Vec::new())?);
        let accept_any_host = server_config(&own, any_host, provider(), &[&TLS13], &[])?;
        let mut dial = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own.clone())));
        dial.alpn_protocols = vec![MEMBER_PROTOCOL.to_vec()];
        dial.resumption = Resumption::disabled();
        self.record_expiry("peer", &own.cert);
        self.record_expiry("peer-ca", authorities);
        self.peers = Some(ForPeers { accept, accept_any_host, dial: Arc::new(dial), verifier });
        Ok(())
    }

    fn record_expiry(&mut self, certificate: &'static str, all: &Certificates) {
        if let Some(valid) = all.iter().filter_map(validity).min_by_key(|valid| *valid.end()) {
            let lifetime_seconds = valid.end().saturating_sub(*valid.start());
            self.expiries.push(CertificateExpiry {
                certificate,
                unix_seconds: valid.end().cast_signed(),
                lifetime_seconds,
            });
        }
    }

    /// Returns whether the port has TLS. A reload never changes that.
    pub fn secures(&self, port: Port) -> bool {
        match port {
            Port::Client | Port::Redis => self.clients.is_some(),
            Port::Peer => self.peers.is_some(),
        }
    }

    /// Returns the configuration that answers `hello`, and whom it authenticates. Returns `None` if
    /// the port has no TLS.
    ///
    /// At the peer port, the handshake also succeeds for a removed member, so that it can be told
    /// to stop. The remote party is a member only if [`MemberCredentials::check_hosts`] succeeds.
    pub fn accept(&self, port: Port, hello: &ClientHello<'_>) -> Option<(Arc<ServerConfig>, Remote)> {
        let is_member = hello.alpn().is_some_and(|mut offered| offered.any(|name| name == MEMBER_PROTOCOL));
        let member = self.peers.as_ref().map(|peers| (peers.accept.clone(), Remote::Member));
        // A member may use the peer handshake at the client port, where it counts as root.
        let allows_members = self.clients.as_ref().is_none_or(|clients| clients.allows_members);
        match port {
            Port::Peer => Some((self.peers.as_ref()?.accept_any_host.clone(), Remote::Member)),
            Port::Client if is_member && allows_members && member.is_some() => member,
            Port::Client => Some((self.clients.as_ref()?.http.clone(), Remote::Client)),
            Port::Redis => Some((self.clients.as_ref()?.redis.clone(), Remote::Client)),
        }
    }

    /// Checks that the certificate of a handshake at the peer port names a member's host.
    pub fn check_hosts(&self, chain: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
        let (peers, certificate) =
            self.peers.as_ref().zip(chain.first()).ok_or(rustls::Error::NoCertificatesPresented)?;
        let is_dialing = false;
        peers.verifier.check_hosts(certificate, is_dialing)
    }

    /// Returns the configuration for connecting to another member, at its peer or client port.
    pub fn dial(&self) -> Option<Arc<ClientConfig>> {
        self.peers.as_ref().map(|peers| peers.dial.clone())
    }

    /// Returns whether a chain that was accepted at the time `then` still leads to a trusted CA.
    pub fn still_trusts(&self, remote: Remote, chain: &[CertificateDer<'_>], then: UnixTime) -> bool {
        let verifier = match remote {
            Remote::Client => self.clients.as_ref().map(|clients| &clients.chain),
            Remote::Member => self.peers.as_ref().map(|peers| &peers.verifier.chain),
        };
        let (Some(verifier), [certificate, intermediates @ ..]) = (verifier, chain) else { return false };
        verifier.verify_client_cert(certificate, intermediates, then).is_ok()
    }
}

fn server_config(
    own: &Arc<CertifiedKey>,
    verifier: Arc<dyn ClientCertVerifier>,
    provider: Arc<CryptoProvider>,
    versions: &[&'static SupportedProtocolVersion],
    protocols: &[&[u8]],
) -> Result<Arc<ServerConfig>, Error> {
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(versions)?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(own.clone())));
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    config.ignore_client_order = true;
    // A resumed session skips the certificate check, so it could outlive the certificate or its CA.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}
