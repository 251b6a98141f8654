//! Decides whether a request in etcd's WAL would change the keys of its database.
//!
//! etcd saves its applied index only together with a change. So even if the database is complete,
//! the WAL may have later requests that changed nothing, such as a failed attempt to take a lock.
//! The first request that does change a key sees exactly the keys in the database. This module can
//! therefore evaluate each request without applying it.

use std::collections::BTreeMap;

use prost::Message;
use raftkv_etcd_proto::etcdserverpb::alarm_request::AlarmAction;
use raftkv_etcd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use raftkv_etcd_proto::etcdserverpb::request_op::Request as Op;
use raftkv_etcd_proto::etcdserverpb::{
    AlarmRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RequestOp, TxnRequest,
};
use raftkv_store::backup::{Bounds, Identity, KeyRange, KeyValue, Proof, Requirement, Revisions, State};

use super::bounds;

/// The fields of etcd's `InternalRaftRequest` that concern keys.
#[derive(Message)]
pub struct EtcdRequest {
    #[prost(message, optional, tag = "4")]
    pub put: Option<PutRequest>,
    #[prost(message, optional, tag = "5")]
    pub delete: Option<DeleteRangeRequest>,
    #[prost(message, optional, tag = "6")]
    pub txn: Option<TxnRequest>,
    #[prost(message, optional, tag = "7")]
    pub compaction: Option<()>,
    #[prost(message, optional, tag = "8")]
    pub grant: Option<LeaseGrantRequest>,
    #[prost(message, optional, tag = "9")]
    pub revoke: Option<LeaseRevokeRequest>,
    #[prost(message, optional, tag = "10")]
    pub alarm: Option<AlarmRequest>,
    #[prost(message, optional, tag = "100")]
    pub header: Option<EtcdRequestHeader>,
    #[prost(message, optional, tag = "1011")]
    pub disable_auth: Option<()>,
}

impl EtcdRequest {
    /// Whether this request affects only keys, so that skipping it loses nothing unless it changes
    /// a key.
    pub fn concerns_only_keys(&self) -> bool {
        self.put.is_some() || self.delete.is_some() || self.txn.is_some() || self.compaction.is_some()
    }
}

#[derive(Message)]
pub struct EtcdRequestHeader {
    #[prost(string, tag = "2")]
    pub user: String,
    #[prost(uint64, tag = "3")]
    pub auth_revision: u64,
}

/// Returns whether one of the requests changes a key of `state`. `is_full` stands for the `NOSPACE`
/// alarm.
pub fn changes_keys(state: &State, is_full: bool, requests: Vec<EtcdRequest>) -> bool {
    let mut run = DryRun { state, is_full, has_auth: state.auth().is_enabled(), leases: BTreeMap::new() };
    requests.into_iter().any(|request| run.changes_keys(request))
}

struct DryRun<'a> {
    state: &'a State,
    is_full: bool,
    has_auth: bool,
    /// Whether a lease exists, for those that the requests have granted or revoked so far.
    leases: BTreeMap<i64, bool>,
}

