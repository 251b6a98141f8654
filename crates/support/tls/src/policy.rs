//! An operator's restrictions on handshakes.

use std::str::FromStr;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::{SupportedCipherSuite, version};

use crate::provider::provider;

/// What the client ports demand of a handshake. Members always use certificates and TLS 1.3.
#[derive(Debug, Clone, Default)]
pub struct ClientPolicy {
    /// Whether a handshake fails without a client certificate, even if the client has a password.
    pub requires_certificate: bool,
    /// Whether member certificates are valid only on the peer port. Otherwise they also
    /// authenticate as root on the client ports.
    pub excludes_members: bool,
    /// The cipher suites that TLS 1.2 may use. `None` allows all, and an empty list turns TLS 1.2
    /// off.
    pub tls12_suites: Option<Vec<Tls12Suite>>,
}

impl ClientPolicy {
    pub(crate) fn provider(&self) -> Arc<CryptoProvider> {
        let mut provider = provider();
        if let Some(allowed) = &self.tls12_suites {
            let suites = &mut Arc::make_mut(&mut provider).cipher_suites;
            suites.retain(|suite| *suite.version() == version::TLS13 || allowed.contains(&Tls12Suite(*suite)));
        }
        provider
    }
}

/// A supported cipher suite of TLS 1.2. It is parsed from its IANA name.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Tls12Suite(SupportedCipherSuite);

impl FromStr for Tls12Suite {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let provider = provider();
        let suites = || provider.cipher_suites.iter().filter(|suite| *suite.version() == version::TLS12);
        if let Some(suite) = suites().find(|suite| suite.suite().as_str() == Some(name)) {
            return Ok(Tls12Suite(*suite));
        }
        let names = Vec::from_iter(suites().filter_map(|suite| suite.suite().as_str()));
        Err(format!("{name:?} is not a supported cipher suite; choose from {}", names.join(",")))
    }
}
