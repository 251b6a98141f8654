//! `/v1` clients that use conditions, deletes, increments and transactions, and a watcher that
//! follows their changes while it moves between members.
//!
//! Each client retries a request with its `Idempotency-Key`, at any member, until it completes. So
//! every change belongs to one response, and `history::revisions` checks them all.

use std::io::{BufRead as _, BufReader};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use serde_json::{Value, json};

use super::TIMEOUT;
use crate::harness::{Response, read_response};
use crate::history;
use crate::history::revisions::{Changes, Exchange, Operation, Request, TxnOutcome};
use crate::random::Random;
use crate::run::{Endpoint, Run, agent, poll};

/// The counters of completed requests and of the changes that the watcher has seen.
pub const COUNTERS: [&str; 2] = ["transactions", "watched changes"];
/// The prefix of all keys that these clients use.
pub const PREFIX: &str = "all/";
/// The first key after the prefix.
pub const PREFIX_END: &str = "all0";
const CLIENTS: u64 = 3;
const KEYS: [&str; 4] = ["all/a", "all/b", "all/c", "all/d"];
const NUMBERS: [&str; 2] = ["all/m", "all/n"];
/// The last key that is written. It ends the watch.
const END: &str = "all/z";
/// Average time between two requests of one client.
const PACE_MILLIS: u64 = 20;
/// Requests of one client in a burst.
const BURST_REQUESTS: usize = 3;
/// Longer than any fault, but shorter than the 60 s for which members keep an idempotency key.
const RETRY_TIMEOUT: Duration = Duration::from_secs(45);
/// Time until the watcher moves to another member.
const WATCH: Duration = Duration::from_secs(2);

/// Runs the clients and the watcher until `stop_clients`. Then checks all responses, and returns
/// them.
pub fn run_and_check(run: &Run, seed: u64) -> anyhow::Result<Vec<Exchange>> {
    std::thread::scope(|scope| {
        let watcher = scope.spawn(|| watch(run, Random::new(seed, 200)));
        let clients: Vec<_> = (0..CLIENTS)
            .map(|client| scope.spawn(move || run_client(run, client, Random::new(seed, 201 + client))))
            .collect();
        let mut exchanges = Vec::new();
        for client in clients {
            exchanges.extend(client.join().expect("a client thread panicked")?);
        }
        let end = Request { conditions: Vec::new(), operations: vec![Operation::Put(END.into(), "end".into())] };
        exchanges.push(send_with_retries(run, CLIENTS, "end", end, &mut Random::new(seed, 300))?);
        let changes = watcher.join().expect("the watcher thread panicked")?;
        history::revisions::check(&exchanges, &changes).map_err(anyhow::Error::msg)?;
        Ok(exchanges)
    })
}

/// Lets all clients send a few requests without a pause, and adds them to `exchanges`. Returns the
/// revision of the last write.
pub fn burst(run: &Run, exchanges: &mut Vec<Exchange>, random: &mut Random) -> anyhow::Result<u64> {
    let earlier = exchanges.len();
    let send_all = |client: u64, mut random: Random| {
        let mut sent = Vec::new();
        for number in 0..BURST_REQUESTS {
            let id = format!("burst-{earlier}-{client}-{number}");
            let request = choose(&id, &sent, &mut random);
            sent.push(send_with_retries(run, client, &id, request, &mut random)?);
        }
        anyhow::Ok(sent)
    };
    std::thread::scope(|scope| {
        let mut clients = Vec::new();
        for client in 0..CLIENTS {
            let random = Random::new(random.next(), 0);
            clients.push(scope.spawn(move || send_all(client, random)));
        }
        for client in clients {
            exchanges.extend(client.join().expect("a client thread panicked")?);
        }
        exchanges.iter().filter(|one| one.writes()).map(|one| one.revision).max().context("no write has succeeded")
    })
}

