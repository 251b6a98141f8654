//! Clients that use the whole data model: transactions, deletions, counters, leases, lists,
//! historical reads, retries and pipelines. The oracle compares each result with its model.

use std::time::Duration;

use fastrand::Rng;
use raftkv_store::state::{CommandResult, Output};
use raftkv_store::{
    ApplyError, Block, Compare, Consistency, Error, KeyRange, LeaseOption, Op, OpResult, Operand, Order, OrderBy, Page,
    Query, Relation, Revisioned, Service, rest_after,
};
use tokio::time::{sleep, timeout};

use crate::models::store::clear_expiries;
use crate::workloads::users::caller;
use crate::world::faults::pick;
use crate::world::{Millis, Shared, lock};

/// Few keys, to cause contention.
const KEYS: [&[u8]; 5] = [b"m/a", b"m/b", b"m/c", b"m/n", b"m/o"];
const VALUES: [&[u8]; 4] = [b"", b"one", b"7", b"\xff"];
pub const PAUSE_MILLIS: Millis = 300;
pub const CLIENT_TIMEOUT: Duration = Duration::from_secs(8);

/// Starts some clients. They stop at the time `until`.
pub fn start(world: &Shared, clients: u64, until: Millis) {
    for _ in 0..clients {
        let (world, rng) = (world.clone(), lock(world).rng.fork());
        tokio::spawn(async move { operate(&world, until, rng).await });
    }
}

/// Returns the service of a random running host, or `None` if the run is over.
pub async fn service(world: &Shared, until: Millis, rng: &mut Rng) -> Option<Service> {
    Some(process(world, until, rng).await?.2)
}

/// Returns a random running host, its generation and its service, or `None` if the run is over.
pub async fn process(world: &Shared, until: Millis, rng: &mut Rng) -> Option<(u64, u64, Service)> {
    loop {
        {
            let world = lock(world);
            if world.now() >= until || world.oracle.has_failed() {
                return None;
            }
            let running = world.running();
            if !running.is_empty() {
                let id = running[rng.usize(0..running.len())];
                let process = world.hosts[&id].process.as_ref().expect("the host is running");
                return Some((id, process.generation, process.service.clone()));
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
}

async fn operate(world: &Shared, until: Millis, mut rng: Rng) {
    let mut retry: Option<(Vec<u8>, u8)> = None;
    loop {
        sleep(Duration::from_millis(rng.u64(1..2 * PAUSE_MILLIS))).await;
        let Some(service) = service(world, until, &mut rng).await else { return };
        let known = lock(world).oracle.acknowledged_index();
        let kind = rng.u32(0..12);
        let outcome = match kind {
            0..5 => {
                // A client that got no response retries the same request.
                let (id, seed) = retry.take().unwrap_or_else(|| (rng.u64(..).to_le_bytes().to_vec(), rng.u8(..)));
                let once = (seed % 2 == 0).then_some(&id[..]);
                let outcome = timeout(CLIENT_TIMEOUT, transact(world, &service, seed, once)).await;
                if once.is_some() && !matches!(outcome, Ok(Ok(_))) {
                    retry = Some((id, seed));
                }
                outcome
            }
            5 | 6 => timeout(CLIENT_TIMEOUT, read(world, &service, &mut rng)).await,
            7 => {
                let lease = rng.u64(1..4);
                let granted =
                    timeout(CLIENT_TIMEOUT, service.session(&caller()).grant(lease, rng.u64(500..20_000), None)).await;
                granted.map(|granted| granted.map(|_| 0).map_err(|failed| failed.error))
            }
            8 => timeout(CLIENT_TIMEOUT, service.session(&caller()).renew(rng.u64(1..4)))
                .await
                .map(|renewed| renewed.map(|_| 0).map_err(|failed| failed.error)),
            9 => timeout(CLIENT_TIMEOUT, send_pipeline(world, &service, &mut rng)).await,
            10 => timeout(CLIENT_TIMEOUT, transact_during_expiry(world, &service, &mut rng)).await,
            _ => {
                let oldest = lock(world).oracle.model().revision.saturating_sub(rng.u64(0..200));
                let compacted = timeout(CLIENT_TIMEOUT, service.session(&caller()).compact(oldest, None)).await;
                compacted.map(|done| done.map(|done| done.header.index).map_err(|failed| failed.error))
            }
        };
        // An operation includes everything that was acknowledged before.
        if let Ok(Ok(index)) = outcome
            && index != 0
            && index < known
        {
            lock(world)
                .oracle
                .fail(format!("an operation at entry {index} misses entry {known}, which was acknowledged"));
        }
    }
}

fn random_key(rng: &mut Rng) -> &'static [u8] {
    pick(rng, &KEYS)
}

/// Returns some of the keys of these clients.
pub fn random_keys(rng: &mut Rng) -> KeyRange<'static> {
    match rng.u32(0..3) {
        0 => KeyRange::Prefix(b"m/"[..].into()),
        1 => KeyRange::Span { start: random_key(rng).into(), end: Some(b"m/o"[..].into()) },
        _ => KeyRange::One(random_key(rng).into()),
    }
}

fn random_compare(rng: &mut Rng) -> Compare<'static> {
    let operand = match rng.u64(0..5) {
        0 => Operand::Value(pick(rng, &VALUES).into()),
        1 => Operand::CreateRevision(rng.u64(0..30)),
        2 => Operand::ModRevision(rng.u64(0..30)),
        3 => Operand::Lease(rng.u64(0..3)),
        _ => Operand::Version(rng.u64(0..3)),
    };
    let relation = pick(rng, &[Relation::Equal, Relation::NotEqual, Relation::Less, Relation::Greater]);
    Compare { keys: random_keys(rng), relation, operand }
}

