//! `raftkv ttl`.

use std::time::Duration;

use clap::Args;
use raftkv_client::{Client, Error, Range};
use serde_json::json;

use super::{ClientCommand, CommandError, Printer, Result};

/// Print the time until a key expires, in seconds, or "none"
#[derive(Debug, Args)]
pub struct Ttl {
    /// The key
    key: String,
}

impl ClientCommand for Ttl {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let (lease, left) = self.read_lease(client).await?;
        let left_ms = left.map(|left| left.as_millis() as u64);
        let plain = match left {
            Some(left) => format!("{:.3}", left.as_secs_f64()),
            None => "none".to_owned(),
        };
        out.result(&json!({ "key": self.key, "lease": lease, "left_ms": left_ms }), &plain)
    }
}

impl Ttl {
    /// Returns the key's lease and its time left, or 0 and `None` if the key does not expire.
    async fn read_lease(&self, client: &Client) -> Result<(u64, Option<Duration>)> {
        let keys_only = true;
        loop {
            let page = client.list(&Range::Key(self.key.clone().into()), keys_only, None, 1, None).await?;
            let entry = page.kvs.first().ok_or_else(|| CommandError::no_key(&self.key))?;
            if entry.lease == 0 {
                return Ok((0, None));
            }
            match client.time_left(entry.lease).await {
                Ok(left) => return Ok((entry.lease, Some(left))),
                // The key has just expired, or has a new lease. Read the key again.
                Err(Error::NotFound(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}
