//! `raftkv ttl`.

use clap::Args;
use raftkv_client::{Client, Error, Range};
use serde_json::json;

use super::{CommandError, Printer, Request};

/// Print the time until a key expires, in seconds, or "none"
#[derive(Debug, Args)]
pub struct Ttl {
    /// The key
    key: String,
}

impl Request for Ttl {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<(), CommandError> {
        let (lease, left) = loop {
            let page = client.list(&Range::Key(self.key.clone().into()), true, None, None).await?;
            match page.kvs.first().ok_or_else(|| CommandError::no_key(&self.key))?.lease {
                0 => break (0, None),
                lease => match client.time_left(lease).await {
                    // The key has just expired, or has got another TTL.
                    Err(Error::NotFound(_)) => {}
                    left => break (lease, Some(left?)),
                },
            }
        };
        let json = json!({ "key": self.key, "lease": lease, "left_ms": left.map(|left| left.as_millis() as u64) });
        out.result(&json, &left.map_or("none".to_owned(), |left| format!("{:.3}", left.as_secs_f64())))
    }
}
