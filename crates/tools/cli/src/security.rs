//! The flags with which a client verifies the servers and identifies itself.
//!
//! They have the names that curl and etcdctl use. `--tls-cert` and its variable belong to the
//! server, so a client on the same machine does not pick up the server's key.

use std::env;
use std::path::{Path, PathBuf};

use clap::Args;
use raftkv_base::message::quote;
use raftkv_client::{Client, Credentials, is_loopback};
use raftkv_config::kind::{Declare, check_path};
use raftkv_tls::{ClientSettings, KeyFiles, SECRET_VARIABLE, SecretSource, Secrets};

use crate::error::{CommandError, Result, warn};
use crate::password::{PasswordSource, variable};

const SECRET_FILE_VARIABLE: &str = "RAFTKV_SECRET_FILE";
const CERT_VARIABLE: &str = "RAFTKV_CERT";
const KEY_VARIABLE: &str = "RAFTKV_KEY";
const USER_VARIABLE: &str = "RAFTKV_USER";
const PASSWORD_FILE_VARIABLE: &str = "RAFTKV_PASSWORD_FILE";
const TOKEN_VARIABLE: &str = "RAFTKV_TOKEN";
const PASSWORD_VARIABLE: &str = "RAFTKV_PASSWORD";

// The flags for a cluster. A doc comment would replace the help of the command.
#[derive(Debug, Clone, Args)]
pub struct Security {
    /// Cluster secret file, to verify the servers and log in as root. Or set RAFTKV_SECRET [env:
    /// RAFTKV_SECRET_FILE]
    #[arg(long, global = true, credential(), value_name = "FILE", env = SECRET_FILE_VARIABLE)]
    secret_file: Option<PathBuf>,

    /// Verify the servers with these CAs instead of the system's [env: RAFTKV_CACERT]
    #[arg(long, global = true, protective(), value_name = "FILE", env = "RAFTKV_CACERT")]
    cacert: Option<PathBuf>,

    /// Authenticate with this client certificate [env: RAFTKV_CERT]
    #[arg(long, global = true, credential(), value_name = "FILE", env = CERT_VARIABLE)]
    cert: Option<PathBuf>,

    /// The private key of the certificate [env: RAFTKV_KEY]
    // The field is clap's ID for the flag, so it must differ from the argument KEY.
    #[arg(long = "key", global = true, credential(), value_name = "FILE", env = KEY_VARIABLE)]
    private_key: Option<PathBuf>,

    /// Log in as this user with a password, instead of a certificate or RAFTKV_TOKEN [env:
    /// RAFTKV_USER]
    // The field must differ from the argument USER of `raftkv user`.
    #[arg(long = "user", global = true, credential(), value_name = "NAME", env = USER_VARIABLE)]
    login: Option<String>,

    /// Read the password from the first line of this file, instead of RAFTKV_PASSWORD or a prompt
    /// [env: RAFTKV_PASSWORD_FILE]
    #[arg(long, global = true, credential(), value_name = "FILE", env = PASSWORD_FILE_VARIABLE)]
    password_file: Option<PathBuf>,
}

impl Security {
    /// Returns a client. Reads the files, and asks for a password if necessary.
    pub fn client(&self, endpoints: &str) -> Result<Client> {
        let (flag, overridden) = self.overridden();
        if let Some(name) = overridden.iter().find(|name| env::var_os(name).is_some_and(|value| !value.is_empty())) {
            warn(format_args!("ignoring {name}, because --{flag} decides the user"));
        }
        let settings = self.tls_settings()?;
        let has_credentials = self.user()?.is_some() || self.variable(TOKEN_VARIABLE)?.is_some();
        // A password or a token that leaves this machine turns TLS on. An explicit `http://`
        // overrides that, with the warning below.
        let needs_tls = has_credentials && !is_loopback(endpoints);
        let has_tls_flags = settings.secrets.is_some() || settings.ca.is_some() || settings.identity.is_some();
        let client =
            if has_tls_flags || needs_tls { Client::with_tls(endpoints, &settings)? } else { Client::new(endpoints)? };
        if needs_tls && client.tls().is_none() {
            warn("http:// sends the password or the token unencrypted; use https://");
        }
        match self.credentials()? {
            Some(credentials) => Ok(client.credentials(credentials)),
            None => Ok(client),
        }
    }

    /// Returns the flags that give another command the same credentials, quoted for a shell.
    pub fn to_flags(&self) -> Vec<String> {
        let Security { secret_file, cacert, cert, private_key, login, password_file } = self;
        let files = [
            ("secret-file", secret_file),
            ("cacert", cacert),
            ("cert", cert),
            ("key", private_key),
            ("password-file", password_file),
        ];
        let files = files.into_iter().filter_map(|(flag, file)| Some(format!("--{flag}={}", quote(file.as_ref()?))));
        files.chain(login.iter().map(|user| format!("--user={}", quote(user)))).collect()
    }

