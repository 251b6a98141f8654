//! Checks that the cluster recovers after the faults: all members serve requests, agree with each
//! other, and have no work left. Removed members have exited.

use std::time::Duration;

use raftkv_base::rare_paths::count_reached;
use raftkv_cluster::{Member, MemberId, PeerUrl, Profile};
use raftkv_log::status::{MemberStatus, NodeStatus, Queues};
use raftkv_store::Consistency;
use raftkv_store::settings::{HISTORY_BYTES, QUOTA_BYTES};

use crate::checkers::costs;
use crate::reached::count_exempt;
use crate::workloads::clients::{read, write};
use crate::world::host::{Host, State};
use crate::world::{Millis, Shared, World, faults, lock, run_until, run_while};

/// After the faults end, the cluster must work again within this time.
pub const RECOVERY_MILLIS_MAX: Millis = 60_000;

/// Checks that the cluster works again after the faults have ended: every member serves reads and
/// writes, and all members have the same log. Tries several times until [`RECOVERY_MILLIS_MAX`].
pub async fn check_recovery(world: &Shared, keys: u64) {
    let began = lock(world).now();
    let mut last_error = String::new();
    loop {
        let now = lock(world).now();
        if lock(world).oracle.has_failed() {
            return;
        }
        if now >= began + RECOVERY_MILLIS_MAX {
            lock(world).oracle.fail(format!("the cluster does not recover after the faults: {last_error}"));
            return;
        }
        run_until(world, now + 500).await;
        let now = lock(world).now();
        let is_late = now - began > RECOVERY_MILLIS_MAX / 2;
        let task = tokio::spawn(try_all_members(world.clone(), keys, is_late));
        run_while(world, 50, |world| !task.is_finished() && world.now() < now + 2 * RECOVERY_MILLIS_MAX).await;
        if !task.is_finished() {
            lock(world).oracle.fail("a request after the faults gets no response".to_owned());
            return;
        }
        match task.await {
            Ok(Ok(())) => return,
            Ok(Err(why)) => last_error = why,
            Err(error) => last_error = error.to_string(),
        }
    }
}

/// Writes and reads at every member. Then checks that all have applied the same entries, emptied
/// their queues, and deleted obsolete files.
async fn try_all_members(world: Shared, keys: u64, is_late: bool) -> Result<(), String> {
    let expected: Vec<u64> = faults::expected(&lock(&world)).into_iter().collect();
    start_members(&mut lock(&world), &expected)?;
    write_and_read(&world, &expected, keys).await?;

    // The leader writes a tick 5 s after the last write. If the reads take just as long, every
    // attempt finds that tick in flight. So late attempts look at another moment.
    if is_late {
        tokio::time::sleep(Duration::from_secs(2)).await;
    }

    let mut first_list = None;
    for id in &expected {
        let service = lock(&world).service(*id).ok_or_else(|| format!("host {id} is down"))?;
        let status = service.status().await.map_err(|error| error.to_string())?;
        check_idle(*id, &status.node)?;
        costs::check_compaction(&lock(&world), *id, &status.node.snapshot)?;

        check_profiles(&lock(&world), *id, &status.node)?;
        let listed = listed_members(&status.node);
        let first = first_list.get_or_insert_with(|| listed.clone());
        if *first != listed {
            return Err(format!("host {id} lists {listed:?}, another one {first:?}"));
        }
        check_peers(&lock(&world), *id, &listed)?;

        let last = lock(&world).oracle.last();
        if status.applied != last {
            return Err(format!("host {id} has applied {} of {last} entries", status.applied));
        }
    }

    let members: Vec<Member> = first_list.into_iter().flatten().map(|listed| listed.member).collect();
    if faults::close_old_addresses(&mut lock(&world), &members)? {
        return Err("members that have moved were restarted at their new addresses".to_owned());
    }
    check_removed_have_exited(&lock(&world))?;
    check_limits(&lock(&world))?;
    costs::check_disks(&lock(&world))
}

/// Upgrades one old member, or starts those that are down. Succeeds only if nothing was left to do.
fn start_members(world: &mut World, expected: &[u64]) -> Result<(), String> {
    // A member whose removal has failed may be down, and still holds back the new format.
    let voters = world.oracle.voters().clone();
    let may_run = |host: &Host| host.process.is_some() || host.state == State::Healthy && voters.contains(&host.id);
    let old = world.hosts.values().find(|host| host.is_old && may_run(host)).map(|host| host.id);
    // The old version must bootstrap the cluster first, and restarts would keep it from doing so.
    let is_bootstrapped = world.oracle.cluster_id.is_some();
    if is_bootstrapped && let Some(id) = old {
        world.kill(id);
        world.start(id);
        return Err(format!("host {id} was upgraded"));
    }

    let down: Vec<u64> = expected.iter().copied().filter(|id| world.hosts[id].process.is_none()).collect();
    down.iter().for_each(|id| world.start(*id));
    if !down.is_empty() {
        return Err(format!("hosts {down:?} are down"));
    }
    if old.is_some() {
        return Err("the old version has not bootstrapped the cluster".to_owned());
    }
    Ok(())
}

async fn write_and_read(world: &Shared, expected: &[u64], keys: u64) -> Result<(), String> {
    for id in expected {
        let value = format!("last.{id}.{}", lock(world).now());
        write(world, 1_000_000 + id, *id, b"key0".to_vec(), value.into())
            .await
            .map_err(|error| format!("host {id} rejects a write: {error}"))?;
    }
    faults::check_members(&lock(world))?;
    for id in expected {
        for key in 0..keys {
            let key = format!("key{key}").into_bytes();
            read(world, 1_000_000 + id, *id, key, Consistency::Linearizable)
                .await
                .map_err(|error| format!("host {id} rejects a read: {error}"))?;
        }
    }
    Ok(())
}

