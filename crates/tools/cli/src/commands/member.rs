//! `raftkv member`.

use std::path::PathBuf;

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
use crate::security::Security;

/// Where the Debian package expects the secret.
const SECRET_FILE: &str = "/etc/raftkv/secret";
/// The first client port to suggest for a further member on one machine.
const EXTRA_CLIENT_PORT: u16 = 9122;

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
        #[arg(skip)]
        security: Option<Box<Security>>,
    },
    /// Remove a member permanently
    ///
    /// A member that has lost its disk does not need this: it replaces itself when it restarts.
    ///
    /// The command asks for confirmation if the cluster would tolerate fewer failures afterwards.
    /// In a terminal, it also asks before it removes a healthy voter while another one is down.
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

    fn keep_security(&mut self, flags: &Security) {
        if let MemberCommand::Add { security, .. } = &mut self.command {
            *security = Some(Box::new(flags.clone()));
        }
    }

    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let id = match self.command {
            MemberCommand::List => return list(client, out).await,
            MemberCommand::Add { url, learner, security } => {
                // These steps come first, so that an error means that nothing has changed.
                let secret_file = security.as_deref().map(Security::secret_file).transpose()?.flatten();
                let members = client.members_stale().await?;
                let id = client.add_member(&url.to_url(url.asks_for_tls()), learner).await?;
                let plain = format!("member {id} added; {}", start_advice(id, &url, &members, secret_file));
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

/// Asks the operator if the cluster would tolerate fewer failures without member `id`, or if they
/// have probably mistyped the ID of a voter that is down.
async fn confirm_removal(id: MemberId, confirmation: &Confirmation, client: &Client) -> Result<()> {
    // This read needs a quorum, as the removal does. So the command fails before it asks for
    // confirmation.
    client.members().await?;
    let mut members = client.verdict().await?.members;
    let before = tolerated_failures(&members);
    let is_healthy_voter = members.iter().any(|member| member.id == id && member.votes && !member.is_impaired);
    members.retain(|member| member.id != id);
    let after = tolerated_failures(&members);
    let impaired = members.iter().find(|member| member.votes && member.is_impaired);
    if after < before {
        let before = counted(before, "failure");
        warn(format_args!("the cluster tolerates {before} now, but would tolerate {after} without member {id}"));
    } else if let Some(impaired) = impaired
        && is_healthy_voter
        && confirmation.is_interactive()
    {
        warn(format_args!("member {id} is healthy, but member {} is not; see `raftkv status`", impaired.id));
    } else {
        return Ok(());
    }
    confirmation.ask("the removal")
}

/// Tells how to start member `id` at `url`, beside these `members`. The text ends with the command.
///
/// The command names the peer URLs of all members, so it also works after a lost disk, and whatever
/// the client port requires.
fn start_advice(id: MemberId, url: &PeerUrl, members: &[Listed], secret_file: Option<PathBuf>) -> String {
    // A member that has never started has no client URL, and its peer URL may be a mistake.
    let started = members.iter().filter(|member| !member.client_urls.is_empty());
    let join_urls = Vec::from_iter(started.filter_map(|member| member.urls.first().map(String::as_str)));
    let uses_tls = join_urls.iter().any(|url| url.starts_with("https:"));
    let own_url = url.to_url(uses_tls);
    let mut command = format!("raftkv --join {} --advertise-peer {}", quote(join_urls.join(",")), quote(own_url));

    // A member that shares its machine needs a client port and a data directory of its own.
    let listed = members.iter().flat_map(|member| member.urls.iter().chain(&member.client_urls));
    let listed = listed.filter_map(|url| PeerUrl::parse(url).ok());
    let is_beside = |other: &PeerUrl| other.host() == url.host() || (other.is_loopback() && url.is_loopback());
    let used_ports = Vec::from_iter(listed.filter(is_beside).map(|other| other.port()));
    let is_free = |port: &u16| !used_ports.contains(port) && *port != url.port();
    if !used_ports.is_empty()
        && let Some(port) = (EXTRA_CLIENT_PORT..=u16::MAX).find(is_free)
    {
        command += &format!(" --port {port} --data-dir raftkv-{id}");
    }

    let first_step = if members.iter().any(|member| !member.secrets.is_empty()) {
        command += &format!(" --secret-file {}", quote(secret_file.unwrap_or_else(|| SECRET_FILE.into())));
        "copy the secret, and "
    } else if uses_tls {
        "add the --tls-* and --peer-tls-* flags for its certificates, and "
    } else {
        ""
    };
    format!("{first_step}start it on its machine with: {command}")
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
