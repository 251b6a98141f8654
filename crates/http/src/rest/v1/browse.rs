//! `GET /v1/browse`: the keys under a prefix, grouped like the entries of a directory.
//!
//! For example, the keys `app/a`, `app/db/x` and `app/db/y` appear under the prefix `app/` as the
//! key `app/a` and the *group* `app/db/` with a count of 2.
//!
//! The handler skips each group with a new range read, and takes the counts from the store's tree
//! without a scan. So the time for a page does not depend on the number of keys. With `search=` or
//! `only=`, a page may end early, even without entries. It then has a cursor, and `remaining` tells
//! how many keys are left to examine.

use bytes::Bytes;
use raftkv_front_end::http::error::ApiError;
use raftkv_json_types::{Directory, DirectoryEntry, Group, Preview};
use raftkv_store::{Consistency, Header, KeyEntry, KeyRange, Query, Session};

use super::{ApiRequest, HandlerResult, Success, cursor, fields};
use crate::rest::parameters::Parameters;

const LIMIT_DEFAULT: u64 = 100;
const LIMIT_MAX: u64 = 1000;

/// Keys per range read. The rest of a batch is wasted once it reaches a group.
const BATCH_KEYS: u64 = 16;

/// Range reads per page. Only a page with `search=` or `only=` can need more.
const BATCHES_MAX: u64 = LIMIT_MAX + 1;

const PREVIEW_BYTES: usize = 256;

pub async fn get(request: &mut ApiRequest<'_>) -> HandlerResult {
    let options = BrowseParameters::parse(&mut request.parameters)?;
    let kv = request.kv;
    let scanned = scan(kv, &options).await?;

    let mut entries = Vec::with_capacity(scanned.entries.len());
    for entry in scanned.entries {
        if !options.wants_preview {
            entries.push((entry, None));
        } else if let Some((entry, preview)) = preview(kv, entry).await? {
            entries.push((entry, Some(preview)));
        }
    }
    let kvs = entries.iter().map(|(entry, preview)| DirectoryEntry {
        entry: fields::entry(&entry.key, &entry.found, options.wants_preview),
        preview: *preview,
    });

    let count = |keys: KeyRange<'_>| kv.count_stale(&keys).map(|count| count.value.keys);
    let mut prefixes = Vec::new();
    for group in &scanned.groups {
        prefixes.push(Group { key: fields::borrow(group), count: count(KeyRange::Prefix(group[..].into()))? });
    }
    let total = count(KeyRange::Prefix(options.prefix[..].into()))?;

    let mut page = Directory { count: total, remaining: 0, prefixes, kvs: kvs.collect(), cursor: None };
    if let Some(next_key) = &scanned.next_key {
        page.remaining = count(options.keys_from(next_key))?;
        page.cursor = Some(cursor::encode([], next_key));
    }
    Success::large_json(scanned.header, &page, request.client)
}

/// The parameters of a request.
struct BrowseParameters {
    prefix: Vec<u8>,
    /// The first key of the page: the cursor, or the prefix.
    start: Vec<u8>,
    /// The first key after all keys with the prefix, if there is one.
    end: Option<Vec<u8>>,
    limit: u64,
    /// For each byte value, whether it ends the name of a group.
    is_delimiter: [bool; 256],
    /// The text to search for, in lowercase.
    search: Option<String>,
    /// The length of the prefix up to its last delimiter. A search ignores this part of each key.
    folder_bytes: usize,
    wants_groups: bool,
    wants_keys: bool,
    wants_preview: bool,
    consistency: Consistency,
}

impl BrowseParameters {
    fn parse(parameters: &mut Parameters<'_>) -> Result<Self, ApiError> {
        let prefix = parameters.bytes("prefix").unwrap_or_default().into_owned();
        let limit = parameters.number("limit")?.unwrap_or(LIMIT_DEFAULT);
        if !(1..=LIMIT_MAX).contains(&limit) {
            return Err(ApiError::bad_request(format!("limit= must be from 1 to {LIMIT_MAX}")));
        }
        // This cursor holds only a key. Without a cursor, the key is empty, so the page starts at
        // the prefix.
        let ([], next_key) = cursor::decode(&parameters.bytes("cursor").unwrap_or_default())?;
        let start = next_key.max(prefix.clone());
        let end = KeyRange::Prefix(prefix[..].into()).end();

        let search = parameters.bytes("search").map(|search| lowercase(&search));
        let delimiters = parameters.bytes("delimiters").unwrap_or(b"/".into());
        let mut is_delimiter = [false; 256];
        for &byte in delimiters.iter() {
            is_delimiter[usize::from(byte)] = true;
        }
        let folder_bytes = prefix.iter().rposition(|byte| delimiters.contains(byte)).map_or(0, |at| at + 1);

        let (wants_groups, wants_keys) = match parameters.bytes("only").as_deref() {
            None => (true, true),
            Some(b"prefixes") => (true, false),
            Some(b"kvs") => (false, true),
            Some(_) => return Err(ApiError::bad_request("only= must be prefixes or kvs")),
        };
        let wants_preview = parameters.flag("preview")?;
        let consistency = parameters.consistency()?;
        Ok(BrowseParameters {
            prefix,
            start,
            end,
            limit,
            is_delimiter,
            search,
            folder_bytes,
            wants_groups,
            wants_keys,
            wants_preview,
            consistency,
        })
    }