fn run_client(run: &Run, client: u64, mut random: Random) -> anyhow::Result<Vec<Exchange>> {
    let mut exchanges: Vec<Exchange> = Vec::new();
    while run.stop_clients.wait(random.millis(PACE_MILLIS / 2..PACE_MILLIS * 3 / 2)) {
        let id = format!("{client}-{}", exchanges.len());
        let request = choose(&id, &exchanges, &mut random);
        exchanges.push(send_with_retries(run, client, &id, request, &mut random)?);
    }
    Ok(exchanges)
}

/// Returns a read, a write, or a transaction. Its condition holds if no other client has
/// written the key since this one did.
fn choose(id: &str, exchanges: &[Exchange], random: &mut Random) -> Request {
    let (first, distance) = (random.below(KEYS.len()), 1 + random.below(KEYS.len() - 1));
    let key = KEYS[first].to_owned();
    let other = KEYS[(first + distance) % KEYS.len()].to_owned();
    let put = |key| Operation::Put(key, id.to_owned());
    let operations = match random.below(10) {
        0..=2 => vec![Operation::Get(key)],
        3 | 4 => vec![put(key)],
        5 => vec![Operation::Delete(key)],
        6 | 7 => vec![Operation::Add(random.pick(&NUMBERS).to_owned(), 1 + random.below(9) as i64)],
        8 => vec![Operation::Delete(key), put(other), Operation::Add(NUMBERS[0].to_owned(), -1)],
        _ => vec![Operation::Get(key), Operation::Get(other)],
    };
    let written = exchanges.iter().rev().find_map(|one| match (&one.request.operations[..], &one.outcome) {
        ([Operation::Put(key, _)], TxnOutcome::Done(_)) => Some((key.clone(), one.revision)),
        _ => None,
    });
    Request { conditions: written.filter(|_| random.chance(40)).into_iter().collect(), operations }
}

fn send_with_retries(
    run: &Run,
    client: u64,
    id: &str,
    request: Request,
    random: &mut Random,
) -> anyhow::Result<Exchange> {
    let (agent, invoked) = (agent(TIMEOUT, run.login.as_ref()), run.micros());
    let mut last = String::new();
    let response = poll(&format!("a response to {request:?}"), RETRY_TIMEOUT, || {
        let members = run.members();
        if members.is_empty() {
            return None;
        }
        let port = random.pick(&members).port;
        match send(&agent, port, id, &request) {
            Ok(response) if matches!(response.status, 503 | 504 | 507) => last = response.text(),
            Ok(response) => return Some(response),
            Err(error) => last = error.to_string(),
        }
        None
    });
    let response = response.with_context(|| format!("the last response was {last}"))?;
    let at = run.micros();
    let (revision, outcome) = read_outcome(&response)
        .with_context(|| format!("{request:?} returned {}: {}", response.status, response.text()))?;
    run.count("transactions", 1);
    Ok(Exchange { client, request, invoked, at, revision, outcome })
}

/// Sends a read as `GET`, and everything else as a transaction.
fn send(agent: &ureq::Agent, port: u16, id: &str, request: &Request) -> Result<Response, ureq::Error> {
    let url = format!("http://127.0.0.1:{port}/v1");
    if let (true, [Operation::Get(key)]) = (request.conditions.is_empty(), &request.operations[..]) {
        return read_response(agent.get(format!("{url}/kv/{key}")).call()?);
    }
    let conditions = request.conditions.iter().map(|(key, revision)| json!({ "key": key, "mod_revision": revision }));
    let operations = request.operations.iter().map(|operation| match operation {
        Operation::Get(key) => json!({ "get": { "key": key } }),
        Operation::Put(key, value) => json!({ "put": { "key": key, "value": value } }),
        Operation::Delete(key) => json!({ "delete": { "key": key } }),
        Operation::Add(key, by) => json!({ "add": { "key": key, "by": by } }),
    });
    let txn = json!({ "if": conditions.collect::<Vec<_>>(), "then": operations.collect::<Vec<_>>() });
    read_response(agent.post(format!("{url}/txn")).header("idempotency-key", id).send(txn.to_string())?)
}

