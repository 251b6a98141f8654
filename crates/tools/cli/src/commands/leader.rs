//! `raftkv leader`.

use clap::Subcommand;
use raftkv_client::{Client, Error};
use raftkv_log::MemberId;
use serde_json::json;

use super::{ClientCommand, CommandGroup, Printer, Result};
use crate::client::member_id;

/// Make another member the leader
#[derive(Debug, Subcommand)]
pub enum LeaderCommand {
    /// Transfer leadership, for example before maintenance, and print the new leader
    ///
    /// The leader refuses a transfer that would be undone at once, for example to a member with a
    /// full disk or with --last-resort.
    Transfer {
        /// The new leader's ID [default: the healthy follower with the smallest lag]
        #[arg(value_parser = member_id)]
        id: Option<MemberId>,
    },
}

impl ClientCommand for CommandGroup<LeaderCommand> {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let LeaderCommand::Transfer { id } = self.command;
        let id = match id {
            Some(id) => {
                client.transfer_leadership(id).await?;
                id
            }
            None => transfer_to_any(client).await?,
        };
        out.result(&json!({ "leader": id }), &format!("member {id} is the leader"))
    }
}

/// Tries the followers in the order of their lag, and returns the first that the leader accepts.
async fn transfer_to_any(client: &Client) -> Result<MemberId, Error> {
    let mut followers = client.members().await?;
    followers.retain(|member| member.votes && !member.leads && member.up == Some(true));
    followers.sort_by_key(|member| member.behind);

    let mut refusal = Error::NotApplied(
        "not applied: no other voter is reachable to take over as leader; see `raftkv status`".into(),
    );
    for follower in followers {
        match client.transfer_leadership(follower.id).await {
            Ok(()) => return Ok(follower.id),
            Err(error @ Error::Rejected(_)) => refusal = error,
            Err(error) => return Err(error),
        }
    }
    Err(refusal)
}
