//! Injects faults into members, one at a time. Each function also repairs its fault and
//! checks how the members reacted.

use std::fs;

use anyhow::{Context as _, ensure};
use raftkv_test_support::segments::tear;

use crate::cluster::{Cluster, TIMEOUT};
use crate::damage::{Damage, damage};
use crate::options::Fault;
use crate::random::Random;
use crate::run::{poll, send_request};
use crate::{full_store, gray};

/// Injects one fault and repairs it.
pub fn inject(cluster: &mut Cluster<'_>, fault: Fault, random: &mut Random) -> anyhow::Result<()> {
    match fault {
        Fault::Kill => kill(cluster, random),
        Fault::Pause => pause(cluster, random),
        Fault::Stall => stall(cluster, random),
        Fault::Wipe => wipe(cluster, random),
        Fault::Flip => flip_bit(cluster, random),
        Fault::Tear => tear_writes(cluster, random),
        Fault::Churn => churn(cluster, random),
        Fault::FullStore => full_store::inject(cluster, random),
        Fault::Gray => gray::inject(cluster, random),
        Fault::Fsync => fail_fsync(cluster, random),
        Fault::DiskFull => fill_disks(cluster, random),
        Fault::PowerCut => cut_power(cluster, random),
        other => unreachable!("{other:?} is a network fault"),
    }
}

/// Returns the positions of one member in 70 % of the cases, otherwise of a majority or of all.
fn victims(cluster: &Cluster<'_>, random: &mut Random) -> Vec<usize> {
    let count = cluster.members.len();
    let first = cluster.position(cluster.run.victim(random));
    let mut all: Vec<usize> = (0..count).collect();
    random.shuffle(&mut all);
    all.sort_by_key(|at| *at != first);
    all.truncate(match random.below(100) {
        0..70 => 1,
        70..85 => count / 2 + 1,
        _ => count,
    });
    all
}

fn ids(cluster: &Cluster<'_>, positions: &[usize]) -> Vec<u64> {
    positions.iter().map(|at| cluster.members[*at].id).collect()
}

fn kill(cluster: &mut Cluster<'_>, random: &mut Random) -> anyhow::Result<()> {
    let victims = victims(cluster, random);
    cluster.run.note(&format!("kill {:?}", ids(cluster, &victims)));
    for at in &victims {
        cluster.kill(*at)?;
    }
    cluster.run.stop_faults.wait(random.millis(0..1_000));
    for at in &victims {
        cluster.start(*at)?;
        // Kill it again while it starts.
        if random.chance(20) {
            cluster.run.stop_faults.wait(random.millis(0..150));
            cluster.kill(*at)?;
            cluster.start(*at)?;
        }
    }
    if random.chance(70) {
        cluster.wait_ready()?;
    }
    Ok(())
}

fn pause(cluster: &mut Cluster<'_>, random: &mut Random) -> anyhow::Result<()> {
    let victims = victims(cluster, random);
    let hold = random.millis(50..4_000);
    cluster.run.note(&format!("pause {:?} for {} ms", ids(cluster, &victims), hold.as_millis()));
    for at in &victims {
        cluster.pause(*at)?;
    }
    cluster.run.stop_faults.wait(hold);
    for at in &victims {
        cluster.resume(*at)?;
    }
    cluster.run.count("pauses", victims.len() as u64);
    Ok(())
}

fn stall(cluster: &mut Cluster<'_>, random: &mut Random) -> anyhow::Result<()> {
    // A member that is still starting lacks some threads.
    cluster.wait_ready()?;
    let id = cluster.run.victim(random);
    let name = random.pick(&["worker", "worker", "raft", "wal"]);
    let hold = random.millis(50..5_000);
    cluster.run.note(&format!("stop a {name} thread of {id} for {} ms", hold.as_millis()));
    let stopped = cluster.members[cluster.position(id)].stop_thread(name, random);
    let _stopped = stopped.with_context(|| format!("member {id} has no {name} thread"))?;
    cluster.run.stop_faults.wait(hold);
    cluster.run.count("stopped threads", 1);
    Ok(())
}

fn wipe(cluster: &mut Cluster<'_>, random: &mut Random) -> anyhow::Result<()> {
    // The other members must know the old directory to notice that it is gone.
    cluster.wait_ready()?;
    let id = cluster.run.victim(random);
    let at = cluster.position(id);
    cluster.run.note(&format!("wipe {id}"));
    cluster.kill(at)?;
    cluster.wipe_and_rejoin(at, random)?;
    cluster.run.count("wiped", 1);
    Ok(())
}

