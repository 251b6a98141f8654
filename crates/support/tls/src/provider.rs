//! The cryptographic algorithms of all connections.

use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::cipher_suite::*;
use rustls::crypto::ring::kx_group::{SECP256R1, X25519};

/// Returns ring's algorithms with AES-128-GCM first, which is the fastest on servers.
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
        #[allow(deprecated, reason = "ring has no post-quantum key exchange, but it is small and quick to build")]
        let mut provider = rustls::crypto::ring::default_provider();
        let preferred =
            [TLS13_AES_128_GCM_SHA256, TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256];
        provider.cipher_suites.sort_by_key(|suite| !preferred.contains(suite));
        // rustls chooses P-384 whenever both sides support it, whatever their order. That costs
        // milliseconds of CPU per handshake, and usually another round trip.
        provider.kx_groups = vec![X25519, SECP256R1];
        Arc::new(provider)
    });
    PROVIDER.clone()
}

/// Implements the signature methods of a certificate verifier with the verifier in a field.
macro_rules! delegate_signatures {
    ($verifier:tt) => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, ::rustls::Error> {
            self.$verifier.verify_tls12_signature(message, certificate, signature)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, ::rustls::Error> {
            self.$verifier.verify_tls13_signature(message, certificate, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            self.$verifier.supported_verify_schemes()
        }
    };
}
pub(crate) use delegate_signatures;
