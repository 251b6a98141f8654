//! `raftkv leader`.

use clap::{Args, Subcommand};
use raftkv_client::Client;
use serde_json::json;

use super::client::{Failure, Request};
use super::printer::Printer;
use crate::config::values::whole;

/// Make another member the leader
#[derive(Debug, Args)]
pub struct Leader {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Hand leadership over, for example before a machine is stopped, and print the new leader
    Transfer {
        /// The next leader [default: the most up-to-date follower]
        #[arg(value_parser = whole::<u64>())]
        id: Option<u64>,
    },
}

impl Request for Leader {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<(), Failure> {
        let Command::Transfer { id } = self.command;
        let id = match id {
            Some(id) => id,
            None => {
                let members = client.members().await?;
                let able = members.iter().filter(|member| member.votes && !member.leads && member.up == Some(true));
                let next = able.min_by_key(|member| member.behind);
                next.ok_or_else(Failure::no_successor)?.id
            }
        };
        client.transfer_leadership(id).await?;
        out.result(&json!({ "leader": id }), &format!("member {id} leads"))
    }
}
