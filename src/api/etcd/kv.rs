//! Keys: read, write, delete, compact.

use async_stream::try_stream;
use raftkv_etcd_proto::etcdserverpb::kv_server::Kv;
use raftkv_etcd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use raftkv_etcd_proto::etcdserverpb::*;
use raftkv_kv::{Block, Entry, Op, OpResult, Order, Revisioned};
use tonic::codegen::BoxStream;
use tonic::codegen::tokio_stream::{self, StreamExt};
use tonic::{Code, Request, Response, Status};

use super::convert::{consistency, delete, key_value, put, query, range_response};
use super::{Etcd, RpcResult, error, txn};

impl Etcd {
    /// Runs one operation.
    async fn run(&self, op: Op<'_>) -> Result<Revisioned<OpResult>, Status> {
        let block = Block { then: vec![op], ..Block::default() };
        let Revisioned { header, value } = self.kv().transact(vec![block], None).await.map_err(error::of)?;
        let value = value.results.into_iter().next().expect("the operation has a result");
        Ok(Revisioned { header, value })
    }
}

#[tonic::async_trait]
impl Kv for Etcd {
    async fn range(&self, request: Request<RangeRequest>) -> RpcResult<RangeResponse> {
        let request = request.into_inner();
        let query = query(&request)?;
        let permit = if request.range_end.is_empty() { None } else { Some(self.permits.acquire().await) };
        let Revisioned { header, value } = self.kv().range(query, consistency(&request)).await.map_err(error::of)?;
        Ok(self.permitted(permit, range_response(self.header(header), value.page)).await)
    }

    async fn range_stream(&self, request: Request<RangeRequest>) -> RpcResult<BoxStream<RangeStreamResponse>> {
        let mut request = request.into_inner();
        // Without a sort order, a stream ignores the sort target.
        if request.sort_order == SortOrder::None as i32 {
            request.sort_target = SortTarget::Key as i32;
        }
        let query = query(&request)?;
        if query.order != Order::default() || query.has_filter() {
            return Err(Status::unimplemented("etcdserver: a stream has no custom order and no revision bounds"));
        }
        let permit = self.permits.acquire_stream().await;
        let etcd = self.clone();
        let mut parts: BoxStream<_> = Box::pin(try_stream! {
            let (_permit, session) = (permit, etcd.kv());
            let mut pages = session.pages(query, consistency(&request));
            while let Some(page) = pages.next().await {
                let Revisioned { header, value } = page.map_err(error::of)?;
                let mut part = range_response(etcd.header(header), value);
                // Only the last part has the header, the count and `more`.
                if !pages.is_done() {
                    part = RangeResponse { kvs: part.kvs, ..RangeResponse::default() };
                }
                yield RangeStreamResponse { range_response: Some(part) };
            }
        });
        // If the first read fails, the call fails, and the metrics record its code.
        let first = parts.next().await.transpose()?;
        Ok(Response::new(Box::pin(tokio_stream::iter(first.map(Ok)).chain(parts))))
    }

    async fn put(&self, request: Request<PutRequest>) -> RpcResult<PutResponse> {
        let request = request.into_inner();
        let Revisioned { header, value } = self.run(put(&request)?).await?;
        let OpResult::Put { prev } = value else { unreachable!("a put returned {value:?}") };
        let prev_kv = prev.map(|found| key_value(Entry { key: request.key, found }));
        Ok(self.permitted(None, PutResponse { header: self.header(header), prev_kv }).await)
    }

    async fn delete_range(&self, request: Request<DeleteRangeRequest>) -> RpcResult<DeleteRangeResponse> {
        let request = request.into_inner();
        let permit =
            if request.prev_kv && !request.range_end.is_empty() { Some(self.permits.acquire().await) } else { None };
        let Revisioned { header, value } = self.run(delete(&request)?).await?;
        let OpResult::Deleted { count, prev } = value else { unreachable!("the operation deletes") };
        let prev_kvs = prev.into_iter().map(key_value).collect();
        let response = DeleteRangeResponse { header: self.header(header), deleted: count.cast_signed(), prev_kvs };
        Ok(self.permitted(permit, response).await)
    }

    async fn txn(&self, request: Request<TxnRequest>) -> RpcResult<TxnResponse> {
        let request = request.into_inner();
        let blocks = txn::blocks(&request)?;
        let permit = if txn::reads_ranges(&request) { Some(self.permits.acquire().await) } else { None };
        let done = match txn::is_serializable(&request) {
            true => self.kv().read_stale(blocks).await,
            false => self.kv().transact(blocks, None).await,
        };
        let Revisioned { header, value } = done.map_err(error::of)?;
        let response = TxnResponse { header: self.header(header), ..txn::response(&request, value, header) };
        Ok(self.permitted(permit, response).await)
    }

    async fn compact(&self, request: Request<CompactionRequest>) -> RpcResult<CompactionResponse> {
        let Ok(revision) = u64::try_from(request.into_inner().revision) else {
            return Err(error::etcd(Code::OutOfRange, "mvcc: required revision has been compacted"));
        };
        let header = self.kv().compact(revision, None).await.map_err(error::of)?.header;
        Ok(Response::new(CompactionResponse { header: self.header(header) }))
    }
}
