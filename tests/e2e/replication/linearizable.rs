//! Records what clients at every member see while the leader is killed and restarted, and checks
//! that the history is linearizable.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

use crate::harness::{Cluster, StopOnDrop, request, wait_for};
use crate::history::{Call, History, Operation, Outcome, http};

const KEYS: usize = 3;
const CLIENTS: usize = 9;

#[test]
fn history_with_killed_leader_is_linearizable() {
    let mut cluster = Cluster::start(3);
    let ports: Vec<_> = cluster.nodes.iter().map(|node| node.port).collect();
    let (clock, stop, completed) = (Instant::now(), AtomicBool::new(false), AtomicUsize::new(0));
    let mut history = History::new();
    std::thread::scope(|scope| {
        let (ports, stop, completed) = (&ports, &stop, &completed);
        let load = StopOnDrop(stop);
        let clients: Vec<_> =
            (0..CLIENTS).map(|client| scope.spawn(move || operate(client, ports, clock, stop, completed))).collect();
        let wait_for_operations = |what| {
            let before = completed.load(Ordering::Relaxed);
            wait_for(what, || (completed.load(Ordering::Relaxed) >= before + 200).then_some(()));
        };
        wait_for_operations("200 operations before the kill");
        let leader = cluster.leader();
        cluster.nodes[leader].kill();
        wait_for_operations("200 operations without the old leader");
        cluster.nodes[leader].start();
        cluster.nodes[leader].wait_ready();
        wait_for_operations("200 operations after its restart");
        drop(load);
        clients.into_iter().for_each(|client| history.merge(client.join().unwrap()));
    });
    let report = history.must_be_linearizable(env!("CARGO_TARGET_TMPDIR"), "the-leader-is-killed");
    assert_eq!(report.keys, KEYS);
    println!("{report:?}");
}

/// Writes and reads each key in turn, at one member after the other. Each write has a unique value.
/// Counts the operations with a known outcome.
fn operate(client: usize, ports: &[u16], clock: Instant, stop: &AtomicBool, completed: &AtomicUsize) -> History {
    let now = || clock.elapsed().as_micros() as u64;
    let mut history = History::new();
    for turn in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("key-{}", (turn / 2 + client) % KEYS);
        let (call, method, body) = if turn % 2 == 0 {
            let value = format!("{client}-{turn}").into_bytes();
            (Call::Put(value.clone()), "PUT", value)
        } else {
            (Call::Get, "GET", Vec::new())
        };
        let port = ports[(turn + client) % ports.len()];
        let invoked = now();
        // A new connection for each request, so that the HTTP client never retries it silently.
        let response = request(method, port, &format!("/{key}"), &body).ok();
        let outcome =
            http::outcome(&call, response.as_ref().map(|response| (response.status, response.body.as_slice())), now());
        if outcome != Outcome::Unknown {
            completed.fetch_add(1, Ordering::Relaxed);
        }
        history.push(Operation { client: client as u64, key: key.into_bytes(), call, invoked, outcome });
    }
    history
}
