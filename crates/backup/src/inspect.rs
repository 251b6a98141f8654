//! Reports what a data directory or a file contains, and how much of it is recoverable.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use raftkv_kv::backup::{State, Store, read_corrupt};
use raftkv_log::offline::{self, Contents, SnapshotFile};
use raftkv_log::{LogPosition, StartError, WalError};

use super::restore::{Error, Summary};

/// The result of an inspection.
pub struct Findings {
    /// The human-readable report.
    pub lines: Vec<String>,
    /// The recoverable state.
    pub state: Option<State>,
    pub is_corrupt: bool,
}

/// Inspects a data directory, a snapshot or a backup, without changing it.
pub fn inspect(path: &Path) -> Result<Findings, Error> {
    if !path.exists() {
        return Err(Error::Missing(path.to_owned()));
    }
    if path.is_dir() { directory(path) } else { file(path) }
}

fn directory(path: &Path) -> Result<Findings, Error> {
    let mut lines = Vec::new();
    lines.extend(offline::marked(path)?.map(|marked| format!("mark: {marked}")));
    let copy = path.join(offline::SET_ASIDE);
    lines.extend(copy.exists().then(|| format!("set aside: {} has the files from before a fault", copy.display())));
    let has_identity = match raftkv_log::owner(path) {
        Ok(Some(owner)) => {
            let cluster = owner.cluster_id.map_or_else(String::new, |id| format!(" of cluster {id}"));
            lines.push(format!("member {}{cluster}, bootstrap hash {:016x}", owner.id, owner.bootstrap_hash));
            true
        }
        Ok(None) if !lines.is_empty() => return Ok(Findings { lines, state: None, is_corrupt: true }),
        Ok(None) => return Err(StartError::NothingToResume { data_dir: path.to_owned() }.into()),
        Err(error @ StartError::Wal(WalError::OtherFormat { .. })) => return Err(error.into()),
        Err(error) => {
            lines.push(format!("identity: {error}"));
            false
        }
    };
    let Contents { entries, segments, corruption, snapshots, .. } = offline::contents(path)?;
    lines.push(match entries {
        Some((first, LogPosition { term, index })) => {
            format!("log: entries {first} to {index}, term {term}, in {segments} files")
        }
        None => format!("log: no entries, in {segments} files"),
    });
    let mut is_corrupt = !has_identity || corruption.is_some();
    lines.extend(corruption.map(|corruption| format!("log: {corruption}")));
    for (position, file) in &snapshots {
        let state = match offline::verify_snapshot(file) {
            Ok(()) => "intact".to_owned(),
            Err(error) => {
                is_corrupt = true;
                error.to_string()
            }
        };
        lines.push(format!("snapshot of entry {}, term {}: {state}", position.index, position.term));
    }
    match offline::salvage::<Store>(path) {
        Ok(salvaged) => {
            // All other corruption is reported above.
            if let Some(gap) =
                salvaged.corruption.iter().find(|error| matches!(error, WalError::SnapshotMissing { .. }))
            {
                is_corrupt = true;
                lines.push(format!("snapshots: {gap}"));
            }
            lines.push(format!("recoverable: {}", describe(salvaged.position(), &salvaged.state)));
            if is_corrupt {
                // Disaster recovery needs the member's identity.
                let advice = match has_identity {
                    true => "see raftkv recover --help",
                    false => "raftkv inspect --keys prints all keys, to load into another cluster",
                };
                lines.push(format!(
                    "if the other members have a quorum, the member sets these files aside and rejoins when it \
                     restarts; if not, keep them: {advice}"
                ));
            }
            Ok(Findings { lines, state: Some(salvaged.state.state), is_corrupt })
        }
        Err(error) => {
            lines.push(format!("nothing is recoverable: {error}"));
            Ok(Findings { lines, state: None, is_corrupt: true })
        }
    }
}

fn file(path: &Path) -> Result<Findings, Error> {
    let mut magic = [0; 8];
    let opened = File::open(path).and_then(|mut file| file.read_exact(&mut magic));
    if opened.is_ok() && magic == *b"raftkvW\n" {
        return Err(Error::WalSegment(path.to_owned()));
    }
    let SnapshotFile { position, cluster_id, data, .. } = offline::open_snapshot(path).map_err(Error::in_backup)?;
    let (state, corruption) = read_corrupt(data);
    let is_corrupt = corruption.is_some();
    let cluster = cluster_id.map_or_else(String::new, |id| format!(" of cluster {id}"));
    let mut lines = vec![format!("backup or snapshot{cluster}")];
    lines.push(match &corruption {
        None => format!("intact: {}", describe(position, &state)),
        Some(corruption) => format!("{corruption}"),
    });
    if is_corrupt {
        lines.push(format!(
            "raftkv restore rejects it; raftkv inspect --keys prints the {} keys before the corruption",
            state.len()
        ));
    }
    Ok(Findings { lines, state: Some(state), is_corrupt })
}

fn describe(position: LogPosition, state: &State) -> String {
    format!("{}, up to entry {}, term {}", Summary::of(state), position.index, position.term)
}
