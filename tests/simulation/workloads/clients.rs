//! Simulated clients. They send requests to random hosts and record what they see.
//!
//! Most clients send requests sequentially. Some send bursts of writes, rewrite the same value, or
//! give up before the response arrives.

use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use raftkv_channels::{ChangeFailure, ClusterChange, Rejection};
use raftkv_store::{Consistency, Error, Service};
use tokio::time::{sleep, timeout};

use crate::history::{Call, Operation, Outcome};
use crate::workloads::users::caller;
use crate::world::{Millis, Shared, World, lock};

/// Time that a node may need to respond after its request timeout.
const GRACE: Duration = Duration::from_secs(2);

/// The client workload.
#[derive(Debug, Clone, Copy)]
pub struct ClientLoad {
    pub clients: u64,
    pub keys: u64,
    /// Average pause between two requests of a client.
    pub pause_millis: Millis,
    /// Percentage of requests that read.
    pub reads: u32,
    pub value_bytes: usize,
    /// Number of concurrent requests per client.
    pub concurrency: u64,
    /// Number of concurrent writes in an occasional burst.
    pub burst: u64,
    /// Percentage of writes that duplicate the client's last write.
    pub duplicates: u32,
    /// Percentage of writes that the client abandons early.
    pub abandoned: u32,
}

/// Percentage of requests that are a burst.
const BURSTS: u32 = 5;

/// Starts the clients. They send requests until the time `until`.
pub fn start(world: &Shared, client_load: ClientLoad, until: Millis) {
    for client in 1..=client_load.clients {
        for lane in 0..client_load.concurrency {
            let rng = lock(world).rng.fork();
            let world = world.clone();
            tokio::spawn(async move { send_requests(&world, client * 100 + lane, client_load, until, rng).await });
        }
    }
}

async fn send_requests(world: &Shared, client: u64, client_load: ClientLoad, until: Millis, mut rng: Rng) {
    let mut counter = 0;
    let mut last: Option<(Vec<u8>, Bytes)> = None;
    loop {
        sleep(Duration::from_millis(rng.u64(1..=2 * client_load.pause_millis))).await;
        let host = {
            let world = lock(world);
            if world.now() >= until || world.oracle.has_failed() {
                return;
            }
            let running = world.running();
            if running.is_empty() { None } else { Some(running[rng.usize(0..running.len())]) }
        };
        let Some(host) = host else { continue };
        let key = format!("key{}", rng.u64(0..client_load.keys)).into_bytes();
        // The history and the oracle record the outcomes.
        if client_load.burst > 0 && rng.u32(0..100) < BURSTS {
            counter += 1;
            send_burst(world, client, host, client_load.burst, counter).await;
        } else if rng.u32(0..100) < client_load.reads {
            let consistency = if rng.u32(0..4) == 0 { Consistency::Stale } else { Consistency::Linearizable };
            read(world, client, host, key, consistency).await.ok();
        } else {
            let duplicate = last.take().filter(|_| rng.u32(0..100) < client_load.duplicates);
            let (key, value) = duplicate.unwrap_or_else(|| {
                counter += 1;
                let mut value = format!("{client}.{counter}.").into_bytes();
                value.resize(value.len().max(rng.usize(0..=client_load.value_bytes)), b'.');
                (key, value.into())
            });
            last = Some((key.clone(), value.clone()));
            let gives_up = rng.u32(0..100) < client_load.abandoned;
            let client_timeout = gives_up.then(|| Duration::from_millis(rng.u64(0..200)));
            write_within(world, client, host, key, value, client_timeout).await.ok();
        }
    }
}

/// Sends concurrent writes to distinct keys, and waits for all of them.
async fn send_burst(world: &Shared, client: u64, host: u64, count: u64, counter: u64) {
    let writes = (0..count).map(|nth| {
        let (world, value) = (world.clone(), format!("{client}.{counter}.{nth}"));
        let key = format!("volley{nth}").into_bytes();
        tokio::spawn(async move { write(&world, client * 1000 + nth, host, key, value.into()).await })
    });
    for write in writes.collect::<Vec<_>>() {
        // A panic has already been reported, and the oracle has checked the outcome.
        write.await.map(drop).ok();
    }
}

/// One request, and the process that handles it.
struct Request {
    host: u64,
    generation: u64,
    service: Service,
    invoked: u64,
    timeout: Duration,
}

fn begin(world: &mut World, host: u64) -> Option<Request> {
    let invoked = world.instant();
    let process = world.hosts[&host].process.as_ref()?;
    let timeout = world.hosts[&host].settings.request_timeout + GRACE;
    let service = process.service.clone();
    Some(Request { host, generation: process.generation, service, invoked, timeout })
}

