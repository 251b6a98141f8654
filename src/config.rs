//! The settings of a server. Each is defined once, in [`Config`]: its flag, default, limits and help.
//!
//! The name of a field gives the name of its flag, `--data-dir`, and of its environment variable,
//! `RAFTKV_DATA_DIR`.

pub mod values;

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, Args};
use raftkv_log::cluster::{ClientUrl, Member, PeerUrl};

use self::values::{
    bytes, client_urls, host_port, id, join, members, name, number, one_of, origins, own_urls, peer_urls, time, value,
};
use crate::origin::Origin;

/// The largest value that `--max-value-bytes` may allow. It fits into the frames of the log and of
/// the peers on every node.
pub const VALUE_BYTES_MAX: u64 = 4 << 20;

/// Enough for 10 minutes of an idle Kubernetes cluster with a thousand nodes.
pub const HISTORY_BYTES_DEFAULT: u64 = 64 << 20;

/// A spare log file of the same size is kept.
const WAL_SEGMENT_BYTES_MAX: u64 = 1 << 30;

/// Where a member serves the others, unless its URL says something else.
pub const PEER_PORT_DEFAULT: u16 = 9021;

/// The default of `--cluster`: a single node.
pub const CLUSTER_DEFAULT: &str = "http://127.0.0.1:9021";

const TICK_MIN: Duration = Duration::from_millis(1);
const TICK_MAX: Duration = Duration::from_secs(10);
/// With fewer than three ticks, one delayed heartbeat would start an election.
const ELECTION_TICKS_MIN: usize = 3;
const SNAPSHOT_INTERVAL_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
const REQUEST_TIMEOUT_MIN: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(600);

// clap lets a flag repeat if its field is a `Vec`. It does not see through these names.
type Members = Vec<Member>;
type PeerUrls = Vec<PeerUrl>;
type ClientUrls = Vec<ClientUrl>;
type Origins = Vec<Origin>;

/// Everything that a server needs to start.
#[derive(Debug, Clone, Args)]
pub struct Config {
    /// This member's place in --cluster, from 1 [default: that of the data directory, or 1]
    #[arg(long, value_name = "ID", value_parser = value(id), help_heading = "Membership")]
    pub id: Option<u64>,

    /// Peer URLs of the founding members, the same list on each
    ///
    /// Join several URLs of one member with +. Only the first start uses the list. Later the data
    /// directory knows the members.
    #[arg(long, value_name = "URL,URL", default_value = CLUSTER_DEFAULT, value_parser = value(members))]
    #[arg(help_heading = "Membership")]
    pub cluster: Members,

    /// Join the cluster of the member with this client URL, instead of founding one
    ///
    /// The cluster gives this member an ID. Without a URL, the member joins the cluster that --cluster
    /// lists, under an --id that was added there before. Only the first start uses the flag.
    #[arg(long, value_name = "URL", default_value = "false", value_parser = value(join), hide_default_value = true)]
    #[arg(action = ArgAction::Set, num_args = 0..=1, default_missing_value = "true", help_heading = "Membership")]
    pub join: Join,

    /// Old peer URLs of members that have moved together
    ///
    /// --cluster has the new ones. The flag has no effect once the members have agreed on them.
    #[arg(long, value_name = "URL,URL", value_parser = value(peer_urls), help_heading = "Membership")]
    pub moved_from: Option<PeerUrls>,

    /// Name of this member, for operators [default: the host name]
    ///
    /// If this member's peer URLs are all on loopback, several members may share the machine. Then
    /// the default is member-ID.
    #[arg(long, value_name = "NAME", value_parser = value(name), help_heading = "Membership")]
    pub name: Option<String>,

    /// Port for clients; 0 selects a free port
    ///
    /// It serves all interfaces, or only this machine if this member's peer URLs are all on loopback.
    #[arg(long, value_name = "PORT", default_value = "9121", value_parser = number(0..=u16::MAX))]
    #[arg(help_heading = "Addresses")]
    pub port: u16,

    /// Address for clients, instead of --port, for example 0.0.0.0:9121
    #[arg(long, value_name = "HOST:PORT", value_parser = value(host_port), help_heading = "Addresses")]
    pub listen: Option<String>,

    /// Address for clients of Redis, for example 127.0.0.1:6379 [default: none]
    #[arg(long, value_name = "HOST:PORT", value_parser = value(host_port), help_heading = "Addresses")]
    pub listen_redis: Option<String>,

    /// URLs at which the other members reach this one, joined with + [default: those in --cluster,
    /// or on loopback]
    ///
    /// A member that joins by URL has the address from which it has reached the cluster, with port 9021.
    /// Give this flag at any start to move the member: it tells the others.
    #[arg(long, value_name = "URL+URL", value_parser = value(own_urls), help_heading = "Addresses")]
    pub advertise_peer: Option<PeerUrls>,

    /// Address for the other members [default: this member's own peer URLs]
    #[arg(long, value_name = "HOST:PORT", value_parser = value(host_port), help_heading = "Addresses")]
    pub listen_peer: Option<String>,

    /// URLs at which clients reach this member, for the list of members [default: where it listens]
    ///
    /// If it listens on all interfaces, the default has a host that other machines reach, if there
    /// is one.
    #[arg(long, value_name = "URL,URL", value_parser = value(client_urls), help_heading = "Addresses")]
    pub advertise_client: Option<ClientUrls>,

    /// Web sites that may use the client port, and names of a reverse proxy in front of it
    #[arg(long, value_name = "URL,URL", value_parser = value(origins), help_heading = "Addresses")]
    pub allow_origin: Option<Origins>,

