//! `raftkv member`.

use clap::{Args, Subcommand};
use raftkv_client::{Client, Error, Member as Listed};
use raftkv_log::cluster::PeerUrl;
use serde_json::json;

use super::client::{Failure, Request};
use super::printer::Printer;
use crate::config::values::whole;

/// List, add, move and remove the members of a cluster
#[derive(Debug, Args)]
pub struct Member {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Print all members: who leads, who votes, and who lags behind
    List,
    /// Add a member before its first start, and print its ID
    ///
    /// This is needed only for a learner. `raftkv --join URL` adds the machine on which it runs.
    Add {
        /// The URL at which the other members will reach it, like http://10.0.0.4:9021
        url: String,
        /// Let it follow the log without a vote, until `raftkv member promote`
        #[arg(long)]
        learner: bool,
    },
    /// Remove a member for good
    Remove(Id),
    /// Tell the others the new URL of a member
    Update {
        #[command(flatten)]
        member: Id,
        /// The URL at which the other members reach it, like http://10.0.0.4:9021
        url: String,
    },
    /// Make a learner a voter
    Promote(Id),
}

#[derive(Debug, Args)]
pub struct Id {
    /// The number in `raftkv member list`
    #[arg(value_parser = whole::<u64>())]
    pub id: u64,
}

impl Request for Member {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<(), Failure> {
        let id = match self.command {
            Command::List => return list(client, out).await,
            Command::Add { url, learner } => {
                let id = client.add_member(&url, learner).await?;
                let known = url_for(&url, client).await;
                let plain = format!(
                    "member {id} added; start it on its machine with: raftkv --join {known} --advertise-peer {url}"
                );
                return out.result(&json!({ "id": id }), &plain);
            }
            Command::Remove(Id { id }) => client.remove_member(id).await.map(|()| id)?,
            Command::Update { member: Id { id }, url } => {
                // The request would add a member that does not exist.
                if !client.members().await?.iter().any(|member| member.id == id) {
                    return Err(Error::NotFound(format!("there is no member {id}")).into());
                }
                client.update_member(id, &url).await.map(|()| id)?
            }
            Command::Promote(Id { id }) => client.promote_member(id).await.map(|()| id)?,
        };
        out.result(&json!({ "id": id }), "")
    }
}

/// Returns the URL of a member that a new one at `peer_url` reaches.
async fn url_for(peer_url: &str, client: &Client) -> String {
    let is_near = |url: &str| PeerUrl::parse(url).is_ok_and(|url| url.is_loopback());
    let members = if is_near(peer_url) { Vec::new() } else { client.members_stale().await.unwrap_or_default() };
    let mut urls = members.into_iter().flat_map(|member| member.client_urls);
    urls.find(|url| !is_near(url)).unwrap_or_else(|| client.endpoints()[0].to_string())
}

async fn list(client: &Client, out: &mut Printer) -> Result<(), Failure> {
    let members = match client.members().await {
        // An operator needs the list most when the majority is lost.
        Err(Error::NotApplied(why)) => {
            eprintln!("this is what one member knows, because the cluster does not answer: {why}");
            client.members_stale().await?
        }
        members => members?,
    };
    for member in members {
        let Listed { id, name, urls, client_urls, votes, leads, up, behind } = &member;
        let role = match (leads, votes) {
            (true, _) => "leader",
            (false, true) => "follower",
            (false, false) => "learner",
        };
        let lag = match (up, behind) {
            (Some(false), _) => "down".to_owned(),
            (_, Some(entries)) => format!("{entries} behind"),
            (_, None) => "no leader".to_owned(),
        };
        let plain = format!("{id}\t{name}\t{role}\t{lag}\t{}\t{}", urls.join(" "), client_urls.join(" "));
        let json = json!({
            "id": id, "name": name, "role": role, "up": up, "behind": behind, "urls": urls, "client_urls": client_urls,
        });
        out.result(&json, &plain)?;
    }
    Ok(())
}