fn random_query(rng: &mut Rng) -> Query<'static> {
    let by = [OrderBy::Key, OrderBy::Value, OrderBy::CreateRevision, OrderBy::ModRevision, OrderBy::Version];
    let min = rng.u64(0..400).saturating_sub(300);
    Query {
        limit: pick(rng, &[0, 1, 9, u64::MAX]),
        order: Order { by: pick(rng, &by), descending: rng.bool() },
        created: min..=u64::MAX,
        modified: 0..=u64::MAX - min,
        keys_only: rng.bool(),
        count: rng.bool(),
        ..Query::new(random_keys(rng))
    }
}

fn random_op(rng: &mut Rng) -> Op<'static> {
    let must_exist = rng.bool();
    let leases = [
        LeaseOption::None,
        LeaseOption::Keep { must_exist },
        LeaseOption::Lease(1),
        LeaseOption::Lease(2),
        LeaseOption::TtlMillis(3000),
    ];
    match rng.u32(0..7) {
        0 => Op::Delete { keys: random_keys(rng), prev: rng.bool() },
        1 => {
            // A compacted or future revision fails the whole transaction.
            let revision = (rng.u32(0..9) == 0).then(|| rng.u64(0..300));
            Op::Get(Query { revision, ..random_query(rng) })
        }
        2 | 3 => Op::Add { key: pick(rng, &[b"m/n", b"m/n", b"m/a"])[..].into(), by: pick(rng, &[1, 1, -1, i64::MAX]) },
        4 => Op::Append { key: pick(rng, &[b"m/a", b"m/b"])[..].into(), value: pick(rng, &VALUES).into() },
        _ => Op::Put {
            key: random_key(rng).into(),
            // A put without a value keeps the current one.
            value: rng.u32(0..5).checked_sub(1).map(|_| pick(rng, &VALUES).into()),
            lease: pick(rng, &leases),
            prev: rng.bool(),
        },
    }
}

/// Returns a transaction with up to two nested ones. Any of its parts may be empty.
fn random_txn(rng: &mut Rng) -> Vec<Block<'static>> {
    let mut blocks: Vec<Block<'static>> = Vec::new();
    for nth in 0..pick(rng, &[1, 1, 1, 2, 3]) {
        let when = (0..rng.u32(0..3)).map(|_| random_compare(rng)).collect();
        let [then, or_else] = [(); 2].map(|()| (0..rng.u32(0..4)).map(|_| random_op(rng)).collect());
        if nth > 0 {
            let outer = &mut blocks[rng.usize(0..nth)];
            let ops = if rng.bool() { &mut outer.then } else { &mut outer.or_else };
            let inner = if rng.bool() { Op::Txn(nth as u32) } else { Op::Step(nth as u32) };
            ops.insert(rng.usize(0..=ops.len()), inner);
        }
        blocks.push(Block { when, then, or_else });
    }
    blocks
}

/// Runs a transaction that depends on `seed` alone. Returns the index of its entry.
async fn transact(world: &Shared, service: &Service, seed: u8, once: Option<&[u8]>) -> Result<u64, Error> {
    let txn = random_txn(&mut Rng::with_seed(seed.into()));
    let outcome = service.session(&caller()).transact(txn.clone(), once).await;
    let Revisioned { header: at, value } = outcome.map_err(|failed| failed.error)?;
    let mut result = CommandResult::new(at.revision, Ok(Output::Txn(value)));
    clear_expiries(&mut result);
    if once.is_none() && txn.iter().flat_map(Block::ops).all(|op| matches!(op, Op::Get(_) | Op::Txn(_) | Op::Step(_))) {
        lock(world).oracle.read_in_txn(&txn, &result);
        return Ok(at.index);
    }
    lock(world).oracle.check_result(at.index, &result, once.is_some());
    // A retry gets the original result, which may be older than others.
    Ok(if once.is_some() { 0 } else { at.index })
}