/// Returns the revision and the outcome, or `None` if the server sent something else.
fn read_outcome(response: &Response) -> Option<(u64, TxnOutcome)> {
    let revision = response.headers.get("x-raft-revision")?.parse().ok()?;
    let is_txn = response.headers.get("content-type").is_some_and(|kind| kind == "application/json");
    let outcome = match response.status {
        404 => TxnOutcome::Done(vec![None]),
        200 if is_txn => {
            let body = response.json();
            match body["succeeded"].as_bool()? {
                true => TxnOutcome::Done(body["results"].as_array()?.iter().map(result).collect()),
                false => TxnOutcome::Rejected,
            }
        }
        200 => TxnOutcome::Done(vec![Some(response.text())]),
        _ => return None,
    };
    Some((revision, outcome))
}

/// Returns the result of one operation of a transaction.
fn result(result: &Value) -> Option<String> {
    let number = |number: &Value| number.as_i64().map(|number| number.to_string());
    let found = result["get"]["kvs"][0]["value"].as_str().map(str::to_owned);
    found.or(number(&result["delete"]["deleted"])).or(number(&result["add"]["value"]))
}

/// Follows all changes until the last key is written. Every 2 s it compacts the history that it has
/// seen and moves to another member.
pub fn watch(run: &Run, mut random: Random) -> anyhow::Result<Changes> {
    let agent = agent(WATCH, run.login.as_ref());
    let (mut changes, mut last_id) = (Changes::new(), String::new());
    // The clients stop first, and may need `RETRY_TIMEOUT` for their last request.
    let mut stopped: Option<Instant> = None;
    while stopped.is_none_or(|stopped| stopped.elapsed() < 2 * RETRY_TIMEOUT) {
        if stopped.is_none() && !run.stop_clients.wait(random.millis(0..100)) {
            stopped = Some(Instant::now());
        }
        let Some(Endpoint { port, .. }) = run.members().get(random.below(9)).copied() else { continue };
        let url = format!("http://127.0.0.1:{port}/v1");
        // The member may be down, or wait for a leader.
        let mut request = agent.get(format!("{url}/watch?prefix={PREFIX}&revision=1"));
        if !last_id.is_empty() {
            request = request.header("last-event-id", &last_id);
        }
        let Ok(mut response) = request.call() else {
            continue;
        };
        if response.status() == 503 {
            continue;
        }
        ensure!(response.status() == 200, "a watch from {last_id} got {}", response.status());
        let (mut kind, mut id, mut data) = (String::new(), String::new(), Value::Null);
        for line in BufReader::new(response.body_mut().as_reader()).lines().map_while(Result::ok) {
            match line.split_once(": ") {
                Some(("event", text)) => text.clone_into(&mut kind),
                Some(("id", text)) => text.clone_into(&mut id),
                Some(("data", text)) => data = serde_json::from_str(text)?,
                // An empty line ends the event.
                _ => {
                    ensure!(kind != "error", "a watch from {last_id} ended: {data}");
                    id.clone_into(&mut last_id);
                    if let (Some(key), Some(revision)) = (data["key"].as_str(), data["revision"].as_u64()) {
                        let value = data["value"].as_str().map(str::to_owned);
                        let duplicate = changes.entry(revision).or_default().insert(key.to_owned(), value);
                        ensure!(duplicate.is_none(), "a watch reported the change {id} twice");
                        run.count("watched changes", 1);
                        if key == END {
                            return Ok(changes);
                        }
                    }
                }
            }
        }
        if let Some(seen) = changes.keys().next_back() {
            // Whether this succeeds does not matter. With authentication, only root may compact.
            agent.post(format!("{url}/compact?revision={seen}")).send_empty().ok();
        }
        run.count("watches", 1);
    }
    bail!("the watch did not reach the last change; it has seen {last_id}")
}
