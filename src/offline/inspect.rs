//! Says what a data directory or a file holds, and what can be saved of it.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use raftkv_log::cluster::LogPosition;
use raftkv_log::replica::StartError;
use raftkv_log::replica::rescue::{self, Contents, Saved};
use raftkv_log::wal;
use raftkv_log::wal::disk::RealDisk;
use raftkv_log::wal::identity::Identity;
use raftkv_log::wal::snapshot::Meta;

use super::Error;
use raftkv_kv::store::{State, read_corrupt};

/// What was found.
pub struct Findings {
    /// For people, one per line.
    pub lines: Vec<String>,
    /// The keys that can be saved.
    pub state: Option<State>,
    pub is_corrupt: bool,
}

/// Looks at a data directory, a snapshot or a backup, without changing it.
pub fn inspect(path: &Path) -> Result<Findings, Error> {
    if !path.exists() {
        return Err(Error::Missing(path.to_owned()));
    }
    if path.is_dir() { directory(path) } else { file(path) }
}

fn directory(path: &Path) -> Result<Findings, Error> {
    let mut lines = Vec::new();
    let identity = match Identity::load(&RealDisk, path) {
        Ok(Some(identity)) => {
            let store = identity.cluster_id.map_or_else(String::new, |store| format!(", store {store}"));
            let removed = if identity.is_removed { ", removed from the cluster" } else { "" };
            lines.push(format!(
                "member {} of cluster {:016x}{store}{removed}",
                identity.member, identity.bootstrap_hash
            ));
            Some(identity)
        }
        Ok(None) => return Err(StartError::NothingToResume { data_dir: path.to_owned() }.into()),
        Err(error) => {
            lines.push(format!("identity: {error}"));
            None
        }
    };
    let Contents { entries, segments, corruption, snapshots } = rescue::contents(path)?;
    lines.push(match entries {
        Some((first, LogPosition { term, index })) => {
            format!("log: entries {first} to {index}, term {term}, in {segments} files")
        }
        None => format!("log: no entries, in {segments} files"),
    });
    let mut is_corrupt = identity.is_none() || corruption.is_some();
    lines.extend(corruption.map(|corruption| format!("log: {corruption}")));
    for (place, file) in &snapshots {
        let state = match rescue::verify_backup(file) {
            Ok(_) => "intact".to_owned(),
            Err(error) => {
                is_corrupt = true;
                error.to_string()
            }
        };
        lines.push(format!("snapshot of entry {}, term {}: {state}", place.index, place.term));
    }
    let unknown = Identity { member: 1, ..Identity::default() };
    match rescue::save::<State>(path, identity.as_ref().unwrap_or(&unknown)) {
        Ok(Saved { meta, state, corruption }) => {
            // The lines above name all other damage.
            if let Some(gap) =
                corruption.iter().find(|corruption| matches!(corruption, wal::Error::SnapshotMissing { .. }))
            {
                is_corrupt = true;
                lines.push(format!("snapshots: {gap}"));
            }
            let state = state.state().clone();
            lines.push(format!("can be saved: {}", describe(&meta, &state)));
            if is_corrupt {
                let advice = "if the other members have a majority, replace this one; if not, ";
                // A rescue needs to know whose directory it is.
                let rescue = match &identity {
                    Some(_) => "see raftkv recover --help",
                    None => "raftkv inspect --keys prints all keys, for another cluster",
                };
                lines.push(format!("{advice}{rescue}"));
            }
            Ok(Findings { lines, state: Some(state), is_corrupt })
        }
        Err(error) => {
            lines.push(format!("nothing can be saved: {error}"));
            Ok(Findings { lines, state: None, is_corrupt: true })
        }
    }
}

fn file(path: &Path) -> Result<Findings, Error> {
    let mut magic = [0; 8];
    let opened = File::open(path).and_then(|mut file| file.read_exact(&mut magic));
    if opened.is_ok() && magic == *b"raftkvW\n" {
        return Err(Error::PartOfLog(path.to_owned()));
    }
    let (meta, image) = rescue::open_data(path)?;
    let (state, corruption) = read_corrupt(image);
    let is_corrupt = corruption.is_some();
    let mut lines = vec![format!(
        "backup or snapshot of store {}",
        meta.cluster_id.map_or_else(String::new, |store| store.to_string())
    )];
    lines.push(match &corruption {
        None => format!("intact: {}", describe(&meta, &state)),
        Some(corruption) => format!("{corruption}"),
    });
    if is_corrupt {
        lines.push(format!(
            "raftkv restore refuses it; raftkv inspect --keys prints the {} keys before the damage",
            state.len()
        ));
    }
    Ok(Findings { lines, state: Some(state), is_corrupt })
}

fn describe(meta: &Meta, state: &State) -> String {
    let (keys, leases, revision) = (state.len(), state.leases().len(), state.revision());
    format!("{keys} keys and {leases} leases at revision {revision}, up to entry {}, term {}", meta.index, meta.term)
}
