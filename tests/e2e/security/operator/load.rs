//! Clients that write and read at every member while an operator changes the cluster.
//!
//! Each client stays with one member and opens a new connection for each request. So neither a
//! failover nor an old connection hides a member that rejects it.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Instant;

use raftkv_client::{Client, ClientSettings, Credentials, Error, Range};

use crate::harness::{Cluster, StopOnDrop, block_on, wait_for_or};
use crate::history::{Call, History, Operation, Outcome};

/// The prefix of all keys of the load.
pub const PREFIX: &str = "load/";
const SHARED_KEYS: usize = 2;
const CLIENTS: usize = 6;
/// What each client must complete in each phase.
const OPERATIONS_MIN: usize = 6;

/// How the clients connect. The default is plain HTTP without a user.
#[derive(Clone, Default)]
pub struct Access {
    pub tls: Option<ClientSettings>,
    pub credentials: Option<Credentials>,
}

pub struct Load {
    ports: Vec<u16>,
    access: Mutex<Access>,
    clock: Instant,
    /// Successful operations of each client.
    completed: [AtomicUsize; CLIENTS],
    stop: AtomicBool,
}

impl Load {
    /// Runs a procedure under load. Checks that no client was rejected, that the history is
    /// linearizable, and that every member has every acknowledged write.
    pub fn during(name: &str, cluster: &mut Cluster, access: Access, procedure: impl FnOnce(&mut Cluster, &Load)) {
        let load = &Load {
            ports: cluster.nodes.iter().map(|node| node.port).collect(),
            access: Mutex::new(access),
            clock: Instant::now(),
            completed: Default::default(),
            stop: AtomicBool::new(false),
        };
        let mut history = History::new();
        thread::scope(|scope| {
            let running = StopOnDrop(&load.stop);
            let clients = Vec::from_iter((0..CLIENTS).map(|client| scope.spawn(move || load.operate(client))));
            load.must_progress("before the procedure");
            procedure(cluster, load);
            load.must_progress("after the procedure");
            drop(running);
            clients.into_iter().for_each(|client| history.merge(client.join().unwrap()));
        });
        println!("{:?}", history.must_be_linearizable(env!("CARGO_TARGET_TMPDIR"), name));
        let acknowledged = history.operations().iter().filter(|op| op.call != Call::Get && op.returned().is_some());
        let acknowledged = BTreeSet::from_iter(acknowledged.map(|op| op.key.clone()));
        for node in &cluster.nodes {
            let lost = Vec::from_iter(acknowledged.difference(&block_on(keys(&node.client()))).cloned());
            assert!(lost.is_empty(), "node {} lacks {lost:?}", node.id);
        }
        cluster.must_agree();
    }

    /// Reconfigures the clients, and waits until all use the new settings.
    pub fn switch(&self, access: Access) {
        *self.access.lock().unwrap() = access;
        self.must_progress("with the clients' new settings");
    }

    /// Waits until every client has completed some operations.
    pub fn must_progress(&self, phase: &str) {
        let completed = || self.completed.each_ref().map(|count| count.load(Ordering::Relaxed));
        let before = completed();
        let progress = || {
            assert!(!self.stop.load(Ordering::Relaxed), "a client failed {phase}");
            completed().iter().zip(before).all(|(now, before)| *now >= before + OPERATIONS_MIN).then_some(())
        };
        wait_for_or(|| format!("progress {phase}: from {before:?} to {:?}", completed()), progress);
    }

    /// Writes a shared key, reads one, and writes a key of its own, in turn. Each value is unique.
    fn operate(&self, client: usize) -> History {
        let _stops_all = StopOnDrop(&self.stop);
        let now = || self.clock.elapsed().as_micros() as u64;
        let mut history = History::new();
        for turn in (0..).take_while(|_| !self.stop.load(Ordering::Relaxed)) {
            let unique = format!("{client}-{turn}");
            let shared = format!("{PREFIX}{}", (turn / 3 + client) % SHARED_KEYS);
            let (key, call) = match turn % 3 {
                0 => (shared, Call::Put(unique.into())),
                1 => (shared, Call::Get),
                _ => (format!("{PREFIX}{unique}"), Call::Put(unique.into())),
            };
            let (connection, invoked) = (self.connect(client), now());
            let result = match &call {
                Call::Put(value) => block_on(connection.put(&key, value.clone())).map(|_| None),
                _ => block_on(connection.get(&key)).map(|found| found.map(|found| found.value.into())),
            };
            let outcome = match result {
                Ok(read) => {
                    self.completed[client].fetch_add(1, Ordering::Relaxed);
                    Outcome::Done { at: now(), read }
                }
                Err(Error::NotApplied(_)) => Outcome::NotApplied,
                Err(Error::Unknown(_)) => Outcome::Unknown,
                Err(error) => panic!("client {client} was rejected: {error}"),
            };
            history.push(Operation { client: client as u64, key: key.into(), call, invoked, outcome });
        }
        history
    }

    fn connect(&self, client: usize) -> Client {
        let Access { tls, credentials } = self.access.lock().unwrap().clone();
        let address = format!("127.0.0.1:{}", self.ports[client % self.ports.len()]);
        let client = tls.map_or_else(|| Client::new(&address), |tls| Client::with_tls(&address, &tls));
        credentials.into_iter().fold(client.unwrap(), Client::credentials)
    }
}

/// Returns all keys of the load.
async fn keys(client: &Client) -> BTreeSet<Vec<u8>> {
    let (mut keys, mut cursor) = (BTreeSet::new(), None);
    loop {
        let page = client.list(&Range::Prefix(PREFIX.into()), false, None, 10_000, cursor.as_deref()).await.unwrap();
        keys.extend(page.kvs.into_iter().map(|entry| entry.key));
        cursor = page.cursor;
        if cursor.is_none() {
            return keys;
        }
    }
}
