//! Checks resource usage: latency, messages, syncs and log bytes under steady load, snapshots per
//! process, and files per disk.

use std::collections::BTreeSet;
use std::path::Path;

use raftkv_base::rare_paths::count_reached;
use raftkv_log::StateMachine as _;
use raftkv_log::status::SnapshotStatus;
use raftkv_node::SMALL_STATE_BYTES;
use raftkv_node::snapshots::retention::EXCESS_BYTES_MAX;
use raftkv_store::Consistency;
use raftkv_wal::disk::Disk as _;
use tokio::task::JoinHandle;

use crate::reached::count_exempt;
use crate::workloads::clients::{read, write};
use crate::world::corruption::FIRST_FRAME;
use crate::world::faults::{self, Parameters};
use crate::world::process::Process;
use crate::world::{Millis, Shared, World, lock, run_for, run_while};

/// Clients that write sequentially.
#[derive(Debug, Clone, Copy)]
struct Load {
    clients: u64,
    /// Whether they read each value after they have written it.
    reads: bool,
}

const LOADS: [Load; 2] = [Load { clients: 4, reads: false }, Load { clients: 1, reads: true }];
/// The number of values that each client writes.
const WRITES: u64 = 25;
const VALUE_BYTES: usize = 100;

pub const TICK_MILLIS: Millis = 100;

/// An unfinished membership change may disturb one attempt, but not all of them.
const ATTEMPTS: u32 = 3;
const ATTEMPT_MILLIS_MAX: Millis = 30_000;
/// A new member starts within this time.
const PAUSE_MILLIS: Millis = 3000;

/// The members' resource usage since startup.
#[derive(Debug, Clone, Copy)]
struct Costs {
    millis: Millis,
    messages: u64,
    syncs: u64,
    log_bytes: u64,
}

impl Costs {
    fn so_far(world: &World, members: &BTreeSet<u64>) -> Self {
        let hosts = || members.iter().map(|id| &world.hosts[id]);
        Costs {
            millis: world.now(),
            messages: world.messages,
            syncs: hosts().map(|host| host.log_syncs).sum(),
            log_bytes: hosts().filter_map(|host| host.process.as_ref()).map(Process::log_bytes).sum(),
        }
    }

    fn since(self, before: Costs) -> Self {
        Costs {
            millis: self.millis - before.millis,
            messages: self.messages - before.messages,
            syncs: self.syncs - before.syncs,
            // A process that was restarted counts from zero.
            log_bytes: self.log_bytes.saturating_sub(before.log_bytes),
        }
    }

    /// Allows twice the costs of a cluster that has never seen a fault.
    ///
    /// The disks are measured at the `members` that take the load, but the messages in the whole
    /// cluster. That is larger if a request to remove a member has timed out without effect.
    fn check(&self, parameters: &Parameters, members: u64, cluster_size: u64, load: Load) -> Result<(), String> {
        let Parameters { latency, jitter, sync_millis, .. } = parameters;
        let writes = load.clients * WRITES;
        let group_commit = if load.clients > 1 { 10 } else { 0 };
        let requests = if load.reads { 2 } else { 1 };
        // Each follower responds to one heartbeat per tick. If it appears to lag, it also receives
        // and acknowledges the last entries again.
        let heartbeats = 4 * cluster_size * self.millis / TICK_MILLIS;
        let limits = Costs {
            // A request goes to the leader, to the followers and back.
            millis: WRITES * 2 * (group_commit + requests * 4 * (latency + jitter) + 2 * sync_millis),
            messages: writes * requests * cluster_size * 10 + heartbeats,
            syncs: writes * members * 3,
            log_bytes: writes * members * 600,
        };
        let Costs { millis, messages, syncs, log_bytes } = *self;
        if millis > limits.millis || messages > limits.messages || syncs > limits.syncs || log_bytes > limits.log_bytes
        {
            return Err(format!("{writes} writes at {members} members cost {self:?}, more than {limits:?}"));
        }
        Ok(())
    }
}

