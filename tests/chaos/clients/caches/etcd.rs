//! Lists the keys over etcd's API and watches from the list's revision, as Kubernetes does.
//!
//! The watch asks for no progress notifications, so only a change wakes it.

use anyhow::{Context as _, ensure};
use raftkv_etcd_proto::etcdserverpb::watch_request::RequestUnion;
use raftkv_etcd_proto::etcdserverpb::{RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest, WatchResponse};
use raftkv_etcd_proto::mvccpb::KeyValue;
use raftkv_etcd_proto::mvccpb::event::EventType;
use raftkv_test_support::grpc::Responses;

use super::copy::LocalCopy;
use crate::clients::grpc::{connect, unless_unavailable};
use crate::clients::transactions::{PREFIX, PREFIX_END};
use crate::history::revisions::State;
use crate::run::{Endpoint, Run};

#[derive(PartialEq, Eq)]
pub enum Read {
    Linearizable,
    Stale,
}

/// Returns a member's revision and keys, or `None` if the request fails.
pub async fn list(run: &Run, member: Endpoint, read: Read) -> Option<(u64, State)> {
    let serializable = read == Read::Stale;
    let request = RangeRequest { key: PREFIX.into(), range_end: PREFIX_END.into(), serializable, ..Default::default() };
    let client = connect(member.port, run.login.as_ref()).await.ok()?;
    let response: RangeResponse = client.call("/etcdserverpb.KV/Range", &request).await.ok()?;
    let revision = response.header.expect("a response has a header").revision;
    Some((revision.cast_unsigned(), response.kvs.iter().map(entry).collect()))
}

fn entry(found: &KeyValue) -> (String, (u64, String)) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (text(&found.key), (found.mod_revision.cast_unsigned(), text(&found.value)))
}

pub struct Stream(Responses);

impl Stream {
    /// Resumes after the copy's revision, and fills the copy first if it has none. Returns `None` if
    /// the member is unavailable.
    pub async fn open(run: &Run, member: Endpoint, copy: &mut LocalCopy) -> anyhow::Result<Option<Self>> {
        if copy.revision == 0 {
            let Some((revision, keys)) = list(run, member, Read::Linearizable).await else { return Ok(None) };
            copy.keys = keys;
            copy.complete(revision);
        }
        let start_revision = copy.revision.cast_signed() + 1;
        let create = WatchCreateRequest {
            key: PREFIX.into(),
            range_end: PREFIX_END.into(),
            start_revision,
            ..Default::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let Some(client) = unless_unavailable(connect(member.port, run.login.as_ref()).await)? else { return Ok(None) };
        Ok(unless_unavailable(client.open("/etcdserverpb.Watch/Watch", &[request]).await)?.map(Stream))
    }

    /// Applies one response to `copy`. Returns false if the watch has ended.
    pub async fn apply_next(&mut self, copy: &mut LocalCopy) -> anyhow::Result<bool> {
        let Some(response) = unless_unavailable(self.0.next::<WatchResponse>().await)?.flatten() else {
            return Ok(false);
        };
        if response.canceled {
            ensure!(response.compact_revision > 0, "was canceled without a compaction: {response:?}");
            copy.reset();
            return Ok(false);
        }

        let mut events = response.events.iter().peekable();
        while let Some(event) = events.next() {
            let changed = event.kv.as_ref().context("got an event without a key")?;
            let (key, (revision, value)) = entry(changed);
            match event.r#type() {
                EventType::Put => copy.keys.insert(key, (revision, value)),
                EventType::Delete => copy.keys.remove(&key),
            };
            // A response has only whole revisions.
            let next = events.peek().and_then(|next| next.kv.as_ref());
            if next.is_none_or(|next| next.mod_revision != changed.mod_revision) {
                copy.complete(revision);
            }
        }
        Ok(true)
    }
}