/// Lets all keys expire at once, which may take several entries, and sends a transaction meanwhile.
async fn transact_during_expiry(world: &Shared, service: &Service, rng: &mut Rng) -> Result<u64, Error> {
    let lease = LeaseOption::TtlMillis(1);
    let then = KEYS.map(|key| Op::Put { key: key.into(), value: Some(b"7".into()), lease, prev: false }).into();
    service.session(&caller()).transact(vec![Block { then, ..Block::default() }], None).await?;
    transact(world, service, rng.u8(..), None).await
}

/// Reads current or historical keys with random options. Returns the applied index if the read must
/// include all earlier writes.
async fn read(world: &Shared, service: &Service, rng: &mut Rng) -> Result<u64, Error> {
    let newest = lock(world).oracle.model().revision;
    let revision = rng.bool().then(|| newest.saturating_sub(rng.u64(0..50)).max(1));
    let consistency = pick(rng, &[Consistency::Linearizable, Consistency::Linearizable, Consistency::Stale]);
    let query = Query { revision, ..random_query(rng) };
    let outcome = match rng.u32(0..3) {
        0 => read_parts(world, service, Query { order: Order::default(), ..query }, consistency).await,
        1 => read_pages(world, service, Query { order: Order::default(), ..query }, consistency).await,
        _ => service.session(&caller()).range(query.clone(), consistency).await.map_err(Error::from).map(|list| {
            lock(world).oracle.listed(&query, list.value.revision, &list.value.page);
            list.header.index
        }),
    };
    match outcome {
        Ok(_) if consistency == Consistency::Stale => Ok(0),
        // The revision was compacted, or this member is behind.
        Err(Error::Apply(ApplyError::Compacted { .. } | ApplyError::FutureRevision { .. })) => Ok(0),
        outcome => outcome,
    }
}

/// Reads a range in parts, as a long response does. Returns the applied index.
async fn read_parts(
    world: &Shared,
    service: &Service,
    query: Query<'static>,
    consistency: Consistency,
) -> Result<u64, Error> {
    let Revisioned { header, value: mut parts } = service.session(&caller()).parts(query.clone(), consistency).await?;
    // Sometimes the keys change, and the history drops the list's revision, before the client reads.
    if header.index.is_multiple_of(8) {
        transact(world, service, (header.index / 8) as u8, None).await.ok();
        service.session(&caller()).compact(service.position().revision, None).await.ok();
    }
    let mut whole = Page::default();
    while let Some(part) = parts.next().await {
        let is_compacted = matches!(part, Err(Error::Apply(ApplyError::Compacted { .. })));
        lock(world).oracle.expect(!is_compacted, || "a compaction has interrupted a list".to_owned());
        append(&mut whole, part?);
    }
    lock(world).oracle.listed(&query, query.revision.unwrap_or(header.revision), &whole);
    Ok(header.index)
}

/// Reads a range page by page, as a client with a cursor does. Returns the first applied index.
async fn read_pages(
    world: &Shared,
    service: &Service,
    query: Query<'static>,
    consistency: Consistency,
) -> Result<u64, Error> {
    let Revisioned { header, value: first } = service.session(&caller()).list(query.clone(), consistency).await?;
    let mut whole = first.page;
    while let Some(rest) = rest_after(Query { revision: Some(first.revision), ..query.clone() }, &whole) {
        append(&mut whole, service.session(&caller()).list(rest, consistency).await?.value.page);
    }
    lock(world).oracle.listed(&query, first.revision, &whole);
    Ok(header.index)
}

fn append(whole: &mut Page, next: Page) {
    whole.entries.extend(next.entries);
    whole.more = next.more;
    whole.count = whole.count.or(next.count);
}

/// Sends a pipeline that increments, reads and finally deletes a counter of its own. The operations
/// must run in order, however they are batched or deferred.
async fn send_pipeline(world: &Shared, service: &Service, rng: &mut Rng) -> Result<u64, Error> {
    let key = format!("counter/{}", rng.u64(..)).into_bytes();
    let counter = KeyRange::One(key[..].into());
    let caller = caller();
    let mut pipeline = service.session(&caller).pipeline();
    let (mut increments, mut expected) = (0, Vec::new());
    for _ in 0..rng.u32(2..8) {
        let mut then = vec![Op::Get(Query::new(counter.clone())), Op::Get(random_query(rng))];
        expected.push(increments);
        if rng.u32(0..4) > 0 {
            then.push(Op::Add { key: key[..].into(), by: 1 });
            increments += 1;
        }
        pipeline.push(vec![Block { then, ..Block::default() }]);
    }
    pipeline.push(vec![Block { then: vec![Op::Delete { keys: counter, prev: false }], ..Block::default() }]);
    for expected in expected {
        let Some(Ok(result)) = pipeline.next().await else { return Err(Error::Unknown) };
        let found = match &result.results[0] {
            OpResult::Got(page) => Some(page.entries.first().map_or(0, |entry| entry.found.revisions.version)),
            _ => None,
        };
        lock(world)
            .oracle
            .expect(found == Some(expected), || format!("a pipeline sees {found:?} of its {expected} writes"));
    }
    pipeline.next().await;
    Ok(0)
}
