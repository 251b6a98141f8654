//! Floods all members with more writes than the leader's uplink can carry.
//!
//! A narrow link causes the same overload on a fast machine as on a slow one.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::thread;

use anyhow::ensure;
use raftkv_client::{Client, Range};

use super::locks::HELD_TTL;
use super::member::Member;
use crate::cluster::TIMEOUT;
use crate::harness::{block_on, request_with};
use crate::run::{Endpoint, Run, StopSignal, agent, poll};

pub const PREFIX: &str = "flood/";
/// Together, the writers of one member fill the link for 4 s.
const WRITERS_PER_MEMBER: usize = 32;
const VALUE_BYTES: usize = 128 << 10;
/// More than the link carries before the timeout.
const KEYS_MAX: usize = 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Acknowledged,
    /// The member has rejected the write because of the overload.
    Busy,
    Other,
}

struct FloodWrite {
    member: u64,
    key: String,
    outcome: Outcome,
}

/// Overloads the cluster for longer than the TTL of the held locks, and until each member has both
/// acknowledged and rejected writes. Then checks those outcomes, and deletes the keys.
pub fn run(run: &Run, leader: &Member) -> anyhow::Result<()> {
    leader.uplink.set_narrow(true);
    let writes = flood(run);
    leader.uplink.set_narrow(false);

    let root = leader.node.client().timeout(TIMEOUT);
    let keys = Range::Prefix(PREFIX.into());
    check_outcomes(run, &root, &keys, &writes?)?;
    block_on(root.delete_range(&keys))?;
    Ok(())
}

fn flood(run: &Run) -> anyhow::Result<Vec<FloodWrite>> {
    let writes = Mutex::new(Vec::new());
    let stop = StopSignal::default();
    thread::scope(|scope| {
        let (writes, stop) = (&writes, &stop);
        let _stop_writers = stop.send_on_drop();
        for member in run.members() {
            for writer in 0..WRITERS_PER_MEMBER {
                scope.spawn(move || write_until(stop, run, member, writer, writes));
            }
        }

        ensure!(run.stop_clients.wait(HELD_TTL), "a client has failed");
        for member in run.members() {
            for outcome in [Outcome::Acknowledged, Outcome::Busy] {
                let is_wanted = |write: &FloodWrite| write.member == member.id && write.outcome == outcome;
                let what = format!("a write at member {} ends as {outcome:?}", member.id);
                poll(&what, TIMEOUT, || writes.lock().unwrap().iter().any(is_wanted).then_some(()))?;
            }
        }
        Ok(())
    })?;
    Ok(writes.into_inner().unwrap())
}

/// Sends each write once, with a key of its own.
fn write_until(stop: &StopSignal, run: &Run, member: Endpoint, writer: usize, writes: &Mutex<Vec<FloodWrite>>) {
    let agent = agent(TIMEOUT, run.login.as_ref());
    let value = vec![0; VALUE_BYTES];
    while !stop.is_sent() {
        let key = format!("{PREFIX}{}/{writer}/{}", member.id, run.micros());
        let outcome = match request_with(&agent, "PUT", member.port, &format!("/v1/kv/{key}"), &value) {
            Ok(response) if response.status == 204 => Outcome::Acknowledged,
            Ok(response) if response.text().contains("not applied: too many requests") => Outcome::Busy,
            Ok(_) | Err(_) => Outcome::Other,
        };
        writes.lock().unwrap().push(FloodWrite { member: member.id, key, outcome });
    }
}

fn check_outcomes(run: &Run, root: &Client, keys: &Range, writes: &[FloodWrite]) -> anyhow::Result<()> {
    let page = block_on(root.list(keys, true, None, KEYS_MAX, None))?;
    ensure!(page.cursor.is_none(), "the narrow link has carried more than {KEYS_MAX} writes");
    let stored = BTreeSet::from_iter(page.kvs.into_iter().map(|entry| entry.key));
    for FloodWrite { key, outcome, .. } in writes {
        let is_stored = stored.contains(key.as_bytes());
        match outcome {
            Outcome::Acknowledged => ensure!(is_stored, "the acknowledged write of {key} is lost"),
            Outcome::Busy => ensure!(!is_stored, "the rejected write of {key} was applied"),
            Outcome::Other => {}
        }
        run.count(&format!("{outcome:?} flood writes").to_lowercase(), 1);
    }
    Ok(())
}