fn flip_bit(cluster: &mut Cluster<'_>, random: &mut Random) -> anyhow::Result<()> {
    cluster.wait_ready()?;
    let id = cluster.run.victim(random);
    let at = cluster.position(id);
    cluster.kill(at)?;
    let Damage { file, description } = damage(&cluster.members[at].data_dir(), random)?;
    cluster.run.note(&format!("member {id} has {description}"));
    cluster.run.count("flips", 1);
    let Some((code, last)) = cluster.try_start(at)? else {
        return Ok(());
    };
    // If the last snapshot is corrupt and the log starts after it, the error names the directory.
    let dir = file.parent().expect("a file in a directory").to_string_lossy().into_owned();
    let file = file.to_string_lossy().into_owned();
    let is_named = last.contains(&file) || file.ends_with(".snap") && last.contains(&dir);
    ensure!(code == Some(1) && is_named, "after {description}, member {id} ended with {code:?}: {last}");
    cluster.run.count("flips detected", 1);
    replace(cluster, id, random)
}

fn tear_writes(cluster: &mut Cluster<'_>, random: &mut Random) -> anyhow::Result<()> {
    cluster.wait_ready()?;
    let victims = victims(cluster, random);
    cluster.run.note(&format!("torn writes in {:?}", ids(cluster, &victims)));
    for at in &victims {
        cluster.kill(*at)?;
    }
    for at in &victims {
        let is_torn = tear(&cluster.members[*at].data_dir(), || random.chance(60));
        cluster.run.count("torn writes", is_torn.into());
        cluster.start(*at)?;
    }
    cluster.wait_ready()
}

/// Replaces a lost member with a new machine.
fn replace(cluster: &mut Cluster<'_>, id: u64, random: &mut Random) -> anyhow::Result<()> {
    cluster.remove(id, random)?;
    cluster.add(random)
}

fn churn(cluster: &mut Cluster<'_>, random: &mut Random) -> anyhow::Result<()> {
    cluster.wait_ready()?;
    let grows_first = cluster.members.len() < 3 || random.chance(60);
    cluster.run.note(if grows_first { "a member joins, then one leaves" } else { "a member leaves, then one joins" });
    if grows_first {
        cluster.add(random)?;
    }
    let id = cluster.run.victim(random);
    cluster.remove(id, random)?;
    if !grows_first {
        cluster.add(random)?;
    }
    Ok(())
}

fn fail_fsync(cluster: &mut Cluster<'_>, random: &mut Random) -> anyhow::Result<()> {
    cluster.wait_ready()?;
    let id = cluster.run.victim(random);
    let at = cluster.position(id);
    cluster.run.note(&format!("a sync of {id} fails"));
    fs::write(cluster.members[at].trigger("fail"), "")?;
    let (code, last) = cluster.wait_exit(at, "a sync of its log failed")?;
    let is_clear = last.contains("sync") && last.contains("/wal/") && last.contains("os error 5");
    ensure!(code == Some(1) && is_clear, "a sync of member {id} failed and it exited with {code:?}: {last}");
    cluster.run.count("failed syncs", 1);
    cluster.start(at)
}

/// Fills all disks, so that no majority can accept writes.
fn fill_disks(cluster: &mut Cluster<'_>, random: &mut Random) -> anyhow::Result<()> {
    cluster.wait_ready()?;
    cluster.run.note("the disks fill up");
    for member in &cluster.members {
        member.disk.as_ref().expect("the member has its own disk").fill()?;
    }
    let value = vec![b'x'; 1 << 20];
    let ports: Vec<u16> = cluster.members.iter().map(|member| member.port).collect();
    let mut write = |key: &str| send_request("PUT", random.pick(&ports), key, &value, crate::clients::TIMEOUT).ok();
    poll("a write returns 507 because the disks are full", TIMEOUT, || {
        write("/large").filter(|response| response.status == 507)
    })?;
    cluster.check()?;
    for member in &cluster.members {
        member.disk.as_ref().expect("the member has its own disk").free_space()?;
    }
    cluster.run.note("the disks have space again");
    poll("a write succeeds again", TIMEOUT, || write("/large").filter(|response| response.status == 204))?;
    cluster.run.count("full disks", 1);
    Ok(())
}

fn cut_power(cluster: &mut Cluster<'_>, random: &mut Random) -> anyhow::Result<()> {
    cluster.check()?;
    let victims = victims(cluster, random);
    cluster.run.note(&format!("power cut of {:?}", ids(cluster, &victims)));
    let power_cut = cluster.tools.power_cut.clone().expect("it was built for this fault");
    for at in &victims {
        cluster.members[*at].disk.as_ref().expect("the member has its own disk").cut(&power_cut)?;
    }
    for at in &victims {
        cluster.kill_in_any_state(*at)?;
    }
    for at in &victims {
        cluster.members[*at].disk.as_ref().expect("the member has its own disk").remount()?;
    }
    cluster.run.count("power cuts", victims.len() as u64);
    cluster.run.stop_faults.wait(random.millis(0..500));
    for at in &victims {
        cluster.start(*at)?;
    }
    if random.chance(70) {
        cluster.wait_ready()?;
    }
    Ok(())
}
