//! `raftkv member`.

use clap::{Args, Subcommand};
use raftkv_base::counted;
use raftkv_base::message::quote;
use raftkv_client::{Client, Error, Member as Listed};
use raftkv_config::values::peer_url;
use raftkv_diagnosis::tolerated_failures;
use raftkv_log::status::MemberHealth;
use raftkv_log::{MemberId, PeerUrl};
use serde_json::json;

use super::{ClientCommand, CommandGroup, OutputFormat, Printer, Result};
use crate::client::member_id;
use crate::confirm::Confirmation;
use crate::error::warn;

const COLUMNS: &[&str] = &["id", "name", "role", "state", "behind", "urls", "client_urls", "secrets"];

/// List, add, update and remove cluster members
#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// Print all members with their roles and replication lag
    List,
    /// Add a member before its first start, and print its ID
    ///
    /// A voter adds itself when it starts with --cluster or --join. Use this command for a learner,
    /// if authentication is on and the members have no TLS, or if the cluster does not yet accept
    /// the name in the new member's peer certificate.
    Add {
        /// The member's peer URL, like http://10.0.0.4:9021
        #[arg(value_parser = peer_url)]
        url: PeerUrl,
        /// Add a learner, which replicates the log but does not vote until it is promoted
        #[arg(long)]
        learner: bool,
    },
    /// Remove a member permanently
    ///
    /// A member that has lost its disk does not need this: it replaces itself when it restarts.
    ///
    /// The command asks for confirmation if the cluster would tolerate fewer failures afterwards.
    Remove {
        #[command(flatten)]
        member: MemberIdArg,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Change the peer URL of a member
    Update {
        #[command(flatten)]
        member: MemberIdArg,
        /// The new peer URL, like http://10.0.0.4:9021
        #[arg(value_parser = peer_url)]
        url: PeerUrl,
    },
    /// Promote a learner to a voter
    Promote(MemberIdArg),
}

#[derive(Debug, Args)]
pub struct MemberIdArg {
    /// The member ID, as printed by `raftkv member list`
    #[arg(value_parser = member_id)]
    pub id: MemberId,
}

impl ClientCommand for CommandGroup<MemberCommand> {
    fn default_output(&self) -> OutputFormat {
        if matches!(self.command, MemberCommand::List) { OutputFormat::Table } else { OutputFormat::Plain }
    }

    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let id = match self.command {
            MemberCommand::List => return list(client, out).await,
            MemberCommand::Add { url, learner } => {
                let url = url.to_url(url.asks_for_tls());
                let id = client.add_member(&url, learner).await?;
                let known = join_url(&url, client).await;
                let secret = if known.starts_with("https:") { " --secret-file FILE" } else { "" };
                let command = format!("raftkv{secret} --join {} --advertise-peer {}", quote(known), quote(url));
                let plain = format!("member {id} added; start it on its machine with: {command}");
                return out.result(&json!({ "id": id }), &plain);
            }
            MemberCommand::Remove { member: MemberIdArg { id }, confirmation } => {
                confirm_removal(id, &confirmation, client).await?;
                client.remove_member(id).await?;
                id
            }
            MemberCommand::Update { member: MemberIdArg { id }, url } => {
                client.update_member(id, &url.canonical()).await?;
                id
            }
            MemberCommand::Promote(MemberIdArg { id }) => {
                client.promote_member(id).await?;
                id
            }
        };
        out.result(&json!({ "id": id }), "")
    }
}

/// Asks the operator if the cluster would tolerate fewer failures without member `id`.
async fn confirm_removal(id: MemberId, confirmation: &Confirmation, client: &Client) -> Result<()> {
    // This read needs a quorum, as the removal does. So the command fails before it asks for
    // confirmation.
    client.members().await?;
    let mut members = client.verdict().await?.members;
    let before = tolerated_failures(&members);
    members.retain(|member| member.id != id);
    let after = tolerated_failures(&members);
    if after >= before {
        return Ok(());
    }
    let before = counted(before, "failure");
    warn(format_args!("the cluster tolerates {before} now, but would tolerate {after} without member {id}"));
    confirmation.ask("the removal")
}

/// Returns a client URL that a new member at `peer_url` can reach, for its `--join`. The URL has
/// the same scheme as the endpoints.
async fn join_url(peer_url: &str, client: &Client) -> String {
    let is_loopback = |url: &str| PeerUrl::parse(url).is_ok_and(|url| url.is_loopback());
    // A member on loopback shares the cluster's machine, so it gets the first endpoint.
    let members = if is_loopback(peer_url) { Vec::new() } else { client.members_stale().await.unwrap_or_default() };
    let mut urls = members.into_iter().flat_map(|member| member.client_urls);
    let first = &client.endpoints()[0];
    let has_same_scheme = |url: &str| url.starts_with("https:") == first.starts_with("https:");
    urls.find(|url| !is_loopback(url) && has_same_scheme(url)).unwrap_or_else(|| first.clone())
}

async fn list(client: &Client, out: &mut Printer) -> Result<()> {
    let members = match client.members().await {
        // Fall back to a stale read, because an operator needs the list most when quorum is lost.
        Err(Error::NotApplied(why)) => {
            warn(format_args!("the cluster is unavailable, so this list may be stale: {why}"));
            client.members_stale().await?
        }
        members => members?,
    };
    let has_secrets = members.iter().any(|member| !member.secrets.is_empty());
    // The last column, `secrets`, has only the fingerprints of the cluster secrets.
    let columns = if has_secrets { COLUMNS } else { &COLUMNS[..COLUMNS.len() - 1] };
    for member in members {
        let Listed { id, name, urls, client_urls, secrets, votes, leads, up, behind, health } = &member;
        let role = match (leads, votes) {
            (true, _) => "leader",
            (false, true) => "follower",
            (false, false) => "learner",
        };
        let lag = match (up, behind) {
            (Some(false), _) => "unreachable".to_owned(),
            (_, Some(entries)) => format!("{entries} behind"),
            (_, None) => "no leader".to_owned(),
        };
        let state = match health.as_deref() {
            _ if *up == Some(false) => "unreachable",
            Some(name) if name != MemberHealth::Healthy.name() => name,
            _ => "up",
        };
        let mut plain = format!("{id}\t{name}\t{role}\t{lag}\t{}\t{}", urls.join(" "), client_urls.join(" "));
        let mut json = json!({
            "id": id, "name": name, "role": role, "state": state, "up": up, "behind": behind,
            "urls": urls, "client_urls": client_urls,
        });
        if has_secrets {
            plain += &format!("\t{}", secrets.join(" "));
            json["secrets"] = json!(secrets);
        }
        out.row(&json, columns, &plain)?;
    }
    Ok(())
}
