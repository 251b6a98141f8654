//! `raftkv auth`.

use clap::Subcommand;
use raftkv_client::{Client, Credentials};
use serde_json::json;

use super::private_output::make_stdout_private;
use super::{ClientCommand, CommandError, CommandGroup, Printer, Result};
use crate::error::warn;

const EXAMPLES: &str = "\
While authentication is enabled, each request needs a user whose roles permit it. A cluster enables it when it
first runs with a secret and without --allow-plain, and the secret identifies you as root.

Examples:
  Add the user root, and enable authentication:
    raftkv user add root
    raftkv user grant root root
    raftkv auth enable
  Type the password only once:
    export RAFTKV_TOKEN=$(raftkv auth token --user ann)";

/// Enable or disable authentication, or log in
#[derive(Debug, Subcommand)]
#[command(after_help = EXAMPLES)]
pub enum AuthCommand {
    /// Enable authentication and permission checks. The user root must have the role root
    Enable,
    /// Disable authentication and revoke all tokens. Every client then has full access
    Disable,
    /// Print whether authentication is enabled
    Status,
    /// Log in as --user, and print a token
    ///
    /// Use it in RAFTKV_TOKEN, or in the header `Authorization: Bearer TOKEN`. It works at every
    /// member, and expires after 1 hour without use.
    Token,
}

/// Tells the operator if the user or the permission that was just added has no effect yet.
pub async fn warn_if_disabled(client: &Client) {
    match client.is_auth_enabled().await {
        Ok(true) => {}
        Ok(false) => {
            warn("users and permissions have no effect yet, because authentication is off; see `raftkv help auth`")
        }
        Err(error) => {
            warn(format_args!("the change is applied, but cannot check whether authentication is on: {error}"))
        }
    }
}

impl ClientCommand for CommandGroup<AuthCommand> {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let enabled = match self.command {
            AuthCommand::Enable => {
                client.set_auth_enabled(true).await?;
                true
            }
            AuthCommand::Disable => {
                client.set_auth_enabled(false).await?;
                false
            }
            AuthCommand::Status => client.is_auth_enabled().await?,
            AuthCommand::Token => {
                let Some(Credentials::Password { user, password }) = client.current_credentials() else {
                    return Err(CommandError::usage("cannot get a token without logging in: add --user NAME"));
                };
                let token = client.login(user, password).await?;
                make_stdout_private();
                return out.result(&json!({ "token": token }), &token);
            }
        };
        let plain = if enabled { "authentication is enabled" } else { "authentication is disabled" };
        out.result(&json!({ "enabled": enabled }), plain)
    }
}
