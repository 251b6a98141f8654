//! Server errors, with their exit codes and hints about which flag to change.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftkv_log::{ApplyStopped, Conflict, DiskError, Mark, Marked, NodeStopped, Remedy, StartError, Stopped, WalError};
use tracing::info;

/// The exit code of a removed member. A service manager must not restart it.
const REMOVED: u8 = 0;
/// The exit code after a fault.
const FAULT: u8 = 1;
/// The exit code for settings that the operator must correct.
const USAGE: u8 = 2;

const REJOIN: &str =
    ". If the other members have a quorum, restart this member: it will move its files aside and rejoin";
const INSPECT: &str = ". Run `raftkv inspect` on the data directory";
const UNMARK: &str = ". If the directory is in fact up to date and intact, see `raftkv unmark --help`";
const SAVE_WRITES: &str = ". To save the writes, use `raftkv export` or `raftkv revert --from`";

/// Why a server failed to start or to keep running.
///
/// The messages name flags. Each is the field of [`Config`](crate::Config) with the same name.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The log cannot start, for example because the data directory is locked.
    #[error("{0}{hint}", hint = hint(.0))]
    Start(#[from] StartError),
    /// Another error, with advice about the data directory.
    #[error("{source}. {advice}")]
    Directory {
        /// The cause.
        source: Box<Error>,
        /// Which directory to keep or to move.
        advice: String,
    },
    /// A port cannot be bound.
    #[error("{flag} {address} cannot be bound: {source}{}", bind_hint(.source))]
    Bind {
        /// The flag that sets the address.
        flag: &'static str,
        /// The address as `HOST:PORT`, or only the port.
        address: String,
        /// The cause.
        source: io::Error,
    },
    /// A setting is invalid, or conflicts with another one.
    #[error("{0}")]
    Usage(String),
    /// A secret, a certificate or a key cannot be used.
    #[error("{0}")]
    Tls(#[from] raftkv_tls::Error),
    /// The member cannot read or write a record of its earlier runs: its TLS protections, or the
    /// mount point of its backups.
    #[error("{0}{hint}", hint = disk_hint(.0))]
    RecordFile(DiskError),
    /// The log has stopped by itself.
    #[error("{0}{hint}", hint = stop_hint(.0))]
    Stopped(#[from] Arc<Stopped>),
    /// The operating system has refused a resource, such as a thread.
    #[error("cannot start the runtime: {0}")]
    Runtime(io::Error),
    /// A temporary member cannot create its data directory.
    #[error("cannot create a temporary directory in {}: {source}; set TMPDIR to another one", parent.display())]
    CreateTemporary {
        /// The directory for temporary files.
        parent: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A temporary member cannot delete its data directory.
    #[error("cannot delete the temporary directory {}: {source}", path.display())]
    DeleteTemporary {
        /// The data directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// `raftkv --temporary` cannot write to stdout.
    #[error("cannot print the addresses: {0}")]
    Output(io::Error),
    /// The member has stopped before it was ready.
    #[error("the member has stopped")]
    NotRunning,
}

fn bind_hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => "; stop the process that listens there, or choose another port",
        io::ErrorKind::PermissionDenied => "; choose a port above 1023",
        _ => "",
    }
}

/// Returns advice to append to an error from the log library, which knows no flags or commands.
fn hint(error: &StartError) -> String {
    match error {
        StartError::NotTheOwner { owner, .. } => format!("; use --id {owner} or another --data-dir"),
        StartError::AnotherCluster { members } => format!(
            ". Add `--data-dir {}` to start a new, empty cluster. To add members to this one, begin --cluster with \
             {members}. If the members have only changed their addresses, add --moved-from {members} on each one",
            unused_data_dir()
        ),
        StartError::NotSingle { .. } => format!(
            ". Add `--data-dir {}` to start a new single member, or list all members in --cluster to restart that \
             cluster",
            unused_data_dir()
        ),
        StartError::CannotJoin { .. } => format!(
            ". Add `--data-dir {}` to join that cluster without this member's data, or use its earlier flags to \
             serve its own store",
            unused_data_dir()
        ),
        StartError::NotListed { id } => format!("; --id {id} must be a position in --cluster"),
        StartError::Bind { source, .. } if source.kind() == io::ErrorKind::AddrInUse => {
            "; stop the process that listens there, or give this member a peer URL whose port is free, and is not its \
             client port. Use --advertise-peer, or the member list of a new cluster. For tests, --temporary picks free \
             ports"
                .to_owned()
        }
        StartError::Bind { source, .. } => bind_hint(source).to_owned(),
        StartError::DurableCluster { .. } => "; remove --temporary, or join a temporary member".to_owned(),
        StartError::TooSmall(_) => ". A member needs three times the data plus 64 MiB; see --memory-bytes".to_owned(),
        StartError::LessMemory(caps) => {
            let flags = Vec::from_iter(caps.0.iter().map(|cap| format!("--{} {}MiB", cap.name, cap.cap_bytes >> 20)));
            format!(
                ". Check --memory-bytes and the container's memory limit. To lower the whole cluster's limits instead, \
                 add {}. That deletes any excess history, and allows only reads and deletions until the data fits",
                flags.join(" ")
            )
        }
        StartError::AmbiguousEntry => "; set --id to this member's position in --cluster".to_owned(),
        StartError::OtherMachine { here, .. } => format!("; use --id {here}, or correct --cluster"),
        StartError::OwnUrls(Conflict::Separated(_)) => {
            ": restart it with --advertise-peer, for example http://10.0.0.1:9021".to_owned()
        }
        StartError::Wal(WalError::Marked(marked)) => match marked.mark {
            Mark::UnfinishedRecovery => "; run `raftkv recover` again".to_owned(),
            Mark::UnfinishedRestore | Mark::UnfinishedSetAside | Mark::Removed | Mark::MemberReplaced => String::new(),
            Mark::Diverged => SAVE_WRITES.to_owned(),
            Mark::Corrupt
            | Mark::ClusterReplaced
            | Mark::Displaced
            | Mark::Superseded
            | Mark::OtherDirectory
            | Mark::DataLost => UNMARK.to_owned(),
        },
        StartError::Wal(error) | StartError::Replay(NodeStopped::Wal(error)) => wal_hint(error),
        StartError::Apply(ApplyStopped::Restore { .. }) => INSPECT.to_owned(),
        _ => String::new(),
    }
}

/// Returns a name for a new data directory in the working directory.
fn unused_data_dir() -> String {
    let mut names = (1..).map(|number| format!("raftkv-new-{number}"));
    names.find(|name| !Path::new(name).exists()).expect("the names never end")
}

fn stop_hint(stopped: &Stopped) -> String {
    match stopped {
        Stopped::Node(NodeStopped::Wal(error)) => wal_hint(error),
        Stopped::Node(NodeStopped::Diverged { .. }) => SAVE_WRITES.to_owned(),
        Stopped::Apply(ApplyStopped::Restore { .. }) => INSPECT.to_owned(),
        _ => String::new(),
    }
}

fn wal_hint(error: &WalError) -> String {
    match error {
        WalError::Locked(_) => ". To run a second server for tests, start it with only --temporary".to_owned(),
        WalError::Disk(error) => disk_hint(error).to_owned(),
        _ if error.mark() == Some(Mark::Corrupt) => REJOIN.to_owned(),
        _ => String::new(),
    }
}

fn disk_hint(error: &DiskError) -> &'static str {
    match error.source.kind() {
        io::ErrorKind::PermissionDenied => "; make this user the owner of the data directory and its files",
        io::ErrorKind::ReadOnlyFilesystem => {
            "; the data directory needs a writable volume. Check its mount and `dmesg`"
        }
        io::ErrorKind::AlreadyExists | io::ErrorKind::NotADirectory => "; check that --data-dir names a directory",
        _ if error.is_disk_full() => {
            "; enlarge the volume, which needs room for two WAL segments besides the data (see --wal-segment-bytes)"
        }
        // The cause may be a loose cable, so the operator decides whether the data is lost.
        _ if error.is_medium_error() => {
            "; check the disk, and start again. If the error persists and the other members have a quorum, start with \
             an empty data directory to rejoin; without a quorum, restore a backup"
        }
        _ => "",
    }
}

/// Logs the extra step that a removed member needs if it runs with etcd's flags.
pub(super) fn log_rejoin_hint(is_drop_in: bool) {
    if is_drop_in {
        info!("before this removed member rejoins, run `etcdctl member add`, and use the settings that it prints");
    }
}

impl Error {
    /// Returns whether the member did not start because it was removed from its cluster.
    pub(super) fn is_removed(&self) -> bool {
        self.exit_code() == REMOVED
    }

    /// Returns what the message advises for the data directory, or `None` if it can stay as it is.
    pub(super) fn remedy(&self) -> Option<Remedy> {
        match self {
            Error::Start(error) => error.remedy(),
            Error::Stopped(stopped) => stopped.remedy(),
            Error::Directory { source, .. } => source.remedy(),
            Error::RecordFile(error) => error.is_medium_error().then_some(Remedy::MoveAside),
            Error::Bind { .. }
            | Error::Usage(_)
            | Error::Tls(_)
            | Error::Runtime(_)
            | Error::CreateTemporary { .. }
            | Error::DeleteTemporary { .. }
            | Error::Output(_)
            | Error::NotRunning => None,
        }
    }

    /// Returns 2 for a usage error, 0 for a removed member, and 1 otherwise.
    pub fn exit_code(&self) -> u8 {
        match self {
            Error::Start(error) => start_exit_code(error),
            Error::Directory { source, .. } => source.exit_code(),
            Error::Usage(_) | Error::Tls(_) => USAGE,
            Error::Bind { .. }
            | Error::RecordFile(_)
            | Error::Stopped(_)
            | Error::Runtime(_)
            | Error::CreateTemporary { .. }
            | Error::DeleteTemporary { .. }
            | Error::Output(_)
            | Error::NotRunning => FAULT,
        }
    }
}

fn start_exit_code(error: &StartError) -> u8 {
    match error {
        StartError::Wal(WalError::Marked(Marked { mark: Mark::Removed, .. })) => REMOVED,
        StartError::NotTheOwner { .. }
        | StartError::AnotherCluster { .. }
        | StartError::NotSingle { .. }
        | StartError::CannotJoin { .. }
        | StartError::InvalidOptions(_)
        | StartError::AmbiguousEntry
        | StartError::NotListed { .. }
        | StartError::Separated(_)
        | StartError::OtherMachine { .. }
        | StartError::JoinRejected { .. }
        | StartError::DurableCluster { .. }
        | StartError::TooSmall(_)
        | StartError::LessMemory(_)
        | StartError::OwnUrls(_) => USAGE,
        _ => FAULT,
    }
}
