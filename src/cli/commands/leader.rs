//! `raftkv leader`.

use std::cmp::Reverse;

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
        /// The next leader [default: the follower with the highest priority, and then the smallest lag]
        id: Option<u64>,
    },
}

impl Request for Group<Command> {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let Command::Transfer { id } = self.command;
        let id = if let Some(id) = id { id } else { best_follower(client).await? };
        client.transfer_leadership(id).await?;
        out.result(&json!({ "leader": id }), &format!("member {id} is the leader"))
    }
}

/// The transfer holds until the next election, so it must not pick a member with priority 0 by chance.
async fn best_follower(client: &Client) -> Result<u64, Error> {
    let members = client.members().await?;
    let candidates = members.iter().filter(|member| member.votes && !member.leads && member.up == Some(true));
    let best = candidates.min_by_key(|member| (Reverse(member.leader_priority), member.behind)).map(|member| member.id);
    best.ok_or_else(|| Error::NotApplied("not applied: no other voter is up".to_owned()))
}
