//! Clients that use the whole data model: transactions, deletions, counters, leases, lists,
//! historical reads, retries and watches. The oracle compares each result with its model.

use std::time::Duration;

use fastrand::Rng;
use raftkv_kv::store::{CommandResult, Output};
use raftkv_kv::testing::caller;
use raftkv_kv::{
    ApplyError, Block, Compare, Consistency, Error, KeyRange, LeaseOption, Op, Operand, Order, OrderBy, Query,
    Relation, Revisioned, Service, WatchPosition,
};
use tokio::time::{sleep, timeout};

use crate::faults::pick;
use crate::model::clear_expiries;
use crate::world::{Millis, Shared, lock, run_until};

/// Few keys, to cause contention. Other clients do not use them.
const KEYS: [&[u8]; 5] = [b"m/a", b"m/b", b"m/c", b"m/n", b"m/o"];
const VALUES: [&[u8]; 4] = [b"", b"one", b"7", b"\xff"];
const PAUSE_MILLIS: Millis = 300;
const CLIENT_TIMEOUT: Duration = Duration::from_secs(8);
const WAKE_TIMEOUT: Duration = Duration::from_millis(200);
/// The longest TTL is 20 s, and the store's clock pauses for 5 s after an election.
const LEASE_MILLIS_MAX: Millis = 40_000;
/// How long the store's clock pauses after an election.
const PAUSE_AFTER_ELECTION_MILLIS: Millis = 5000;
/// No other client uses this lease.
const PROBE_LEASE: u64 = 5000;
/// The clock is sampled every 100 ms, and the timestamp must be committed.
const LATE_MILLIS_MAX: Millis = 1000;

/// Starts some clients and a watcher. They stop at the time `until`.
pub fn start(world: &Shared, clients: u64, until: Millis) {
    for _ in 0..clients {
        let (world, rng) = (world.clone(), lock(world).rng.fork());
        tokio::spawn(async move { operate(&world, until, rng).await });
    }
    if clients > 0 {
        let (watched, rng) = (world.clone(), lock(world).rng.fork());
        tokio::spawn(async move { watch(&watched, until, rng).await });
        let (world, rng) = (world.clone(), lock(world).rng.fork());
        tokio::spawn(async move { hold_leases(&world, until, rng).await });
    }
}

/// Returns the service of a random running host, or `None` if the run is over.
pub async fn service(world: &Shared, until: Millis, rng: &mut Rng) -> Option<Service> {
    Some(process(world, until, rng).await?.2)
}

/// Returns a random running host, its generation and its service, or `None` if the run is over.
async fn process(world: &Shared, until: Millis, rng: &mut Rng) -> Option<(u64, u64, Service)> {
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
        let kind = rng.u32(0..10);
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
                granted.map(|granted| granted.map(|_| 0).map_err(|error| error.value))
            }
            8 => timeout(CLIENT_TIMEOUT, service.session(&caller()).renew(rng.u64(1..4), None))
                .await
                .map(|renewed| renewed.map(|_| 0).map_err(|error| error.value)),
            _ => {
                let oldest = lock(world).oracle.model().revision.saturating_sub(rng.u64(0..200));
                let compacted = timeout(CLIENT_TIMEOUT, service.session(&caller()).compact(oldest, None)).await;
                compacted.map(|done| done.map(|done| done.header.index).map_err(|error| error.value))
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

/// Returns some of the keys that only these clients use.
fn random_keys(rng: &mut Rng) -> KeyRange<'static> {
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
    let Revisioned { header: at, value } = outcome.map_err(|error| error.value)?;
    let mut result = CommandResult { revision: at.revision, result: Ok(Output::Txn(value)) };
    clear_expiries(&mut result);
    if once.is_none() && txn.iter().flat_map(Block::ops).all(|op| matches!(op, Op::Get(_) | Op::Txn(_) | Op::Step(_))) {
        lock(world).oracle.read_in_txn(&txn, &result);
        return Ok(at.index);
    }
    lock(world).oracle.check_result(at.index, &result, once.is_some());
    // A retry gets the original result, which may be older than others.
    Ok(if once.is_some() { 0 } else { at.index })
}

/// Reads current or historical keys with random options. Returns the applied index if the read must
/// include all earlier writes.
async fn read(world: &Shared, service: &Service, rng: &mut Rng) -> Result<u64, Error> {
    let newest = lock(world).oracle.model().revision;
    let revision = rng.bool().then(|| newest.saturating_sub(rng.u64(0..50)).max(1));
    let consistency = pick(rng, &[Consistency::Linearizable, Consistency::Linearizable, Consistency::Stale]);
    let query = Query { revision, ..random_query(rng) };
    let outcome = service.session(&caller()).list(query.clone(), consistency).await;
    let outcome = outcome.map(|Revisioned { header: at, value: list }| {
        lock(world).oracle.listed(&query, list.revision, &list.page);
        at.index
    });
    let outcome = outcome.map_err(|error| error.value);
    match outcome {
        Ok(_) if consistency == Consistency::Stale => Ok(0),
        // The revision was compacted, or this member is behind.
        Err(Error::Apply(ApplyError::Compacted { .. } | ApplyError::FutureRevision { .. })) => Ok(0),
        outcome => outcome,
    }
}

