//! The flags with which a client verifies the servers and identifies itself.
//!
//! They have the names that curl and etcdctl use. `--tls-cert` and its variable belong to the
//! server, so a client on the same machine does not pick up the server's key.

use std::env;
use std::path::{Path, PathBuf};

use clap::{Arg, ArgMatches, Args, Command, FromArgMatches, value_parser};
use raftkv_client::{Client, Credentials, is_loopback};
use raftkv_tls::{ClientSettings, KeyFiles, SecretSource, Secrets};

use super::error::{CommandError, Result, warn};
use super::password::{PasswordSource, variable};
use crate::config::kind::Declare;
use crate::config::sources::variable_for;

/// The flags for a cluster.
pub type Security = Flags<false>;
/// The same flags for the source of an import, such as `--from-cacert` and `RAFTKV_FROM_PASSWORD`.
pub type SourceSecurity = Flags<true>;

#[derive(Debug)]
pub struct Flags<const IS_SOURCE: bool> {
    secret_file: Option<PathBuf>,
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    user: Option<String>,
    password_file: Option<PathBuf>,
}

impl<const IS_SOURCE: bool> Flags<IS_SOURCE> {
    /// Returns a client. Reads the files, and asks for a password if necessary.
    pub fn client(&self, endpoints: &str) -> Result<Client> {
        let secrets = read_secrets(self.secret_file.as_deref(), &Self::variable("secret"))?;
        let has_credentials = self.user.is_some() || variable(&Self::variable("token"))?.is_some();
        // A password or a token that leaves this machine turns TLS on. An explicit `http://`
        // overrides that, with the warning below.
        let needs_tls = has_credentials && !is_loopback(endpoints);
        let settings = ClientSettings { secrets, ca: self.ca.clone(), identity: self.identity()? };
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

    fn identity(&self) -> Result<Option<KeyFiles>> {
        match (self.cert.clone(), self.key.clone()) {
            (Some(certificate), Some(key)) => Ok(Some(KeyFiles { certificate, key })),
            (Some(_), None) => Err(Self::needs("cert", "key")),
            (None, Some(_)) => Err(Self::needs("key", "cert")),
            (None, None) => Ok(None),
        }
    }

    fn credentials(&self) -> Result<Option<Credentials>> {
        let Some(user) = self.user.clone() else {
            if self.password_file.is_some() {
                return Err(Self::needs("password-file", "user"));
            }
            let token = variable(&Self::variable("token"))?;
            return Ok(token.map(Credentials::Token));
        };
        let flag = &Self::flag("password-file");
        let variable = &Self::variable("password");
        // etcdctl and curl take NAME:PASSWORD. The error must not repeat it.
        if user.contains(':') {
            let user = Self::flag("user");
            return Err(CommandError::Usage(format!(
                "--{user} takes only a name; use a prompt, --{flag} or {variable}"
            )));
        }
        let password = PasswordSource { file: self.password_file.as_deref(), flag, variable }.read(&user)?;
        Ok(Some(Credentials::Password { user, password }))
    }

    /// Returns the error for `flag` without `other`. clap's `requires` cannot check that, because
    /// it would miss a flag that follows a subcommand.
    fn needs(flag: &str, other: &str) -> CommandError {
        CommandError::Usage(format!("--{} needs --{}", Self::flag(flag), Self::flag(other)))
    }

    fn flag(name: &str) -> String {
        format!("{}{name}", if IS_SOURCE { "from-" } else { "" })
    }

    fn variable(name: &str) -> String {
        variable_for(&Self::flag(name))
    }
}

// The derive macro cannot add a prefix to the flags.
impl<const IS_SOURCE: bool> Args for Flags<IS_SOURCE> {
    fn augment_args(command: Command) -> Command {
        let arg = |name: &str, help: &str| {
            let variable = Self::variable(name);
            let help = format!("{help} [env: {variable}]");
            // The variable serves as clap's ID, because `key` is taken by the argument KEY.
            Arg::new(&variable).long(Self::flag(name)).help(help).env(variable).global(true).protective()
        };
        let file = |name, help: &str| arg(name, help).value_name("FILE").value_parser(value_parser!(PathBuf));
        let [secret, password, token] = ["secret", "password", "token"].map(Self::variable);
        command.args([
            file(
                "secret-file",
                &format!("Verify the servers and act as root with the cluster secret, or set {secret}"),
            ),
            file("cacert", "Verify the servers with these CAs instead of the system's"),
            file("cert", "Identify as the user in this certificate"),
            file("key", "The private key of the certificate"),
            arg("user", &format!("Identify as this user with a password, instead of a certificate or {token}"))
                .value_name("NAME"),
            file("password-file", &format!("Read the password from the first line, instead of {password} or a prompt")),
        ])
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<const IS_SOURCE: bool> FromArgMatches for Flags<IS_SOURCE> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let file = |name| matches.get_one::<PathBuf>(&Self::variable(name)).cloned();
        Ok(Flags {
            secret_file: file("secret-file"),
            ca: file("cacert"),
            cert: file("cert"),
            key: file("key"),
            user: matches.get_one::<String>(&Self::variable("user")).cloned(),
            password_file: file("password-file"),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Reads the secrets from a file, or else from the variable `name`. Warns if everyone can read the
/// file.
pub fn read_secrets(file: Option<&Path>, name: &str) -> Result<Option<Secrets>> {
    let Some(file) = file else {
        let Some(text) = env::var_os(name) else { return Ok(None) };
        // An empty variable is an error, so that a failed `$(cat secret)` never turns TLS off.
        return Ok(Some(Secrets::parse(&text.to_string_lossy(), name)?));
    };
    let source = SecretSource::File(file.to_owned());
    let secrets = source.read()?;
    if let Some(warning) = source.warning() {
        warn(warning);
    }
    Ok(Some(secrets))
}
