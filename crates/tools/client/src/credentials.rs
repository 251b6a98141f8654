//! A password or a token, and the header that carries it.

use std::fmt;

use base64::prelude::{BASE64_STANDARD, Engine as _};

/// What identifies a user. It overrides the name in a client certificate.
#[derive(Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant's comment covers its fields")]
pub enum Credentials {
    /// A user name and its password.
    Password { user: String, password: String },
    /// A token from [`Client::login`](crate::Client::login).
    Token(String),
}

impl Credentials {
    /// Returns the value of the `Authorization` header.
    pub fn authorization(&self) -> String {
        match self {
            Credentials::Password { user, password } => {
                format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}")))
            }
            Credentials::Token(token) => format!("Bearer {token}"),
        }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Credentials::Password { user, .. } => {
                f.debug_struct("Password").field("user", user).finish_non_exhaustive()
            }
            Credentials::Token(_) => f.debug_tuple("Token").finish_non_exhaustive(),
        }
    }
}
