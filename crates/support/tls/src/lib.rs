//! Certificates and TLS configurations, derived from a cluster [`Secret`] or read from PEM files.
//!
//! A client builds its configuration from [`ClientSettings`]. A member loads its [`TlsSources`]
//! into a [`Keyring`], which turns them into [`MemberCredentials`] for its ports.
//! `docs/design/security.md` gives the reasons for the design.
//!
//! This crate opens no connections. `raftkv-net` does. Without the feature `secret`, it has only
//! what a client with PEM files needs.

// The platform check is in this crate because the server and the client both depend on it.
#[cfg(not(unix))]
compile_error!("raftkv requires Linux or macOS; on Windows, build and run it in WSL 2 (`wsl --install`)");

#[cfg(feature = "secret")]
mod authority;
mod certificate;
mod client;
#[cfg(feature = "secret")]
mod credentials;
mod error;
mod explain;
#[cfg(feature = "secret")]
mod fields;
#[cfg(feature = "secret")]
mod keyring;
#[cfg(feature = "secret")]
mod peer;
#[cfg(feature = "secret")]
mod policy;
mod provider;
#[cfg(feature = "secret")]
mod reload;
#[cfg(feature = "secret")]
mod secret;
#[cfg(feature = "secret")]
mod sources;
#[cfg(all(feature = "secret", any(debug_assertions, feature = "testing")))]
pub mod testing;
#[cfg(test)]
mod tests;

pub use rustls::ClientConfig;

pub use self::certificate::KeyFiles;
#[cfg(not(feature = "secret"))]
pub use self::client::Secrets;
pub use self::client::{ClientSettings, server_name};
pub use self::error::Error;
pub use self::explain::{
    HandshakeFailure, Remote, annotate, explain, is_other_protocol, is_plain_server, is_rejection,
};
pub use self::provider::provider;
#[cfg(feature = "secret")]
pub use self::{
    authority::{ROOT, UserCertificate},
    credentials::{CertificateExpiry, MemberCredentials, Port},
    fields::{common_name, host_names},
    keyring::Keyring,
    peer::{NamePattern, NotAMember, PeerNames},
    policy::{ClientPolicy, Tls12Suite},
    reload::{Reload, Trigger},
    secret::{SECRET_VARIABLE, Secret, SecretSource, Secrets},
    sources::{PeerFiles, TlsSources},
};
