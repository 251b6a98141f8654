//! `raftkv verify`.

use clap::Args;
use raftkv_client::{Client, Verification};
use serde_json::json;

use super::{ClientCommand, CommandError, Printer, Result};
use crate::error::warn;

/// Check the memory and the files of all members for corruption, and compare the members
///
/// Members run the same check every 30 minutes, and repair what they can. It takes as long as
/// reading all files, regardless of --timeout. Exits with 1 if a member is unreachable or fails the
/// check. Run it again to confirm a repair.
#[derive(Debug, Args)]
pub struct Verify {}

impl ClientCommand for Verify {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        warn("verifying all members; this reads all their data files, and may take some time");
        let verification = client.verify().await?;
        let Verification { verified, unreachable, findings } = &verification;
        let plain = format!("members verified: {}, findings: {}", verified.len(), findings.len());
        out.result(&json!(verification), &plain)?;

        let mut problems = Vec::new();
        for finding in findings {
            problems.push(format!("member {}: {}", finding.member, finding.detail));
        }
        for member in unreachable {
            problems.push(format!(
                "member {member} is unreachable or cannot read its files, and was not verified; see `raftkv status`"
            ));
        }
        if problems.is_empty() { Ok(()) } else { Err(CommandError::Unhealthy(problems)) }
    }
}
