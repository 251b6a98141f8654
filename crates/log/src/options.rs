//! Startup options and errors.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use raftkv_channels::{ChangeFailure, Conflict};
use raftkv_cluster::settings::{LowCaps, MemberSettings, TooSmall};
use raftkv_cluster::{ClusterId, Member, MemberId, PeerUrl};
use raftkv_net::{OwnAddresses, Tls};
use raftkv_node as node;
use raftkv_node::SnapshotPolicy;
use raftkv_wal as wal;
use raftkv_wal::disk::RealDisk;
use raftkv_wal::identity::{DirectoryIdentity, LOG_DIR};
use raftkv_wal::locked_disk::Durability;
use raftkv_wal::mark::{Mark, Remedy};
use raftkv_wal::{SEGMENT_BYTES_MIN, Wal};

use crate::apply::ApplyStopped;
use crate::disk_usage::DiskUsage;

/// How to start a member. Call [`Options::new`], and then set the fields that you need.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Options {
    /// How the member finds its address and its cluster.
    pub startup: Startup,
    /// The directory for the log and the snapshots. The first start creates it.
    pub data_dir: PathBuf,
    /// Whether the data directory must outlive this process. By default it must.
    pub durability: Durability,
    /// The size of a log segment, at least [`SEGMENT_BYTES_MIN`].
    pub segment_bytes: u64,
    /// The heartbeat interval, at least 1 ms. Use the same on all members.
    pub tick: Duration,
    /// Ticks without a heartbeat after which a follower starts an election, at least 3.
    pub election_ticks: usize,
    /// How long a request may wait for a leader and for its commit.
    pub request_timeout: Duration,
    /// This member's values for the service's own [shared settings](raftkv_cluster::settings).
    pub settings: MemberSettings,
    /// When to take snapshots, and how many to keep.
    pub snapshots: SnapshotPolicy,
    /// Whether this member leads only if no other voter has a higher
    /// [priority](crate::LeaderPriority). It also campaigns later than the others. The default is
    /// false.
    pub is_last_resort: bool,
    /// How members authenticate each other. The default is plain text without authentication.
    pub tls: Tls,
    /// A socket for the peer port, which the member then does not bind itself.
    ///
    /// To use a free port, bind port 0, and put the socket's address in [`Startup::advertise`].
    pub peer_listener: Option<Arc<TcpListener>>,
    /// Finds the copies of older data that the program has left in or near the data directory, for
    /// example after a migration. The member's status lists these copies, together with the files
    /// that the member has set aside.
    #[doc(hidden)]
    pub find_copies: fn(&Path) -> Vec<PathBuf>,
    /// Whether a peer URL with a host name opens the peer port on all interfaces even without TLS,
    /// as suits a container. By default, such a port listens only on the network of that name.
    pub listens_on_all_interfaces: bool,
    /// If set, this receives the machine's addresses on the network of the member's peer URLs, for
    /// the program's client port. The member waits to start until they are known.
    #[doc(hidden)]
    pub client_addresses: Option<OwnAddresses>,
    /// Keeps this member and its peers from bootstrapping a cluster, but not from joining one.
    #[doc(hidden)]
    pub bootstrap_check: Option<BootstrapCheck>,
}

/// Returns why a new cluster must not be bootstrapped now, if there is a reason. A member with an
/// empty directory calls it several times per second, so it must not block.
#[derive(Clone)]
pub struct BootstrapCheck(pub Arc<dyn Fn() -> Option<String> + Send + Sync>);

impl fmt::Debug for BootstrapCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BootstrapCheck")
    }
}

