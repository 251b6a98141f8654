//! `raftkv import` copies the keys of a running etcd to a raftkv cluster.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use raftkv_client::{Client, Error};
use serde_json::{Value, json};

use crate::cli::client::Request;
use crate::cli::error::Failure;
use crate::cli::printer::Printer;

const EXAMPLES: &str = "\
The cluster at --endpoints receives the keys as they were when the import began. Keys with a lease are skipped, because
their owners re-create them. If the import fails, run it again.

Stop all writes to etcd first, because later ones are not copied. The cluster's revision jumps above etcd's, and all
earlier revisions count as compacted, so that watchers list the keys again.

If etcd requires TLS or authentication, use `etcdctl make-mirror`: see docs/etcd.md.

Examples:
  raftkv import http://10.0.0.7:2379
  raftkv import http://10.0.0.7:2379 --prefix /registry/";

/// The server's limit on operations per transaction. It also limits a page, so a batch always fits.
const OPS_MAX: usize = 128;

/// Target size of a transaction and of a page, in base64 characters. A single key may exceed it.
const BATCH_CHARS: usize = 1 << 20;

/// The longest key that the server accepts.
const KEY_BYTES_MAX: usize = 4096;

/// How far the revision jumps beyond etcd's, which may still grow: 5 hours at 50,000 writes per
/// second.
const REVISION_GAP: u64 = 1_000_000_000;

/// Copy the keys from a running etcd cluster
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Import {
    /// Comma-separated etcd client URLs
    from: String,

    /// Copy only keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
}

impl Request for Import {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<(), Failure> {
        if self.from.starts_with("https:") {
            return Err(Failure::Usage(format!(
                "{:?}: import does not support TLS; use etcdctl make-mirror, as docs/etcd.md shows",
                self.from
            )));
        }
        let mut pages = Pages::new(Client::new(&self.from)?, self.prefix.as_bytes());
        let (mut copied, mut left_out) = (0, 0);
        let progress = ProgressBar::no_length().with_style(style());
        // Otherwise a revision that a client read from etcd could match another version of the key.
        bump_above(&pages.etcd, client).await?;
        let partial = |copied, error| Failure::Partial { done: format!("{copied} keys were copied"), error };
        while let Some(page) = pages.next().await.map_err(|error| partial(copied, error))? {
            progress.set_length(pages.count);
            progress.inc(page.len() as u64);
            let (leased, permanent): (Vec<_>, Vec<_>) = page.into_iter().partition(|kv| kv.get("lease").is_some());
            left_out += leased.len();
            for batch in batches(permanent) {
                client.etcd_txn(&json!({ "success": batch })).await.map_err(|error| partial(copied, error))?;
                copied += batch.len();
            }
        }
        bump_above(&pages.etcd, client).await.map_err(|error| partial(copied, error))?;
        progress.finish_and_clear();
        let leased = if left_out == 0 { String::new() } else { format!(", and {left_out} with a lease left out") };
        let plain = format!("{copied} keys copied{leased}");
        out.result(&json!({ "copied": copied, "left_out": left_out, "revision": pages.revision }), &plain)
    }
}

/// Raises the cluster's revision above the current one of etcd.
async fn bump_above(etcd: &Client, cluster: &Client) -> Result<(), Error> {
    let response = etcd.etcd_range(&json!({ "key": BASE64_STANDARD.encode([0]), "count_only": true })).await?;
    let revision = response["header"]["revision"].as_str().and_then(|revision| revision.parse::<u64>().ok());
    let revision = revision.ok_or_else(|| Error::Rejected(format!("etcd sent no revision: {response}")))?;
    cluster.bump_revision(revision.saturating_add(REVISION_GAP)).await
}

/// Reads etcd's keys page by page, all at the same revision.
struct Pages {
    etcd: Client,
    /// The start and exclusive end of the unread key range. `None` after the last page.
    rest: Option<(Vec<u8>, Vec<u8>)>,
    revision: Value,
    /// The total number of keys.
    count: u64,
    /// How many keys to request for the next page.
    limit: usize,
}

impl Pages {
    fn new(etcd: Client, prefix: &[u8]) -> Self {
        let end = match prefix.iter().rposition(|byte| *byte < 0xff) {
            Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat(),
            None => vec![0],
        };
        let start = if prefix.is_empty() { vec![0] } else { prefix.to_vec() };
        // The size of the values is not known yet.
        let limit = OPS_MAX / 8;
        Pages { etcd, rest: Some((start, end)), revision: Value::Null, count: 0, limit }
    }

    async fn next(&mut self) -> Result<Option<Vec<Value>>, Error> {
        let Some((start, end)) = &self.rest else { return Ok(None) };
        let [start, range_end] = [start, end].map(|key| BASE64_STANDARD.encode(key));
        let range = |limit| json!({ "key": start, "range_end": range_end, "limit": limit, "revision": self.revision });
        let mut page = match self.etcd.etcd_range(&range(self.limit)).await {
            // The limit is based on the previous page. A page with much larger values can time out.
            Err(Error::NotApplied(_)) if self.limit > 1 => self.etcd.etcd_range(&range(1)).await?,
            response => response?,
        };
        if self.revision.is_null() {
            self.revision = page["header"]["revision"].take();
            self.count = page["count"].as_str().and_then(|count| count.parse().ok()).unwrap_or(0);
        }
        let Value::Array(kvs) = page["kvs"].take() else { return Ok(None) };
        let chars = kvs.iter().map(chars).sum::<usize>();
        self.limit = (kvs.len() * BATCH_CHARS / chars.max(1)).clamp(1, OPS_MAX);
        let mut last = Vec::new();
        for key in &kvs {
            last = BASE64_STANDARD
                .decode(key["key"].as_str().unwrap_or_default())
                .map_err(|error| Error::Rejected(format!("etcd sent a key that is not base64: {error}")))?;
            if last.len() > KEY_BYTES_MAX {
                let (name, len) = (String::from_utf8_lossy(&last[..64]).into_owned(), last.len());
                let why = format!("the key {name:?}… has {len} bytes; the limit is {KEY_BYTES_MAX}");
                return Err(Error::Rejected(why));
            }
        }
        last.push(0);
        self.rest = (page["more"] == true).then(|| (last, end.clone()));
        Ok(Some(kvs))
    }
}

fn chars(kv: &Value) -> usize {
    ["key", "value"].iter().filter_map(|field| kv[field].as_str()).map(str::len).sum()
}

/// Returns puts for these key-value pairs, grouped into transactions.
fn batches(kvs: Vec<Value>) -> Vec<Vec<Value>> {
    let mut batches: Vec<Vec<Value>> = Vec::new();
    let mut batch_chars = 0;
    for mut kv in kvs {
        let chars = chars(&kv);
        batch_chars += chars;
        let put = json!({ "request_put": { "key": kv["key"].take(), "value": kv["value"].take() } });
        match batches.last_mut() {
            Some(batch) if batch_chars <= BATCH_CHARS => batch.push(put),
            _ => {
                batch_chars = chars;
                batches.push(vec![put]);
            }
        }
    }
    batches
}

fn style() -> ProgressStyle {
    ProgressStyle::with_template("{bar:40} {pos} of {len} keys").expect("the template is valid")
}
