//! The flags with which a client verifies the servers and identifies itself.
//!
//! They have the names that curl and etcdctl use. `--tls-cert` and its variable belong to the
//! server, so a client on the same machine does not pick up the server's key.

use std::env;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use clap::{Args, Command};
use raftkv_client::{Client, Credentials, is_loopback};
use raftkv_config::kind::Declare;
use raftkv_config::sources::{Variables, variable_for};
use raftkv_tls::{ClientSettings, KeyFiles, SECRET_VARIABLE, SecretSource, Secrets};

use crate::error::{CommandError, Result, warn};
use crate::password::{PasswordSource, variable};
use crate::repeats::is_given;

const TOKEN_VARIABLE: &str = "RAFTKV_TOKEN";
const PASSWORD_VARIABLE: &str = "RAFTKV_PASSWORD";

// The flags for a cluster. A doc comment would replace the help of the command.
#[derive(Debug, Args)]
pub struct Security {
    /// Cluster secret file, to verify the servers and log in as root. Or set RAFTKV_SECRET [env:
    /// RAFTKV_SECRET_FILE]
    #[arg(long, global = true, protective(), value_name = "FILE", env = "RAFTKV_SECRET_FILE")]
    secret_file: Option<PathBuf>,

    /// Verify the servers with these CAs instead of the system's [env: RAFTKV_CACERT]
    #[arg(long, global = true, protective(), value_name = "FILE", env = "RAFTKV_CACERT")]
    cacert: Option<PathBuf>,

    /// Authenticate with this client certificate [env: RAFTKV_CERT]
    #[arg(long, global = true, protective(), value_name = "FILE", env = "RAFTKV_CERT")]
    cert: Option<PathBuf>,

    /// The private key of the certificate [env: RAFTKV_KEY]
    // The field is clap's ID for the flag, so it must differ from the argument KEY.
    #[arg(long = "key", global = true, protective(), value_name = "FILE", env = "RAFTKV_KEY")]
    private_key: Option<PathBuf>,

    /// Log in as this user with a password, instead of a certificate or RAFTKV_TOKEN [env:
    /// RAFTKV_USER]
    // The field must differ from the argument USER of `raftkv user`.
    #[arg(long = "user", global = true, protective(), value_name = "NAME", env = "RAFTKV_USER")]
    login: Option<String>,

    /// Read the password from the first line of this file, instead of RAFTKV_PASSWORD or a prompt
    /// [env: RAFTKV_PASSWORD_FILE]
    #[arg(long, global = true, protective(), value_name = "FILE", env = "RAFTKV_PASSWORD_FILE")]
    password_file: Option<PathBuf>,

    /// Ignore RAFTKV_TOKEN
    // `prefer_flags` adds this flag. The token has no flag of its own that could override it.
    #[arg(long, global = true, hide = true)]
    ignore_token: bool,
}

/// Makes credentials on the command line override any other kind of credentials in the environment.
///
/// The server prefers a password or a token to a certificate, and the client prefers a certificate
/// to the secret. So this function removes the variables that would take precedence over the flag.
/// It keeps the other variables, which the TLS handshake may still need.
///
/// `args` are normalized, so `args[1]` is the command. Returns a warning if an ignored variable was
/// set.
pub fn prefer_flags(command: &Command, args: &mut Vec<OsString>, variables: &mut Variables) -> Option<String> {
    let has_any = |names: &[&str]| names.iter().any(|name| is_given(args, name));
    let is_client = command.get_arguments().any(|flag| flag.get_id() == "ignore_token");
    let (winner, overridden) = if !is_client || has_any(&["user", "password-file"]) {
        return None;
    } else if has_any(&["cert", "key"]) {
        ("cert", &["user", "password-file"][..])
    } else if has_any(&["secret-file"]) {
        ("secret-file", &["user", "password-file", "cert", "key"][..])
    } else {
        return None;
    };
    let mut identities = overridden.iter().map(|flag| variable_for(flag)).chain([TOKEN_VARIABLE.to_owned()]);
    let ignored = identities.find(|name| variables.get(OsStr::new(name)).is_some_and(|value| !value.is_empty()));
    for flag in overridden {
        variables.remove(OsStr::new(&variable_for(flag)));
    }
    args.insert(2, "--ignore-token".into());
    ignored.map(|name| format!("ignoring {name}, because --{winner} decides the user"))
}

impl Security {
    /// Returns a client. Reads the files, and asks for a password if necessary.
    pub fn client(&self, endpoints: &str) -> Result<Client> {
        let secrets = read_secrets(self.secret_file.as_deref())?;
        let has_credentials = self.login.is_some() || self.token()?.is_some();
        // A password or a token that leaves this machine turns TLS on. An explicit `http://`
        // overrides that, with the warning below.
        let needs_tls = has_credentials && !is_loopback(endpoints);
        let settings = ClientSettings { secrets, ca: self.cacert.clone(), identity: self.identity()? };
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

    fn token(&self) -> Result<Option<String>> {
        if self.ignore_token { Ok(None) } else { variable(TOKEN_VARIABLE) }
    }

    fn identity(&self) -> Result<Option<KeyFiles>> {
        match (self.cert.clone(), self.private_key.clone()) {
            (Some(certificate), Some(key)) => Ok(Some(KeyFiles { certificate, key })),
            (Some(_), None) => Err(needs("cert", "key")),
            (None, Some(_)) => Err(needs("key", "cert")),
            (None, None) => Ok(None),
        }
    }

    fn credentials(&self) -> Result<Option<Credentials>> {
        let Some(user) = self.login.clone() else {
            if self.password_file.is_some() {
                return Err(needs("password-file", "user"));
            }
            return Ok(self.token()?.map(Credentials::Token));
        };
        // etcdctl and curl take NAME:PASSWORD. The error must not repeat it.
        if user.contains(':') {
            return Err(CommandError::Usage(format!(
                "--user takes only a name; use a prompt, --password-file or {PASSWORD_VARIABLE}"
            )));
        }
        let source =
            PasswordSource { file: self.password_file.as_deref(), flag: "password-file", variable: PASSWORD_VARIABLE };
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
