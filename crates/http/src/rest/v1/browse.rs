//! `GET /v1/browse`: the keys under a prefix, grouped like the entries of a directory.
//!
//! The handler skips each group with a new range read, and takes the counts from the store's tree
//! without a scan. So the time for a page does not depend on the number of keys. With `search=` or
//! `only=`, a page may end early, even without entries. It then has a cursor, and `remaining` tells
//! how many keys are left to examine.

use raftkv_kv::{Consistency, KeyEntry, KeyRange, Query, Session};
use serde::Serialize;

use super::fields::{self, Field, JsonEntry};
use super::{HandlerResult, Request, Success, cursor};
use crate::error::ApiError;

const LIMIT_DEFAULT: u64 = 100;
const LIMIT_MAX: u64 = 1000;

/// Keys per range read. The rest of a batch is wasted once it reaches a group.
const BATCH_KEYS: u64 = 16;

/// Range reads per page. Only a page with `search=` or `only=` can need more.
const BATCHES_MAX: u64 = LIMIT_MAX + 1;

const PREVIEW_BYTES: usize = 256;

#[derive(Serialize)]
struct Page<'a> {
    /// The number of keys with the prefix.
    count: usize,
    /// The number of those keys from the cursor on.
    remaining: usize,
    prefixes: Vec<Group<'a>>,
    kvs: Vec<Listed<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor: Option<String>,
}

/// A common prefix, with its delimiter.
#[derive(Serialize)]
struct Group<'a> {
    #[serde(flatten)]
    key: Field<'a>,
    count: usize,
}

#[derive(Serialize)]
struct Listed<'a> {
    #[serde(flatten)]
    entry: JsonEntry<'a>,
    #[serde(flatten)]
    preview: Option<Preview>,
}

/// What `preview` adds to an entry, besides the start of its value.
#[derive(Serialize, Clone, Copy)]
struct Preview {
    size_bytes: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    left_ms: Option<u64>,
}

pub async fn get(mut request: Request<'_>) -> HandlerResult {
    let parameters = &mut request.parameters;
    let prefix = parameters.bytes("prefix").unwrap_or_default().into_owned();
    let limit = parameters.number("limit")?.unwrap_or(LIMIT_DEFAULT);
    if !(1..=LIMIT_MAX).contains(&limit) {
        return Err(ApiError::bad_request(format!("limit= must be from 1 to {LIMIT_MAX}")));
    }
    let ([], next_key) = cursor::decode(&parameters.bytes("cursor").unwrap_or_default())?;
    let mut is_delimiter = [false; 256];
    let search = parameters.bytes("search").map(|search| lowercase(&search));
    let delimiters = parameters.bytes("delimiters").unwrap_or(b"/".into());
    // `search=` matches what follows the folder of the prefix, at any depth.
    let folder_bytes = prefix.iter().rposition(|byte| delimiters.contains(byte)).map_or(0, |at| at + 1);
    let is_match = |key: &[u8]| search.as_deref().is_none_or(|search| lowercase(&key[folder_bytes..]).contains(search));
    for byte in delimiters.iter() {
        is_delimiter[usize::from(*byte)] = search.is_none();
    }
    let (wants_prefixes, wants_kvs) = match parameters.bytes("only").as_deref() {
        None => (true, true),
        Some(b"prefixes") => (true, false),
        Some(b"kvs") => (false, true),
        Some(_) => return Err(ApiError::bad_request("only= must be prefixes or kvs")),
    };
    let wants_preview = parameters.flag("preview")?;
    let mut consistency = parameters.consistency()?;
    parameters.reject_unused()?;

    let kv = request.kv;
    let all = KeyRange::Prefix(prefix[..].into());
    let end = all.end();
    let from = |start: &[u8]| KeyRange::Span { start: start.to_vec().into(), end: end.clone().map(Into::into) };
    let mut start = next_key.max(prefix.clone());
    let mut groups = Vec::new();
    let mut entries = Vec::new();
    let mut batches = 0;
    let (header, has_more) = 'page: loop {
        let query = Query { limit: BATCH_KEYS, keys_only: true, count: false, ..Query::new(from(&start)) };
        let batch = kv.list(query, consistency).await.map_err(ApiError::read)?;
        // One read barrier covers the later range reads, too.
        consistency = Consistency::Stale;
        for entry in batch.value.page.entries {
            if entry.key < start {
                continue;
            }
            let name = &entry.key[prefix.len()..];
            let delimiter = name.iter().position(|byte| is_delimiter[usize::from(*byte)]);
            let is_wanted = if delimiter.is_some() { wants_prefixes } else { wants_kvs && is_match(&entry.key) };
            if is_wanted && (groups.len() + entries.len()) as u64 == limit {
                break 'page (batch.header, true);
            }
            if let Some(at) = delimiter {
                let group = entry.key.slice(..=prefix.len() + at);
                let next = KeyRange::Prefix(group[..].into()).end();
                if is_wanted {
                    groups.push(group);
                }
                let Some(next) = next else { break 'page (batch.header, false) };
                start = next;
            } else {
                start = [&entry.key[..], &[0]].concat();
                if is_wanted {
                    entries.push((entry, None));
                }
            }
        }
        batches += 1;
        let has_more = batch.value.page.more && end.as_ref().is_none_or(|end| start < *end);
        if !has_more || batches == BATCHES_MAX {
            break (batch.header, has_more);
        }
        tokio::task::consume_budget().await;
    };
    if wants_preview {
        for (entry, _) in std::mem::take(&mut entries) {
            if let Some((entry, preview)) = preview(kv, entry).await? {
                entries.push((entry, Some(preview)));
            }
        }
    }
    let count = |keys: &KeyRange<'_>| kv.count_stale(keys).map(|count| count.value.keys).map_err(ApiError::read);
    let mut prefixes = Vec::new();
    for group in &groups {
        prefixes.push(Group { key: fields::key(group), count: count(&KeyRange::Prefix(group[..].into()))? });
    }
    let kvs = entries.iter().map(|(entry, preview)| Listed {
        entry: fields::entry(&entry.key, &entry.found, wants_preview),
        preview: *preview,
    });
    let total = count(&all)?;
    let remaining = if has_more { count(&from(&start))? } else { 0 };
    let cursor = has_more.then(|| cursor::encode([], &start));
    let page = Page { count: total, remaining, prefixes, kvs: kvs.collect(), cursor };
    Success::large_json(header, &page, request.client)
}

fn lowercase(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).chars().flat_map(char::to_lowercase).collect()
}

/// Reads the start of a key's value and its remaining TTL. Returns `None` if it was just deleted.
async fn preview(kv: Session<'_>, KeyEntry { key, .. }: KeyEntry) -> Result<Option<(KeyEntry, Preview)>, ApiError> {
    let found = kv.get(&key, None, Consistency::Stale).await.map_err(ApiError::read)?.value;
    let Some(mut found) = found else { return Ok(None) };
    let query = Query { keys_only: true, ..Query::new(KeyRange::One(key.to_vec().into())) };
    let deadline = kv.list(query, Consistency::Stale).await.map_err(ApiError::read)?.value.page.deadline_millis;
    let left_ms = deadline.map(|deadline| deadline.saturating_sub(kv.time().clock_millis));
    let size_bytes = found.value.len();
    found.value = found.value[..size_bytes.min(PREVIEW_BYTES)].to_vec().into();
    Ok(Some((KeyEntry { key, found }, Preview { size_bytes, left_ms })))
}
