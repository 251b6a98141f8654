//! Clients that write and read through any member and record what they see. Each has one request in
//! flight.
//!
//! All clients use the same few keys, which change every 4 s. So the history of each key has
//! contention and stays short enough to check. Clients also read old keys, because acknowledged
//! writes must persist.

use std::io::ErrorKind;
use std::time::Duration;

use crate::etcd_clients;
use crate::harness::{Response, request_with};
use crate::history::http::outcome;
use crate::history::{Call, Operation, Outcome};
use crate::random::Random;
use crate::run::{Run, agent};

/// Number of keys in use at the same time.
const KEYS: u64 = 5;
/// Time until the clients switch to new keys.
const KEYS_PERIOD: Duration = Duration::from_secs(4);
/// Longer than a member takes to report an unknown outcome.
pub const TIMEOUT: Duration = Duration::from_secs(5);
/// Size of a large value. Large values make the log use several segments.
const LARGE_BYTES: usize = 24 << 10;

/// Sends requests until `stop_clients`. `pace` is the average time between two requests.
pub fn run_client(run: &Run, client: u64, pace: Duration, mut random: Random) -> Vec<Operation> {
    let agent = agent(TIMEOUT);
    let mut operations = Vec::new();
    let mut values = 0_u64;
    while run.stop_clients.wait(random.millis(pace.as_millis() as u64 / 2..pace.as_millis() as u64 * 3 / 2 + 1)) {
        let members = run.members();
        if members.is_empty() {
            continue;
        }
        let (_, port) = random.pick(&members);
        let turn = run.started.elapsed().as_secs() / KEYS_PERIOD.as_secs();
        let (turn, call) = match random.below(100) {
            0..=7 => (random.next() % (turn + 1), Call::Get),
            8..=47 => (turn, Call::Get),
            _ => {
                values += 1;
                let length = if random.chance(8) { LARGE_BYTES } else { 0 };
                (turn, Call::Put(format!("{client}-{values}-{length}").into_bytes()))
            }
        };
        let key = format!("k{turn}-{}", random.next() % KEYS);
        operations.push(record_request(run, &agent, client, port, &key, call));
    }
    operations
}

/// Returns all keys that were ever in use.
pub fn all_keys(run: &Run) -> Vec<String> {
    let turns = run.started.elapsed().as_secs() / KEYS_PERIOD.as_secs();
    (0..=turns).flat_map(|turn| (0..KEYS).map(move |key| format!("k{turn}-{key}"))).collect()
}

/// Sends one request and returns the operation with its outcome.
pub fn record_request(run: &Run, agent: &ureq::Agent, client: u64, port: u16, key: &str, call: Call) -> Operation {
    let (method, body) = match &call {
        Call::Put(value) => ("PUT", padded(value)),
        Call::Get => ("GET", Vec::new()),
        Call::Delete => unreachable!("the API cannot delete a key yet"),
    };
    let invoked = run.micros();
    // Every other client speaks the API of etcd.
    let response = match client % 2 {
        0 => request_with(agent, method, port, &format!("/{key}"), &body),
        _ => etcd_clients::request(agent, port, key, &call, &body),
    };
    let at = run.micros();
    let outcome = match response {
        Ok(Response { status: 200, body, .. }) => outcome(&call, Some((200, &unpadded(body))), at),
        Ok(response) => outcome(&call, Some((response.status, &response.body)), at),
        // The request was not sent.
        Err(ureq::Error::Io(error)) if error.kind() == ErrorKind::ConnectionRefused => Outcome::NotApplied,
        Err(_) => Outcome::Unknown,
    };
    Operation { client, key: key.as_bytes().to_vec(), call, invoked, outcome }
}

/// Returns the body for a value: its name, and padding of the length that the name states.
fn padded(value: &[u8]) -> Vec<u8> {
    let text = String::from_utf8_lossy(value);
    let length = text.rsplit('-').next().and_then(|length| length.parse().ok()).unwrap_or(0);
    let mut sent = value.to_vec();
    sent.push(b' ');
    // The padding differs between values, so that a mix of two values is detected.
    let pattern: Vec<u8> = value.iter().copied().cycle().take(length).collect();
    sent.extend(pattern);
    sent
}

/// Returns the name of a value if its body is complete. Otherwise returns the whole body, which no
/// client wrote, so the checker reports it.
fn unpadded(read: Vec<u8>) -> Vec<u8> {
    let name = read.split(|byte| *byte == b' ').next().unwrap_or_default().to_vec();
    if padded(&name) == read { name } else { read }
}