async fn write_steadily(world: Shared, client: u64, members: BTreeSet<u64>, reads: bool) -> Result<(), String> {
    for nth in 0..WRITES {
        let id = *members.iter().cycle().nth((client + nth) as usize % members.len()).expect("a cycle does not end");
        let mut value = format!("steady.{client}.{nth}.{}.", lock(&world).now()).into_bytes();
        value.resize(VALUE_BYTES, b'.');
        let key = format!("steady{client}").into_bytes();
        let written = write(&world, 3_000_000 + client, id, key.clone(), value.into()).await;
        written.map_err(|error| format!("host {id} rejects a write: {error}"))?;
        if reads {
            let found = read(&world, 3_000_000 + client, id, key, Consistency::Linearizable).await;
            found.map_err(|error| format!("host {id} rejects a read: {error}"))?;
        }
    }
    Ok(())
}

/// Puts steady load on all members after the faults have ended, and checks the costs.
pub async fn check_steady_load(world: &Shared, parameters: &Parameters) {
    for load in LOADS {
        check_load(world, parameters, load).await;
    }
}

async fn check_load(world: &Shared, parameters: &Parameters, load: Load) {
    let mut last = String::new();
    // A membership change or a snapshot may still be in progress.
    for _ in 0..ATTEMPTS {
        let now = lock(world).now();
        let members = faults::expected(&lock(world));
        let before = Costs::so_far(&lock(world), &members);
        let start = |client| tokio::spawn(write_steadily(world.clone(), client, members.clone(), load.reads));
        let clients: Vec<_> = (0..load.clients).map(start).collect();
        let is_done = || clients.iter().all(JoinHandle::is_finished);
        run_while(world, 1, |world| !is_done() && world.now() < now + ATTEMPT_MILLIS_MAX).await;
        if lock(world).oracle.has_failed() {
            return;
        }
        let costs = Costs::so_far(&lock(world), &members).since(before);
        let cluster_size = lock(world).oracle.members().len() as u64;
        let mut outcome = costs.check(parameters, members.len() as u64, cluster_size, load);
        for client in clients {
            let written = match client.is_finished() {
                true => client.await.unwrap_or_else(|error| Err(error.to_string())),
                false => Err("a write gets no response".to_owned()),
            };
            outcome = outcome.and(written);
        }
        match outcome {
            Ok(()) => return,
            Err(why) => last = why,
        }
        run_for(world, PAUSE_MILLIS).await;
    }
    lock(world).oracle.fail(format!("under {load:?}, {last}"));
}

/// Checks that each member has stored the snapshot that is due, and keeps neither temporary files nor
/// those that its last snapshot made obsolete.
pub fn check_disks(world: &World) -> Result<(), String> {
    for id in faults::expected(world) {
        let host = &world.hosts[&id];
        let Some(process) = host.process.as_ref().filter(|_| !host.disk_fault) else { continue };
        count_reached("check: the files of a member");
        let list = |dir: &str| host.disk.list(Path::new(dir)).map_err(|error| error.to_string());
        let log = list("/data/wal")?;
        let snapshots = list("/data/snap")?;

        // Only the shipped startup deletes an interrupted copy of the identity.
        let has_unfinished = log.iter().chain(&snapshots).any(|name| name.ends_with(".new") && name != "identity.new");
        let has_old = snapshots.len() > host.settings.snapshot_keep;
        let size = |dir: &str, names: &[String]| -> u64 {
            names.iter().filter_map(|name| host.disk.size(&Path::new(dir).join(name)).ok()?).sum()
        };

        // A leader keeps the log that slow members need until its next snapshot. A large state
        // waits until the log has four times its size, and the last member twice as long.
        let log_bytes_max = 8 * (host.settings.snapshot_log_bytes + host.settings.segment_bytes);
        // Headers take up to a third of such small segments, and are no growth of the log.
        let log_bytes = size("/data/wal", &log).saturating_sub((log.len() * FIRST_FRAME) as u64);
        let is_long = log_bytes > log_bytes_max + 8 * size("/data/snap", &snapshots);

        let index = |name: &String| u64::from_str_radix(name.strip_suffix(".snap")?.rsplit('-').next()?, 16).ok();
        let newest = snapshots.iter().filter_map(index).max().unwrap_or(0);
        let is_small = size("/data/snap", &snapshots) <= SMALL_STATE_BYTES.get();
        let writes = world.oracle.writes_after(newest);
        if is_small && writes >= host.settings.snapshot_count {
            return Err(format!("host {id} has stored no snapshot for {writes} writes, with {:?}", host.settings));
        }

        // The files that a power loss, other settings or a full disk have left stay until the next
        // snapshot is stored. One that is only sent to another member replaces none.
        let has_stored_one = process.snapshots_taken > 0 && newest > process.applied_at_start;
        if has_old && !has_stored_one {
            count_exempt("exempt: old snapshots stay until the next one is stored");
        }
        let keeps_old = (is_long || has_old && has_stored_one) && !host.disk_limited;
        if has_unfinished || keeps_old {
            return Err(format!("host {id} keeps the files {log:?} and {snapshots:?}, with {:?}", host.settings));
        }
    }
    Ok(())
}

