//! `raftkv secret`.

use clap::{Args, Subcommand};
use serde_json::json;

use super::private_output::make_stdout_private;
use super::{Printer, Result};
use crate::client::Local;

const EXAMPLES: &str = "\
Members that share a secret use TLS and authentication, and need no certificate files. The secret gives full access to
the cluster. Give applications a password (`raftkv help user`) or a certificate (`raftkv help cert`) instead.

Examples:
  Create the secret once, and then copy the file to each member:
    raftkv secret new > secret
  Start each member with the secret:
    raftkv --secret-file secret \\
      --cluster https://kv1:9021,https://kv2:9021,https://kv3:9021
  Write a key as root:
    raftkv put greeting hello --secret-file secret";

/// Create the secret that secures a cluster
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Secret {
    #[command(subcommand)]
    command: SecretCommand,
    #[command(flatten)]
    local: Local,
}

#[derive(Debug, Subcommand)]
enum SecretCommand {
    /// Print a new secret: 32 random bytes as 64 hex digits
    ///
    /// If stdout is an empty file that everyone may read, it gets the mode 0600 first.
    New,
}

impl Secret {
    pub fn run(self) -> Result<()> {
        let SecretCommand::New = self.command;
        self.local.run(new)
    }
}

fn new(out: &mut Printer) -> Result<()> {
    let secret = raftkv_tls::Secret::generate()?;
    make_stdout_private();
    out.result(&json!({ "secret": secret.to_string(), "fingerprint": secret.fingerprint() }), &secret.to_string())
}
