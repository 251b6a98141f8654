//! Certificates and TLS configurations, derived from a cluster [`Secret`] or read from PEM files.
//!
//! A client builds its configuration from [`ClientSettings`]. A member loads its [`TlsSources`]
//! into a [`Keyring`], which turns them into [`MemberCredentials`] for its ports.
//! `docs/design/transport/tls.md` gives the reasons for the design.
//!
//! This crate opens no connections. `raftkv-net` does.

// The platform check is in this crate because the server and the client both depend on it.
#[cfg(not(unix))]
compile_error!("raftkv requires Linux or macOS; on Windows, build and run it in WSL 2 (`wsl --install`)");

mod authority;
mod certificate;
mod client;
mod credentials;
mod error;
mod explain;
mod keyring;
mod peer;
mod policy;
mod provider;
mod reload;
mod secret;
mod sources;
#[cfg(any(debug_assertions, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

pub use rustls::ClientConfig;

pub use self::authority::{ROOT, UserCertificate};
pub use self::certificate::{KeyFiles, common_name, host_names};
pub use self::client::{ClientSettings, server_name};
pub use self::credentials::{Expiry, MemberCredentials, Port, Remote};
pub use self::error::Error;
pub use self::explain::{HandshakeFailure, annotate, explain, is_other_protocol, is_plain_server, is_rejection};
pub use self::keyring::Keyring;
pub use self::peer::{NamePattern, NotAMember, PeerNames};
pub use self::policy::{ClientPolicy, Tls12Suite};
pub use self::provider::provider;
pub use self::reload::{Reload, Trigger};
pub use self::secret::{SECRET_VARIABLE, Secret, SecretSource, Secrets};
pub use self::sources::{PeerFiles, TlsSources};
