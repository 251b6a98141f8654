//! The cluster secret, and the file that holds it.

#[cfg(unix)]
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{env, fmt, fs};

use raftkv_base::message::quote_path;
use raftkv_base::text::trimmed_lines;
use raftkv_base::{hex, typed_path};

use crate::authority::{Authority, CaKind, UserCertificate};
use crate::certificate::read;
use crate::error::Error;

/// The environment variable that can replace the secret file.
pub const SECRET_VARIABLE: &str = "RAFTKV_SECRET";

/// 32 random bytes, from which all members derive the same CAs.
///
/// `Display` writes the secret as 64 hex digits. `Debug` hides it.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret([u8; 32]);

impl Secret {
    /// Creates a random secret.
    pub fn generate() -> Result<Self, Error> {
        let mut bytes = [0; 32];
        getrandom::fill(&mut bytes).map_err(Error::Random)?;
        Ok(Secret(bytes))
    }

    /// Returns 16 hex digits that identify the secret without revealing it. They are also in the
    /// name of its client CA.
    pub fn fingerprint(&self) -> String {
        self.authority(CaKind::Client).fingerprint()
    }

    pub(crate) fn authority(&self, kind: CaKind) -> Authority {
        Authority::derive(&self.0, kind)
    }

    /// Accepts only 64 hex digits. A passphrase would be too weak, because any client can fetch a
    /// derived certificate and use it to brute-force the secret offline.
    pub(crate) fn from_hex(text: &str) -> Option<Self> {
        let digits: Vec<u8> = text.chars().map(|digit| Some(digit.to_digit(16)? as u8)).collect::<Option<_>>()?;
        let digits: [u8; 64] = digits.try_into().ok()?;
        Some(Secret(std::array::from_fn(|index| digits[2 * index] << 4 | digits[2 * index + 1])))
    }
}

impl fmt::Display for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.0))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// One or more secrets. The first one signs, and all are trusted, which allows a rotation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Secrets(Vec<Secret>);

impl Secrets {
    /// Parses one secret per line, and skips empty lines. Errors name `origin`.
    pub fn parse(text: &str, origin: &str) -> Result<Self, Error> {
        let mut secrets = Vec::new();
        for (number, line) in (1..).zip(trimmed_lines(text)) {
            if line.is_empty() {
                continue;
            }
            let Some(secret) = Secret::from_hex(line) else {
                return Err(Error::Secret { origin: format!("line {number} of {origin}") });
            };
            secrets.push(secret);
        }
        if secrets.is_empty() {
            return Err(Error::SecretMissing { origin: origin.to_owned() });
        }
        Ok(Secrets(secrets))
    }

    /// Returns the fingerprint of each secret, starting with the one that signs.
    pub fn fingerprints(&self) -> Vec<String> {
        self.0.iter().map(Secret::fingerprint).collect()
    }

    /// Returns the client CAs of all secrets as PEM. Clients verify the servers with them.
    pub fn client_ca_pem(&self) -> Result<String, Error> {
        self.authorities(CaKind::Client).map(|authority| Ok(authority.certificate()?.pem())).collect()
    }

    /// Creates a key and a certificate that logs in as `user` for one year.
    pub fn user_certificate(&self, user: &str) -> Result<UserCertificate, Error> {
        Ok(self.signer(CaKind::Client).issue_user(user)?.into_pem())
    }

    pub(crate) fn signer(&self, kind: CaKind) -> Authority {
        self.0[0].authority(kind)
    }

    pub(crate) fn authorities(&self, kind: CaKind) -> impl Iterator<Item = Authority> {
        self.0.iter().map(move |secret| secret.authority(kind))
    }
}

impl From<Secret> for Secrets {
    fn from(secret: Secret) -> Self {
        Secrets(vec![secret])
    }
}

/// Where the secrets come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SecretSource {
    File(PathBuf),
    /// The variable [`SECRET_VARIABLE`], with the same content as a file.
    Environment,
}

impl SecretSource {
    /// Returns `file` if there is one, or else the environment if it has the variable.
    ///
    /// An empty variable counts, so that a failed `$(cat secret)` is an error and never turns TLS
    /// off.
    pub fn find(file: Option<&Path>) -> Option<Self> {
        let file = file.map(|path| SecretSource::File(path.to_owned()));
        file.or_else(|| env::var_os(SECRET_VARIABLE).map(|_| SecretSource::Environment))
    }

    /// Reads the secrets.
    pub fn read(&self) -> Result<Secrets, Error> {
        match self {
            SecretSource::File(path) => {
                let name = path.display().to_string();
                match read(path) {
                    Ok(content) => Secrets::parse(&content, &typed_path::shown(path).to_string_lossy()),
                    // After `--secret-file $(cat secret)`, the path is the secret. Do not print it.
                    Err(_) if Secrets::parse(&name, "").is_ok() => Err(Error::SecretAsPath),
                    Err(error) => Err(error),
                }
            }
            SecretSource::Environment => {
                Secrets::parse(&env::var_os(SECRET_VARIABLE).unwrap_or_default().to_string_lossy(), SECRET_VARIABLE)
            }
        }
    }

    /// Returns a warning if every user of the machine can read the secrets.
    #[cfg(unix)]
    pub fn warning(&self) -> Option<String> {
        let SecretSource::File(path) = self else { return None };
        let is_public = fs::metadata(path).is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o004 != 0);
        let (name, argument) = (path.display(), quote_path(path));
        is_public.then(|| format!("{name} is readable by everyone on this machine; run `chmod 600 {argument}`"))
    }
}
