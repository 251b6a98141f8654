//! `GET /v1/browse`: the keys under a prefix, grouped by `/` like the entries of a directory.
//!
//! The list skips over each group with a new search. So the time for a page does not depend on the
//! number of keys.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use raftkv_kv::{Consistency, KeyRange, Query};
use serde::Serialize;

use super::fields::{self, Field, JsonEntry};
use super::{HandlerResult, Request, Success};
use crate::api::error::ApiError;

const LIMIT_DEFAULT: u64 = 100;
const LIMIT_MAX: u64 = 1000;

/// Keys in one search. The rest of a batch is wasted once it reaches a group.
const BATCH_KEYS: u64 = 16;

#[derive(Serialize)]
struct Page<'a> {
    /// The common prefixes, each with its `/`.
    prefixes: Vec<Field<'a>>,
    kvs: Vec<JsonEntry<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor: Option<String>,
}

pub async fn get(mut request: Request<'_>) -> HandlerResult {
    let parameters = &mut request.parameters;
    let prefix = parameters.bytes("prefix").unwrap_or_default().into_owned();
    let limit = parameters.number("limit")?.unwrap_or(LIMIT_DEFAULT);
    if !(1..=LIMIT_MAX).contains(&limit) {
        return Err(ApiError::bad_request(format!("limit= must be from 1 to {LIMIT_MAX}")));
    }
    let cursor = BASE64_URL_SAFE_NO_PAD
        .decode(parameters.bytes("cursor").unwrap_or_default())
        .map_err(|_| ApiError::bad_request("invalid cursor; pass the cursor from the last response unchanged"))?;
    let mut consistency = parameters.consistency()?;
    parameters.end()?;

    let end = KeyRange::Prefix(prefix[..].into()).end();
    let mut start = cursor.max(prefix.clone());
    let (mut prefixes, mut entries) = (Vec::new(), Vec::new());
    let (header, cursor) = 'page: loop {
        let keys = KeyRange::Span { start: start.clone().into(), end: end.clone().map(Into::into) };
        let query = Query { limit: BATCH_KEYS, keys_only: true, count: false, ..Query::new(keys) };
        let batch = request.kv.list(query, consistency).await.map_err(ApiError::read)?;
        // One read barrier covers the later searches, too.
        consistency = Consistency::Stale;
        for entry in batch.value.page.entries {
            if entry.key < start {
                continue;
            }
            if (prefixes.len() + entries.len()) as u64 == limit {
                break 'page (batch.header, Some(BASE64_URL_SAFE_NO_PAD.encode(start)));
            }
            if let Some(at) = entry.key[prefix.len()..].iter().position(|byte| *byte == b'/') {
                let group = entry.key.slice(..=prefix.len() + at);
                start = KeyRange::Prefix(group[..].into()).end().expect("a key follows all that end with a slash");
                prefixes.push(group);
            } else {
                start = [&entry.key[..], &[0]].concat();
                entries.push(entry);
            }
        }
        if !batch.value.page.more || end.as_ref().is_some_and(|end| start >= *end) {
            break (batch.header, None);
        }
    };
    let prefixes = prefixes.iter().map(|prefix| fields::key(prefix)).collect();
    Success::large_json(header, &Page { prefixes, kvs: fields::entries(&entries, false), cursor }, request.client)
}
