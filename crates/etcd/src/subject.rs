//! Finds the first key of a request, for the log and the table of clients.

use std::any::Any;

use bytes::Bytes;
use raftkv_etcd_proto::etcdserverpb::request_op::Request;
use raftkv_etcd_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use raftkv_etcd_proto::v3electionpb::CampaignRequest;
use raftkv_etcd_proto::v3lockpb::LockRequest;
use raftkv_front_end::metrics::Subject;

/// Returns the *subject* of any request: its first key, or the name of its lock. The downcasts are
/// resolved at compile time.
pub fn subject(request: &impl Any) -> Subject<'static> {
    let request: &dyn Any = request;
    let key = (request.downcast_ref().map(|range: &RangeRequest| &range.key))
        .or_else(|| request.downcast_ref().map(|put: &PutRequest| &put.key))
        .or_else(|| request.downcast_ref().map(|delete: &DeleteRangeRequest| &delete.key))
        .or_else(|| request.downcast_ref().map(|lock: &LockRequest| &lock.name))
        .or_else(|| request.downcast_ref().map(|campaign: &CampaignRequest| &campaign.name))
        .or_else(|| request.downcast_ref().and_then(first_key));
    key.cloned().map_or(Subject::None, Subject::Key)
}

/// Returns the key of a transaction's first operation, or else of its first condition.
fn first_key(txn: &TxnRequest) -> Option<&Bytes> {
    match txn.success.first().and_then(|op| op.request.as_ref()) {
        Some(Request::RequestRange(range)) => Some(&range.key),
        Some(Request::RequestPut(put)) => Some(&put.key),
        Some(Request::RequestDeleteRange(delete)) => Some(&delete.key),
        Some(Request::RequestTxn(_)) | None => txn.compare.first().map(|compare| &compare.key),
    }
}
