//! `raftkv cert`.

use std::fs::Permissions;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use raftkv_config::kind::Declare;
use raftkv_config::values::value;
use raftkv_tls::{SECRET_VARIABLE, Secrets};
use serde_json::json;
use tempfile::NamedTempFile;

use super::private_output::make_stdout_private;
use super::{CommandError, Printer, Result};
use crate::client::Local;
use crate::security::read_secrets;

const EXAMPLES: &str = "\
These commands need only the secret, not a running cluster. Certificates cannot be revoked: if one is lost, delete its
user and never use that name again.

Examples:
  Save the CA certificate:
    raftkv cert ca --secret-file secret > ca.crt
  Write web.crt and web.key, add their user, and log in with them:
    raftkv cert user web --secret-file secret
    raftkv user add web --no-password --secret-file secret
    curl --cacert ca.crt --cert web.crt --key web.key \\
      https://kv1:9121/v1/users/web";

/// Create certificates for clients from the cluster secret
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Cert {
    #[command(subcommand)]
    command: CertCommand,

    /// The cluster secret [default: RAFTKV_SECRET_FILE, or the secret in RAFTKV_SECRET]
    #[arg(long, protective(), global = true, env = "RAFTKV_SECRET_FILE", value_name = "FILE")]
    secret_file: Option<PathBuf>,

    #[command(flatten)]
    local: Local,
}

#[derive(Debug, Subcommand)]
enum CertCommand {
    /// Print the CA certificate with which clients verify the members, one for each secret in the
    /// file
    Ca,
    /// Write NAME.crt and NAME.key, which identify a client as the user NAME for 1 year
    User {
        /// The user's name
        #[arg(value_parser = value(user_name))]
        name: String,
        /// The directory for the files. Existing files are never replaced
        #[arg(long, value_name = "DIR", default_value = ".")]
        dir: PathBuf,
        /// Print the certificate and its private key instead of writing files, for example in a
        /// container
        #[arg(long, conflicts_with = "dir")]
        stdout: bool,
    },
}

impl Cert {
    pub fn run(self) -> Result<()> {
        let missing = || CommandError::Usage(format!("no secret: use --secret-file or {SECRET_VARIABLE}"));
        let secrets = read_secrets(self.secret_file.as_deref())?.ok_or_else(missing)?;
        self.local.run(|out| match self.command {
            CertCommand::Ca => {
                let pem = secrets.client_ca_pem()?;
                out.result(&json!({ "ca": pem, "fingerprints": secrets.fingerprints() }), pem.trim_end())
            }
            CertCommand::User { name, stdout: true, .. } => {
                let issued = secrets.user_certificate(&name)?;
                let pem = format!("{}{}", issued.certificate_pem, issued.key_pem);
                make_stdout_private();
                out.result(&json!({ "pem": pem }), pem.trim_end())
            }
            CertCommand::User { name, dir, stdout: false } => write_user(&secrets, &name, &dir, out),
        })
    }
}

fn user_name(text: &str) -> Result<String, String> {
    if text.is_empty() || text.contains('/') {
        return Err("the user name is used as a file name, so it cannot be empty or contain a slash".to_owned());
    }
    Ok(text.to_owned())
}

fn write_user(secrets: &Secrets, name: &str, dir: &Path, out: &mut Printer) -> Result<()> {
    let issued = secrets.user_certificate(name)?;
    let [cert, key] = ["crt", "key"].map(|extension| dir.join(format!("{name}.{extension}")));
    if let Some(path) = [&cert, &key].into_iter().find(|path| path.exists()) {
        return Err(CommandError::File(format!("{} exists; move it away, or use --dir", path.display())));
    }
    for (path, pem, mode) in [(&key, &issued.key_pem, 0o600), (&cert, &issued.certificate_pem, 0o644)] {
        create(dir, path, pem, mode)
            .map_err(|error| CommandError::File(format!("write {}: {error}; use --dir or --stdout", path.display())))?;
    }
    let [cert, key] = [cert, key].map(|path| path.display().to_string());
    out.result(&json!({ "cert": cert, "key": key }), &format!("wrote {cert} and {key}"))
}

/// Creates the file `path` in `dir`, and fails if it exists. A failure leaves no partial file.
fn create(dir: &Path, path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let mut file = NamedTempFile::new_in(dir)?;
    file.write_all(text.as_bytes())?;
    file.as_file().set_permissions(Permissions::from_mode(mode))?;
    file.persist_noclobber(path)?.sync_all()
}
