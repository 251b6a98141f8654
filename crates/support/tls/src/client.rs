//! The TLS configuration of a client.

use std::env;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WantsClientCert, WebPkiServerVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::SingleCertAndKey;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, OtherError, RootCertStore, SignatureScheme,
};

#[cfg(feature = "secret")]
use crate::authority::{CaKind, ROOT};
use crate::certificate::{KeyFiles, PEER_CA_NAME, read_authorities, read_certificates, roots};
use crate::error::Error;
use crate::provider::{delegate_signatures, provider};
#[cfg(feature = "secret")]
use crate::secret::Secrets;

/// Where Debian, Red Hat, SUSE, and Alpine or macOS keep the public CAs.
const SYSTEM_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Whom a client trusts, and how it identifies itself. The default trusts the system's CAs.
#[derive(Debug, Clone, Default)]
pub struct ClientSettings {
    /// Trusts the CAs that are derived from these secrets and sign the certificates of client
    /// ports. Without `identity`, the client logs in as `root`. This needs the feature `secret`.
    pub secrets: Option<Secrets>,
    /// Trusts the CAs in this PEM file.
    pub ca: Option<PathBuf>,
    /// The client's certificate.
    pub identity: Option<KeyFiles>,
}

/// The secrets of a cluster. Without the feature `secret`, this type has no values.
// The type exists anyway, so that the feature does not change the fields of `ClientSettings`.
#[cfg(not(feature = "secret"))]
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Secrets {}

impl ClientSettings {
    /// Builds the configuration. It offers no ALPN protocol; an HTTP/2 client should add `h2`.
    pub fn config(&self) -> Result<ClientConfig, Error> {
        let mut authorities = Vec::new();
        if let Some(file) = &self.ca {
            authorities.extend(read_authorities(file)?);
        }
        #[cfg(feature = "secret")]
        for authority in self.secrets.iter().flat_map(|secrets| secrets.authorities(CaKind::Client)) {
            authorities.push(authority.certificate()?.into());
        }
        let roots = if authorities.is_empty() { system_roots()? } else { roots(&authorities)? };
        let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build();
        let verifier = ServerVerifier(verifier.map_err(|_| Error::NoAuthority)?);
        self.add_identity(builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)))
    }

    /// Like [`ClientSettings::config`], but accepts any server certificate.
    ///
    /// This is only for a health check on the member's own machine, which sends no password and
    /// reads no data. Such a check may not know the server's CA, or any name in its certificate.
    #[doc(hidden)]
    pub fn health_check_config(&self) -> Result<ClientConfig, Error> {
        let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
        self.add_identity(builder.dangerous().with_custom_certificate_verifier(Arc::new(AnyServer)))
    }

    fn add_identity(&self, builder: ConfigBuilder<ClientConfig, WantsClientCert>) -> Result<ClientConfig, Error> {
        let identity = match (&self.identity, &self.secrets) {
            (Some(files), _) => files.read()?,
            #[cfg(feature = "secret")]
            (None, Some(secrets)) => secrets.signer(CaKind::Client).issue_user(ROOT)?.into_identity()?,
            (None, _) => return Ok(builder.with_no_client_auth()),
        };
        Ok(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))))
    }
}

/// The standard verifier, with a better error for a client that has connected to a peer port.
#[derive(Debug)]
struct ServerVerifier(Arc<WebPkiServerVerifier>);

#[derive(Debug, thiserror::Error)]
#[error("it belongs to a peer port; connect to the client port")]
struct PeerPort;

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.0.verify_server_cert(certificate, intermediates, host, ocsp_response, now).map_err(|error| {
            // A certificate contains its issuer's name as plain text. The search only selects the
            // error message, which is not worth the 20 crates of an X.509 parser.
            let is_peer_port = certificate.windows(PEER_CA_NAME.len()).any(|bytes| bytes == PEER_CA_NAME.as_bytes());
            if is_peer_port { CertificateError::Other(OtherError(Arc::new(PeerPort))).into() } else { error }
        })
    }

    // The remaining methods forward to `self.0`.
    delegate_signatures!(0);
}

/// Accepts every server.
#[derive(Debug)]
struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

/// Reads the CAs in `SSL_CERT_FILE` or in the system's bundle.
fn system_roots() -> Result<RootCertStore, Error> {
    let system = || SYSTEM_BUNDLES.iter().map(Path::new).find(|path| path.exists()).map(Path::to_owned);
    let bundle = env::var_os("SSL_CERT_FILE").map(PathBuf::from).or_else(system).ok_or(Error::NoAuthority)?;
    let mut roots = RootCertStore::empty();
    // A system may have old CAs that rustls cannot parse.
    roots.add_parsable_certificates(read_certificates(&bundle)?);
    Ok(roots)
}

/// Parses the host of a URL: a name, an IPv4 address, or an IPv6 address with or without brackets.
pub fn server_name(host: &str) -> Result<ServerName<'static>, Error> {
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    ServerName::try_from(bare.to_owned()).map_err(|_| Error::Name(host.to_owned()))
}