/// How a member finds its address and its cluster. The default is a single node on loopback.
///
/// Use the same value for every start. A member with data resumes from it. An empty member asks the
/// others first: it joins their cluster if they have one, and replaces the member that previously
/// had its address. Otherwise it bootstraps a new cluster.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Startup {
    /// The member list, the same on all machines. An empty list stands for this member alone.
    pub members: Vec<Member>,
    /// The ID of this member's entry. `None` finds the entry by host name or local address.
    ///
    /// A bootstrap needs all listed members. With an ID, and with all URLs on loopback, a majority
    /// is enough.
    pub id: Option<MemberId>,
    /// If set, the member never bootstraps a cluster. It also looks for one at these URLs.
    pub join: Option<Vec<PeerUrl>>,
    /// The peer URLs to advertise, instead of those in the list or in the log.
    pub advertise: Option<Vec<PeerUrl>>,
    /// Former peer URLs, for example from before the hosts were renamed. If the log records this
    /// member at one of them, the member switches to the URLs of its entry in `members`.
    pub moved_from: Vec<PeerUrl>,
    /// The addresses at which to listen for peers, each as `HOST:PORT`. With `None`, the member
    /// listens at its own peer URLs.
    pub listen: Option<Vec<String>>,
    /// Whether a member that has lost its data waits until an operator removes its old ID, instead
    /// of replacing it.
    pub rejoins_manually: bool,
    /// Whether this member is known to have belonged to a cluster. If so, it never bootstraps a new
    /// one, and neither do the empty peers that reach it.
    pub has_seen_cluster: bool,
    /// Whether the other fields come from etcd's flags. Their member list may be incomplete, so a
    /// member that was restored from a backup also contacts the members that the backup lists. With
    /// `join`, a machine that the cluster does not list waits until an operator adds it.
    #[doc(hidden)]
    pub replaces_etcd: bool,
}

impl Startup {
    /// Returns the startup of a member that finds its own entry in `members`.
    pub fn new(members: Vec<Member>) -> Self {
        Startup { members, ..Startup::default() }
    }

    /// Returns the startup of the member with entry `id` in `members`.
    ///
    /// If all URLs are on loopback, a majority of the list can then bootstrap a cluster, as in
    /// raftexample. Members on several machines wait until all of them are up.
    pub fn cluster(id: MemberId, members: Vec<Member>) -> Self {
        Startup { id: Some(id), members, ..Startup::default() }
    }

    /// Returns the *seeds*: the URLs at which the member looks for its cluster.
    pub fn seeds(&self) -> Vec<PeerUrl> {
        let listed = self.members.iter().flat_map(|member| &member.urls);
        let join = self.join.iter().flatten();
        listed.chain(join).cloned().collect()
    }
}

impl Options {
    /// Returns options with these defaults: segments of 64 MiB, a heartbeat every 100 ms, elections
    /// after 1 to 2 s without one, a request timeout of 5 s, and peers served at this member's own
    /// URLs.
    pub fn new(startup: Startup, data_dir: PathBuf) -> Self {
        Options {
            startup,
            data_dir,
            durability: Durability::Durable,
            segment_bytes: 64 << 20,
            tick: Duration::from_millis(100),
            election_ticks: 10,
            request_timeout: Duration::from_secs(5),
            settings: MemberSettings::new(),
            snapshots: SnapshotPolicy::default(),
            is_last_resort: false,
            tls: Tls::default(),
            peer_listener: None,
            find_copies: |_| Vec::new(),
            listens_on_all_interfaces: false,
            client_addresses: None,
            bootstrap_check: None,
        }
    }

    /// Returns the options that determine how much disk space the member needs.
    pub fn disk_usage(&self) -> DiskUsage {
        DiskUsage {
            data_dir: self.data_dir.clone(),
            segment_bytes: self.segment_bytes,
            snapshots: self.snapshots.clone(),
        }
    }

