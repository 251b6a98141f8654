//! `raftkv user`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use raftkv_client::{Client, User as Listed};
use serde_json::json;

use super::auth::warn_if_disabled;
use super::{ClientCommand, CommandError, CommandGroup, OutputFormat, Printer, Result};
use crate::password::PasswordSource;
use crate::printer::escape_line;

const EXAMPLES: &str = "\
A user may do what its roles permit: see `raftkv help role`. The role `root` permits everything, including these
commands. Permissions apply once authentication is enabled: see `raftkv help auth`.

Examples:
  Add a user, and type the new password at the prompt:
    raftkv user add ann
  Add a user for a certificate from `raftkv cert user web`:
    raftkv user add web --no-password
  Give ann the role app, and send a request as ann:
    raftkv user grant ann app
    raftkv get app/color --user ann";

/// Manage users, their passwords and their roles
#[derive(Debug, Subcommand)]
#[command(after_help = EXAMPLES)]
pub enum UserCommand {
    /// Add a user without roles
    Add {
        #[command(flatten)]
        login: LoginArgs,
        /// Create the user without a password, for login with a client certificate
        #[arg(long, conflicts_with = "new_password_file")]
        no_password: bool,
    },
    /// Delete a user, revoke its tokens and cancel its watches
    Delete(UserNameArg),
    /// Print all users with their roles
    List,
    /// Print a user with its roles
    Get(UserNameArg),
    /// Change a user's password, and revoke its tokens
    Passwd(LoginArgs),
    /// Grant a role to a user
    Grant(Assignment),
    /// Revoke a role from a user
    Revoke(Assignment),
}

#[derive(Debug, Args)]
pub struct UserNameArg {
    /// The user's name
    name: String,
}

#[derive(Debug, Args)]
pub struct LoginArgs {
    /// The user's name
    name: String,
    /// Read the new password from the first line of FILE [default: RAFTKV_NEW_PASSWORD, or a
    /// prompt]
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct Assignment {
    /// The user's name
    name: String,
    /// The role's name
    role: String,
}

impl LoginArgs {
    fn password(&self) -> Result<String> {
        let file = self.new_password_file.as_deref();
        PasswordSource { file, flag: "new-password-file", variable: "RAFTKV_NEW_PASSWORD" }.read_new(&self.name)
    }
}

impl ClientCommand for CommandGroup<UserCommand> {
    fn default_output(&self) -> OutputFormat {
        if matches!(self.command, UserCommand::List | UserCommand::Get(_)) {
            OutputFormat::Table
        } else {
            OutputFormat::Plain
        }
    }

    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let name = match self.command {
            UserCommand::List => return client.users().await?.iter().try_for_each(|user| print(user, out)),
            UserCommand::Get(UserNameArg { name }) => return print(&client.user(&name).await?, out),
            // etcdctl takes NAME:PASSWORD. The error must not repeat it.
            UserCommand::Add { login, no_password: false } if login.name.contains(':') => {
                let why = "give only the user's name, without ':'; the password comes from a prompt, \
                           --new-password-file or RAFTKV_NEW_PASSWORD";
                return Err(CommandError::Usage(why.to_owned()));
            }
            UserCommand::Add { login, no_password } => {
                let password = if no_password { None } else { Some(login.password()?) };
                client.add_user(&login.name, password.as_deref()).await?;
                warn_if_disabled(client).await;
                login.name
            }
            UserCommand::Delete(UserNameArg { name }) => {
                client.delete_user(&name).await?;
                name
            }
            UserCommand::Passwd(login) => {
                client.set_password(&login.name, &login.password()?).await?;
                login.name
            }
            UserCommand::Grant(Assignment { name, role }) => {
                client.grant_role(&name, &role).await?;
                warn_if_disabled(client).await;
                name
            }
            UserCommand::Revoke(Assignment { name, role }) => {
                client.revoke_role(&name, &role).await?;
                name
            }
        };
        out.result(&json!({ "name": name }), "")
    }
}

fn print(user: &Listed, out: &mut Printer) -> Result<()> {
    let [name, roles] = [&user.name, &user.roles.join(" ")].map(|text| escape_line(text.as_bytes()));
    out.row(&json!(user), &["name", "roles", "has_password"], &format!("{name}\t{roles}"))
}
