//! Remembers what the cluster held at some moments, and later restores each of them.

use std::fs;

use anyhow::{Context as _, ensure};
use raftkv_client::{Client, ListEntry, Range, Role, User};

use super::cluster::{BACKUP_TARGET, Cluster, IDS};
use super::member::{Member, Version};
use super::users::Users;
use crate::harness::block_on;
use crate::run::Run;

/// The file that the operator saves before the upgrade.
const MANUAL_BACKUP: &str = "before-upgrade.backup";
const PAGE_KEYS_MAX: usize = 1000;

/// What the backups must be able to restore.
#[derive(Default)]
pub struct Backups {
    manual: Option<Moment>,
    /// Each with the version of the leader that has archived it.
    continuous: Vec<(Version, Moment)>,
}

impl Backups {
    /// Runs `raftkv backup` of the old version.
    pub fn take_manual(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        let revision = printed_revision(&cluster.cli(Version::Old, &format!("backup {MANUAL_BACKUP}"))?)?;
        self.manual = Some(block_on(Moment::read(&cluster.member(1).node.client(), revision))?);
        Ok(())
    }

    /// Remembers the current contents of a member, and returns their revision.
    pub fn remember_moment(&mut self, member: &Member) -> anyhow::Result<u64> {
        let revision = member.number("/revision")?;
        self.continuous.push((member.version, block_on(Moment::read(&member.node.client(), revision))?));
        Ok(revision)
    }

    /// Restores each moment with the other version than the one that has archived it, or with the new
    /// version if that has a new format. Then downgrades the cluster with the manual backup.
    pub fn restore_all(&self, run: &Run, cluster: &mut Cluster, users: &Users) -> anyhow::Result<()> {
        // This command fails if the backups have a gap or a damaged file.
        cluster.cli(Version::New, &format!("inspect {BACKUP_TARGET}"))?;

        // The restored clusters write to the same target, under their own IDs.
        let cluster_id = block_on(cluster.member(1).node.client().cluster_id())?;
        let mut restores = Vec::new();
        let has_new_format = cluster.has_new_format(1)?;
        for (writer, moment) in &self.continuous {
            let reader = if *writer == Version::Old || has_new_format { Version::New } else { Version::Old };
            let source = format!("{BACKUP_TARGET} --timeline {cluster_id} --to {}", moment.revision);
            restores.push((reader, source, moment));
        }
        let manual = self.manual.as_ref().context("no step has taken a backup")?;
        restores.push((Version::Old, MANUAL_BACKUP.to_owned(), manual));

        for (version, source, moment) in restores {
            let name = format!("restore {source} with the {version} version");
            println!("chaos: {name}");
            run.note(&name);
            set_aside(cluster, run.counted("restores"))?;
            let revision = restore(cluster, version, &source)?;
            for member in &cluster.members {
                // Keys expire as soon as the cluster runs, so only its first revision has them all.
                let restored = block_on(Moment::read(&member.node.client(), revision))?;
                restored.check_equals(moment).context(name.clone())?;
                block_on(users.check_restored(&member.node.endpoint()))?;
            }
            run.count("restores", 1);
        }
        Ok(())
    }
}

/// Stops all members, and renames their data directories.
fn set_aside(cluster: &mut Cluster, number: u64) -> anyhow::Result<()> {
    for id in IDS {
        cluster.stop(id)?;
        let dir = &cluster.member(id).node.dir;
        fs::rename(dir, dir.with_extension(format!("before-restore-{number}")))?;
    }
    Ok(())
}

/// Restores the first member, and lets the others join. Returns the new cluster's first revision.
fn restore(cluster: &mut Cluster, version: Version, source: &str) -> anyhow::Result<u64> {
    let printed = cluster.cli(version, &format!("restore {source} --data-dir member-1"))?;
    for id in IDS {
        cluster.start_member(id, version)?;
    }
    printed_revision(&printed)
}

/// Returns the number after the word "revision".
fn printed_revision(printed: &str) -> anyhow::Result<u64> {
    let number = printed.split_whitespace().skip_while(|word| *word != "revision").nth(1);
    number.and_then(|number| number.parse().ok()).with_context(|| format!("no revision in {printed:?}"))
}

/// The contents of the store at one revision.
struct Moment {
    revision: u64,
    /// All keys, with their values, revisions, versions and leases.
    entries: Vec<ListEntry>,
    users: Vec<User>,
    roles: Vec<Role>,
}

impl Moment {
    /// Reads the store. Users and roles have no history, and must be unchanged since `revision`.
    async fn read(root: &Client, revision: u64) -> anyhow::Result<Self> {
        let all_keys = Range::Prefix(Vec::new());
        let mut page = root.list(&all_keys, false, Some(&revision.to_string()), PAGE_KEYS_MAX, None).await?;
        let mut entries = page.kvs;
        while let Some(cursor) = page.cursor {
            page = root.list(&all_keys, false, None, PAGE_KEYS_MAX, Some(&cursor)).await?;
            entries.extend(page.kvs);
        }
        ensure!(!entries.is_empty(), "the store is empty at revision {revision}");
        Ok(Moment { revision, entries, users: root.users().await?, roles: root.roles().await? })
    }

    fn check_equals(&self, expected: &Moment) -> anyhow::Result<()> {
        for (found, expected) in self.entries.iter().zip(&expected.entries) {
            ensure!(found == expected, "found {} instead of {}", describe(found), describe(expected));
        }
        let (keys, expected_keys) = (self.entries.len(), expected.entries.len());
        ensure!(keys == expected_keys, "found {keys} keys instead of {expected_keys}");
        ensure!(self.users == expected.users, "found {:?} instead of {:?}", self.users, expected.users);
        ensure!(self.roles == expected.roles, "found {:?} instead of {:?}", self.roles, expected.roles);
        Ok(())
    }
}

fn describe(entry: &ListEntry) -> String {
    let ListEntry { key, value, create_revision, mod_revision, version, lease } = entry;
    let (key, value) = (String::from_utf8_lossy(key), String::from_utf8_lossy(value));
    format!("{key}={value:.40} (revisions {create_revision} to {mod_revision}, version {version}, lease {lease})")
}