impl DryRun<'_> {
    fn changes_keys(&mut self, request: EtcdRequest) -> bool {
        let op = match request {
            EtcdRequest { put: Some(put), .. } => Op::RequestPut(put),
            EtcdRequest { delete: Some(delete), .. } => Op::RequestDeleteRange(delete),
            EtcdRequest { txn: Some(txn), .. } => Op::RequestTxn(txn),
            EtcdRequest { grant: Some(grant), .. } => {
                self.leases.insert(grant.id, true);
                return false;
            }
            EtcdRequest { revoke: Some(revoke), .. } => {
                self.leases.insert(revoke.id, false);
                return self.state.leases().keys(revoke.id.cast_unsigned()).next().is_some();
            }
            EtcdRequest { alarm: Some(alarm), .. } if alarm.action() == AlarmAction::Deactivate => {
                self.is_full = false;
                return false;
            }
            EtcdRequest { disable_auth: Some(()), .. } => {
                self.has_auth = false;
                return false;
            }
            _ => return false,
        };
        self.is_permitted(&request.header.unwrap_or_default(), &op) && self.run(&op) == Some(true)
    }

    /// Returns whether an operation changes a key, or `None` if it fails the whole request.
    fn run(&self, op: &Op) -> Option<bool> {
        match op {
            Op::RequestRange(_) => Some(false),
            Op::RequestPut(put) => {
                let lacks_key = (put.ignore_value || put.ignore_lease) && self.state.get(&put.key).is_none();
                let lacks_lease = put.lease != 0 && !self.has_lease(put.lease);
                if self.is_full || lacks_key || lacks_lease { None } else { Some(true) }
            }
            Op::RequestDeleteRange(delete) => Some(self.state.count(&range(&delete.key, &delete.range_end)).keys > 0),
            Op::RequestTxn(txn) => {
                let succeeds = txn.compare.iter().all(|compare| self.holds(compare));
                let mut has_changed = false;
                for op in ops(if succeeds { &txn.success } else { &txn.failure }) {
                    has_changed |= self.run(op)?;
                }
                Some(has_changed)
            }
        }
    }

    fn has_lease(&self, id: i64) -> bool {
        self.leases.get(&id).copied().unwrap_or_else(|| self.state.leases().get(id.cast_unsigned()).is_some())
    }

    /// Returns whether a comparison holds for all keys of its range. A missing key has no value,
    /// and all its numbers are 0.
    fn holds(&self, compare: &Compare) -> bool {
        let keys = range(&compare.key, &compare.range_end);
        let mut found = (0..).map_while(|position| self.state.get(self.state.key_at(&keys, position)?)).peekable();
        if found.peek().is_none() {
            let missing = Revisions { create: 0, modify: 0, version: 0, lease: 0 };
            return compare.target() != CompareTarget::Value && holds_for(compare, &[], missing);
        }
        found.all(|KeyValue { value, revisions }| holds_for(compare, &value, revisions))
    }

    /// As in etcd, a transaction needs the permissions for both of its branches.
    fn is_permitted(&self, header: &EtcdRequestHeader, op: &Op) -> bool {
        let auth = self.state.auth();
        // The database lacks the user's permissions if they have changed since.
        if !self.has_auth || header.auth_revision > auth.version() {
            return true;
        }
        let identity = Identity { user: &header.user, proof: Proof::Certificate, has_open_access: false };
        let allows = |requirement: Requirement<'_>| {
            header.auth_revision == auth.version() && self.state.authorize(identity, requirement).is_ok()
        };
        let may_read = |key, end| allows(Requirement::Read(&range(key, end)));
        let may_write = |key, end, returns_previous: bool| {
            allows(Requirement::Write(&range(key, end))) && (!returns_previous || may_read(key, end))
        };
        match op {
            Op::RequestRange(get) => may_read(&get.key, &get.range_end),
            Op::RequestPut(put) => may_write(&put.key, &[], put.prev_kv),
            Op::RequestDeleteRange(delete) => may_write(&delete.key, &delete.range_end, delete.prev_kv),
            Op::RequestTxn(txn) => {
                txn.compare.iter().all(|compare| may_read(&compare.key, &compare.range_end))
                    && ops(&txn.success).chain(ops(&txn.failure)).all(|op| self.is_permitted(header, op))
            }
        }
    }
}

fn holds_for(compare: &Compare, value: &[u8], revisions: Revisions) -> bool {
    use TargetUnion::{CreateRevision, Lease, ModRevision, Value, Version};
    let (number, bytes) = match &compare.target_union {
        Some(Version(number) | CreateRevision(number) | ModRevision(number) | Lease(number)) => (*number, &[][..]),
        Some(Value(bytes)) => (0, &bytes[..]),
        None => (0, &[][..]),
    };
    let ordering = match compare.target() {
        CompareTarget::Value => value.cmp(bytes),
        CompareTarget::Version => revisions.version.cast_signed().cmp(&number),
        CompareTarget::Create => revisions.create.cast_signed().cmp(&number),
        CompareTarget::Mod => revisions.modify.cast_signed().cmp(&number),
        CompareTarget::Lease => revisions.lease.cast_signed().cmp(&number),
    };
    match compare.result() {
        CompareResult::Equal => ordering.is_eq(),
        CompareResult::NotEqual => ordering.is_ne(),
        CompareResult::Greater => ordering.is_gt(),
        CompareResult::Less => ordering.is_lt(),
    }
}

fn ops(branch: &[RequestOp]) -> impl Iterator<Item = &Op> {
    branch.iter().filter_map(|op| op.request.as_ref())
}

fn range(key: &[u8], range_end: &[u8]) -> KeyRange<'static> {
    let Bounds { start, end } = bounds(key, range_end);
    KeyRange::Span { start: start.into(), end: end.map(Into::into) }
}
