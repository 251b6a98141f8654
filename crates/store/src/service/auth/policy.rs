//! How a member hashes new passwords, and how long its tokens work. Only `raftkv etcd` departs from
//! the defaults.

use std::time::Duration;

use argon2::Argon2;
use argon2::password_hash::PasswordHasher;

use crate::command::{PASSWORD_BYTES_MAX, PasswordHash};

/// The length limit of a password with bcrypt, which would ignore further bytes.
const BCRYPT_BYTES_MAX: usize = 72;

/// A member's own rules for passwords and tokens.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LoginPolicy {
    /// The algorithm for new passwords. Stored hashes of either kind keep working.
    pub hasher: Hasher,
    /// An additional limit on a token's lifetime. In any case, a token expires after an hour
    /// without use.
    pub token_ttl: Option<TokenTtl>,
}

/// When a token stops working for new requests. As in etcd, an open stream continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenTtl {
    /// This long after the token's last use, like etcd's simple tokens. A use is recorded up to 11
    /// s late, so the TTL must be well above that.
    SinceUse(Duration),
    /// This long after the login, like a JWT.
    SinceLogin(Duration),
}

/// An algorithm for password hashes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Hasher {
    /// RFC 9106.
    #[default]
    Argon2id,
    /// The only algorithm that etcd verifies.
    Bcrypt {
        /// The binary logarithm of the rounds, from 4 to 31.
        cost: u32,
    },
}

impl Hasher {
    /// Returns the maximum length of a password.
    pub fn password_bytes_max(self) -> usize {
        match self {
            Hasher::Argon2id => PASSWORD_BYTES_MAX,
            Hasher::Bcrypt { .. } => BCRYPT_BYTES_MAX,
        }
    }

    /// Hashes a password with a random salt. The caller checks [`Hasher::password_bytes_max`].
    pub fn hash(self, password: &[u8]) -> PasswordHash {
        PasswordHash(match self {
            Hasher::Argon2id => Argon2::default().hash_password(password).expect("the defaults are valid").to_string(),
            Hasher::Bcrypt { cost } => bcrypt::hash(password, cost).expect("the cost is valid"),
        })
    }
}
