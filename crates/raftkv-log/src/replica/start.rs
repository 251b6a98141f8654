//! Startup options and errors.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::apply::ApplyStopped;
use crate::channel::{ChangeFailure, Conflict};
use crate::cluster::{ClusterId, Member, PeerUrl};
use crate::node::{self, Policy};
use crate::wal::disk::RealDisk;
use crate::wal::identity::{Identity, LOG_DIR};
use crate::wal::{self, SEGMENT_BYTES_MIN, Wal};

/// How to start a member. [`Options::new`] provides defaults.
#[derive(Debug, Clone)]
pub struct Options {
    /// This member's ID, or 0 to have the cluster assign one with [`Start::Enter`].
    pub id: u64,
    /// Whether to bootstrap a cluster, join one, or resume.
    pub start: Start,
    /// The peer URLs to advertise, if they differ from those in the member list or in the log.
    pub own_urls: Option<Vec<PeerUrl>>,
    /// `HOST:PORT` for peers. `None` listens at this member's own URLs.
    pub listen: Option<String>,
    /// The directory for the log and the snapshots. The first start creates it.
    pub data_dir: PathBuf,
    /// The size of a log segment, at least [`SEGMENT_BYTES_MIN`].
    pub segment_bytes: u64,
    /// The heartbeat interval, at least 1 ms. Use the same on all members.
    pub tick: Duration,
    /// Ticks without a heartbeat after which a follower starts an election, at least 3.
    pub election_ticks: usize,
    /// How long a request may wait for a leader and for its commit.
    pub request_timeout: Duration,
    /// When to take snapshots, and how many to keep.
    pub snapshots: Policy,
}

/// What a start expects of the data directory, and what it does if the directory is new.
///
/// After the first start, the data directory knows the members. A list of members then only
/// protects against a wrong directory: the member refuses to start if the directory knows none of
/// them.
#[derive(Debug, Clone)]
pub enum Start {
    /// The first start bootstraps a cluster with these members, which must all use the same list.
    Bootstrap(Vec<Member>),
    /// A first start joins the cluster of these members. This member was added to the cluster
    /// before, and is in the list too.
    Join(Vec<Member>),
    /// A first start joins the cluster of the members at these URLs. They need not know this
    /// member, and give it an ID. If it is killed meanwhile, it gets the same ID again.
    Enter(Vec<PeerUrl>),
    /// The directory must already belong to a member.
    Resume,
    /// Like `Resume`, but members have moved: those that the log lists at the URLs `from` are now
    /// at their URLs in `to`. This has no effect once the log lists them elsewhere.
    Move {
        /// The old URLs.
        from: Vec<PeerUrl>,
        /// The members with their new URLs.
        to: Vec<Member>,
    },
}

impl Start {
    pub(super) fn members(&self) -> &[Member] {
        match self {
            Start::Bootstrap(members) | Start::Join(members) | Start::Move { to: members, .. } => members,
            Start::Enter(_) | Start::Resume => &[],
        }
    }
}

impl Options {
    /// Returns options with these defaults: segments of 64 MiB, a heartbeat every 100 ms, elections
    /// after 1 to 2 s without one, a request timeout of 5 s, and peers served at this member's own
    /// URLs.
    pub fn new(id: u64, start: Start, data_dir: PathBuf) -> Self {
        Options {
            id,
            start,
            own_urls: None,
            listen: None,
            data_dir,
            segment_bytes: 64 << 20,
            tick: Duration::from_millis(100),
            election_ticks: 10,
            request_timeout: Duration::from_secs(5),
            snapshots: Policy::default(),
        }
    }

    pub(super) fn validate(&self) -> Result<(), StartError> {
        let members = self.start.members();
        let is_unique = |id| members.iter().filter(|member| member.id == id).count() == 1;
        let is_invalid = |member: &&Member| member.id == 0 || !is_unique(member.id) || member.urls.is_empty();
        let reason = if self.segment_bytes < SEGMENT_BYTES_MIN {
            format!("segment_bytes is {}, but must be at least {SEGMENT_BYTES_MIN}", self.segment_bytes)
        } else if self.tick < Duration::from_millis(1) {
            format!("tick is {:?}, but must be at least 1ms", self.tick)
        } else if self.election_ticks < 3 {
            format!("election_ticks is {}, but must be at least 3", self.election_ticks)
        } else if self.request_timeout.is_zero() {
            "request_timeout must not be 0".to_owned()
        } else if self.snapshots.writes == 0 || self.snapshots.log_bytes == 0 || self.snapshots.files == 0 {
            format!("only the interval may be 0 in snapshots: {:?}", self.snapshots)
        } else if let Some(member) = members.iter().find(is_invalid) {
            format!("member {} needs a unique, nonzero ID and at least one URL", member.id)
        } else {
            return Ok(());
        };
        Err(StartError::InvalidOptions(reason))
    }
}

