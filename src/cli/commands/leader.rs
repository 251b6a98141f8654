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
    /// The transfer overrules --leader-priority until the next election, or until the member is
    /// unhealthy.
    Transfer {
        /// The next leader [default: the follower with the highest priority, and then the smallest
        /// lag]
        id: Option<u64>,
    },
}

impl Request for Group<Command> {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let Command::Transfer { id } = self.command;
        let id = match id {
            Some(id) => id,
            None => best_follower(client).await?,
        };
        client.transfer_leadership(id).await?;
        out.result(&json!({ "leader": id }), &format!("member {id} is the leader"))
    }
}

/// Returns the reachable voter with the highest priority, and then the smallest lag.
///
/// The priority comes first, because a transfer overrules the priorities until the next election.
async fn best_follower(client: &Client) -> Result<u64, Error> {
    let members = client.members().await?;
    let candidates = members.iter().filter(|member| member.votes && !member.leads && member.up == Some(true));
    match candidates.min_by_key(|member| (Reverse(member.leader_priority), member.behind)) {
        Some(member) => Ok(member.id),
        None => Err(Error::NotApplied("not applied: no other voter is up".to_owned())),
    }
}
