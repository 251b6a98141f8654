//! Conversions between etcd's key-value messages and the types of [`raftkv_store`].

use raftkv_etcd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use raftkv_etcd_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, ResponseHeader};
use raftkv_etcd_proto::mvccpb::KeyValue;
use raftkv_store::{self as store, Consistency, KeyEntry, KeyRange, LeaseOption, Op, Order, OrderBy, Page, Query};
use tonic::Status;

use crate::error;

/// Converts etcd's `key` and `range_end` into a range. An empty `range_end` means one key, and a
/// single zero byte means all keys from `key` on.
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
    let order = SortOrder::try_from(request.sort_order).map_err(invalid)?;
    let target = SortTarget::try_from(request.sort_target).map_err(invalid)?;
    let by = match target {
        SortTarget::Key => OrderBy::Key,
        SortTarget::Version => OrderBy::Version,
        SortTarget::Create => OrderBy::CreateRevision,
        SortTarget::Mod => OrderBy::ModRevision,
        SortTarget::Value => OrderBy::Value,
    };

    let keys = keys(&request.key, &request.range_end);
    let limit = if request.count_only {
        0
    } else if let KeyRange::One(_) = keys {
        1
    } else if request.limit > 0 {
        request.limit.cast_unsigned()
    } else {
        u64::MAX
    };

    // In etcd, a bound of 0 means no bound.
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

pub fn consistency(request: &RangeRequest) -> Consistency {
    if request.serializable { Consistency::Stale } else { Consistency::Linearizable }
}

pub fn key_value(KeyEntry { key, found }: KeyEntry) -> KeyValue {
    let store::KeyValue { value, revisions } = found;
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
    if request.key.is_empty() {
        return Err(error::invalid("key is not provided"));
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(error::invalid("value is provided"));
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(error::invalid("lease is provided"));
    }

    let value = if request.ignore_value { None } else { Some(request.value[..].into()) };
    let lease = if request.ignore_lease {
        LeaseOption::Keep { must_exist: true }
    } else if request.lease == 0 {
        LeaseOption::None
    } else {
        LeaseOption::Lease(request.lease.cast_unsigned())
    };
    Ok(Op::Put { key: request.key[..].into(), value, lease, prev: request.prev_kv })
}

pub fn delete(request: &DeleteRangeRequest) -> Result<Op<'_>, Status> {
    if request.key.is_empty() {
        return Err(error::invalid("key is not provided"));
    }
    Ok(Op::Delete { keys: keys(&request.key, &request.range_end), prev: request.prev_kv })
}
