//! The cryptographic algorithms of all connections.

use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::cipher_suite::*;

/// Returns ring's algorithms with AES-128-GCM first, which is the fastest on servers.
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
        #[allow(deprecated, reason = "ring has no post-quantum key exchange, but it is small and quick to build")]
        let mut provider = rustls::crypto::ring::default_provider();
        let preferred =
            [TLS13_AES_128_GCM_SHA256, TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256];
        provider.cipher_suites.sort_by_key(|suite| !preferred.contains(suite));
        Arc::new(provider)
    });
    PROVIDER.clone()
}
