//! `raftkv compact`.

use clap::Args;
use raftkv_client::{Client, Error, Member, Range};
use serde_json::json;

use super::{ClientCommand, CommandError, Printer, Result};
use crate::error::warn;
use crate::source::MomentArg;

const EXAMPLES: &str = "\
This frees the space of replaced and deleted values. Older revisions can then be read or reverted only from backups.

Examples:
  Discard the history before a revision:
    raftkv compact 4711
  Discard the whole history:
    raftkv compact 0s
  Also erase the deleted values from the files of all members:
    raftkv compact 0s --erase";

/// Discard the history before a revision or a time
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Compact {
    /// A revision, an RFC 3339 time, or a duration ago such as 10m
    #[arg(value_parser = MomentArg::parse)]
    moment: MomentArg,
    /// Also erase the discarded values from the files of each member. This takes a minute or more,
    /// and exits with 1 if any may remain
    #[arg(long)]
    erase: bool,
}

impl ClientCommand for Compact {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let compacted = match compact(client, &self.moment).await {
            Ok(revision) => out.result(&json!({ "revision": revision }), &format!("compacted to revision {revision}")),
            Err(Error::Compacted(_)) => {
                out.result(&json!({ "revision": null }), "nothing to compact: there is no earlier history")
            }
            Err(error) => Err(error.into()),
        };
        compacted?;
        if self.erase { erase_all(client).await } else { Ok(()) }
    }
}

/// Erases the files of one member after the other, including any member that joins meanwhile.
async fn erase_all(client: &Client) -> Result<()> {
    // A member reports a failure only after a minute, and cannot see its cause at another member.
    for problem in client.verdict().await?.problems {
        warn(format_args!("the cluster has a problem, which may make the erasure fail: {}", problem.cause));
    }
    let mut visited = Vec::new();
    let mut failures = Vec::new();
    while let Some(member) = client.members().await?.into_iter().find(|member| !visited.contains(&member.id)) {
        let id = member.id;
        visited.push(id);
        warn(format_args!("erasing the files of member {id}, which can take a minute"));
        let remaining = erase(client, &member).await.unwrap_or_else(|error| vec![error.to_string()]);
        failures.extend(remaining.iter().map(|why| format!("member {id} is not erased: {why}")));
    }
    if failures.is_empty() { Ok(()) } else { Err(CommandError::Failed(failures.join("; "))) }
}

/// Erases the files of a member, at an endpoint or at its advertised URL. Returns what remains.
async fn erase(client: &Client, member: &Member) -> Result<Vec<String>, Error> {
    for url in client.endpoints().iter().chain(&member.client_urls) {
        // A URL that fails here is reported below, unless another one leads to the member.
        let Ok(direct) = client.for_member(url) else { continue };
        if direct.status_at(0).await.is_ok_and(|status| status.node.id == member.id) {
            let erasure = direct.erase().await?;
            // A load balancer may have chosen another member this time.
            if erasure.member == member.id {
                return Ok(erasure.remaining);
            }
        }
    }
    Ok(vec!["it does not respond; start it, or add its address to --endpoints".to_owned()])
}

/// Compacts the history, and returns the revision of the moment.
async fn compact(client: &Client, moment: &MomentArg) -> Result<u64, Error> {
    // Any read returns the revision of the moment, so the key is arbitrary.
    let keys_only = true;
    let limit = 1;
    let page = client.list(&Range::Key(vec![0]), keys_only, Some(&moment.text), limit, None).await?;
    client.compact(page.revision).await?;
    Ok(page.revision)
}