    pub(super) fn validate(&self) -> Result<(), StartError> {
        let Startup { members, id, join, advertise, listen, .. } = &self.startup;
        let is_unique = |id| members.iter().filter(|member| member.id == id).count() == 1;
        let is_invalid = |member: &&Member| member.id == MemberId(0) || !is_unique(member.id) || member.urls.is_empty();
        let reason = if self.segment_bytes < SEGMENT_BYTES_MIN {
            format!("segment_bytes is {}, but must be at least {SEGMENT_BYTES_MIN}", self.segment_bytes)
        } else if self.tick < Duration::from_millis(1) {
            format!("tick is {:?}, but must be at least 1ms", self.tick)
        } else if self.election_ticks < 3 {
            format!("election_ticks is {}, but must be at least 3", self.election_ticks)
        } else if self.request_timeout.is_zero() {
            "request_timeout must not be 0".to_owned()
        } else if self.snapshots.writes == 0 || self.snapshots.log_bytes == 0 || self.snapshots.files == 0 {
            format!("the snapshot options must be greater than 0, except for the interval: {:?}", self.snapshots)
        } else if self.snapshots.memory_bytes_max < 8 << 20 {
            format!("memory_bytes_max is {}, but must be at least 8 MiB", self.snapshots.memory_bytes_max)
        } else if let Some(member) = members.iter().find(is_invalid) {
            format!("member {} needs a unique, nonzero ID and at least one URL", member.id)
        } else if *id == Some(MemberId(0)) || advertise.as_ref().is_some_and(Vec::is_empty) {
            "this member needs a nonzero ID and at least one URL".to_owned()
        } else if listen.as_ref().is_some_and(Vec::is_empty) {
            "listen needs at least one address".to_owned()
        } else if join.as_ref().is_some_and(Vec::is_empty) && members.len() < 2 {
            "joining a cluster requires the URL of at least one other member".to_owned()
        } else {
            return Ok(());
        };
        Err(StartError::InvalidOptions(reason))
    }
}

