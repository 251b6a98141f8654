//! A client for raftkv. The crate's `README.md` is a guide to its setup and its errors.
//!
//! ```no_run
//! # async fn example() -> Result<(), raftkv_client::Error> {
//! use raftkv_client::{Client, Condition};
//!
//! let client = Client::new("http://127.0.0.1:9121")?;
//! let revision = client.put("color", "blue").await?;
//! client.put("color", "red").when(Condition::Revision(revision)).await?;
//! assert_eq!(client.get("color").await?.unwrap().value, "red");
//! # Ok(())
//! # }
//! ```
//!
//! The client fails over to another member when a request fails or a member hangs. Each write has
//! an `Idempotency-Key`, so a retried write takes effect once. If the outcome is still unknown at
//! the timeout, the error says so.
//!
//! A secured cluster needs its CA, and a password or a client certificate:
//!
//! ```no_run
//! # fn example(password: String) -> Result<(), raftkv_client::Error> {
//! use raftkv_client::{Client, ClientSettings, Credentials};
//!
//! let tls = ClientSettings { ca: Some("ca.crt".into()), ..ClientSettings::default() };
//! let credentials = Credentials::Password { user: "app".into(), password };
//! let client = Client::with_tls("https://kv1:9121,https://kv2:9121", &tls)?.credentials(credentials);
//! # Ok(())
//! # }
//! ```

#![warn(missing_docs, missing_debug_implementations, unnameable_types, clippy::missing_errors_doc)]

mod attempt;
mod auth;
mod backup;
mod cluster;
mod credentials;
mod error;
mod etcd_gateway;
mod event_source;
mod failover;
mod held_lock;
mod http;
mod keep_alive;
mod keys;
mod leases;
mod liveness;
mod lock;
mod pool;
mod request;
mod retry;
mod send;
#[cfg(test)]
mod tests;
mod undo;
mod watch;

#[doc(inline)]
pub use raftkv_json_types::*;
pub use raftkv_tls::{ClientSettings, Error as TlsError, HandshakeFailure, KeyFiles, Secrets};
#[cfg(feature = "secret")]
pub use raftkv_tls::{Secret, UserCertificate};

pub use self::backup::Backup;
pub use self::credentials::Credentials;
pub use self::error::{Error, Reason};
pub use self::held_lock::HeldLock;
pub use self::http::Client;
pub use self::keep_alive::KeepAlive;
pub use self::keys::{Condition, Found, Put};
pub use self::pool::is_loopback;
pub use self::undo::Undo;
pub use self::watch::{Update, Watch};

/// Compiles the examples of the guide.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Guide;