    /// Returns the file with the secret, from the flag or from its variable.
    pub fn secret_file(&self) -> Result<Option<PathBuf>> {
        self.file(&self.secret_file, SECRET_FILE_VARIABLE)
    }

    /// Reads the secret, and names the certificate files.
    pub fn tls_settings(&self) -> Result<ClientSettings> {
        let secrets = read_secrets(self.secret_file()?.as_deref())?;
        let identity = match (self.file(&self.cert, CERT_VARIABLE)?, self.file(&self.private_key, KEY_VARIABLE)?) {
            (Some(certificate), Some(key)) => Some(KeyFiles { certificate, key }),
            (Some(_), None) => return Err(needs("cert", "key")),
            (None, Some(_)) => return Err(needs("key", "cert")),
            (None, None) => None,
        };
        Ok(ClientSettings { secrets, ca: self.cacert.clone(), identity })
    }

    /// Returns the flag that decides the user, and the variables that it overrides.
    ///
    /// The server prefers a password or a token to a certificate, and the client prefers a
    /// certificate to the secret. So these variables would take precedence over the flag. The
    /// others still apply, because the TLS handshake may need them.
    fn overridden(&self) -> (&'static str, &'static [&'static str]) {
        if self.login.is_some() || self.password_file.is_some() {
            ("user", &[])
        } else if self.cert.is_some() || self.private_key.is_some() {
            ("cert", &[USER_VARIABLE, PASSWORD_FILE_VARIABLE, TOKEN_VARIABLE])
        } else if self.secret_file.is_some() {
            ("secret-file", &[USER_VARIABLE, PASSWORD_FILE_VARIABLE, CERT_VARIABLE, KEY_VARIABLE, TOKEN_VARIABLE])
        } else {
            ("", &[])
        }
    }

    /// Returns a variable, unless a flag overrides it.
    fn variable(&self, name: &str) -> Result<Option<String>> {
        if self.overridden().1.contains(&name) { Ok(None) } else { variable(name) }
    }

    /// Returns the file that a flag names, or else its variable.
    fn file(&self, typed: &Option<PathBuf>, name: &str) -> Result<Option<PathBuf>> {
        if typed.is_some() {
            return Ok(typed.clone());
        }
        let Some(path) = self.variable(name)? else { return Ok(None) };
        check_path(name, path.as_ref()).map_err(CommandError::Usage)?;
        Ok(Some(path.into()))
    }

    fn user(&self) -> Result<Option<String>> {
        if self.login.is_some() { Ok(self.login.clone()) } else { self.variable(USER_VARIABLE) }
    }

    pub fn has_password_file(&self) -> Result<bool> {
        Ok(self.file(&self.password_file, PASSWORD_FILE_VARIABLE)?.is_some())
    }

    pub fn credentials(&self) -> Result<Option<Credentials>> {
        let file = self.file(&self.password_file, PASSWORD_FILE_VARIABLE)?;
        let Some(user) = self.user()? else {
            if file.is_some() {
                return Err(needs("password-file", "user"));
            }
            return Ok(self.variable(TOKEN_VARIABLE)?.map(Credentials::Token));
        };
        // etcdctl and curl take NAME:PASSWORD. The error must not repeat it.
        if user.contains(':') {
            return Err(CommandError::Usage(format!(
                "--user takes only a name; use a prompt, --password-file or {PASSWORD_VARIABLE}"
            )));
        }
        let source = PasswordSource { file: file.as_deref(), flag: "password-file", variable: PASSWORD_VARIABLE };
        let password = source.read(&user)?;
        Ok(Some(Credentials::Password { user, password }))
    }
}

/// Returns the error for `flag` without `other`. clap's `requires` cannot do this check, because it
/// would miss a flag that follows a subcommand.
fn needs(flag: &str, other: &str) -> CommandError {
    CommandError::Usage(format!("--{flag} needs --{other}"))
}

/// Reads the secrets from a file, or else from `RAFTKV_SECRET`. Warns if everyone can read the
/// file.
pub fn read_secrets(file: Option<&Path>) -> Result<Option<Secrets>> {
    let Some(file) = file else {
        let Some(text) = env::var_os(SECRET_VARIABLE) else { return Ok(None) };
        // An empty variable is an error, so that a failed `$(cat secret)` never turns TLS off.
        return Ok(Some(Secrets::parse(&text.to_string_lossy(), SECRET_VARIABLE)?));
    };
    let source = SecretSource::File(file.to_owned());
    let secrets = source.read()?;
    if let Some(warning) = source.warning() {
        warn(warning);
    }
    Ok(Some(secrets))
}
