//! Makes the store exceed its quota, then lets one member lag behind.
//!
//! A full member rejects puts locally, without a log entry. So a rejection says nothing about
//! whether the member is up to date, and a read that follows it must still reach the leader. The
//! random clients keep running, and scripted ones make sure that each protocol gets to this case.

use crate::clients::{self, Client, Command, Failure, Protocol};
use crate::cluster::{Cluster, TIMEOUT};
use crate::history::Call;
use crate::random::Random;
use crate::run::{Endpoint, poll, send_request};

/// The smallest quota that a member accepts. One value of this size exceeds it.
const QUOTA_BYTES: usize = 1 << 20;
/// Only the scripted clients write this key, so no concurrent write can hide a stale read.
const KEY: &str = "lock";
const FIRST_CLIENT_ID: u64 = 100;

/// Injects the fault and repairs it.
pub fn inject(cluster: &mut Cluster<'_>, random: &mut Random) -> anyhow::Result<()> {
    cluster.wait_ready()?;
    let run = cluster.run;
    let at = cluster.position(run.victim(random));
    let (full, healthy) =
        (cluster.members[at].endpoint(), cluster.members[(at + 1) % cluster.members.len()].endpoint());
    let mut clients: Vec<_> = (FIRST_CLIENT_ID..).take(Protocol::ALL.len()).map(|id| Client::new(run, id)).collect();
    let put = || Command { key: KEY.into(), call: Call::Put(format!("{}-0", run.micros()).into_bytes()) };
    let [get, delete] = [Call::Get, Call::Delete].map(|call| Command { key: KEY.into(), call });

    run.note("the store exceeds its quota");
    retry_until(&mut clients[0], healthy, &put(), None)?;
    write_filler(healthy, QUOTA_BYTES)?;
    cluster.restart_with_quota(Some(QUOTA_BYTES))?;
    for client in &mut clients {
        retry_until(client, full, &put(), Some(Failure::NoSpace))?;
    }
    // Give the random clients time to use the full member before it is isolated.
    run.stop_faults.wait(random.millis(500..1_000));

    // The full member has applied the put, but misses the delete that follows.
    retry_until(&mut clients[0], full, &get, None)?;
    run.note(&format!("member {} is isolated", full.id));
    cluster.network.isolate(Some(full.id));
    let deleted = retry_until(&mut clients[0], healthy, &delete, None);
    // The linearizability check fails if one of these reads returns the deleted value.
    std::thread::scope(|scope| {
        for client in &mut clients {
            scope.spawn(|| {
                // A rejected etcd transaction includes its read, so send that again by itself.
                if client.send(full, &[put(), get.clone()])[1] == Err(Failure::NoSpace) {
                    client.send(full, std::slice::from_ref(&get));
                }
            });
        }
    });
    cluster.network.isolate(None);
    deleted?;
    for client in &mut clients {
        retry_until(client, full, &delete, None)?;
    }

    run.note(&format!("member {} is reachable, and the store has space again", full.id));
    run.count("full stores", 1);
    cluster.restart_with_quota(None)?;
    write_filler(healthy, 0)
}

/// Retries a command until it fails as `expected`, or until it succeeds if that is `None`.
fn retry_until(
    client: &mut Client<'_>,
    member: Endpoint,
    command: &Command,
    expected: Option<Failure>,
) -> anyhow::Result<()> {
    let what = format!("{command:?} over {:?} at member {} ends with failure {expected:?}", client.protocol, member.id);
    poll(&what, TIMEOUT, || {
        (client.send(member, std::slice::from_ref(command)).remove(0).err() == expected).then_some(())
    })
}

fn write_filler(member: Endpoint, size_bytes: usize) -> anyhow::Result<()> {
    poll(&format!("member {} accepts a value of {size_bytes} bytes", member.id), TIMEOUT, || {
        let response = send_request("PUT", member.port, "/filler", &vec![b'x'; size_bytes], clients::TIMEOUT).ok()?;
        (response.status == 204).then_some(())
    })
}
