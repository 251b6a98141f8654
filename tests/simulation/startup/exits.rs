//! Checks why a process has ended, and reacts as an operator would.
//!
//! A `row` is the bold name in a table of `docs/design/startup.md`.

use std::io::ErrorKind;

use raftkv_log::StartError;
use raftkv_node::Stopped;
use raftkv_wal as wal;
use raftkv_wal::mark::Marked;

use super::Defect;
use super::coverage::count_row;
use crate::world::World;

/// What the simulation must have done to cause an exit.
enum Cause {
    /// The directory is unsafe because of this defect. No member may run with it again.
    Unsafe(Defect),
    /// The directory has this defect, and an operator moves it aside.
    Unusable(Defect),
    /// The process has this defect, and a restart may repair it.
    Transient(Defect),
    /// An operator has made a mistake.
    Mistake,
    /// The path of the data directory leads to other files.
    OtherFiles,
    /// Any accident.
    Any,
}

impl World {
    /// Starts a host again after a graceful shutdown.
    pub fn on_shutdown(&mut self, host: u64) {
        assert!(self.process_mut(host).stopping, "no shutdown of host {host} was requested");
        self.restart(host);
    }

    pub fn on_stop(&mut self, host: u64, stopped: &Stopped) {
        let (row, cause) = match stopped {
            Stopped::Wal(error) if is_injected(error) => ("Disk error", Cause::Any),
            Stopped::Wal(error) if is_about_other_files(error) => ("Other files", Cause::OtherFiles),
            Stopped::Wal(_) => ("Disk error", Cause::Unsafe(Defect::Corrupt)),
            Stopped::DataLost { .. } => ("Data lost", Cause::Unsafe(Defect::RolledBack)),
            Stopped::UnknownVoter { .. } => ("Unknown voter", Cause::Unsafe(Defect::Outgrown)),
            Stopped::OtherDirectory { .. } => ("Other directory", Cause::Unsafe(Defect::Unknown)),
            Stopped::Superseded { .. } => ("Superseded", Cause::Unsafe(Defect::Copy)),
            Stopped::Diverged { .. } => ("Diverged", Cause::Unsafe(Defect::Diverged)),
            Stopped::CorruptState { .. } => ("Corrupt state", Cause::Transient(Defect::Tampered)),
            Stopped::Removed => ("Removed", Cause::Unsafe(Defect::Removed)),
            Stopped::MemberReplaced => ("Member replaced", Cause::Unsafe(Defect::MemberReplaced)),
            Stopped::ClusterReplaced { .. } => ("Cluster replaced", Cause::Unsafe(Defect::ClusterReplaced)),
            Stopped::Displaced { .. } => ("Displaced", Cause::Unsafe(Defect::Stray)),
            Stopped::OtherCluster { .. } => ("Other cluster", Cause::Unusable(Defect::Restored)),
            Stopped::Preempted { .. } => ("Preempted", Cause::Any),
            Stopped::TooOld { .. } => ("Too old", Cause::Mistake),
            Stopped::NewerEntry { .. } => ("Newer entry", Cause::Unusable(Defect::NewerEntries)),
            Stopped::ServiceGone(_) if self.hosts[&host].directory.defect == Some(Defect::NewerCommands) => {
                ("State machine error", Cause::Unusable(Defect::NewerCommands))
            }
            // An injected disk error can fail the state machine while it reads a snapshot.
            Stopped::ServiceGone(_) => ("State machine error", Cause::Any),
            _ => return self.oracle.fail(format!("no table has a row for this reason: {stopped}")),
        };
        self.on_exit(host, row, cause, &stopped.to_string());
    }

    pub fn on_start_error(&mut self, host: u64, error: &StartError) {
        let (row, cause) = match error {
            StartError::Wal(wal::Error::Marked(marked)) => return self.on_marked(host, marked),
            StartError::Wal(error) if is_injected(error) => ("Exit: unreadable", Cause::Any),
            StartError::Wal(error) if is_about_other_files(error) => ("Other files", Cause::OtherFiles),
            StartError::Wal(_) => ("Exit: unreadable", Cause::Unsafe(Defect::Corrupt)),
            StartError::Apply(_) => ("Exit: unreadable", Cause::Any),
            StartError::Copy { .. } => ("Exit: copy", Cause::Unsafe(Defect::Copy)),
            _ => ("Exit: wrong flags", Cause::Mistake),
        };
        self.on_exit(host, row, cause, &error.to_string());
    }

    fn on_exit(&mut self, host: u64, row: &'static str, cause: Cause, message: &str) {
        count_row(row);
        if row == "Preempted" {
            self.deployment.preemptions += 1;
        }
        self.note_because(format_args!("host {host} exits ({row}): "), message);
        self.restart(host);
        // A host can lose the race to bootstrap without any fault.
        let may_exit =
            row == "Preempted" || self.deployment.may_exit.as_ref().is_none_or(|hosts| hosts.contains(&host));
        let has_other_files = self.hosts[&host].next_volume.is_some();
        let is_mistaken = self.hosts[&host].mistake.is_some();
        let directory = &mut self.host(host).directory;
        let is_explained = match cause {
            Cause::Unsafe(defect) | Cause::Unusable(defect) | Cause::Transient(defect) => {
                directory.defect == Some(defect)
            }
            Cause::Mistake => is_mistaken,
            Cause::OtherFiles => has_other_files,
            Cause::Any => true,
        };
        if !is_explained || !may_exit {
            return self.oracle.fail(format!("host {host} exits without a cause: {message}"));
        }
        match cause {
            Cause::Unsafe(_) => (directory.is_unsafe, directory.view) = (true, None),
            Cause::Unusable(_) => self.move_aside(host),
            Cause::Transient(_) | Cause::Mistake | Cause::OtherFiles | Cause::Any => {}
        }
    }

    fn on_marked(&mut self, host: u64, marked: &Marked) {
        let Some(defect) = self.hosts[&host].directory.defect else {
            return self.oracle.fail(format!("host {host} is intact, but {marked}"));
        };
        self.on_exit(host, "Exit: marked", Cause::Unsafe(defect), marked.mark.file_name());
        // The operator first saves the data of a diverged member.
        if !defect.heals() && defect != Defect::Diverged {
            self.move_aside(host);
        }
    }

    pub fn move_aside(&mut self, host: u64) {
        self.note(format_args!("the operator moves the directory of host {host} aside"));
        self.replace_disk(host);
    }
}

fn is_about_other_files(error: &wal::Error) -> bool {
    matches!(error, wal::Error::DirectoryReplaced { .. } | wal::Error::ForeignFiles { .. })
}

/// Whether the simulation has injected the error: a full disk, or an I/O error of kind `Other`.
fn is_injected(error: &wal::Error) -> bool {
    error.is_disk_full() || matches!(error, wal::Error::Disk(error) if error.source.kind() == ErrorKind::Other)
}
