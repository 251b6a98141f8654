//! `GET /v1/kv`: the keys of a range, in pages or line by line. All of them are from one revision.

use async_stream::try_stream;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use bytes::Bytes;
use futures_util::Stream;
use hyper::header::HeaderValue;
use raftkv_client::Page;
use raftkv_kv::{ClusterId, KeyRange, List, Parts, Query, Revisioned};

use super::{HandlerResult, Request, Success, fields};
use crate::error::ApiError;
use crate::response::{ResponseBody, StreamAborted};

const LIMIT_DEFAULT: u64 = 1000;

const LINES: HeaderValue = HeaderValue::from_static("application/x-ndjson");

pub async fn get(mut request: Request<'_>) -> HandlerResult {
    let parameters = &mut request.parameters;
    let keys = parameters.range()?.unwrap_or(KeyRange::ALL);
    let limit = parameters.number("limit")?;
    if limit == Some(0) {
        return Err(ApiError::bad_request("limit= must be a positive integer"));
    }
    let cursor = parameters.bytes("cursor");
    let (keys_only, count_only) = (parameters.flag("keys_only")?, parameters.flag("count_only")?);
    let consistency = parameters.consistency()?;
    if cursor.is_some() {
        // The cursor has the revision, because a duration means a later one with each page.
        parameters.bytes("at");
    }
    let revision = request.revision(&keys).await?;
    request.parameters.end()?;
    let accept = request.headers.accept.as_ref().and_then(|accept| accept.to_str().ok()).unwrap_or_default();
    let query = |limit| Query { revision, limit, keys_only, count: true, ..Query::new(keys.clone()) };
    if count_only {
        let Revisioned { header, value: list } =
            request.kv.list(query(0), consistency).await.map_err(ApiError::read)?;
        return Ok(Success::json(header, &serde_json::json!({ "revision": list.revision, "count": list.page.count })));
    }
    if accept.contains("ndjson") {
        if cursor.is_some() {
            return Err(ApiError::bad_request("an NDJSON list does not accept a cursor"));
        }
        let query = Query { count: false, ..query(limit.unwrap_or(u64::MAX)) };
        let parts = request.kv.parts(query, consistency).await.map_err(ApiError::read)?;
        return Ok(Success::stream(parts.header, LINES, ResponseBody::stream(lines(parts.value, keys_only)), None));
    }
    let (mut query, mut count_before) = (query(limit.unwrap_or(LIMIT_DEFAULT)), None);
    if let Some(cursor) = cursor {
        let cursor = Cursor::decode(&cursor)
            .ok_or_else(|| ApiError::bad_request("invalid cursor; pass the cursor from the last response unchanged"))?;
        if revision.is_some_and(|revision| revision != cursor.revision) {
            return Err(ApiError::bad_request("the cursor belongs to another revision"));
        }
        request.kv.check_cluster_id(cursor.cluster_id).await.map_err(ApiError::read)?;
        query = Query { keys: keys.after(&cursor.last), revision: Some(cursor.revision), count: false, ..query };
        count_before = Some(cursor.count);
    }
    let Revisioned { header, value: list } = request.kv.list(query, consistency).await.map_err(ApiError::read)?;
    let List { revision, page } = list;
    let count = count_before.or(page.count).expect("the first page has the count");
    let mut response = Page { revision, count, kvs: fields::entries(&page.entries, !keys_only), cursor: None };
    if let Some(last) = page.entries.last().filter(|_| page.more) {
        let cluster_id = request.api.service.cluster_id().await.map_err(ApiError::read_failed)?;
        response.cursor = Some(Cursor { cluster_id, revision, count, last: last.key.to_vec() }.encode());
    }
    Success::large_json(header, &response, request.client)
}

/// Where the next page starts.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Cursor {
    cluster_id: ClusterId,
    revision: u64,
    /// The number of keys in the whole range.
    count: u64,
    /// The last key of this page.
    last: Vec<u8>,
}

impl Cursor {
    fn encode(&self) -> String {
        let numbers = [self.cluster_id.get(), self.revision, self.count].map(u64::to_be_bytes);
        BASE64_URL_SAFE_NO_PAD.encode([numbers.as_flattened(), &self.last[..]].concat())
    }

    fn decode(text: &[u8]) -> Option<Self> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).ok()?;
        let (numbers, last) = bytes.split_first_chunk::<24>()?;
        let mut numbers = numbers.as_chunks().0.iter().map(|number| u64::from_be_bytes(*number));
        let mut number = || numbers.next().expect("the chunk has three numbers");
        Some(Cursor { cluster_id: ClusterId::new(number())?, revision: number(), count: number(), last: last.to_vec() })
    }
}

/// Returns one key per line.
fn lines(mut parts: Parts, keys_only: bool) -> impl Stream<Item = Result<Bytes, StreamAborted>> {
    try_stream! {
        while let Some(part) = parts.next().await {
            let mut lines = Vec::new();
            for entry in part.map_err(|error| StreamAborted(error.to_string()))?.entries {
                fields::write_line(&mut lines, &fields::entry(&entry.key, &entry.found, !keys_only));
            }
            yield lines.into();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_is_read_as_written() {
        let cursor = Cursor { cluster_id: ClusterId::new(5).unwrap(), revision: 7, count: 9, last: vec![0, 255, b'a'] };
        assert_eq!(Cursor::decode(cursor.encode().as_bytes()), Some(cursor));
        for wrong in [&b""[..], b"abc", b"!!!!!!!!!!!!!!!!!!!!!!!!!!!!"] {
            assert_eq!(Cursor::decode(wrong), None);
        }
    }
}