    /// Returns the keys with the prefix, from `start` on.
    fn keys_from(&self, start: &[u8]) -> KeyRange<'static> {
        KeyRange::Span { start: start.to_vec().into(), end: self.end.clone().map(Into::into) }
    }

    /// Returns the group that a key belongs to, if any. A search lists keys at any depth instead.
    fn group_of(&self, key: &Bytes) -> Option<Bytes> {
        if self.search.is_some() {
            return None;
        }
        let name = &key[self.prefix.len()..];
        let delimiter = name.iter().position(|byte| self.is_delimiter[usize::from(*byte)])?;
        Some(key.slice(..=self.prefix.len() + delimiter))
    }

    /// Returns whether the page lists this key, or its group if it has one.
    fn wants(&self, key: &[u8], has_group: bool) -> bool {
        if has_group { self.wants_groups } else { self.wants_keys && self.matches_search(key) }
    }

    fn matches_search(&self, key: &[u8]) -> bool {
        match &self.search {
            Some(search) => lowercase(&key[self.folder_bytes..]).contains(search),
            None => true,
        }
    }
}

/// The groups and the keys of one page.
struct Scanned {
    header: Header,
    groups: Vec<Bytes>,
    entries: Vec<KeyEntry>,
    /// Where the next page starts, or `None` if this is the last page.
    next_key: Option<Vec<u8>>,
}

/// Reads keys in batches until the page is full.
async fn scan(kv: Session<'_>, options: &BrowseParameters) -> Result<Scanned, ApiError> {
    let mut start = options.start.clone();
    let mut consistency = options.consistency;
    let mut groups = Vec::new();
    let mut entries = Vec::new();
    let mut batches = 0;
    loop {
        let query = Query { limit: BATCH_KEYS, keys_only: true, count: false, ..Query::new(options.keys_from(&start)) };
        let batch = kv.list(query, consistency).await?;
        let header = batch.header;
        // One read barrier covers the later range reads, too.
        consistency = Consistency::Stale;

        for entry in batch.value.page.entries {
            // Skips the other keys of the previous group.
            if entry.key < start {
                continue;
            }
            let group = options.group_of(&entry.key);
            let is_wanted = options.wants(&entry.key, group.is_some());
            let is_full = (groups.len() + entries.len()) as u64 == options.limit;
            if is_wanted && is_full {
                return Ok(Scanned { header, groups, entries, next_key: Some(start) });
            }

            let next_start = start_after(&entry.key, group.as_deref());
            if is_wanted {
                match group {
                    Some(group) => groups.push(group),
                    None => entries.push(entry),
                }
            }
            let Some(next_start) = next_start else {
                return Ok(Scanned { header, groups, entries, next_key: None });
            };
            start = next_start;
        }

        let has_more = batch.value.page.more && options.end.as_ref().is_none_or(|end| start < *end);
        if !has_more {
            return Ok(Scanned { header, groups, entries, next_key: None });
        }
        batches += 1;
        if batches == BATCHES_MAX {
            return Ok(Scanned { header, groups, entries, next_key: Some(start) });
        }
        // Stale reads rarely wait, so a long search must yield to other tasks.
        tokio::task::consume_budget().await;
    }
}

/// Returns the first possible key after a key, or after its whole group if it has one. No key can
/// follow a group that consists of 0xff bytes.
fn start_after(key: &[u8], group: Option<&[u8]>) -> Option<Vec<u8>> {
    match group {
        Some(group) => KeyRange::Prefix(group.into()).end(),
        None => Some([key, &[0]].concat()),
    }
}

fn lowercase(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).chars().flat_map(char::to_lowercase).collect()
}

/// Reads the start of a key's value and its remaining TTL. Returns `None` if it was just deleted.
async fn preview(kv: Session<'_>, KeyEntry { key, .. }: KeyEntry) -> Result<Option<(KeyEntry, Preview)>, ApiError> {
    let found = kv.get(&key, None, Consistency::Stale).await?.value;
    let Some(mut found) = found else { return Ok(None) };
    let query = Query { keys_only: true, ..Query::new(KeyRange::One(key.to_vec().into())) };
    let expiry = kv.list(query, Consistency::Stale).await?.value.page.expiry;
    let now = kv.time();
    let left_ms = expiry.map(|expiry| expiry.left_millis(now));
    let size_bytes = found.value.len();
    found.value = found.value[..size_bytes.min(PREVIEW_BYTES)].to_vec().into();
    Ok(Some((KeyEntry { key, found }, Preview { size_bytes, left_ms })))
}
