//! Reports what a data directory or a file contains, and how much of it is recoverable.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use raftkv_base::counted;
use raftkv_log::offline::{self, DirectoryContents, Salvaged, SnapshotFile};
use raftkv_log::{LogPosition, Remedy, StartError, WalError};
use raftkv_store::backup::{InvalidSnapshot, State, Store, read_corrupt};

use super::restore::{Error, summarize};
use crate::error::of_cluster;

const REJOIN: &str = "if the other members have a quorum, restart this member: it moves these files aside and rejoins";
const RECOVER: &str = "If there is no quorum, restore a backup, or see `raftkv recover --help` to continue without the \
                       damaged writes";
const RESTORE: &str =
    "If there is no quorum, keep these files, and use the directory of another member or restore a backup";

/// The result of an inspection.
pub struct InspectionReport {
    /// The human-readable report.
    pub lines: Vec<String>,
    /// The recoverable state.
    pub state: Option<State>,
    pub is_corrupt: bool,
}

/// Inspects a data directory, a snapshot or a backup, without changing it.
pub fn inspect(path: &Path) -> Result<InspectionReport, Error> {
    if !path.exists() {
        return Err(Error::Missing(path.to_owned()));
    }
    if path.is_dir() { directory(path) } else { file(path) }
}

fn directory(path: &Path) -> Result<InspectionReport, Error> {
    let mut lines = Vec::new();
    let marked = offline::marked(path)?;
    if let Some(marked) = &marked {
        lines.push(format!("marked as unsafe: {marked}"));
    }
    let copy = path.join(offline::SET_ASIDE);
    if copy.exists() {
        lines.push(format!(
            "set aside: {} has the member's previous data, which it moved there after a fault",
            copy.display()
        ));
    }
    match raftkv_log::owner(path) {
        Ok(Some(owner)) => {
            let cluster = of_cluster(owner.cluster_id);
            lines.push(format!("member {}{cluster}, bootstrap hash {:016x}", owner.id, owner.bootstrap_hash));
        }
        // The directory has no identity file. But it is marked as unsafe, or has data that was set
        // aside after a fault, so a member has used it.
        Ok(None) if !lines.is_empty() => return Ok(InspectionReport { lines, state: None, is_corrupt: true }),
        Ok(None) => return Err(StartError::NothingToResume { data_dir: path.to_owned() }.into()),
        Err(error @ StartError::Wal(WalError::OtherFormat { .. })) => return Err(error.into()),
        Err(error) => lines.push(format!("identity: {error}")),
    }
    let are_files_intact = check_files(path, &mut lines)?;
    let start = offline::check_start::<Store>(path);

    let salvaged = offline::salvage::<Store>(path);
    lines.push(match &salvaged {
        Ok(salvaged) => format!("recoverable: {}", describe(salvaged.position(), salvaged.state.expect_loaded())),
        Err(error) => format!("nothing is recoverable: {error}"),
    });
    let salvaged = salvaged.ok();

    match &start {
        Ok(()) if marked.is_some() => {
            lines.push("only the mark keeps the member from starting with these files".to_owned());
        }
        Ok(()) if are_files_intact => {}
        Ok(()) => {
            lines.push("the member starts with all its data, and skips the damaged files. Check the disk".to_owned())
        }
        Err(error) => {
            lines.push(format!("the member cannot start with these files: {error}"));
            if error.remedy() == Some(Remedy::Heal) {
                lines.push(offline::set_aside_obstacle(path)?.unwrap_or_else(|| REJOIN.to_owned()));
            }
            if error.remedy().is_some() {
                lines.push(advise(salvaged.as_ref()).to_owned());
            }
        }
    }
    let is_corrupt = !are_files_intact || start.is_err() || salvaged.is_none();
    Ok(InspectionReport { lines, state: salvaged.map(|salvaged| salvaged.state.expect_loaded().clone()), is_corrupt })
}

/// Returns advice for the operator of a member that cannot start with the data directory `path`.
///
/// The advice applies if the other members have no quorum, and depends on how much of the directory
/// is readable.
pub fn advice_without_quorum(path: &Path) -> &'static str {
    // Whatever keeps the files from being read would also make a recovery fail.
    advise(offline::salvage::<Store>(path).ok().as_ref())
}

/// Recommends a recovery only if it would succeed, and would keep at least one write of a key.
fn advise(salvaged: Option<&Salvaged<Store>>) -> &'static str {
    match salvaged {
        Some(salvaged) if salvaged.lists_owner() && salvaged.state.expect_loaded().revision() > 1 => RECOVER,
        Some(_) | None => RESTORE,
    }
}

/// Describes the log and the snapshots of a data directory. Returns whether they are intact.
fn check_files(path: &Path, lines: &mut Vec<String>) -> Result<bool, Error> {
    let DirectoryContents { entries, segments, corruption, snapshots, .. } = offline::contents(path)?;
    let files = counted(segments, "file");
    lines.push(match entries {
        Some((first, LogPosition { term, index })) => {
            format!("log: entries {first} to {index}, term {term}, in {files}")
        }
        None => format!("log: no entries, in {files}"),
    });
    let mut is_intact = true;
    if let Some(corruption) = corruption {
        lines.push(format!("log: {corruption}"));
        is_intact = false;
    }
    for (position, file) in &snapshots {
        let snapshot = format!("snapshot of entry {}, term {}", position.index, position.term);
        match offline::verify_snapshot(file, offline::Trailer::Forbidden) {
            Ok(()) => lines.push(format!("{snapshot}: intact")),
            Err(error) => {
                lines.push(format!("{snapshot}: {error}"));
                is_intact = false;
            }
        }
    }
    Ok(is_intact)
}

fn file(path: &Path) -> Result<InspectionReport, Error> {
    let mut magic = [0; 8];
    let opened = File::open(path).and_then(|mut file| file.read_exact(&mut magic));
    if opened.is_ok() && magic == *b"raftkvW\n" {
        return Err(Error::WalSegment(path.to_owned()));
    }
    let SnapshotFile { position, cluster_id, data, .. } = offline::open_snapshot(path, crate::ETCDCTL_TRAILER)?;
    let (state, corruption) = read_corrupt(data);
    if let Some(error @ InvalidSnapshot::OtherFormat(_)) = corruption {
        return Err(error.into());
    }
    let mut lines = vec![format!("backup or snapshot{}", of_cluster(cluster_id))];
    if let Some(corruption) = &corruption {
        let keys = counted(state.len(), "key");
        lines.push(corruption.to_string());
        lines.push(format!(
            "this file cannot be restored; raftkv inspect --keys prints the {keys} before the corruption"
        ));
    } else {
        lines.push(format!("intact: {}", describe(position, &state)));
    }
    Ok(InspectionReport { lines, state: Some(state), is_corrupt: corruption.is_some() })
}

fn describe(position: LogPosition, state: &State) -> String {
    format!("{}, up to entry {}, term {}", summarize(state), position.index, position.term)
}
