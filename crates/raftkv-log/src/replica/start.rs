//! How a member starts, and why it does not.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::ApplyStopped;
use crate::channel::{ChangeFailure, Conflict};
use crate::cluster::{Member, PeerUrl};
use crate::node::{self, Policy};
use crate::wal::disk::RealDisk;
use crate::wal::identity::{Identity, LOG_DIR};
use crate::wal::{self, Wal};

/// How to start a member.
#[derive(Debug, Clone)]
pub struct Options {
    /// 0 if the cluster chooses the ID, for [`Start::Enter`].
    pub id: u64,
    pub start: Start,
    /// The URLs at which other members reach this one, if they differ from those in the list of
    /// members, or in the log. This member tells the others.
    pub own_urls: Option<Vec<PeerUrl>>,
    /// `HOST:PORT` for peers. `None` listens at this member's own URLs.
    pub listen: Option<String>,
    pub data_dir: PathBuf,
    /// The size of a log segment.
    pub segment_bytes: u64,
    /// The time between two heartbeats.
    pub tick: Duration,
    /// Ticks without a heartbeat after which a follower calls an election.
    pub election_ticks: usize,
    /// How long a request may wait for a leader and for its commit.
    pub request_timeout: Duration,
    pub snapshots: Policy,
}

/// What a start expects of the data directory, and what it does if the directory is new.
///
/// After the first start, the data directory knows the members. A list of members then only protects
/// against a wrong directory: a start is refused if the directory knows none of them.
#[derive(Debug, Clone)]
pub enum Start {
    /// A first start founds a cluster with these members. All of them start with the same list.
    Bootstrap(Vec<Member>),
    /// A first start joins the cluster of these members. This member was added to the cluster before,
    /// and is in the list too.
    Join(Vec<Member>),
    /// A first start joins the cluster of the members at these URLs. They need not know this
    /// member, and give it an ID. If it is killed meanwhile, it gets the same ID again.
    Enter(Vec<PeerUrl>),
    /// The directory is in use. A new one is refused.
    Resume,
    /// Like `Resume`, but members have moved: those that the log lists at the URLs `from` are now at
    /// their URLs in `to`. This has no effect once the log lists them elsewhere.
    Move { from: Vec<PeerUrl>, to: Vec<Member> },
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
    /// after 1 to 2 s without one, a request time-out of 5 s, and peers served at this member's own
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
}

/// Why a member does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("the data directory {} belongs to member {owner}, not to {id}", data_dir.display())]
    NotTheOwner { id: u64, owner: u64, data_dir: PathBuf },
    #[error("the data directory {} belongs to another cluster: it knows the members {members}", data_dir.display())]
    AnotherCluster { data_dir: PathBuf, members: String },
    #[error("member {id} has moved as well, and the list of members lacks its new URL")]
    NoNewAddress { id: u64 },
    #[error("the data directory {} is new, but this start was to continue from it", data_dir.display())]
    NothingToResume { data_dir: PathBuf },
    #[error("member {id} is not in the list of members, and a first start needs its URL")]
    NotListed { id: u64 },
    #[error("the data directory {} is of a member that began to join a cluster", data_dir.display())]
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
    #[error("the cluster does not take member {id} ({rejections})")]
    NotAdded { id: u64, rejections: String },
    #[error("the cluster does not take this member; {url} says: {refused}")]
    NotTaken { url: PeerUrl, refused: ChangeFailure },
    #[error("{url}, the URL of member {id}, leads to {ip}, which is another machine, but member {here} is at this one")]
    OtherMachine { id: u64, url: PeerUrl, ip: IpAddr, here: u64 },
    #[error("peers cannot be served at {address}: {source}")]
    Bind { address: String, source: io::Error },
    #[error(transparent)]
    Wal(#[from] wal::Error),
    #[error(transparent)]
    Replay(#[from] node::Stopped),
    #[error(transparent)]
    Apply(#[from] ApplyStopped),
}

/// The member that a data directory belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    pub id: u64,
    /// It has founded its cluster, and has not rescued it.
    pub is_initial_member: bool,
}

/// Returns the owner of a data directory. `None` if it has no log yet, or does not exist.
pub fn owner(data_dir: &Path) -> Result<Option<Owner>, StartError> {
    let Some(identity) = Identity::load(&RealDisk, data_dir)? else { return Ok(None) };
    let has_log = identity.has_log || Wal::exists(&RealDisk, &data_dir.join(LOG_DIR))?;
    let is_initial_member = identity.cluster_id.is_none() && identity.replaces.is_empty();
    Ok(has_log.then_some(Owner { id: identity.member, is_initial_member }))
}
