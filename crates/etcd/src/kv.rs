//! The KV service: reads, writes and deletes keys, runs transactions, and compacts the history.

use async_stream::try_stream;
use futures_util::stream;
use raftkv_etcd_proto::etcdserverpb::range_request::SortOrder;
use raftkv_etcd_proto::etcdserverpb::*;
use raftkv_store::{
    ApplyError, Block, Consistency, Error, KeyEntry, List, ListParts, Op, OpResult, Order, Page, Query, Revisioned,
    rest_after,
};
use tonic::{Code, Status};

use crate::convert::{consistency, delete, key_value, put, query, range_response};
use crate::{EtcdServices, Messages, error, txn};

/// A range with more keys is long, and so is one that exceeds the size of a page.
const FIRST_PAGE_KEYS_MAX: u64 = 1000;

/// The response to a range request. For a long range, `first` has only the header and the count,
/// and `rest` yields all keys in *parts*: pages that are read one at a time, at the same revision.
pub struct RangeResult {
    pub first: RangeResponse,
    pub rest: Option<ListParts>,
}

impl EtcdServices {
    /// Runs one operation.
    async fn run(&self, op: Op<'_>) -> Result<Revisioned<OpResult>, Status> {
        let block = Block { then: vec![op], ..Block::default() };
        let Revisioned { header, value } = self.kv().transact(vec![block], None).await.map_err(error::of)?;
        let value = value.results.into_iter().next().expect("the operation has a result");
        Ok(Revisioned { header, value })
    }

    pub async fn range(self, request: RangeRequest) -> Result<RangeResult, Status> {
        let kv = self.kv();
        let query = query(&request)?;
        let consistency = consistency(&request);
        // A single key needs no parts, and a custom order does not allow them.
        if query.order != Order::default() || request.range_end.is_empty() {
            let Revisioned { header, value } = kv.range(query, consistency).await.map_err(error::of)?;
            return Ok(RangeResult { first: range_response(self.header(header), value.page), rest: None });
        }

        loop {
            let (Revisioned { header, value: list }, is_complete) = self.first_page(&query, consistency).await?;
            let mut page = list.page;
            if is_complete {
                return Ok(RangeResult { first: range_response(self.header(header), page), rest: None });
            }

            // The range is long, so it is read again in parts. Keep only the count from the first
            // page. Its entries would hold memory while the parts wait for memory of their own.
            page.entries = Vec::new();
            page.more = false;
            let all = Query { revision: Some(list.revision), count: false, ..query.clone() };
            // A stale read is enough: this member has just served that revision.
            match kv.parts(all, Consistency::Stale).await {
                Ok(parts) => {
                    let first = range_response(self.header(header), page);
                    return Ok(RangeResult { first, rest: Some(parts.value) });
                }
                Err(rejection) => {
                    // A compaction may just have passed the revision of the first page. The read
                    // then starts over, unless the client has asked for that revision.
                    let is_compacted = matches!(rejection.error, Error::Apply(ApplyError::Compacted { .. }));
                    if !is_compacted || query.revision.is_some() {
                        return Err(error::of(rejection));
                    }
                }
            }
        }
    }

    /// Reads the count and the first page of a range. Returns whether they are the whole response.
    ///
    /// The first page of a long range is read in vain, so the page is skipped if the count shows that
    /// the range is long. The count cannot show that with a filter, which it ignores. At an earlier
    /// revision, counting twice may cost more than the page.
    async fn first_page(
        &self,
        query: &Query<'static>,
        mut consistency: Consistency,
    ) -> Result<(Revisioned<List>, bool), Status> {
        let kv = self.kv();
        let with_limit = |limit| Query { limit, ..query.clone() };
        if query.limit > FIRST_PAGE_KEYS_MAX && query.revision.is_none() && !query.has_filter() {
            let counted = kv.list(with_limit(0), consistency).await.map_err(error::of)?;
            if counted.value.page.count.is_some_and(|count| count > FIRST_PAGE_KEYS_MAX) {
                return Ok((counted, false));
            }
            // This member has just caught up, if the client asks for that.
            consistency = Consistency::Stale;
        }
        let first = kv.list(with_limit(query.limit.min(FIRST_PAGE_KEYS_MAX)), consistency).await.map_err(error::of)?;
        let is_complete = rest_after(query.clone(), &first.value.page).is_none();
        Ok((first, is_complete))
    }

    pub async fn range_stream(self, request: RangeRequest) -> Result<Messages<RangeStreamResponse>, Status> {
        let query = query(&request)?;
        let is_sorted = query.order != Order::default();
        if (is_sorted && request.sort_order() != SortOrder::None) || query.has_filter() {
            return Err(Status::unimplemented("etcdserver: RangeStream does not support sorting or revision filters"));
        }
        // etcd accepts a sort target without an order. Sorting needs all keys, so they form one
        // part.
        if is_sorted {
            let range_response = Some(self.range(request).await?.first);
            return Ok(Box::pin(stream::iter([Ok(RangeStreamResponse { range_response })])));
        }
        let Revisioned { header, value: mut parts } =
            self.kv().parts(query, consistency(&request)).await.map_err(error::of)?;
        Ok(Box::pin(try_stream! {
            let mut count = None;
            while let Some(page) = parts.next().await {
                let page = page.map_err(error::status)?;
                count = count.or(page.count);
                let mut part = range_response(self.header(header), Page { count, ..page });
                // Only the last part has the header, the count and `more`.
                if !parts.is_done() {
                    part = RangeResponse { kvs: part.kvs, ..RangeResponse::default() };
                }
                yield RangeStreamResponse { range_response: Some(part) };
            }
        }))
    }

    pub async fn put(self, request: PutRequest) -> Result<PutResponse, Status> {
        let Revisioned { header, value } = self.run(put(&request)?).await?;
        let OpResult::Put { prev } = value else { unreachable!("a put returned {value:?}") };
        let prev_kv = prev.map(|found| key_value(KeyEntry { key: request.key, found }));
        Ok(PutResponse { header: self.header(header), prev_kv })
    }

    pub async fn delete_range(self, request: DeleteRangeRequest) -> Result<DeleteRangeResponse, Status> {
        let Revisioned { header, value } = self.run(delete(&request)?).await?;
        let OpResult::Deleted { count, prev } = value else { unreachable!("the operation deletes") };
        let prev_kvs = prev.into_iter().map(key_value).collect();
        Ok(DeleteRangeResponse { header: self.header(header), deleted: count.cast_signed(), prev_kvs })
    }

    pub async fn txn(self, request: TxnRequest) -> Result<TxnResponse, Status> {
        let blocks = txn::blocks(&request, self.api.limits.txn_ops_max)?;
        let is_stale = txn::is_serializable(&request);
        let done = if is_stale { self.kv().read_stale(blocks).await } else { self.kv().transact(blocks, None).await };
        let Revisioned { header, value } = done.map_err(error::of)?;
        Ok(TxnResponse { header: self.header(header), ..txn::response(&request, value, header) })
    }

    pub async fn compact(self, request: CompactionRequest) -> Result<CompactionResponse, Status> {
        // A negative revision lies before all history, so it counts as compacted.
        let Ok(revision) = u64::try_from(request.revision) else {
            return Err(error::etcd(Code::OutOfRange, "mvcc: required revision has been compacted"));
        };
        let header = self.kv().compact(revision, None).await.map_err(error::of)?.header;
        Ok(CompactionResponse { header: self.header(header) })
    }
}
