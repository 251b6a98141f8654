//! Keys: read, write, delete, compact.

use std::mem;

use raftkv_etcd_proto::etcdserverpb::kv_server::Kv;
use raftkv_etcd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use raftkv_etcd_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader, TxnRequest, TxnResponse,
};
use raftkv_etcd_proto::mvccpb::KeyValue;
use tokio::sync::mpsc;
use tonic::codegen::BoxStream;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status};

use super::{Etcd, error, txn};
use raftkv_kv::{
    self as kv, Attach, Block, Consistency, Entry, KeyRange, Op, OpResult, Order, OrderBy, Page, Query, Revisioned,
};

/// A part of a streamed range ends with the key that reaches one of these limits. The last part has
/// the header and the count.
const PART_KEYS: usize = 1000;
const PART_BYTES: usize = 1 << 20;

/// Returns the range of a request, as etcd describes it with two keys.
pub fn keys(key: &[u8], range_end: &[u8]) -> KeyRange<'static> {
    match (key, range_end) {
        (key, []) => KeyRange::One(key.to_vec().into()),
        ([] | [0], [0]) => KeyRange::ALL,
        (key, [0]) => KeyRange::between(key.to_vec(), None),
        (key, end) => KeyRange::between(key.to_vec(), Some(end.to_vec())),
    }
}

/// Returns the read that a request describes.
pub fn query(request: &RangeRequest) -> Result<Query<'static>, Status> {
    if request.key.is_empty() {
        return Err(error::invalid("key is not provided"));
    }
    let invalid = |_| error::invalid("invalid sort option");
    let (order, target) = (SortOrder::try_from(request.sort_order), SortTarget::try_from(request.sort_target));
    let (order, target) = (order.map_err(invalid)?, target.map_err(invalid)?);
    let by = match target {
        SortTarget::Key => OrderBy::Key,
        SortTarget::Version => OrderBy::Version,
        SortTarget::Create => OrderBy::CreateRevision,
        SortTarget::Mod => OrderBy::ModRevision,
        SortTarget::Value => OrderBy::Value,
    };
    let keys = keys(&request.key, &request.range_end);
    let limit = match (&keys, request.limit) {
        _ if request.count_only => 0,
        (KeyRange::One(_), _) => 1,
        (_, limit @ 1..) => limit.cast_unsigned(),
        (_, _) => u64::MAX,
    };
    let at_most = |revision: i64| if revision > 0 { revision.cast_unsigned() } else { u64::MAX };
    let at_least = |revision: i64| revision.max(0).cast_unsigned();
    Ok(Query {
        keys,
        revision: (request.revision > 0).then(|| request.revision.cast_unsigned()),
        limit,
        order: Order { by, descending: order == SortOrder::Descend },
        created: at_least(request.min_create_revision)..=at_most(request.max_create_revision),
        modified: at_least(request.min_mod_revision)..=at_most(request.max_mod_revision),
        keys_only: request.keys_only,
        count: true,
    })
}

pub fn key_value(Entry { key, found }: Entry) -> KeyValue {
    let kv::KeyValue { value, revisions } = found;
    KeyValue {
        key,
        create_revision: revisions.create.cast_signed(),
        mod_revision: revisions.modify.cast_signed(),
        version: revisions.version.cast_signed(),
        value,
        lease: revisions.lease.cast_signed(),
    }
}

pub fn range_response(header: Option<ResponseHeader>, page: Page) -> RangeResponse {
    RangeResponse {
        header,
        // A request with `count_only` gets no keys, and `more` is false.
        more: page.more && !page.entries.is_empty(),
        count: page.count.unwrap_or(0).cast_signed(),
        kvs: page.entries.into_iter().map(key_value).collect(),
    }
}

/// Returns the operation of a put.
pub fn put(request: &PutRequest) -> Result<Op<'_>, Status> {
    match request {
        PutRequest { key, .. } if key.is_empty() => Err(error::invalid("key is not provided")),
        PutRequest { ignore_value: true, value, .. } if !value.is_empty() => Err(error::invalid("value is provided")),
        PutRequest { ignore_lease: true, lease, .. } if *lease != 0 => Err(error::invalid("lease is provided")),
        request => Ok(Op::Put {
            key: (&request.key[..]).into(),
            value: (!request.ignore_value).then(|| (&request.value[..]).into()),
            lease: match request.lease {
                _ if request.ignore_lease => Attach::Keep { must_exist: true },
                0 => Attach::None,
                lease => Attach::Lease(lease.cast_unsigned()),
            },
            prev: request.prev_kv,
        }),
    }
}

