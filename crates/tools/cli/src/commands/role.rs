//! `raftkv role`.

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use raftkv_client::{Access, Client, Error, Permission, Range, Role as Listed};
use serde_json::json;

use super::auth::warn_if_disabled;
use super::{ClientCommand, CommandError, CommandGroup, OutputFormat, Printer, Result};
use crate::keys;
use crate::printer::escape_line;

const EXAMPLES: &str = "\
A request is permitted if the roles of its user together cover all its keys. The role `root` is built in, and permits
everything.

Examples:
  Add a role, and give it to the user ann:
    raftkv role add app
    raftkv user grant ann app
  Grant access to all keys that start with app/, to one key, and to all keys:
    raftkv role grant app readwrite app/ --prefix
    raftkv role grant app read config
    raftkv role grant app read --all
  Revoke a permission:
    raftkv role revoke app config";

/// Manage roles, which permit users to read and write keys
#[derive(Debug, Subcommand)]
#[command(after_help = EXAMPLES)]
pub enum RoleCommand {
    /// Add a role without permissions
    Add(RoleNameArg),
    /// Delete a role, and revoke it from its users
    Delete(RoleNameArg),
    /// Print all roles with their permissions
    List,
    /// Print a role with its permissions
    Get(RoleNameArg),
    /// Permit a role to read or write a key, a prefix or a range
    Grant {
        #[command(flatten)]
        role: RoleNameArg,
        /// What the role may do with the keys
        #[arg(value_parser = access())]
        access: Access,
        #[command(flatten)]
        selection: Selection,
    },
    /// Revoke a permission from a role. Specify the same key, prefix or range as in the grant
    Revoke {
        #[command(flatten)]
        role: RoleNameArg,
        #[command(flatten)]
        selection: Selection,
    },
}

#[derive(Debug, Args)]
pub struct RoleNameArg {
    /// The role's name
    name: String,
}

#[derive(Debug, Args)]
pub struct Selection {
    /// The key, the prefix, or the start of the range
    #[arg(required_unless_present = "all")]
    key: Option<String>,
    /// Every key of the store
    #[arg(long, group = "range", conflicts_with = "key")]
    all: bool,
    /// All keys that start with KEY
    #[arg(long, group = "range")]
    prefix: bool,
    /// All keys from KEY up to, but excluding, END
    #[arg(long, group = "range")]
    end: Option<String>,
    /// All keys greater than or equal to KEY
    #[arg(long, group = "range")]
    no_end: bool,
}

impl Selection {
    fn keys(self) -> Result<Range> {
        let Some(key) = self.key.map(Vec::from) else { return Ok(Range::Prefix(Vec::new())) };
        // An unset variable in a script must not select the whole store.
        if key.is_empty() && self.end.is_none() {
            return Err(CommandError::usage("the key is empty; use --all for every key"));
        }
        if self.prefix {
            Ok(Range::Prefix(key))
        } else if self.end.is_some() || self.no_end {
            Ok(Range::Between { start: key, end: self.end.map(Vec::from) })
        } else {
            Ok(Range::Key(key))
        }
    }
}

fn access() -> impl TypedValueParser<Value = Access> {
    let all = [Access::Read, Access::Write, Access::ReadWrite];
    let find =
        move |typed: String| all.into_iter().find(|access| access_name(*access) == typed).expect("clap has checked it");
    PossibleValuesParser::new(all.map(access_name)).map(find)
}

fn access_name(access: Access) -> &'static str {
    match access {
        Access::Read => "read",
        Access::Write => "write",
        Access::ReadWrite => "readwrite",
    }
}

impl ClientCommand for CommandGroup<RoleCommand> {
    fn default_output(&self) -> OutputFormat {
        if matches!(self.command, RoleCommand::List | RoleCommand::Get(_)) {
            OutputFormat::Table
        } else {
            OutputFormat::Plain
        }
    }

    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let name = match self.command {
            RoleCommand::List => return client.roles().await?.iter().try_for_each(|role| print(role, out)),
            RoleCommand::Get(RoleNameArg { name }) => return print(&client.role(&name).await?, out),
            RoleCommand::Add(RoleNameArg { name }) => {
                client.add_role(&name).await?;
                name
            }
            RoleCommand::Delete(RoleNameArg { name }) => {
                client.delete_role(&name).await?;
                name
            }
            RoleCommand::Grant { role: RoleNameArg { name }, access, selection } => {
                let permission = Permission { access, keys: selection.keys()? };
                client.grant_permission(&name, &permission).await?;
                warn_if_disabled(client).await;
                keys::warn_if_prefix(client, &permission.keys).await;
                name
            }
            RoleCommand::Revoke { role: RoleNameArg { name }, selection } => {
                revoke(client, &name, &selection.keys()?).await?;
                name
            }
        };
        out.result(&json!({ "name": name }), "")
    }
}

/// Revokes a permission. If the role has it for a prefix instead of the key, the error says so.
async fn revoke(client: &Client, role: &str, range: &Range) -> Result<()> {
    let revoked = client.revoke_permission(role, range).await;
    if let (Err(Error::NotFound(why)), Range::Key(key)) = (&revoked, range)
        && let Ok(role) = client.role(role).await
        && role.permissions.iter().any(|granted| matches!(&granted.keys, Range::Prefix(prefix) if prefix == key))
    {
        return Err(Error::NotFound(format!("{why}{}", keys::PREFIX_HINT).into()).into());
    }
    Ok(revoked?)
}

fn print(role: &Listed, out: &mut Printer) -> Result<()> {
    if out.output() == OutputFormat::Json {
        return out.result(&json!(role), "");
    }
    let permissions = Vec::from_iter(role.permissions.iter().map(describe));
    let plain = format!("{}\t{}", escape_line(role.name.as_bytes()), permissions.join("\t"));
    out.result(&json!({ "name": role.name, "permissions": permissions }), &plain)
}

/// Returns the arguments of `role grant` for a permission.
fn describe(permission: &Permission) -> String {
    let access = access_name(permission.access);
    let text = |key: &[u8]| if key.is_empty() { "''".to_owned() } else { escape_line(key) };
    match &permission.keys {
        Range::Key(key) => format!("{access} {}", text(key)),
        Range::Prefix(prefix) if prefix.is_empty() => format!("{access} --all"),
        Range::Prefix(prefix) => format!("{access} {} --prefix", text(prefix)),
        Range::Between { start, end: Some(end) } => format!("{access} {} --end {}", text(start), text(end)),
        Range::Between { start, end: None } => format!("{access} {} --no-end", text(start)),
    }
}
