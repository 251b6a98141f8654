//! Simulated clients. They send requests to random hosts and record what they see.
//!
//! Most clients send one request after the other. Some send many writes at once, write the same
//! value again, or stop waiting for the response.

use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use raftkv_kv::{Consistency, Error, Service};
use raftkv_log::channel::{Change, ChangeFailure, Rejection};
use tokio::time::{sleep, timeout};

use crate::history::{Call, Operation, Outcome};
use crate::world::{CALLER, Millis, Shared, World, lock};

/// Time that a node may need to respond after its request timeout.
const GRACE: Duration = Duration::from_secs(2);

/// How many requests the clients send, and which.
#[derive(Debug, Clone, Copy)]
pub struct ClientLoad {
    pub clients: u64,
    pub keys: u64,
    /// Average pause between two requests of a client.
    pub pause_millis: Millis,
    /// Percentage of requests that read.
    pub reads: u32,
    pub value_bytes: usize,
    /// Number of requests that a client has in flight at once.
    pub lanes: u64,
    /// Number of writes in a volley, which a client sometimes sends at once instead of one request.
    pub volley: u64,
    /// Percentage of writes that repeat the client's last write.
    pub repeats: u32,
    /// Percentage of writes for which the client does not wait until the end.
    pub given_up: u32,
}

/// Percentage of requests that are a volley.
const VOLLEYS: u32 = 5;

/// Starts the clients. They send requests until the time `until`.
pub fn start(world: &Shared, client_load: ClientLoad, until: Millis) {
    for client in 1..=client_load.clients {
        for lane in 0..client_load.lanes {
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
        if client_load.volley > 0 && rng.u32(0..100) < VOLLEYS {
            counter += 1;
            send_volley(world, client, host, client_load.volley, counter).await;
        } else if rng.u32(0..100) < client_load.reads {
            let consistency = if rng.u32(0..4) == 0 { Consistency::Stale } else { Consistency::Linearizable };
            read(world, client, host, key, consistency).await.ok();
        } else {
            let repeated = last.take().filter(|_| rng.u32(0..100) < client_load.repeats);
            let (key, value) = repeated.unwrap_or_else(|| {
                counter += 1;
                let mut value = format!("{client}.{counter}.").into_bytes();
                value.resize(value.len().max(rng.usize(0..=client_load.value_bytes)), b'.');
                (key, value.into())
            });
            last = Some((key.clone(), value.clone()));
            let gives_up = rng.u32(0..100) < client_load.given_up;
            let patience = gives_up.then(|| Duration::from_millis(rng.u64(0..200)));
            write_within(world, client, host, key, value, patience).await.ok();
        }
    }
}

/// Sends many writes at once, each to a key of its own, and waits for all.
async fn send_volley(world: &Shared, client: u64, host: u64, count: u64, counter: u64) {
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
    patience: Duration,
}

fn begin(world: &mut World, host: u64) -> Option<Request> {
    let invoked = world.instant();
    let process = world.hosts[&host].process.as_ref()?;
    let patience = world.hosts[&host].settings.request_timeout + GRACE;
    let service = process.service.clone();
    Some(Request { host, generation: process.generation, service, invoked, patience })
}

impl Request {
    /// Reports a failure if an undisturbed node did not respond in time or dropped the request.
    fn check_response(&self, world: &mut World, in_time: bool, gone: bool) {
        let undisturbed = world.process(self.host, self.generation).is_some_and(|process| {
            !process.was_frozen && !process.stopping && world.hosts[&self.host].sync_millis < 500
        });
        if undisturbed && !in_time {
            world.oracle.fail(format!("host {} did not respond to a request within {:?}", self.host, self.patience));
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

/// Writes a key like [`write`]. The client gives up after `patience`, and the outcome is unknown.
async fn write_within(
    world: &Shared,
    client: u64,
    host: u64,
    key: Vec<u8>,
    value: Bytes,
    patience: Option<Duration>,
) -> Result<(), Error> {
    let Some(request) = begin(&mut lock(world), host) else { return Err(Error::NotApplied(Rejection::Stopping)) };
    let (call, invoked) = (Call::Put(value.to_vec()), request.invoked);
    let open = Operation { client, key: key.clone(), call, invoked, outcome: Outcome::Unknown };
    lock(world).open.insert(client, open.clone());
    lock(world).oracle.sent_write(&value);
    let answer = timeout(patience.unwrap_or(request.patience), request.service.by(&CALLER).put(&key, &value)).await;
    let answer = answer.map(|outcome| outcome.map_err(|refused| refused.value));
    let mut world = lock(world);
    world.open.remove(&client);
    let gone = matches!(answer, Ok(Err(Error::NotApplied(Rejection::Stopping))));
    request.check_response(&mut world, answer.is_ok() || patience.is_some(), gone);
    let at = world.instant();
    let answer = answer.unwrap_or(Err(Error::Unknown));
    let outcome = match &answer {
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
            world.oracle.fail(format!("host {host} refuses a valid write: {error}"));
            Outcome::NotApplied
        }
    };
    let done = u64::from(matches!(outcome, Outcome::Done { .. }));
    world.digest_numbers(&[5, client, host, at, done]);
    world.history.push(Operation { outcome, ..open });
    answer.map(drop)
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
    let answer = timeout(request.patience, request.service.by(&CALLER).get(&key, None, consistency)).await;
    let answer = answer.map(|outcome| outcome.map_err(|refused| refused.value));
    let mut world = lock(world);
    let gone = matches!(answer, Ok(Err(Error::NotApplied(Rejection::Stopping))));
    request.check_response(&mut world, answer.is_ok(), gone);
    let at = world.instant();
    let read = answer.unwrap_or(Err(Error::Unknown))?;
    let found = read.value.map(|entry| entry.value);
    world.oracle.read(host, &key, read.header.index, found.as_ref());
    world.digest_numbers(&[6, client, host, at]);
    if consistency == Consistency::Linearizable {
        let outcome = Outcome::Done { at, read: found.as_ref().map(|value| value.to_vec()) };
        world.history.push(Operation { client, key, call: Call::Get, invoked: request.invoked, outcome });
    }
    Ok(found)
}

/// Changes the members.
pub async fn reconfigure(service: &Service, change: Change) -> Result<(), ChangeFailure> {
    service.by(&CALLER).reconfigure(change).await.map(drop).map_err(|refused| refused.value)
}
