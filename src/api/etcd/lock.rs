//! Locks and elections: clients queue up with a key each, and the oldest key wins.

use std::time::Duration;

use bytes::Bytes;
use raftkv_etcd_proto::v3electionpb::election_server::Election;
use raftkv_etcd_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use raftkv_etcd_proto::v3lockpb::lock_server::Lock;
use raftkv_etcd_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tonic::codegen::BoxStream;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status};

use super::kv::key_value;
use super::{Etcd, error};
use raftkv_kv::{
    Attach, Block, Compare, Consistency, Entry, Header, KeyRange, Op, OpResult, Operand, Order, OrderBy, Query,
    Relation, Revisioned,
};

/// Time to live of the lease that a client gets if its request names none.
const LEASE_TIME: Duration = Duration::from_secs(60);

/// From one attempt to leave a queue to the next.
const LEAVE_INTERVAL: Duration = Duration::from_secs(1);

/// The place of a client in the queue for a name.
struct Place {
    etcd: Etcd,
    key: Bytes,
    /// The revision at which the key was created.
    created: u64,
    lease: i64,
    /// The revision at which this call wrote the key. The client may have come back since, at another
    /// member.
    written: u64,
    /// Whether the client leaves the queue if it gives up the call. Otherwise it would block those
    /// behind it. But it must not lose a lock that it has.
    is_waiting: bool,
}

impl Drop for Place {
    fn drop(&mut self) {
        if self.is_waiting {
            let (etcd, key, written) = (self.etcd.clone(), self.key.clone(), self.written);
            tokio::spawn(async move {
                // There may be no leader at the moment.
                while etcd.leave(&key, Operand::ModRevision(written)).await.is_err() && !etcd.stopping.is_cancelled() {
                    sleep(LEAVE_INTERVAL).await;
                }
            });
        }
    }
}

/// Writes the ID of a lease as etcd does, with its sign.
fn in_hex(lease: i64) -> String {
    format!("{}{:x}", if lease < 0 { "-" } else { "" }, lease.unsigned_abs())
}

fn queue(name: &[u8]) -> Vec<u8> {
    [name, b"/"].concat()
}

fn is_created_at(key: &[u8], revision: u64) -> Compare<'_> {
    Compare { keys: KeyRange::One(key.into()), relation: Relation::Equal, operand: Operand::CreateRevision(revision) }
}

/// Returns the read of the oldest key of a queue.
fn oldest(name: &[u8]) -> Query<'static> {
    let order = Order { by: OrderBy::CreateRevision, descending: false };
    Query { limit: 1, order, ..Query::new(KeyRange::Prefix(queue(name).into())) }
}

impl Etcd {
    /// Waits for the turn of a client.
    async fn take_turn(&self, name: &[u8], lease: i64, value: Bytes) -> Result<(Header, Place), Status> {
        // The task finishes the write even if the client gives up. Dropping the place then leaves the queue.
        let entered = tokio::spawn(self.clone().enter(name.to_vec(), lease, value)).await;
        let mut place = entered.map_err(|error| Status::internal(error.to_string()))??;
        // The one just before this client in the queue.
        let order = Order { by: OrderBy::CreateRevision, descending: true };
        let before = Query { created: 0..=place.created - 1, order, ..oldest(name) };
        let header = loop {
            let Revisioned { header, value } =
                self.kv().range(before.clone(), Consistency::Linearizable).await.map_err(error::of)?;
            let Some(predecessor) = value.page.entries.into_iter().next() else { break header };
            let keys = KeyRange::One(predecessor.key.to_vec().into());
            let mut watcher = self.kv().resume(keys, (header.revision + 1, 0));
            // Wait until that key is deleted.
            while watcher.read().is_ok_and(|found| found.events.iter().all(|event| event.after.is_some())) {
                tokio::select! {
                    () = watcher.changed() => {}
                    () = self.stopping.cancelled() => return Err(error::stopped()),
                }
            }
        };
        place.is_waiting = false;
        let own = self.kv().get(&place.key, None, Consistency::Stale).await.map_err(error::of)?.value;
        // Another call with the same lease may have left the queue, and entered it again at its end.
        let is_same = own.is_some_and(|own| own.revisions.create == place.created);
        if is_same { Ok((header, place)) } else { Err(expired()) }
    }

    /// Enters a client into a queue. A client that is in it already keeps its place.
    async fn enter(self, name: Vec<u8>, lease: i64, value: Bytes) -> Result<Place, Status> {
        let lease = match lease {
            0 => self.kv().grant(0, LEASE_TIME.as_millis() as u64, None).await.map_err(error::of)?.value.cast_signed(),
            lease => lease,
        };
        let key = Bytes::from([&queue(&name)[..], in_hex(lease).as_bytes()].concat());
        let attach = Attach::Lease(lease.cast_unsigned());
        // An existing key gets another revision. So an earlier call, which the client has given up,
        // does not delete it.
        let put = |prev| Op::Put { key: (&key[..]).into(), value: Some((&value[..]).into()), lease: attach, prev };
        let or_else = vec![put(true), Op::Get(oldest(&name))];
        let block = Block { when: vec![is_created_at(&key, 0)], then: vec![put(false)], or_else };
        let Revisioned { header, value: done } = self.kv().transact(vec![block], None).await.map_err(error::of)?;
        let (created, has_lock) = match &done.results[..] {
            [OpResult::Put { prev: Some(before) }, OpResult::Got(first)] => {
                (before.revisions.create, first.entries.iter().any(|first| first.key == key))
            }
            _ => (header.revision, false),
        };
        Ok(Place { etcd: self.clone(), key, created, lease, written: header.revision, is_waiting: !has_lock })
    }

