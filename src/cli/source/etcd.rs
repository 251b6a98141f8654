//! Reads the keys of a running etcd, for `raftkv import`.

use bytes::Bytes;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use raftkv_base::rare_paths::Threshold;
use raftkv_client::{Entry, Error, Etcd};
use raftkv_etcd_proto::etcdserverpb::{RangeRequest, RangeResponse};
use raftkv_etcd_proto::mvccpb::KeyValue;
use raftkv_kv::KeyRange;

use super::Contents;

/// Target size of a page, in bytes. A single key may exceed it.
const PAGE_BYTES: Threshold = Threshold { normal: 768 << 10, tiny: 16 };

/// The first page is small, because the size of the values is not known yet.
const FIRST_PAGE_KEYS: Threshold = Threshold { normal: 16, tiny: 1 };
const PAGE_KEYS_MAX: usize = 1000;

/// The keys with a prefix in an etcd cluster.
pub struct EtcdSource {
    etcd: Etcd,
    start: Bytes,
    end: Bytes,
}

impl EtcdSource {
    pub fn new(etcd: Etcd, prefix: &[u8]) -> Self {
        // For etcd, a zero byte is the lowest key as a start, and means "no end" as an end.
        let end = KeyRange::Prefix(prefix.into()).end().unwrap_or_else(|| vec![0]);
        let start = if prefix.is_empty() { vec![0] } else { prefix.to_vec() };
        EtcdSource { etcd, start: start.into(), end: end.into() }
    }

    /// Returns etcd's current revision.
    pub async fn revision(&self) -> Result<u64, Error> {
        // Any read returns the revision. The permission for the range covers its first key.
        let request = RangeRequest { key: self.start.clone(), count_only: true, ..RangeRequest::default() };
        let response = self.etcd.range(&request).await?;
        let header = response.header.ok_or_else(|| Error::Rejected("etcd sent no revision".to_owned()))?;
        Ok(header.revision.unsigned_abs())
    }

    /// Reads the keys page by page, all at the current revision.
    pub async fn read(&self) -> Result<Contents, Error> {
        let revision = self.revision().await?;
        let style =
            ProgressStyle::with_template("reading {bar:40} {pos} of {len} keys").expect("the template is valid");
        let progress = ProgressBar::no_length().with_style(style).with_finish(ProgressFinish::AndClear);
        let mut entries = Vec::new();
        let mut start = self.start.clone();
        let mut limit = FIRST_PAGE_KEYS.get();
        loop {
            let page = self.read_page(start, limit, revision).await?;
            if page.more && page.kvs.is_empty() {
                return Err(Error::Rejected("etcd sent an empty page before the end of its keys".to_owned()));
            }
            progress.set_length(progress.position() + page.count.unsigned_abs());
            progress.inc(page.kvs.len() as u64);

            // Size the next page for values like these.
            let page_bytes: usize = page.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
            limit = (page.kvs.len() * PAGE_BYTES.get() / page_bytes.max(1)).clamp(1, PAGE_KEYS_MAX);
            entries.extend(page.kvs.into_iter().map(entry));
            match entries.last() {
                // This is the first possible key after the last one.
                Some(last) if page.more => start = [&last.key[..], &[0]].concat().into(),
                _ => return Ok(Contents { is_etcd: true, ..Contents::whole(entries, revision) }),
            }
        }
    }

    async fn read_page(&self, start: Bytes, limit: usize, revision: u64) -> Result<RangeResponse, Error> {
        let request = RangeRequest {
            key: start,
            range_end: self.end.clone(),
            limit: limit as i64,
            revision: revision.cast_signed(),
            ..RangeRequest::default()
        };
        match self.etcd.range(&request).await {
            // The limit is based on the previous page. A page with much larger values can time out.
            Err(Error::NotApplied(_)) if limit > 1 => self.etcd.range(&RangeRequest { limit: 1, ..request }).await,
            response => response,
        }
    }
}

pub fn entry(kv: KeyValue) -> Entry {
    Entry {
        key: kv.key.into(),
        value: kv.value.into(),
        create_revision: kv.create_revision.cast_unsigned(),
        mod_revision: kv.mod_revision.cast_unsigned(),
        version: kv.version.cast_unsigned(),
        lease: kv.lease.cast_unsigned(),
    }
}
