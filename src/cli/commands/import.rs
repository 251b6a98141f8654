//! `raftkv import` copies the keys of a running etcd to a raftkv cluster.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use raftkv_client::{Client, Error, Etcd};
use raftkv_etcd_proto::etcdserverpb::RangeRequest;
use raftkv_etcd_proto::mvccpb::KeyValue;
use serde_json::{Value, json};

use crate::cli::client::Request;
use crate::cli::error::CommandError;
use crate::cli::printer::Printer;
use crate::cli::security::SourceSecurity;

const EXAMPLES: &str = "\
The cluster at --endpoints receives the keys as they were when the import began. Keys with a lease are skipped, because
their owners re-create them. If the import fails, run it again.

Stop all writes to etcd first, because later ones are not copied. The cluster's revision jumps above etcd's, and all
earlier revisions count as compacted, so that watchers list the keys again.

Users and roles are not copied.

Examples:
  raftkv import http://10.0.0.7:2379
  raftkv import http://10.0.0.7:2379 --prefix /registry/
  raftkv import https://10.0.0.7:2379 --from-cacert ca.crt --from-cert client.crt --from-key client.key
  raftkv import https://10.0.0.7:2379 --from-cacert ca.crt --from-user root --secret-file secret";

/// The server's limit on operations per transaction. It also limits a page, so a batch always fits.
const OPS_MAX: usize = 128;

/// Target size of a transaction and of a page, in bytes. A single key may exceed it.
const BATCH_BYTES: usize = 768 << 10;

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

    #[command(flatten, next_help_heading = "Security of the source")]
    source: SourceSecurity,
}

impl Request for Import {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<(), CommandError> {
        let etcd = self.source.client(&self.from)?.etcd().await.map_err(CommandError::Source)?;
        let mut pages = Pages::new(etcd, self.prefix.as_bytes());
        let (mut copied, mut left_out) = (0, 0);
        let progress = ProgressBar::no_length().with_style(style());
        // Otherwise a revision that a client read from etcd could match another version of the key.
        client.bump_revision(pages.revision_above().await.map_err(CommandError::Source)?).await?;
        let partial = |copied, error| CommandError::Partial { done: format!("{copied} keys were copied"), error };
        while let Some(page) = pages.next().await.map_err(|error| partial(copied, error))? {
            progress.set_length(pages.count);
            progress.inc(page.len() as u64);
            let (leased, permanent): (Vec<_>, Vec<_>) = page.into_iter().partition(|kv| kv.lease != 0);
            left_out += leased.len();
            for batch in batches(permanent) {
                client.etcd_txn(&json!({ "success": batch })).await.map_err(|error| partial(copied, error))?;
                copied += batch.len();
            }
        }
        async { client.bump_revision(pages.revision_above().await?).await }
            .await
            .map_err(|error| partial(copied, error))?;
        progress.finish_and_clear();
        let leased = if left_out == 0 { String::new() } else { format!(", and {left_out} with a lease left out") };
        let plain = format!("{copied} keys copied{leased}");
        out.result(&json!({ "copied": copied, "left_out": left_out, "revision": pages.revision.to_string() }), &plain)
    }
}

/// Reads etcd's keys page by page, all at the same revision.
struct Pages {
    etcd: Etcd,
    /// A key that the user may read, if it may read the range.
    first_key: Bytes,
    /// The start and exclusive end of the unread key range. `None` after the last page.
    rest: Option<(Bytes, Bytes)>,
    /// 0 before the first page.
    revision: i64,
    /// The total number of keys.
    count: u64,
    /// How many keys to request for the next page.
    limit: usize,
}

impl Pages {
    fn new(etcd: Etcd, prefix: &[u8]) -> Self {
        let end = match prefix.iter().rposition(|byte| *byte < 0xff) {
            Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat(),
            None => vec![0],
        };
        let start = Bytes::from(if prefix.is_empty() { vec![0] } else { prefix.to_vec() });
        // The size of the values is not known yet.
        let limit = OPS_MAX / 8;
        Pages { etcd, first_key: start.clone(), rest: Some((start, end.into())), revision: 0, count: 0, limit }
    }

    /// Returns a revision far above etcd's current one.
    async fn revision_above(&self) -> Result<u64, Error> {
        let request = RangeRequest { key: self.first_key.clone(), count_only: true, ..RangeRequest::default() };
        let header = self.etcd.range(&request).await?.header;
        let header = header.ok_or_else(|| Error::Rejected("etcd sent no revision".to_owned()))?;
        Ok(header.revision.unsigned_abs() + REVISION_GAP)
    }

    async fn next(&mut self) -> Result<Option<Vec<KeyValue>>, Error> {
        let Some((key, end)) = self.rest.take() else { return Ok(None) };
        let (range_end, limit, revision) = (end.clone(), self.limit as i64, self.revision);
        let request = RangeRequest { key, range_end, limit, revision, ..RangeRequest::default() };
        let page = match self.etcd.range(&request).await {
            // The limit is based on the previous page. A page with much larger values can time out.
            Err(Error::NotApplied(_)) if limit > 1 => self.etcd.range(&RangeRequest { limit: 1, ..request }).await?,
            response => response?,
        };
        if self.revision == 0 {
            self.revision = page.header.map_or(0, |header| header.revision);
            self.count = page.count.unsigned_abs();
        }
        let page_bytes = page.kvs.iter().map(size_bytes).sum::<usize>();
        self.limit = (page.kvs.len() * BATCH_BYTES / page_bytes.max(1)).clamp(1, OPS_MAX);
        if let Some(KeyValue { key, .. }) = page.kvs.iter().find(|kv| kv.key.len() > KEY_BYTES_MAX) {
            let (name, len) = (String::from_utf8_lossy(&key[..64]), key.len());
            return Err(Error::Rejected(format!("the key {name:?}… has {len} bytes; the limit is {KEY_BYTES_MAX}")));
        }
        self.rest = page.kvs.last().filter(|_| page.more).map(|last| ([&last.key[..], &[0]].concat().into(), end));
        Ok(Some(page.kvs))
    }
}

fn size_bytes(kv: &KeyValue) -> usize {
    kv.key.len() + kv.value.len()
}

/// Returns puts for these key-value pairs, grouped into transactions.
fn batches(kvs: Vec<KeyValue>) -> Vec<Vec<Value>> {
    let mut batches: Vec<Vec<Value>> = Vec::new();
    let mut batch_bytes = 0;
    for kv in kvs {
        batch_bytes += size_bytes(&kv);
        let [key, value] = [&kv.key, &kv.value].map(|bytes| BASE64_STANDARD.encode(bytes));
        let put = json!({ "request_put": { "key": key, "value": value } });
        match batches.last_mut() {
            Some(batch) if batch_bytes <= BATCH_BYTES => batch.push(put),
            _ => {
                batch_bytes = size_bytes(&kv);
                batches.push(vec![put]);
            }
        }
    }
    batches
}

fn style() -> ProgressStyle {
    ProgressStyle::with_template("{bar:40} {pos} of {len} keys").expect("the template is valid")
}
