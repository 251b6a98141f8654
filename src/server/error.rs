//! Server errors, with their exit codes and hints about which flag to change.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use raftkv_log::{ChangeFailure, Conflict, PeerUrl, StartError, Stopped, WalError};

use crate::config::NotAnInitialMember;

/// Why a server failed to start or to keep running.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    NotAnInitialMember(#[from] NotAnInitialMember),
    #[error("--id {0} cannot be used with --join URL, because the cluster assigns the ID; omit --id, or the URL")]
    IdWithJoinUrl(u64),
    #[error(
        "{} belongs to a cluster that this member bootstrapped, so --join {url} has no effect; use a new --data-dir to \
         join another cluster, or omit --join", data_dir.display()
    )]
    OwnCluster { data_dir: PathBuf, url: PeerUrl },
    #[error("{error}{}", hint(error))]
    Start { error: StartError },
    #[error("{flag} {address} cannot be bound: {source}")]
    Bind { flag: &'static str, address: String, source: io::Error },
    #[error(transparent)]
    Stopped(#[from] Arc<Stopped>),
    #[error("cannot start the runtime: {0}")]
    Runtime(io::Error),
}

impl From<StartError> for Error {
    fn from(error: StartError) -> Self {
        Error::Start { error }
    }
}

/// Returns advice to append to an error from the log library, which knows no flags.
fn hint(error: &StartError) -> String {
    match error {
        StartError::NotTheOwner { owner, .. } => format!("; use --id {owner} or another --data-dir"),
        StartError::AnotherCluster { members, .. } => format!(
            "; if these members have moved to the addresses in --cluster, add --moved-from {members} on each of them; if \
             not, correct --cluster or --data-dir"
        ),
        StartError::NoNewAddress { .. } => "; --cluster needs the new URLs of all members".to_owned(),
        StartError::NothingToResume { .. } => "; correct --data-dir, or omit --moved-from".to_owned(),
        StartError::NoAddress { .. } => "; set --advertise-peer or --listen-peer".to_owned(),
        StartError::OtherMachine { here, .. } => format!("; use --id {here}, or correct --cluster"),
        StartError::NotAdded { id, .. } => format!("; add it with PUT /v1/members/{id} first"),
        StartError::Entering { .. } => "; use --join URL again, or delete the directory".to_owned(),
        StartError::Bind { source, .. } if source.kind() == io::ErrorKind::AddrNotAvailable => {
            "; check that --id is this machine's position in --cluster. Behind NAT, use --listen-peer. If all members \
             have moved, see --moved-from"
                .to_owned()
        }
        StartError::OwnUrls(Conflict::Separated(_))
        | StartError::JoinRejected { failure: ChangeFailure::Conflict(Conflict::Separated(_)), .. } => {
            ": restart it with --advertise-peer, for example http://10.0.0.1:9021".to_owned()
        }
        StartError::Wal(WalError::RecoveryInterrupted(_)) => "; run `raftkv recover` again".to_owned(),
        _ => String::new(),
    }
}

impl Error {
    /// Returns 2 for a usage error, 0 for a removed member, and 1 otherwise.
    pub fn exit_code(&self) -> u8 {
        match self {
            Error::Start { error: StartError::AlreadyRemoved { .. } } => 0,
            Error::NotAnInitialMember(_)
            | Error::IdWithJoinUrl(_)
            | Error::OwnCluster { .. }
            | Error::Start {
                error:
                    StartError::NotTheOwner { .. }
                    | StartError::AnotherCluster { .. }
                    | StartError::NoNewAddress { .. }
                    | StartError::NothingToResume { .. }
                    | StartError::NotListed { .. }
                    | StartError::Separated(_)
                    | StartError::NoAddress { .. }
                    | StartError::WasRemoved { .. }
                    | StartError::NotAdded { .. }
                    | StartError::JoinRejected { .. }
                    | StartError::OwnUrls(_)
                    | StartError::Entering { .. },
            } => 2,
            Error::Start { .. } | Error::Bind { .. } | Error::Stopped(_) | Error::Runtime(_) => 1,
        }
    }
}