/// Holds a series of leases and renews each a few times. No lease may expire early, whatever
/// happens to the leaders.
async fn hold_leases(world: &Shared, until: Millis, mut rng: Rng) {
    for id in 1000.. {
        sleep(Duration::from_millis(rng.u64(1..2 * PAUSE_MILLIS))).await;
        let ttl_millis = rng.u64(500..8000);
        let Some(granting) = service(world, until, &mut rng).await else { return };
        // The client sent its last successful request at this time. A pause of all members does not
        // count, because no client can renew its lease.
        let now = |world: &Shared| {
            let world = lock(world);
            world.now() - world.paused_millis
        };
        let mut renewed_at = now(world);
        if !matches!(timeout(CLIENT_TIMEOUT, granting.session(&caller()).grant(id, ttl_millis, None)).await, Ok(Ok(_)))
        {
            continue;
        }
        loop {
            sleep(Duration::from_millis(rng.u64(1..ttl_millis + 1000))).await;
            let Some(renewing) = service(world, until, &mut rng).await else { return };
            let sent_at = now(world);
            match timeout(CLIENT_TIMEOUT, renewing.session(&caller()).renew(id, None)).await {
                Ok(Ok(_)) => renewed_at = sent_at,
                Ok(Err(Revisioned { value: Error::Apply(ApplyError::LeaseNotFound(_)), .. })) => {
                    let held_millis = now(world) - renewed_at;
                    if held_millis < ttl_millis {
                        let why = format!("lease {id} ended after {held_millis} ms instead of {ttl_millis} ms");
                        lock(world).oracle.fail(why);
                    }
                    break;
                }
                _ => {}
            }
        }
    }
}

/// Checks that all leases expire after the clients have left, and that a new one expires on time.
pub async fn check_leases_end(world: &Shared) {
    let began = lock(world).now();
    while !lock(world).oracle.model().leases.is_empty() && !lock(world).oracle.has_failed() {
        let now = lock(world).now();
        if now > began + LEASE_MILLIS_MAX {
            return lock(world).oracle.fail(format!("leases are left {LEASE_MILLIS_MAX} ms after their last renewal"));
        }
        run_until(world, now + 500).await;
    }
    check_timely_expiry(world).await;
}

/// In a healthy cluster, a lease expires soon after its TTL.
async fn check_timely_expiry(world: &Shared) {
    let now = lock(world).now();
    run_until(world, now + PAUSE_AFTER_ELECTION_MILLIS).await;
    let (service, ttl_millis) = {
        let mut world = lock(world);
        let (running, ttl_millis) = (world.running(), world.rng.u64(500..5000));
        let Some(process) = running.first().and_then(|id| world.hosts[id].process.as_ref()) else { return };
        (process.service.clone(), ttl_millis)
    };
    let (before, granting) = (service.leadership(), service.clone());
    let granted = tokio::spawn(async move { granting.session(&caller()).grant(PROBE_LEASE, ttl_millis, None).await });
    let has_lease = || lock(world).oracle.model().leases.contains_key(&PROBE_LEASE);
    let (mut granted_at, mut now) = (None, lock(world).now());
    while !lock(world).oracle.has_failed() && (!granted.is_finished() || has_lease()) {
        if has_lease() {
            granted_at = granted_at.or(Some(now));
        }
        let held_millis = granted_at.map_or(0, |granted_at| now - granted_at);
        if held_millis > ttl_millis + LATE_MILLIS_MAX && service.leadership() == before {
            let why = format!("a lease of {ttl_millis} ms is still there after {held_millis} ms, without any fault");
            return lock(world).oracle.fail(why);
        }
        run_until(world, now + 20).await;
        now = lock(world).now();
    }
    if granted.is_finished()
        && let Ok(Err(error)) = granted.await
    {
        lock(world).oracle.fail(format!("a healthy cluster rejects a lease: {}", error.value));
    }
}

/// Watches all changes, and switches members without missing an event.
async fn watch(world: &Shared, until: Millis, mut rng: Rng) {
    let range = KeyRange::Prefix(b"m/"[..].into());
    let (mut next, mut seen) = (WatchPosition::start_of(2), Vec::new());
    while let Some((host, generation, service)) = process(world, until, &mut rng).await {
        // A joining member may not catch up in time, and a stopping one rejects at once.
        let Ok(resumed) = service.session(&caller()).resume(range.clone(), next).await else {
            sleep(Duration::from_millis(20)).await;
            continue;
        };
        let mut watcher = resumed.value;
        let leaves_at = lock(world).now() + rng.u64(100..5000);
        let mut missed = 0;
        while lock(world).now() < leaves_at {
            match watcher.read() {
                Ok(found) => {
                    if found.events.first().is_some_and(|first| first.revision <= missed) {
                        let why = format!("host {host} does not wake a watcher for revision {missed}");
                        return lock(world).oracle.fail(why);
                    }
                    next = found.events.last().map_or(next, |last| last.position());
                    seen.extend(
                        found.events.into_iter().map(|event| (event.revision, event.key, event.before, event.after)),
                    );
                }
                Err(ApplyError::Compacted { oldest, .. }) => {
                    lock(world).oracle.watched(&seen);
                    (next, seen) = (WatchPosition::start_of(oldest), Vec::new());
                    break;
                }
                Err(error) => return lock(world).oracle.fail(format!("a watch fails: {error}")),
            }
            // A change must wake the watcher in time, unless the process exits or is frozen.
            missed = 0;
            if timeout(WAKE_TIMEOUT, watcher.changed()).await.is_err() {
                let revision = service.position().revision;
                let is_asleep = timeout(WAKE_TIMEOUT, watcher.changed()).await.is_err();
                let world = lock(world);
                let is_undisturbed =
                    world.process(host, generation).is_some_and(|process| !process.was_frozen && !process.stopping);
                if is_asleep && is_undisturbed {
                    missed = revision;
                }
            }
        }
    }
    lock(world).oracle.watched(&seen);
}
