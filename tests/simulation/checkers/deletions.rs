//! Checks that no member deletes the only copy of an acknowledged write.
//!
//! A member cannot know whether the other copies still exist. So its files must always have each
//! entry that it has applied, and it may only set them aside while another member has all writes.

use std::collections::BTreeMap;
use std::sync::Arc;

use raftkv_base::rare_paths::count_reached;
use raftkv_cluster::BOOTSTRAP;
use raftkv_log::testing::{DataDir, SET_ASIDE};
use raftkv_store::Store;
use raftkv_wal::testing::MemoryDisk;

use crate::world::host::Host;
use crate::world::{Millis, World};

/// Reading the files after every deletion would take most of the time of a run.
const CHECK_MILLIS: Millis = 2000;

/// Regularly reads the files of one host that has deleted some.
pub fn watch(world: &mut World) {
    schedule_check(world, BTreeMap::new());
}

/// `checked` is the number of deletions of each host at its last check.
fn schedule_check(world: &mut World, mut checked: BTreeMap<u64, u64>) {
    world.after(CHECK_MILLIS, move |world| {
        let is_due = |host: &&Host| is_undamaged(host) && checked.get(&host.id) != Some(&host.disk.deletions());
        let due = Vec::from_iter(world.hosts.values().filter(is_due).map(|host| host.id));
        if let Some(id) = world.rng.choice(due) {
            count_reached("check: the files after a deletion");
            checked.insert(id, world.hosts[&id].disk.deletions());
            let acknowledged = world.oracle.acknowledged_index();
            let applied = world.process_mut(id).view.state().summary().applied.min(acknowledged);
            let stored = stored_index(world, id);
            world.oracle.expect(stored >= applied, || {
                format!("host {id} has applied the acknowledged entry {applied}, but its files end at {stored}")
            });
        }
        schedule_check(world, checked);
    });
}

/// Whether a host runs with files that only its own processes have changed.
fn is_undamaged(host: &Host) -> bool {
    host.process.is_some() && host.flipped.is_empty() && host.directory.defect.is_none() && host.next_volume.is_none()
}

/// Checks a host that has just set its files aside.
pub fn check_healing(world: &World, id: u64) -> Result<(), String> {
    let log = world.data_dir(id).path.join(SET_ASIDE).join("wal");
    let is_kept = world.hosts[&id].disk.files().keys().any(|file| file.starts_with(&log));
    if !is_kept && !world.hosts[&id].directory.is_copy_deleted {
        return Err(format!("host {id} has healed without keeping its log"));
    }
    let acknowledged = world.oracle.acknowledged_index();
    let mut others = world.hosts.values().filter(|host| host.id != id && host.directory.shares_log());
    if !others.any(|host| stored_index(world, host.id) >= acknowledged) {
        return Err(format!("host {id} has healed, but no other host has the acknowledged entry {acknowledged}"));
    }
    Ok(())
}

/// Returns the last entry that a disaster recovery would get from the files of a host.
fn stored_index(world: &World, id: u64) -> u64 {
    // Reading the disk itself would trigger the faults that are meant for the process.
    let copy = MemoryDisk::new();
    world.hosts[&id].disk.files().into_iter().for_each(|(path, content)| copy.set_content(&path, content));
    let data_dir = DataDir { disk: Arc::new(copy), ..world.data_dir(id) };
    data_dir.salvage::<Store>().map_or(BOOTSTRAP.index, |salvaged| salvaged.position().index)
}
