//! Why secrets, keys or certificates cannot be used. No message contains any part of them.

use std::io;
use std::path::PathBuf;

/// Why a TLS configuration cannot be built.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error("cannot read {}: {cause}", path.display())]
    Read { path: PathBuf, cause: io::Error },
    #[error("{} {why}", path.display())]
    File { path: PathBuf, why: String },
    #[error("{origin} is not a secret of 64 hex digits, such as `raftkv secret new` generates")]
    Secret { origin: String },
    #[error("{origin} contains no secret; use the cluster's secret, or run `raftkv secret new` for a new cluster")]
    SecretMissing { origin: String },
    #[error(
        "the secret itself was given instead of a file name; pass the file's path, or put the secret in RAFTKV_SECRET"
    )]
    SecretAsPath,
    #[error("{0:?} is not a host name or an IP address")]
    Name(String),
    #[error("cannot verify the server without a CA; use the cluster's secret or a CA file")]
    NoAuthority,
    #[error("cannot get random bytes: {0}")]
    Random(getrandom::Error),
    #[cfg(feature = "secret")]
    #[error("cannot create a certificate: {0}")]
    Issue(#[from] rcgen::Error),
    #[error("cannot configure TLS: {0}")]
    Config(#[from] rustls::Error),
}