    /// Directory of the log, the snapshots and this member's identity [default: raftkv-ID]
    ///
    /// Never share or copy it.
    #[arg(long, value_name = "DIR", help_heading = "Storage")]
    data_dir: Option<PathBuf>,

    /// Size of a log file, 16MiB to 1GiB
    #[arg(long, value_name = "BYTES", default_value = "64MiB", help_heading = "Storage")]
    #[arg(value_parser = bytes(raftkv_log::wal::SEGMENT_BYTES_MIN..=WAL_SEGMENT_BYTES_MAX))]
    pub wal_segment_bytes: u64,

    /// Refuse writes while keys and values take more memory than this [default: half of the memory]
    #[arg(long, value_name = "BYTES", value_parser = bytes(1 << 20..=1 << 50), help_heading = "Storage")]
    pub quota_bytes: Option<u64>,

    /// Keep the changes of the last 10 minutes, but no more than this [default: 64MiB]
    ///
    /// The default is a quarter of --quota-bytes if that is less. The leader's value counts for all
    /// members.
    #[arg(long, value_name = "BYTES", value_parser = bytes(0..=1 << 50), help_heading = "Storage")]
    pub history_bytes: Option<u64>,

    /// Take a snapshot after this many writes
    #[arg(long, value_name = "WRITES", default_value = "10000", value_parser = number(1..=u64::MAX))]
    #[arg(help_heading = "Snapshots")]
    pub snapshot_count: u64,

    /// Take a snapshot after this many bytes of log
    ///
    /// An eighth of them is kept for followers that are briefly away.
    #[arg(long, value_name = "BYTES", default_value = "64MiB", value_parser = bytes(8 << 10..=1 << 40))]
    #[arg(help_heading = "Snapshots")]
    pub snapshot_log_bytes: u64,

    /// Take a snapshot after this time, if anything was written; 0s turns it off
    #[arg(long, value_name = "TIME", default_value = "0s", help_heading = "Snapshots")]
    #[arg(value_parser = time(Duration::ZERO..=SNAPSHOT_INTERVAL_MAX))]
    pub snapshot_interval: Duration,

    /// Number of snapshot files to keep
    #[arg(long, value_name = "FILES", default_value = "2", value_parser = number(1..=1000_usize))]
    #[arg(help_heading = "Snapshots")]
    pub snapshot_keep: usize,

    /// Time between two heartbeats of the leader. Use the same on all members
    #[arg(long, value_name = "TIME", default_value = "100ms", value_parser = time(TICK_MIN..=TICK_MAX))]
    #[arg(help_heading = "Timing")]
    pub tick: Duration,

    /// Ticks without a heartbeat before a follower starts an election. Use the same on all members
    ///
    /// A random part of up to the same length is added.
    #[arg(long, value_name = "TICKS", default_value = "10", value_parser = number(ELECTION_TICKS_MIN..=1000))]
    #[arg(help_heading = "Timing")]
    pub election_ticks: usize,

    /// Time that a request may wait for a leader and for its commit
    #[arg(long, value_name = "TIME", default_value = "5s", help_heading = "Timing")]
    #[arg(value_parser = time(REQUEST_TIMEOUT_MIN..=REQUEST_TIMEOUT_MAX))]
    pub request_timeout: Duration,

    /// Largest value that this member accepts from clients, up to 4MiB
    ///
    /// The keys and values of a transaction can have 4MiB in all.
    #[arg(long, value_name = "BYTES", default_value = "1536KiB", value_parser = bytes(1..=VALUE_BYTES_MAX))]
    #[arg(help_heading = "Limits and logs")]
    pub max_value_bytes: u64,

    /// Format of the log lines on stderr
    #[arg(long, value_name = "FORMAT", default_value = "text", help_heading = "Limits and logs")]
    #[arg(value_parser = one_of(&[("text", LogFormat::Text), ("json", LogFormat::Json)]))]
    pub log_format: LogFormat,
}

impl Config {
    /// Returns whether `--cluster` has its default.
    pub fn is_default_cluster(&self) -> bool {
        matches!(&self.cluster[..], [Member { urls, .. }] if matches!(&urls[..], [url] if url.to_string() == CLUSTER_DEFAULT))
    }

    /// Returns the ID of this member in a new cluster.
    pub fn initial_member_id(&self) -> u64 {
        self.id.unwrap_or(1)
    }

    /// Returns this member's own URLs in `--cluster`. Only a first start needs them. Later the data
    /// directory knows the members, and the list may be out of date.
    pub fn initial_urls(&self) -> Result<&[PeerUrl], NotAnInitialMember> {
        let id = self.initial_member_id();
        let own = self.cluster.iter().find(|member| member.id == id);
        own.map(|member| &*member.urls).ok_or(NotAnInitialMember { id, initial_members: self.cluster.len() })
    }

    /// Returns the directory of the log, the snapshots and this member's identity.
    pub fn data_dir(&self) -> PathBuf {
        self.data_dir.clone().unwrap_or_else(|| format!("raftkv-{}", self.initial_member_id()).into())
    }
}

/// What a first start with `--join` does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Join {
    No,
    /// Joins the cluster in `--cluster`, to which an operator has added this member, as in raftexample.
    Listed,
    /// Joins the cluster of the member with this client URL.
    Through(PeerUrl),
}

/// `--id` has no entry in `--cluster`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("--id {id} has no entry in --cluster, which lists members 1 to {initial_members}; a first start needs one")]
pub struct NotAnInitialMember {
    id: u64,
    initial_members: usize,
}

/// How log lines are written to stderr.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    Text,
    /// One JSON object per line.
    Json,
}