impl Request {
    /// Reports a failure if an undisturbed node did not respond in time or dropped the request.
    fn check_response(&self, world: &mut World, in_time: bool, gone: bool) {
        let undisturbed = world.process(self.host, self.generation).is_some_and(|process| {
            !process.was_frozen && !process.stopping && world.hosts[&self.host].sync_millis < 500
        });
        if undisturbed && !in_time {
            world.oracle.fail(format!("host {} did not respond to a request within {:?}", self.host, self.timeout));
        }
        let host = &world.hosts[&self.host];
        // At a power cut, the store may end before the process does.
        if undisturbed && gone && !host.disk_fault && !host.disk.has_stopped() {
            world.oracle.fail(format!("host {} dropped a request", self.host));
        }
    }
}

/// Writes a key. Returns an error unless the write was acknowledged.
pub async fn write(world: &Shared, client: u64, host: u64, key: Vec<u8>, value: Bytes) -> Result<(), Error> {
    write_within(world, client, host, key, value, None).await
}

/// Like [`write`], but gives up after `client_timeout` with an unknown outcome.
async fn write_within(
    world: &Shared,
    client: u64,
    host: u64,
    key: Vec<u8>,
    value: Bytes,
    client_timeout: Option<Duration>,
) -> Result<(), Error> {
    let Some(request) = begin(&mut lock(world), host) else { return Err(Error::NotApplied(Rejection::Stopping)) };
    let (call, invoked) = (Call::Put(value.to_vec()), request.invoked);
    let open = Operation { client, key: key.clone(), call, invoked, outcome: Outcome::Unknown };
    lock(world).open.insert(client, open.clone());
    lock(world).oracle.sent_write(&value);
    let result =
        timeout(client_timeout.unwrap_or(request.timeout), request.service.session(&caller()).put(&key, &value)).await;
    let result = result.map(|outcome| outcome.map_err(|failed| failed.error));
    let mut world = lock(world);
    world.open.remove(&client);
    let gone = matches!(result, Ok(Err(Error::NotApplied(Rejection::Stopping))));
    request.check_response(&mut world, result.is_ok() || client_timeout.is_some(), gone);
    let at = world.instant();
    let result = result.unwrap_or(Err(Error::Unknown));
    let outcome = match &result {
        Ok(written) => {
            world.oracle.acknowledged(&value, written.header);
            Outcome::Done { at, read: None }
        }
        Err(Error::NotApplied(_)) => {
            world.oracle.rejected(&value);
            Outcome::NotApplied
        }
        Err(Error::Unknown) => Outcome::Unknown,
        Err(error) => {
            world.oracle.fail(format!("host {host} rejects a valid write: {error}"));
            Outcome::NotApplied
        }
    };
    let done = u64::from(matches!(outcome, Outcome::Done { .. }));
    world.digest_numbers(&[5, client, host, at, done]);
    world.history.push(Operation { outcome, ..open });
    result.map(drop)
}

/// Reads a key. The oracle checks the value at the index of the response, and the history checks a
/// linearizable read.
pub async fn read(
    world: &Shared,
    client: u64,
    host: u64,
    key: Vec<u8>,
    consistency: Consistency,
) -> Result<Option<Bytes>, Error> {
    let Some(request) = begin(&mut lock(world), host) else { return Err(Error::NotApplied(Rejection::Stopping)) };
    let result = timeout(request.timeout, request.service.session(&caller()).get(&key, None, consistency)).await;
    let result = result.map(|outcome| outcome.map_err(|failed| failed.error));
    let mut world = lock(world);
    let gone = matches!(result, Ok(Err(Error::NotApplied(Rejection::Stopping))));
    request.check_response(&mut world, result.is_ok(), gone);
    let at = world.instant();
    let read = result.unwrap_or(Err(Error::Unknown))?;
    let found = read.value.map(|entry| entry.value);
    world.oracle.read(host, &key, read.header.index, found.as_ref());
    world.digest_numbers(&[6, client, host, at]);
    if consistency == Consistency::Linearizable {
        let outcome = Outcome::Done { at, read: found.as_ref().map(|value| value.to_vec()) };
        world.history.push(Operation { client, key, call: Call::Get, invoked: request.invoked, outcome });
    }
    Ok(found)
}

/// Requests a membership change.
pub async fn reconfigure(service: &Service, change: ClusterChange) -> Result<(), ChangeFailure> {
    service.session(&caller()).membership_unchecked().reconfigure(change).await.map(drop).map_err(|failed| failed.error)
}