pub fn delete(request: &DeleteRangeRequest) -> Result<Op<'_>, Status> {
    if request.key.is_empty() {
        return Err(error::invalid("key is not provided"));
    }
    Ok(Op::Delete { keys: keys(&request.key, &request.range_end), prev: request.prev_kv })
}

impl Etcd {
    async fn read(&self, query: Query<'static>, is_serializable: bool) -> Result<RangeResponse, Status> {
        let consistency = if is_serializable { Consistency::Stale } else { Consistency::Linearizable };
        let Revisioned { header, value } = self.kv().range(query, consistency).await.map_err(error::of)?;
        Ok(range_response(self.header(header), value.page))
    }

    /// Runs one operation.
    pub async fn run(&self, op: Op<'_>) -> Result<Revisioned<OpResult>, Status> {
        let block = Block { then: vec![op], ..Block::default() };
        let Revisioned { header, value } = self.kv().transact(vec![block], None).await.map_err(error::of)?;
        let value = value.results.into_iter().next().expect("the operation has an answer");
        Ok(Revisioned { header, value })
    }
}

#[tonic::async_trait]
impl Kv for Etcd {
    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let request = request.into_inner();
        let query = query(&request)?;
        let permit = if request.range_end.is_empty() { None } else { Some(self.permits.acquire().await) };
        Ok(self.permitted(permit, self.read(query, request.serializable).await?).await)
    }

    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<BoxStream<RangeStreamResponse>>, Status> {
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
        let mut whole = self.read(query, request.serializable).await?;
        let (sender, answers) = mpsc::channel(1);
        tokio::spawn(async move {
            let _permit = permit;
            let (mut part, mut bytes) = (Vec::new(), 0);
            for kv in mem::take(&mut whole.kvs) {
                if part.len() == PART_KEYS || bytes >= PART_BYTES {
                    let kvs = mem::take(&mut part);
                    let range_response = Some(RangeResponse { kvs, ..RangeResponse::default() });
                    if sender.send(Ok(RangeStreamResponse { range_response })).await.is_err() {
                        // The client has left.
                        return;
                    }
                    bytes = 0;
                }
                bytes += kv.key.len() + kv.value.len();
                part.push(kv);
            }
            let range_response = Some(RangeResponse { kvs: part, ..whole });
            sender.send(Ok(RangeStreamResponse { range_response })).await.ok();
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let request = request.into_inner();
        let op = put(&request)?;
        // The log has a shorter form for it.
        let is_plain = matches!(op, Op::Put { value: Some(_), lease: Attach::None, prev: false, .. });
        let (header, prev) = if is_plain {
            (self.kv().put(&request.key, &request.value).await.map_err(error::of)?.header, None)
        } else {
            let Revisioned { header, value } = self.run(op).await?;
            (header, if let OpResult::Put { prev } = value { prev } else { None })
        };
        let prev_kv = prev.map(|found| key_value(Entry { key: request.key, found }));
        Ok(self.permitted(None, PutResponse { header: self.header(header), prev_kv }).await)
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let request = request.into_inner();
        let permit =
            if request.prev_kv && !request.range_end.is_empty() { Some(self.permits.acquire().await) } else { None };
        let Revisioned { header, value } = self.run(delete(&request)?).await?;
        let OpResult::Deleted { count, prev } = value else { unreachable!("the operation deletes") };
        let prev_kvs = prev.into_iter().map(key_value).collect();
        let answer = DeleteRangeResponse { header: self.header(header), deleted: count.cast_signed(), prev_kvs };
        Ok(self.permitted(permit, answer).await)
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let request = request.into_inner();
        let blocks = txn::blocks(&request)?;
        let permit = if txn::reads_ranges(&request) { Some(self.permits.acquire().await) } else { None };
        let done = match txn::is_serializable(&request) {
            true => self.kv().read_stale(blocks).await,
            false => self.kv().transact(blocks, None).await,
        };
        let Revisioned { header, value } = done.map_err(error::of)?;
        let answer = TxnResponse { header: self.header(header), ..txn::response(&request, value, header) };
        Ok(self.permitted(permit, answer).await)
    }

    async fn compact(&self, request: Request<CompactionRequest>) -> Result<Response<CompactionResponse>, Status> {
        let Ok(revision) = u64::try_from(request.into_inner().revision) else {
            return Err(error::etcd(Code::OutOfRange, "mvcc: required revision has been compacted"));
        };
        let reply = self.kv().compact(revision, None).await.map_err(error::of)?;
        Ok(Response::new(CompactionResponse { header: self.header(reply.header) }))
    }
}
