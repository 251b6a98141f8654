//! `GET /v1/kv`: the keys of a range, in pages or line by line. All of them are from one revision.

use async_stream::try_stream;
use bytes::Bytes;
use futures_util::Stream;
use hyper::header::HeaderValue;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::response::{ResponseBody, StreamAborted};
use raftkv_json_types::Page;
use raftkv_store::{ClusterId, EntryRef, KeyRange, List, ListParts, Order, OrderBy, Query, Revisioned};

use super::{ApiRequest, HandlerResult, Success, cursor, fields};

const LIMIT_DEFAULT: u64 = 1000;

pub(super) const LINES: HeaderValue = HeaderValue::from_static("application/x-ndjson; charset=utf-8");

pub async fn get(request: &mut ApiRequest<'_>) -> HandlerResult {
    let parameters = &mut request.parameters;
    let keys = parameters.range()?.unwrap_or(KeyRange::ALL);
    let limit = parameters.number("limit")?;
    if limit == Some(0) {
        return Err(ApiError::bad_request("limit= must be a positive integer"));
    }
    let cursor = parameters.bytes("cursor");
    let keys_only = parameters.flag("keys_only")?;
    let count_only = parameters.flag("count_only")?;
    let order = Order { by: OrderBy::Key, descending: parameters.flag("reverse")? };
    let consistency = parameters.consistency()?;
    if cursor.is_some() {
        // The cursor already has the revision of the first page. A relative moment such as `10m`
        // would resolve to a later revision with each page.
        parameters.ignore("at");
    }
    let revision = request.revision(&keys).await?;

    let query = |limit| Query { revision, limit, order, keys_only, count: true, ..Query::new(keys.clone()) };
    if count_only {
        let Revisioned { header, value: list } = request.kv.list(query(0), consistency).await?;
        let count = list.page.count.expect("the query counts");
        let page: Page = Page { revision: list.revision, count, kvs: Vec::new(), cursor: None };
        return Ok(Success::json(header, &page));
    }

    if request.headers.accepts("ndjson") {
        if cursor.is_some() || order.descending {
            return Err(ApiError::bad_request(
                "an NDJSON list does not accept a cursor or reverse=; request JSON instead",
            ));
        }
        let query = Query { count: false, ..query(limit.unwrap_or(u64::MAX)) };
        let parts = request.kv.parts(query, consistency).await?;
        return Ok(Success::stream(parts.header, LINES, ResponseBody::stream(lines(parts.value, keys_only))));
    }

    let mut query = query(limit.unwrap_or(LIMIT_DEFAULT));
    let mut count_from_cursor = None;
    if let Some(cursor) = cursor {
        // Only the first page counts the keys. The cursor carries that total to the later pages.
        let ([cluster_id, first_revision, count], last_key) = cursor::decode(&cursor)?;
        let cluster_id = ClusterId::new(cluster_id).ok_or_else(cursor::invalid)?;
        if revision.is_some_and(|revision| revision != first_revision) {
            return Err(ApiError::bad_request(
                "the cursor belongs to another revision; omit revision= when you pass a cursor",
            ));
        }
        request.kv.check_cluster_id(cluster_id).await?;
        let rest = if order.descending { keys.before(&last_key) } else { keys.after(&last_key) };
        query = Query { keys: rest, revision: Some(first_revision), count: false, ..query };
        count_from_cursor = Some(count);
    }

    let Revisioned { header, value: list } = request.kv.list(query, consistency).await?;
    let List { revision, page } = list;
    let count = count_from_cursor.or(page.count).expect("the first page has the count");
    let mut response = Page { revision, count, kvs: fields::entries(&page.entries, !keys_only), cursor: None };
    if page.more
        && let Some(last) = page.entries.last()
    {
        let cluster_id = request.api.service.cluster_id().await?;
        response.cursor = Some(cursor::encode([cluster_id.get(), revision, count], &last.key));
    }
    Success::large_json(header, &response, request.client)
}

/// Returns one key per line.
fn lines(mut parts: ListParts, keys_only: bool) -> impl Stream<Item = Result<Bytes, StreamAborted>> {
    try_stream! {
        let write = move |lines: &mut Vec<u8>, EntryRef { key, value, revisions, .. }: EntryRef<'_>| {
            fields::write_line(lines, &fields::entry_of(key, (!keys_only).then_some(value), revisions));
        };
        while let Some(part) = parts.next_as(write).await {
            yield part.map_err(|error| StreamAborted(error.to_string()))?.entries.into();
        }
    }
}