/// Why a member cannot start, or its data directory cannot be restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum StartError {
    #[error("invalid options: {0}")]
    InvalidOptions(String),
    #[error(
    "{} already holds a member's files; choose another directory, or delete it if it is left from an \
     interrupted restore", data_dir.display()
)]
    NotEmpty { data_dir: PathBuf },
    #[error("the data directory {} belongs to member {owner}, not to {id}", data_dir.display())]
    NotTheOwner { id: u64, owner: u64, data_dir: PathBuf },
    #[error("the data directory {} belongs to another cluster: it knows the members {members}", data_dir.display())]
    AnotherCluster { data_dir: PathBuf, members: String },
    #[error("member {id} has moved as well, and the list of members lacks its new URL")]
    NoNewAddress { id: u64 },
    #[error("the data directory {} is new, so there is nothing to resume from", data_dir.display())]
    NothingToResume { data_dir: PathBuf },
    #[error("member {id} is not in the list of members, and a first start needs its URL")]
    NotListed { id: u64 },
    #[error("the data directory {} belongs to a member that began to join a cluster", data_dir.display())]
    Entering { data_dir: PathBuf },
    #[error("this member cannot have these URLs: {0}")]
    OwnUrls(Conflict),
    #[error("{0}; give each member a URL that all machines reach")]
    Separated(String),
    #[error("no address of member {id} is known")]
    NoAddress { id: u64 },
    #[error(
        "member {id} was removed from the cluster, and its ID is never used again; add this machine under a new ID"
    )]
    WasRemoved { id: u64 },
    #[error(
        "member {id} was removed from the cluster, as its data directory {} records. Its ID is never used again; add \
         this machine under a new ID, with an empty directory", data_dir.display()
    )]
    AlreadyRemoved { id: u64, data_dir: PathBuf },
    #[error("the cluster rejected member {id} ({rejections})")]
    NotAdded { id: u64, rejections: String },
    #[error("the cluster rejected this member; {url} says: {failure}")]
    JoinRejected { url: PeerUrl, failure: ChangeFailure },
    #[error(
        "{url}, the URL of member {id}, resolves to {ip}, which is another machine, but member {here} is at this one"
    )]
    OtherMachine { id: u64, url: PeerUrl, ip: IpAddr, here: u64 },
    #[error("cannot listen for peers at {address}: {source}")]
    Bind { address: String, source: io::Error },
    #[error(transparent)]
    Wal(#[from] wal::Error),
    #[error(transparent)]
    Replay(#[from] node::Stopped),
    #[error(transparent)]
    Apply(#[from] ApplyStopped),
}

/// The member that a data directory belongs to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Owner {
    /// The member's ID.
    pub id: u64,
    /// Whether it bootstrapped its cluster, rather than joining or recovering it.
    pub is_initial_member: bool,
    /// The hash of the cluster's initial members.
    pub bootstrap_hash: u64,
    /// The ID of the cluster that it joined, if it joined one.
    pub cluster_id: Option<ClusterId>,
    /// Whether it was removed from the cluster.
    pub is_removed: bool,
}

/// Returns the owner of a data directory, or `None` if it has no log yet or does not exist.
///
/// # Errors
///
/// Fails if the identity file is unreadable, corrupt, or missing from a directory with data.
pub fn owner(data_dir: &Path) -> Result<Option<Owner>, StartError> {
    let Some(identity) = Identity::load(&RealDisk, data_dir)? else { return Ok(None) };
    let has_log = identity.has_log || Wal::exists(&RealDisk, &data_dir.join(LOG_DIR))?;
    let is_initial_member = identity.cluster_id.is_none() && identity.replaces.is_empty();
    let Identity { member: id, bootstrap_hash, cluster_id, is_removed, .. } = identity;
    Ok(has_log.then_some(Owner { id, is_initial_member, bootstrap_hash, cluster_id, is_removed }))
}
