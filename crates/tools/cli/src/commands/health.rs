//! `raftkv health`.

use clap::Args;
use raftkv_client::Client;
use serde_json::json;

use super::{ClientCommand, CommandError, Printer, Result};

/// Check that each endpoint is ready to serve requests
///
/// Exits with 1 unless /readyz succeeds on all endpoints. Unlike `status`, it ignores other
/// members while a quorum remains, so it suits the health check of a container.
#[derive(Debug, Args)]
pub struct Health {}

impl ClientCommand for Health {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let mut problems = Vec::new();
        for (index, endpoint) in client.endpoints().iter().enumerate() {
            let error = client.ready(index).await.err().map(|error| CommandError::from(error).to_string());
            let row = json!({ "endpoint": endpoint, "ready": error.is_none(), "error": error });
            let plain = format!("{endpoint}\t{}", error.as_deref().unwrap_or("ready"));
            out.row(&row, &["endpoint", "ready", "error"], &plain)?;
            if error.is_some() {
                problems.push(format!("{endpoint} is not ready"));
            }
        }
        if problems.is_empty() { Ok(()) } else { Err(CommandError::Unhealthy(problems)) }
    }
}