fn check_idle(id: u64, node: &NodeStatus) -> Result<(), String> {
    let Queues { proposals, proposed_bytes, reads, unapplied_bytes } = node.queues;
    if proposals + proposed_bytes + reads + unapplied_bytes > 0 {
        return Err(format!("host {id} has requests in its queues: {:?}", node.queues));
    }
    if node.wal.full || node.wal.queued_bytes > 0 {
        return Err(format!("the log of host {id} does not accept appends: {:?}", node.wal));
    }
    Ok(())
}

/// One entry of the member list in a status.
#[derive(Debug, Clone, PartialEq)]
struct ListedMember {
    member: Member,
    votes: bool,
}

fn listed_members(node: &NodeStatus) -> Vec<ListedMember> {
    let mut listed = Vec::new();
    for status in &node.members {
        let member = Member { id: status.id, urls: status.urls.clone() };
        listed.push(ListedMember { member, votes: status.votes });
    }
    listed
}

/// Checks that host `id` lists each running member with the profile that the member has announced,
/// and each other member with a profile if the log has one.
///
/// The hosts may disagree about a member that is down. If it died before its last profile was
/// committed, only those that have run since its handshake know that profile.
fn check_profiles(world: &World, id: u64, node: &NodeStatus) -> Result<(), String> {
    for MemberStatus { id: MemberId(member), profile, .. } in &node.members {
        let is_right = match &world.hosts[member].process {
            // The list leaves out the settings.
            Some(process) => *profile == Profile { settings: Default::default(), ..process.process.profile.clone() },
            None => !profile.name.is_empty() || !world.oracle.has_profile(*member),
        };
        if !is_right {
            return Err(format!("host {id} lists member {member} with {profile:?}"));
        }
    }
    Ok(())
}

/// Checks that host `id` connects to exactly the other members that it lists.
fn check_peers(world: &World, id: u64, listed: &[ListedMember]) -> Result<(), String> {
    let Some(process) = &world.hosts[&id].process else { return Ok(()) };
    let others = listed.iter().map(|listed| &listed.member).filter(|member| member.id != MemberId(id));
    let addresses = others.map(|member| (member.id.0, member.urls.clone())).collect();
    let known = &process.peer_table.peers;
    if *known != addresses {
        return Err(format!("host {id} connects to {known:?} instead of {addresses:?}"));
    }
    Ok(())
}

/// Checks that no removed member still runs, unless it knows the address of no running voter.
fn check_removed_have_exited(world: &World) -> Result<(), String> {
    let running = faults::expected(world);
    let is_running_voter = |(id, urls): (&u64, &Vec<PeerUrl>)| {
        let is_at_url = || urls.iter().any(|url| world.hosts[id].urls.contains(url));
        running.contains(id) && world.oracle.voters().contains(id) && is_at_url()
    };
    for process in world.hosts.values().filter_map(|host| host.process.as_ref()) {
        if world.oracle.members().contains(&process.member) {
            continue;
        }
        if process.peer_table.peers.iter().any(is_running_voter) {
            return Err(format!("member {} was removed, but still runs", process.member));
        }
        count_exempt("exempt: a removed member knows the address of no running voter");
    }
    Ok(())
}

/// Checks that each member applies the voters' largest limits, unless the memory of one caps them.
fn check_limits(world: &World) -> Result<(), String> {
    let running = faults::expected(world);
    // The last flags or the version of another member may be unknown.
    if !world.oracle.members().is_subset(&running) {
        return Ok(());
    }
    let limit = |name: &str| {
        let settings = world.oracle.voters().iter().filter_map(|id| world.hosts[id].settings.shared.get(name));
        let largest = settings.clone().map(|setting| setting.value).max()?;
        Some(settings.filter_map(|setting| setting.cap).fold(largest, u64::min))
    };
    let (Some(quota), Some(history)) = (limit(QUOTA_BYTES), limit(HISTORY_BYTES)) else { return Ok(()) };
    count_reached("check: the limits in effect");
    for process in running.iter().filter_map(|id| world.hosts[id].process.as_ref()) {
        if process.service.quota_bytes() != quota
            || process.view.state().loaded().ok().is_none_or(|state| state.needs_history_limit(history))
        {
            return Err(format!("host {} lacks the quota {quota} or the history limit {history}", process.member));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use raftkv_channels::ClusterChange;

    use super::*;
    use crate::checkers::progress::tests::healthy_cluster;
    use crate::run::{bootstrap_cluster, run_scenario};
    use crate::workloads::clients::reconfigure;
    use crate::world::run_for;

    #[test]
    fn member_removed_in_partition_exits_after_it() {
        let parameters = healthy_cluster(1);
        let outcome = run_scenario(0, parameters.settings.clone(), false, async |world| {
            bootstrap_cluster(&mut lock(world), &parameters);
            run_for(world, 3000).await;
            lock(world).net.separate(3, &[1, 2]);
            run_for(world, 5000).await;

            lock(world).removals.insert(3, false);
            lock(world).oracle.may_leave(3);
            let service = lock(world).service(1).unwrap();
            let removal = tokio::spawn(async move { reconfigure(&service, ClusterChange::Remove(MemberId(3))).await });
            run_while(world, 50, |_| !removal.is_finished()).await;
            assert_eq!(lock(world).oracle.failure(), None);
            removal.await.unwrap().unwrap();
            let check = || check_removed_have_exited(&lock(world));
            assert_eq!(check(), Err("member 3 was removed, but still runs".to_owned()));

            lock(world).net.cut.clear();
            run_for(world, 1000).await;
            assert_eq!(check(), Ok(()));
        });
        assert_eq!(outcome.failure, None);
    }
}
