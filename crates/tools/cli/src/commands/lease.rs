//! `raftkv lease`.

use std::time::Duration;

use clap::{Args, Subcommand};
use raftkv_client::{Client, Error};
use raftkv_config::values::duration;
use serde_json::json;

use super::{ClientCommand, CommandGroup, Printer, Result};
use crate::client::{TTL_MAX, TTL_MIN, lease_id};
use crate::printer::escape_line;

/// Manage leases, which delete their keys when they expire
#[derive(Debug, Subcommand)]
pub enum LeaseCommand {
    /// Create a lease that expires unless it is renewed within its TTL
    Grant {
        /// Time to live, such as 30s, up to 3660d
        #[arg(value_parser = duration(TTL_MIN..=TTL_MAX))]
        ttl: Duration,
    },
    /// Reset the TTL of a lease
    Renew {
        #[command(flatten)]
        id: LeaseIdArg,

        /// Keep renewing it until this command is stopped, or the lease has ended
        #[arg(long)]
        keep_alive: bool,
    },
    /// Revoke a lease and delete its keys
    Revoke(LeaseIdArg),
    /// Print a lease with its keys
    Get(LeaseIdArg),
    /// Print the IDs of all leases
    List,
}

#[derive(Debug, Args)]
pub struct LeaseIdArg {
    /// The lease ID, as printed by `lease grant`
    #[arg(value_parser = lease_id)]
    id: u64,
}

impl ClientCommand for CommandGroup<LeaseCommand> {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        match self.command {
            LeaseCommand::Grant { ttl } => {
                let id = client.grant(ttl).await?;
                out.result(&json!({ "lease": id }), &id.to_string())
            }
            LeaseCommand::Renew { id: LeaseIdArg { id }, keep_alive } => {
                if keep_alive {
                    return Err(renew_until_ended(client, id).await.into());
                }
                client.renew(id).await?;
                out.result(&json!({ "lease": id }), "")
            }
            LeaseCommand::Revoke(LeaseIdArg { id }) => {
                client.revoke(id).await?;
                out.result(&json!({ "lease": id }), "")
            }
            LeaseCommand::Get(LeaseIdArg { id }) => get(client, id, out).await,
            LeaseCommand::List => {
                let ids = client.leases().await?;
                let plain: Vec<String> = ids.iter().map(u64::to_string).collect();
                out.result(&json!({ "leases": ids }), &plain.join("\n"))
            }
        }
    }
}

/// Renews a lease until the cluster reports its end or rejects this client, and returns that error.
///
/// A lease can outlast any outage, because its countdown pauses without a leader. So this function
/// keeps retrying, unless no endpoint has ever responded. In that case, the endpoints are probably
/// wrong.
async fn renew_until_ended(client: &Client, id: u64) -> Error {
    loop {
        // Each `keep_alive` begins with an ordinary request, whose retries print a warning. So the
        // user learns of an outage, although the later renewals retry silently.
        let error = match client.keep_alive(id).await {
            Ok(lost) => lost.await,
            Err(error) => error,
        };
        if !matches!(error, Error::NotApplied(_) | Error::Unknown(_)) || client.is_unreachable() {
            return error;
        }
    }
}

async fn get(client: &Client, id: u64, out: &mut Printer) -> Result<()> {
    let raftkv_client::Lease { lease, left_ms, ttl_ms, owner, keys } = client.lease(id).await?;
    let mut plain = format!("{left_ms} ms left of {ttl_ms} ms");
    if let Some(owner) = &owner {
        plain += &format!(", granted by {}", escape_line(owner.as_bytes()));
    }
    let names = Vec::from_iter(keys.iter().map(|entry| escape_line(&entry.key)));
    plain += &format!("\t{}", names.join("\t"));
    let json = json!({ "lease": lease, "left_ms": left_ms, "ttl_ms": ttl_ms, "owner": owner, "keys": keys });
    out.result(&json, &plain)
}