/// Why a member cannot start, or its data directory cannot be restored.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
#[non_exhaustive]
pub enum StartError {
    #[error("invalid options: {0}")]
    InvalidOptions(String),
    #[error("{} already holds a member's files; move it aside first", data_dir.display())]
    NotEmpty { data_dir: PathBuf },
    #[error("the data directory belongs to member {owner}, not to {id}")]
    NotTheOwner { id: MemberId, owner: MemberId },
    #[error("the data directory belongs to another cluster: its members are {members}")]
    AnotherCluster { members: String },
    #[error("the data directory belongs to another cluster: it has the members {members}, not just this one")]
    NotSingle { members: String },
    #[error("the data directory holds a single-member cluster, so this member cannot join the cluster at {url}")]
    CannotJoin { url: PeerUrl },
    #[error(
        "this data directory is a copy of the one that member {id} is using at {url}. A member must never run twice. \
         To join under a new ID, move the directory aside and start again"
    )]
    Copy { id: MemberId, url: PeerUrl },
    #[error(
        "the data directory {} has no readable entries; use the directory of another member, or restore a backup",
        data_dir.display()
    )]
    NothingToResume { data_dir: PathBuf },
    #[error("member {id} is not in the initial member list")]
    NotListed { id: MemberId },
    #[error("several entries in the member list belong to this machine")]
    AmbiguousEntry,
    #[error("cannot use this member's peer URLs: {0}")]
    OwnUrls(Conflict),
    #[error("{0}; give each member a peer URL that all machines can reach")]
    Separated(String),
    #[error("the cluster rejected this member; {url} says: {failure}")]
    JoinRejected { url: PeerUrl, failure: ChangeFailure },
    #[error("this member has too little memory to join: {0}")]
    TooSmall(#[from] TooSmall),
    #[error("this member has too little memory for the cluster's data: {0}")]
    LessMemory(#[from] LowCaps),
    #[error(
        "a temporary member cannot join the permanent cluster at {url}, because it would remain there as a dead voter"
    )]
    DurableCluster { url: PeerUrl },
    #[error("this machine has the address of member {here}, not of member {id}")]
    OtherMachine { id: MemberId, here: MemberId },
    #[error("cannot listen for peers at {address}: {source}")]
    Bind { address: String, source: io::Error },
    #[error(transparent)]
    Wal(#[from] wal::Error),
    #[error(transparent)]
    Replay(#[from] node::Stopped),
    #[error(transparent)]
    Apply(#[from] ApplyStopped),
}

impl StartError {
    /// If this error shows that the data directory is unsafe, returns the mark to store there. A
    /// mark is a file that keeps the member from starting with the directory again.
    pub(super) fn mark(&self) -> Option<Mark> {
        match self {
            StartError::Wal(error) => error.mark(),
            StartError::Copy { .. } => Some(Mark::Superseded),
            StartError::InvalidOptions(_)
            | StartError::NotEmpty { .. }
            | StartError::NotTheOwner { .. }
            | StartError::AnotherCluster { .. }
            | StartError::NotSingle { .. }
            | StartError::CannotJoin { .. }
            | StartError::NothingToResume { .. }
            | StartError::NotListed { .. }
            | StartError::AmbiguousEntry
            | StartError::OwnUrls(_)
            | StartError::Separated(_)
            | StartError::JoinRejected { .. }
            | StartError::TooSmall(_)
            | StartError::LessMemory(_)
            | StartError::DurableCluster { .. }
            | StartError::OtherMachine { .. }
            | StartError::Bind { .. }
            | StartError::Replay(_)
            | StartError::Apply(_) => None,
        }
    }

    /// Returns what must happen to the data directory before the member can start, if anything.
    pub fn remedy(&self) -> Option<Remedy> {
        match self {
            StartError::Wal(error) => error.remedy(),
            StartError::Replay(stopped) => stopped.remedy(),
            StartError::Copy { .. } => Some(Remedy::MoveAside),
            StartError::InvalidOptions(_)
            | StartError::NotEmpty { .. }
            | StartError::NotTheOwner { .. }
            | StartError::AnotherCluster { .. }
            | StartError::NotSingle { .. }
            | StartError::CannotJoin { .. }
            | StartError::NothingToResume { .. }
            | StartError::NotListed { .. }
            | StartError::AmbiguousEntry
            | StartError::OwnUrls(_)
            | StartError::Separated(_)
            | StartError::JoinRejected { .. }
            | StartError::TooSmall(_)
            | StartError::LessMemory(_)
            | StartError::DurableCluster { .. }
            | StartError::OtherMachine { .. }
            | StartError::Bind { .. }
            | StartError::Apply(_) => None,
        }
    }
}

/// The member that a data directory belongs to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Owner {
    /// The member's ID.
    pub id: MemberId,
    /// The hash of the cluster's initial members.
    pub bootstrap_hash: u64,
    /// The ID of the cluster that it joined, or that a restore created.
    pub cluster_id: Option<ClusterId>,
}

/// Returns the owner of a data directory, or `None` if it has no log yet or does not exist.
///
/// # Errors
///
/// Fails if the identity file is unreadable, corrupt, or missing from a directory with data.
pub fn owner(data_dir: &Path) -> Result<Option<Owner>, StartError> {
    let Some(identity) = DirectoryIdentity::load(&RealDisk, data_dir)? else { return Ok(None) };
    let has_log = identity.has_log || Wal::exists(&RealDisk, &data_dir.join(LOG_DIR))?;
    let DirectoryIdentity { member: id, bootstrap_hash, cluster_id, .. } = identity;
    Ok(has_log.then_some(Owner { id, bootstrap_hash, cluster_id }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_option_is_named() {
        let check = |expected: &str, change: fn(&mut Options)| {
            let mut options = Options::new(Startup::default(), "/data".into());
            options.snapshots.memory_bytes_max = 8 << 20;
            options.validate().unwrap();
            change(&mut options);
            let error = options.validate().unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        };
        check("request_timeout", |options| options.request_timeout = Duration::ZERO);
        check("writes: 0", |options| options.snapshots.writes = 0);
        check("log_bytes: 0", |options| options.snapshots.log_bytes = 0);
        check("files: 0", |options| options.snapshots.files = 0);
        check("at least 8 MiB", |options| options.snapshots.memory_bytes_max -= 1);
        check("nonzero ID", |options| options.startup.id = Some(MemberId(0)));
        check("at least one URL", |options| options.startup.advertise = Some(Vec::new()));
    }
}
