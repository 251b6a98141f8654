//! Clients that read and write through any member and record the history. Each client uses one
//! protocol and has one request or pipeline in flight.
//!
//! All clients use the same few keys, which change every 4 s. So the history of each key has
//! contention and stays short enough to check. Clients also read old keys, because acknowledged
//! writes must persist.

pub mod caches;
mod etcd;
pub mod grpc;
mod http;
mod redis;
pub mod scripts;
pub mod transactions;

use std::time::Duration;

use crate::history::{Call, Operation, Outcome};
use crate::random::Random;
use crate::run::{Endpoint, Run, agent};

/// Number of keys in use at the same time.
const KEYS: u64 = 5;
/// Clients delete only this many of them, because a delete with an unknown outcome can hide a lost
/// write.
const DELETABLE_KEYS: u64 = 3;
/// Time until the clients switch to the next generation of keys.
const KEYS_PERIOD: Duration = Duration::from_secs(4);
/// Commands in one pipeline or transaction.
const BATCH_MAX: usize = 4;
/// Longer than a member takes to report an unknown outcome.
pub const TIMEOUT: Duration = Duration::from_secs(5);
/// Size of a large value. Large values make the log use several segments.
const LARGE_BYTES: usize = 24 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Http,
    /// etcd's JSON gateway.
    Gateway,
    Grpc,
    Redis,
}

impl Protocol {
    pub const ALL: [Protocol; 4] = [Protocol::Http, Protocol::Gateway, Protocol::Grpc, Protocol::Redis];

    /// Returns the name of one of this protocol's counters, such as "Redis reads".
    pub fn counter(self, what: &str) -> String {
        let name = match self {
            Protocol::Http => "HTTP",
            Protocol::Gateway => "JSON gateway",
            Protocol::Grpc => "gRPC",
            Protocol::Redis => "Redis",
        };
        format!("{name} {what}")
    }
}

#[derive(Debug, Clone)]
pub struct Command {
    pub key: String,
    pub call: Call,
}

/// Why a command did not complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// Not applied, because the store or the disk is full.
    NoSpace,
    NotApplied,
    Unknown,
}

/// The value that a command read. It is `None` for a missing key and for writes.
pub type Completion = Result<Option<Vec<u8>>, Failure>;

pub struct Client<'a> {
    run: &'a Run,
    id: u64,
    pub protocol: Protocol,
    http: ureq::Agent,
    grpc: grpc::Pool,
    redis: redis::Pool,
}

impl<'a> Client<'a> {
    /// Returns a client whose ID, modulo 4, selects its protocol from [`Protocol::ALL`].
    pub fn new(run: &'a Run, id: u64) -> Self {
        let protocol = Protocol::ALL[id as usize % Protocol::ALL.len()];
        let http = agent(TIMEOUT, run.login.as_ref());
        let grpc = grpc::Pool::new(run.login.clone());
        let redis = redis::Pool::new(run.login.clone());
        Client { run, id, protocol, http, grpc, redis }
    }

    /// Sends random commands until `stop_clients`. `pace` is the average time between two requests.
    pub fn generate_load(mut self, pace: Duration, mut random: Random) {
        let (run, pace_millis) = (self.run, pace.as_millis() as u64);
        while run.stop_clients.wait(random.millis(pace_millis / 2..pace_millis * 3 / 2 + 1)) {
            let members = run.members();
            if members.is_empty() {
                continue;
            }
            let commands = self.choose(&mut random);
            for (command, completion) in commands.iter().zip(self.send(random.pick(&members), &commands)) {
                let what = match (&command.call, completion) {
                    (Call::Get, Ok(_)) => "reads",
                    (_, Ok(_)) => "writes",
                    (_, Err(Failure::NoSpace)) => "no-space rejections",
                    (_, Err(Failure::NotApplied | Failure::Unknown)) => continue,
                };
                run.count(&self.protocol.counter(what), 1);
            }
        }
    }

    /// Returns the commands of one request or pipeline.
    fn choose(&self, random: &mut Random) -> Vec<Command> {
        let is_batch = self.protocol == Protocol::Redis || self.protocol != Protocol::Http && random.chance(30);
        let count = if is_batch { 1 + random.below(BATCH_MAX) } else { 1 };
        let (current, mut index) = (generation(self.run), random.next() % KEYS);
        let mut commands: Vec<Command> = Vec::new();
        for _ in 0..count {
            // Most commands stay on the same key, where their order matters.
            if random.chance(30) {
                index = random.next() % KEYS;
            }
            // An etcd transaction may write each key only once.
            let is_read_only = self.protocol != Protocol::Redis
                && commands.iter().any(|earlier| earlier.key == key(current, index) && earlier.call != Call::Get);
            let (generation, call) = match random.below(100) {
                0..8 => (random.next() % (current + 1), Call::Get),
                8..48 => (current, Call::Get),
                _ if is_read_only => (current, Call::Get),
                48..64 if index < DELETABLE_KEYS => (current, Call::Delete),
                _ => {
                    let length = if random.chance(6) { LARGE_BYTES } else { 0 };
                    (current, Call::Put(format!("{}-{:x}-{length}", self.id, random.next() as u32).into_bytes()))
                }
            };
            commands.push(Command { key: key(generation, index), call });
        }
        commands
    }

    /// Sends commands to a member and adds them to the history. Several commands form a Redis
    /// pipeline, an etcd transaction, or a series of HTTP requests.
    pub fn send(&mut self, member: Endpoint, commands: &[Command]) -> Vec<Completion> {
        let invoked = self.run.micros();
        let completions = match self.protocol {
            Protocol::Http => commands.iter().map(|command| http::send(&self.http, member.port, command)).collect(),
            Protocol::Gateway => etcd::Transport::Gateway(&self.http).send(member.port, commands),
            Protocol::Grpc => etcd::Transport::Grpc(&mut self.grpc).send(member.port, commands),
            Protocol::Redis => self.redis.send(member.redis_port, commands),
        };
        let at = self.run.micros();
        assert_eq!(completions.len(), commands.len(), "one result for each of {commands:?}");
        for (Command { key, call }, completion) in commands.iter().cloned().zip(completions.clone()) {
            let outcome = match completion {
                Ok(read) => Outcome::Done { at, read: read.map(unpadded) },
                Err(Failure::NoSpace | Failure::NotApplied) => Outcome::NotApplied,
                Err(Failure::Unknown) => Outcome::Unknown,
            };
            self.run.record(Operation { client: self.id, key: key.into_bytes(), call, invoked, outcome });
        }
        completions
    }
}

fn generation(run: &Run) -> u64 {
    run.started.elapsed().as_secs() / KEYS_PERIOD.as_secs()
}

fn key(generation: u64, index: u64) -> String {
    format!("k{generation}-{index}")
}

/// Returns all keys that were ever in use.
pub fn all_keys(run: &Run) -> Vec<String> {
    (0..=generation(run)).flat_map(|generation| (0..KEYS).map(move |index| key(generation, index))).collect()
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