/// Checks that a follower has compacted its log behind its newest snapshot.
///
/// Of the entries that the snapshot covers, a follower keeps the tail that it holds in memory, an
/// eighth of `snapshot_log_bytes`, and what the size of its state justifies. A leader keeps more for
/// slow followers, so only the much wider limit of [`check_disks`] applies to it.
pub fn check_compaction(world: &World, id: u64, snapshot: &SnapshotStatus) -> Result<(), String> {
    let host = &world.hosts[&id];
    let Some(process) = &host.process else { return Ok(()) };
    // An earlier process may have had other settings, or may have died before its compaction.
    let is_from_earlier_process = snapshot.index <= process.applied_at_start;
    if is_from_earlier_process || world.oracle.has_led_since(process.member, snapshot.index) {
        return Ok(());
    }

    count_reached("check: the log behind a follower's snapshot");
    let log_bytes = world.oracle.bytes_after(snapshot.log_from - 1);
    let covered_bytes = log_bytes - world.oracle.bytes_after(snapshot.index);
    let mut bytes_max = host.settings.snapshot_log_bytes / 8;
    if EXCESS_BYTES_MAX.is_tiny() {
        // If the state has shrunk since the snapshot, the log follows a whole segment at a time.
        let state_bytes = process.handle.read_stale(|store| store.size_bytes() + store.history_bytes());
        bytes_max += state_bytes + host.settings.segment_bytes;
    }
    if covered_bytes > bytes_max {
        return Err(format!("host {id} keeps {covered_bytes} bytes behind {snapshot:?}, more than {bytes_max}"));
    }
    Ok(())
}

/// Allowance for snapshots outside the policy, due to a long log at startup or a lagging member.
/// Duplicates of old messages can also make raft request a snapshot that no member needs.
const SNAPSHOTS_EXTRA: u64 = 8;

/// Counts a snapshot of a process, and checks that its settings explain it.
pub fn count_snapshot(world: &mut World, id: u64, generation: u64) {
    let now = world.now();
    let has_findings = !world.findings.reporters.is_empty();
    let backups = world.backup_attempts;
    let host = world.host(id);
    let settings = host.settings.clone();
    let Some(process) = host.process.as_mut().filter(|process| process.generation == generation) else { return };
    process.snapshots_taken += 1;
    let log_bytes = process.log_bytes();
    let Process { snapshots_taken, snapshots_sent, erasures, writes, started, .. } = *process;
    let due = writes / settings.snapshot_count + log_bytes / settings.snapshot_log_bytes;
    // A verification copies the state, too. It is due regularly, after a rejected transfer, and after
    // a finding, which may also need a repair.
    let verifications = process.metrics.integrity_verifications.get();
    let regular = (now - started) / settings.verify_interval.as_millis() as u64;
    let checks = if has_findings { 2 * verifications } else { verifications.min(2 * regular + snapshots_sent) };
    // The node slightly overestimates entry sizes. A full disk triggers extra snapshots.
    if !host.disk_limited && snapshots_taken > 2 * due + checks + backups + erasures + snapshots_sent + SNAPSHOTS_EXTRA
    {
        world.oracle.fail(format!(
            "host {id} takes snapshot {snapshots_taken} since its start, after {writes} writes, {log_bytes} bytes of \
             log and {} ms; it sent {snapshots_sent}, and has {settings:?}",
            now - started
        ));
    }
}