    /// Deletes a key if it is still the same one.
    async fn leave(&self, key: &[u8], same: Operand<'_>) -> Result<Header, Status> {
        let delete = Op::Delete { keys: KeyRange::One(key.into()), prev: false };
        let is_same = Compare { keys: KeyRange::One(key.into()), relation: Relation::Equal, operand: same };
        let block = Block { when: vec![is_same], then: vec![delete], or_else: Vec::new() };
        Ok(self.kv().transact(vec![block], None).await.map_err(error::of)?.header)
    }
}

/// Replaces `NotFound` and `InvalidArgument` with `Unknown`, as etcd does for locks and elections.
fn without_code(error: Status) -> Status {
    match error.code() {
        Code::NotFound | Code::InvalidArgument => Status::unknown(error.message()),
        _ => error,
    }
}

fn expired() -> Status {
    error::etcd(Code::Unknown, "requested lease not found")
}

fn leader_key(leader: Option<LeaderKey>) -> Result<LeaderKey, Status> {
    leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))
}

#[tonic::async_trait]
impl Lock for Etcd {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let LockRequest { name, lease } = request.into_inner();
        let (header, place) = self.take_turn(&name, lease, Bytes::new()).await.map_err(without_code)?;
        Ok(Response::new(LockResponse { header: self.header(header), key: place.key.clone() }))
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        let key = request.into_inner().key;
        if key.is_empty() {
            return Err(error::etcd(Code::Unknown, "key is not provided"));
        }
        let delete = Op::Delete { keys: KeyRange::One((&key[..]).into()), prev: false };
        let header = self.run(delete).await?.header;
        Ok(Response::new(UnlockResponse { header: self.header(header) }))
    }
}

#[tonic::async_trait]
impl Election for Etcd {
    async fn campaign(&self, request: Request<CampaignRequest>) -> Result<Response<CampaignResponse>, Status> {
        let CampaignRequest { name, lease, value } = request.into_inner();
        let (header, place) = self.take_turn(&name, lease, value).await.map_err(without_code)?;
        let leader = LeaderKey { name, key: place.key.clone(), rev: place.created.cast_signed(), lease: place.lease };
        Ok(Response::new(CampaignResponse { header: self.header(header), leader: Some(leader) }))
    }

    async fn proclaim(&self, request: Request<ProclaimRequest>) -> Result<Response<ProclaimResponse>, Status> {
        let ProclaimRequest { leader, value } = request.into_inner();
        let leader = leader_key(leader)?;
        let lease = Attach::Keep { must_exist: true };
        let put = Op::Put { key: (&leader.key[..]).into(), value: Some((&value[..]).into()), lease, prev: false };
        let when = vec![is_created_at(&leader.key, leader.rev.cast_unsigned())];
        let block = Block { when, then: vec![put], or_else: Vec::new() };
        let Revisioned { header, value } = self.kv().transact(vec![block], None).await.map_err(error::of)?;
        if !value.succeeded {
            return Err(Status::unknown("election: not leader"));
        }
        Ok(Response::new(ProclaimResponse { header: self.header(header) }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let name = request.into_inner().name;
        let Revisioned { header, value } =
            self.kv().range(oldest(&name), Consistency::Linearizable).await.map_err(error::of)?;
        let leader = value.page.entries.into_iter().next();
        let leader = leader.ok_or_else(|| Status::unknown("election: no leader"))?;
        Ok(Response::new(LeaderResponse { header: self.header(header), kv: Some(key_value(leader)) }))
    }

    async fn observe(&self, request: Request<LeaderRequest>) -> Result<Response<BoxStream<LeaderResponse>>, Status> {
        let (sender, answers) = mpsc::channel(1);
        let (etcd, name) = (self.clone(), request.into_inner().name);
        tokio::spawn(async move {
            tokio::select! {
                outcome = etcd.tell_leaders(&name, &sender) => if let Err(error) = outcome {
                    // The client may be gone.
                    sender.send(Err(error)).await.ok();
                },
                () = sender.closed() => {}
                // The client may not take it.
                () = etcd.stopping.cancelled() => drop(sender.send(Err(error::stopped())).await),
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let leader = leader_key(request.into_inner().leader)?;
        let header = self.leave(&leader.key, Operand::CreateRevision(leader.rev.cast_unsigned())).await?;
        Ok(Response::new(ResignResponse { header: self.header(header) }))
    }
}

impl Etcd {
    /// Sends the present leader, and each change of it.
    async fn tell_leaders(&self, name: &[u8], to: &mpsc::Sender<Result<LeaderResponse, Status>>) -> Result<(), Status> {
        let mut last: Option<(Bytes, u64)> = None;
        loop {
            let Revisioned { header, value } =
                self.kv().range(oldest(name), Consistency::Linearizable).await.map_err(error::of)?;
            let leader: Option<Entry> = value.page.entries.into_iter().next();
            let now = leader.as_ref().map(|leader| (leader.key.clone(), leader.found.revisions.modify));
            if let Some(leader) = leader.filter(|_| now != last) {
                last = now;
                let answer = LeaderResponse { header: self.header(header), kv: Some(key_value(leader)) };
                if to.send(Ok(answer)).await.is_err() {
                    return Ok(());
                }
            }
            let mut watcher = self.kv().resume(KeyRange::Prefix(queue(name).into()), (header.revision + 1, 0));
            while watcher.read().is_ok_and(|found| found.events.is_empty()) {
                watcher.changed().await;
            }
        }
    }
}
