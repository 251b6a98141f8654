//! `raftkv leader`.

use clap::Subcommand;
use raftkv_client::{Client, Error};
use serde_json::json;

use super::{Group, Printer, Request, Result};

/// Make another member the leader
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Transfer leadership, for example before maintenance, and print the new leader
    ///
    /// The transfer overrules --leader-priority until the next election, or until the member is unhealthy.
    Transfer {
        /// The next leader [default: the most up-to-date follower]
        id: Option<u64>,
    },
}

impl Request for Group<Command> {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let Command::Transfer { id } = self.command;
        let id = if let Some(id) = id { id } else { most_current_follower(client).await? };
        client.transfer_leadership(id).await?;
        out.result(&json!({ "leader": id }), &format!("member {id} is the leader"))
    }
}

async fn most_current_follower(client: &Client) -> Result<u64, Error> {
    let members = client.members().await?;
    let candidates = members.iter().filter(|member| member.votes && !member.leads && member.up == Some(true));
    let best = candidates.min_by_key(|member| member.behind).map(|member| member.id);
    best.ok_or_else(|| Error::NotApplied("not applied: no other voter is up".to_owned()))
}
