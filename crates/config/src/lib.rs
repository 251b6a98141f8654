//! The server settings. [`Config`] defines each one's flag, default, limits and help.
//!
//! A field's name determines its flag, `--data-dir`, its environment variable, `RAFTKV_DATA_DIR`,
//! and its key in the configuration file, `data-dir`. A field uses the attributes in `kind` to
//! declare that it is a list, a boolean, or *protective*: a flag whose empty value is an error.

mod backups;
mod command_line;
mod data_dir;
pub mod etcd;
mod etcd_api;
mod file;
mod image;
pub mod kind;
mod logging;
pub mod ranges;
pub mod shares;
pub mod sources;
mod tls;
mod unused;
pub mod values;
mod variables;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, FromArgMatches};
pub use raftkv_front_end::http::origin::Origin;
pub use raftkv_log::{ClientUrl, Member, PeerUrl};
use raftkv_log::{Durability, MemberId, Options, SnapshotPolicy, Startup, Tls, URLS_MAX};

pub use self::backups::BackupFlags;
pub use self::data_dir::DEFAULT_DIR;
pub use self::etcd_api::{DropIn, EtcdFlags};
use self::kind::Declare;
pub use self::logging::{DeferredLogLine, LogFormat};
pub use self::shares::Shares;
pub use self::tls::TlsFlags;
pub use self::values::Join;
use self::values::{
    advertised_address, bytes, client_urls, duration, host_port, host_ports, id, join, members, name, number, origins,
    own_urls, peer_urls, value,
};

/// The upper limit of `--max-value-bytes`. Such a value fits in a WAL frame and in a peer frame on
/// every node.
pub const VALUE_BYTES_MAX: u64 = 4 << 20;

/// The default of `--history-bytes`. It holds 10 minutes of changes from an idle Kubernetes cluster
/// with a thousand nodes.
pub const HISTORY_BYTES_DEFAULT: u64 = 64 << 20;

/// The lower limit of `--memory-bytes`. With less memory, the fixed buffers leave no space for a
/// store.
pub const MEMORY_BYTES_MIN: u64 = 128 << 20;

/// The default of `--cluster`: a single node.
pub const CLUSTER_DEFAULT: &str = "http://127.0.0.1:9021";

// clap treats a `Vec` field as a flag with multiple occurrences. These aliases prevent that.
type AddressList = Vec<String>;
type InitialMemberList = Vec<Member>;
type PeerUrls = Vec<PeerUrl>;
type ClientUrls = Vec<ClientUrl>;
type Origins = Vec<Origin>;

/// Everything that a server needs to start.
///
/// A program begins with [`Config::default`] or [`Config::temporary`], and sets the fields that it
/// needs. Neither reads the command line, the environment or a file.
#[derive(Debug, Clone, Args)]
pub struct Config {
    /// TOML file whose keys are the names of these flags, for example: data-dir = "/var/lib/raftkv"
    ///
    /// Flags and environment variables override the file. `raftkv config` prints the result.
    #[arg(id = "config", long = "config", protective(), value_name = "FILE")]
    pub file: Option<PathBuf>,

    /// Start a throwaway member for a test, and print its addresses as one line of JSON when it is
    /// ready
    ///
    /// It picks free ports, including one for Redis clients, and ignores all RAFTKV_ variables. Its
    /// data is in a temporary directory and is never synced. It deletes that directory when it
    /// stops, and it stops when its parent process exits.
    #[arg(long)]
    pub temporary: bool,

    /// This member's position in --cluster, from 1 [default: found by host name or address]
    ///
    /// You usually need it only for several members on one machine. A new cluster of such members, with
    /// all peer URLs on loopback, starts once a majority is up. Any other waits for all of them.
    #[arg(long, protective(), value_name = "ID", value_parser = value(id), help_heading = "Membership")]
    pub id: Option<MemberId>,

    /// Peer URLs of the members. Use the same list on all of them
    ///
    /// The members reach each other at these URLs. The list matters at a member's first start, when
    /// it joins the others or forms a new cluster with them. After that, the member remembers its
    /// peers. Separate multiple URLs of one member with +.
    #[arg(long, list(","), value_name = "URL,URL", default_value = CLUSTER_DEFAULT, value_parser = value(members))]
    #[arg(protective(), help_heading = "Membership")]
    pub cluster: InitialMemberList,

    /// Join an existing cluster through any of these members, and never bootstrap one
    ///
    /// Use client or peer URLs. Without a URL, the member joins the cluster in --cluster. A member
    /// with data uses the URLs only to find peers that have moved.
    #[arg(long, boolean(), value_name = "URL,URL", default_value = "false", value_parser = value(join))]
    #[arg(protective(), hide_default_value = true)]
    #[arg(num_args = 0..=1, default_missing_value = "true", help_heading = "Membership")]
    #[arg(additive(|list| peer_urls(list).is_ok()))]
    pub join: Join,

    /// Rejoin under a new ID if the data directory is empty, corrupt or rolled back
    ///
    /// A replaced member also rejoins if it starts with its old directory again.
    ///
    /// With false, the member waits until you start it once with true, or remove its old ID. Use
    /// that if a machine may start before its data volume is mounted.
    #[arg(long, protective(), boolean(), value_name = "BOOL", default_value_t = true, help_heading = "Membership")]
    pub auto_rejoin: bool,

    /// Avoid making this member the leader, for example on a small or distant machine
    ///
    /// The member campaigns later than the others. If it wins anyway, it transfers leadership to a
    /// healthy voter without this flag, as soon as one has caught up. Any number of members may
    /// have the flag.
    #[arg(long, switch(), help_heading = "Membership")]
    pub last_resort: bool,

    /// Previous peer URLs, when all URLs in --cluster have changed
    ///
    /// This confirms that the data directory belongs to the new list. The flag has no effect once
    /// the new URLs are committed.
    #[arg(long, list(","), value_name = "URL,URL", value_parser = value(peer_urls), help_heading = "Membership")]
    pub moved_from: Option<PeerUrls>,

    /// Human-readable member name [default: the host name]
    ///
    /// If all of this member's peer URLs are on loopback, the default is member-ID, because several
    /// members may share the machine.
    #[arg(long, value_name = "NAME", value_parser = value(name), help_heading = "Membership")]
    pub name: Option<String>,

    /// Client port; 0 selects a free port
    ///
    /// The server listens on loopback, and at the addresses of its own peer URLs. If the port
    /// requires TLS and a peer URL is not on loopback, the server listens on all interfaces.
    #[arg(long, value_name = "PORT", default_value = "9121", value_parser = number(0..=u16::MAX))]
    #[arg(default_value_if("temporary", "true", "0"), help_heading = "Addresses")]
    pub port: u16,

    /// Addresses to listen on for clients, instead of --port, for example 0.0.0.0:9121
    #[arg(long, list(","), value_name = "HOST:PORT", value_parser = value(host_ports), help_heading = "Addresses")]
    pub listen: Option<AddressList>,

    /// Additional client addresses that never use TLS, for example 127.0.0.1:9122
    #[arg(long, list(","), value_name = "HOST:PORT", value_parser = value(host_ports), help_heading = "Addresses")]
    pub listen_plain: Option<AddressList>,

    /// Addresses that serve only /metrics, /health, /livez, /readyz and /version, without TLS
    #[arg(long, list(","), value_name = "HOST:PORT", value_parser = value(host_ports), help_heading = "Addresses")]
    pub listen_metrics: Option<AddressList>,

    /// Address to listen on for Redis clients, for example 127.0.0.1:6379 [default: none]
    #[arg(long, value_name = "HOST:PORT", value_parser = value(host_port), help_heading = "Addresses")]
    #[arg(default_value_if("temporary", "true", "127.0.0.1:0"))]
    pub listen_redis: Option<String>,

    /// Allow the Redis commands FLUSHALL, and FLUSHDB on database 0
    ///
    /// They delete all keys, including those of etcd and HTTP clients.
    #[arg(long, switch(), help_heading = "Addresses")]
    pub redis_allow_flush: bool,

    /// Allow Redis clients to run Lua scripts
    #[arg(long, protective(), boolean(), value_name = "BOOL", default_value_t = true, help_heading = "Addresses")]
    pub redis_scripts: bool,

    /// Peer URLs to advertise to the other members, separated by + [default: those in --cluster, or
    /// loopback]
    ///
    /// With --join URL, the default is the local address of the connection to the cluster, with
    /// port 9021. To move a member, restart it with new URLs. It notifies the others.
    #[arg(long, list("+"), value_name = "URL+URL", value_parser = value(own_urls), help_heading = "Addresses")]
    #[arg(protective())]
    pub advertise_peer: Option<PeerUrls>,

    /// Addresses to listen on for peers [default: this member's peer URLs]
    #[arg(long, protective(), list(","), value_name = "HOST:PORT", value_parser = value(host_ports))]
    #[arg(help_heading = "Addresses")]
    pub listen_peer: Option<AddressList>,

    /// Client URLs to advertise in the member list [default: the listen address]
    ///
    /// If the server listens on all interfaces, the default prefers a host that other machines can
    /// reach.
    #[arg(long, value_name = "URL,URL", value_parser = value(client_urls), help_heading = "Addresses")]
    #[arg(additive(|list| client_urls(list).is_ok()))]
    pub advertise_client: Option<ClientUrls>,

    /// Address to advertise to Redis Sentinel clients [default: the listen address]
    ///
    /// If the server listens on all interfaces, the default prefers a host that other machines can
    /// reach.
    #[arg(long, value_name = "HOST:PORT", value_parser = value(advertised_address), help_heading = "Addresses")]
    pub advertise_redis: Option<String>,

    /// Web origins that may use the client port, including those of a reverse proxy
    #[arg(long, value_name = "URL,URL", value_parser = value(origins), help_heading = "Addresses")]
    #[arg(additive(|list| origins(list).is_ok()))]
    pub allow_origin: Option<Origins>,

    /// Directory for the log, the snapshots and this member's identity [default: raftkv-default,
    /// or raftkv-ID with --id, --cluster or --join]
    ///
    /// If raftkv-default does not exist but raftkv-1 does, the member uses raftkv-1. Never share or
    /// copy a data directory.
    #[arg(long, protective(), value_name = "DIR", help_heading = "Storage")]
    pub data_dir: Option<PathBuf>,

    /// Size of a WAL segment file, 16MiB to 1GiB. Only for tests
    #[arg(long, hide = true, value_name = "BYTES", default_value = "64MiB")]
    #[arg(default_value_if("temporary", "true", "16MiB"), value_parser = bytes(ranges::WAL_SEGMENT_BYTES))]
    #[doc(hidden)]
    pub wal_segment_bytes: u64,

    /// Memory that this member may use [default: the limit of its machine, container or service]
    ///
    /// The defaults of --quota-bytes and --client-memory-bytes are derived from it. The voter with
    /// the least memory limits --quota-bytes and --history-bytes for the whole cluster.
    #[arg(long, value_name = "BYTES", value_parser = bytes(ranges::MEMORY_BYTES), help_heading = "Storage")]
    pub memory_bytes: Option<u64>,

    /// Reject writes while keys and values use more memory than this [default: a third of the
    /// memory above 64MiB]
    ///
    /// If the voters have different values, the largest applies. It cannot exceed the default of
    /// the voter with the least memory, so for a larger quota, add memory.
    #[arg(long, value_name = "BYTES", value_parser = bytes(ranges::QUOTA_BYTES), help_heading = "Storage")]
    pub quota_bytes: Option<u64>,

    /// Size limit for the history of changes, which serves watches and historical reads [default:
    /// 64MiB, or a quarter of --quota-bytes if that is less]
    ///
    /// Raise it on all members to let `undo` and watches reach further back. Their memory caps it,
    /// and the history may always grow to 32MiB. `raftkv status -o plain` shows the limit in effect.
    #[arg(long, value_name = "BYTES", value_parser = bytes(ranges::HISTORY_BYTES), help_heading = "Storage")]
    pub history_bytes: Option<u64>,

    /// Take a snapshot after this many writes
    #[arg(long, value_name = "WRITES", default_value = "10000", value_parser = number(ranges::SNAPSHOT_COUNT))]
    #[arg(help_heading = "Snapshots")]
    pub snapshot_count: u64,

    /// Take a snapshot after this many bytes of log
    ///
    /// An eighth of this size also stays in memory, for followers that lag behind.
    #[arg(long, value_name = "BYTES", default_value = "64MiB", value_parser = bytes(ranges::SNAPSHOT_LOG_BYTES))]
    #[arg(default_value_if("temporary", "true", "4MiB"), help_heading = "Snapshots")]
    pub snapshot_log_bytes: u64,

    /// Number of snapshot files to keep. Only for tests
    #[arg(long, hide = true, value_name = "FILES", default_value = "2", value_parser = number(ranges::SNAPSHOT_KEEP))]
    #[doc(hidden)]
    pub snapshot_keep: usize,

    /// Heartbeat interval. Use the same value on all members
    #[arg(long, value_name = "TIME", default_value = "100ms", value_parser = duration(ranges::TICK))]
    #[arg(help_heading = "Timing")]
    pub tick: Duration,

    /// Election timeout, in ticks without a heartbeat. Use the same value on all members
    ///
    /// Each follower adds random jitter of up to the same length. If heartbeats have been regular
    /// and then stop, the election starts sooner: after 40% of the timeout, but at least 400ms.
    #[arg(long, value_name = "TICKS", default_value = "10", value_parser = number(ranges::ELECTION_TICKS))]
    #[arg(help_heading = "Timing")]
    pub election_ticks: usize,

    /// How long a request may wait for a leader and for its commit
    ///
    /// A write with an Idempotency-Key is rejected if it has reached no log after 15s.
    #[arg(long, value_name = "TIME", default_value = "5s", help_heading = "Timing")]
    #[arg(value_parser = duration(ranges::REQUEST_TIMEOUT))]
    pub request_timeout: Duration,

    /// Largest value that this member accepts from clients, up to 4MiB
    ///
    /// The keys and values in a transaction may total 4MiB.
    #[arg(long, value_name = "BYTES", default_value = "1536KiB", value_parser = bytes(ranges::MAX_VALUE_BYTES))]
    #[arg(help_heading = "Limits and logs")]
    pub max_value_bytes: u64,

    /// Maximum number of conditions, or of operations per branch, in an etcd transaction, up to
    /// 10000
    #[arg(long, value_name = "OPS", default_value = "128", value_parser = number(ranges::MAX_TXN_OPS))]
    #[arg(help_heading = "Limits and logs")]
    pub max_txn_ops: usize,

    /// Memory for all connections, requests, responses and watchers [default: a quarter of the
    /// memory above 128MiB, from 48MiB to 1GiB]
    ///
    /// When it runs low, large requests wait. As a last resort, the member disconnects slow clients
    /// and the user that holds the most memory.
    #[arg(long, value_name = "BYTES", value_parser = bytes(ranges::CLIENT_MEMORY_BYTES), help_heading = "Limits and logs")]
    pub client_memory_bytes: Option<u64>,

    /// Threads for clients and the store [default: one fewer than the CPUs, at least 1]
    ///
    /// Raft, the log and the snapshots have their own threads. More threads raise the peak
    /// throughput, and fewer use less CPU time per request.
    #[arg(long, value_name = "THREADS", value_parser = number(ranges::WORKER_THREADS), help_heading = "Limits and logs")]
    pub worker_threads: Option<usize>,

    /// Log requests that take longer, with their cause, in at most one line per 10s
    ///
    /// The member also logs a disk, a link or a pause that regularly takes a quarter of this time.
    #[arg(long, value_name = "TIME", default_value = "300ms", help_heading = "Limits and logs")]
    #[arg(value_parser = duration(ranges::SLOW_REQUEST_THRESHOLD))]
    pub slow_request_threshold: Duration,

    /// Format of the log lines on stderr
    #[arg(long, value_name = "FORMAT", default_value = "text", ignore_case = true, help_heading = "Limits and logs")]
    pub log_format: LogFormat,

    /// Log level: error, warn, info, debug or trace. RUST_LOG overrides it
    ///
    /// The debug level logs each request. For only those lines, set RUST_LOG=info,request=debug.
    #[arg(long, value_name = "LEVEL", default_value = "info", help_heading = "Limits and logs")]
    #[arg(value_parser = value(|text| text.parse::<tracing::Level>().map_err(|error| error.to_string())))]
    pub log_level: tracing::Level,

    #[command(flatten)]
    pub tls: TlsFlags,

    #[command(flatten)]
    pub backups: BackupFlags,

    #[command(flatten)]
    pub etcd: EtcdFlags,

    /// Whether the member is alone in its process. Only then does the resident memory of the
    /// process count against `memory_bytes`. This is not a flag: the `raftkv` program sets it.
    #[arg(skip)]
    pub owns_process: bool,

    /// Whether a port without TLS listens on all interfaces by default. This is not a flag: the
    /// `raftkv` program sets it in the container image.
    #[arg(skip)]
    pub listens_on_all_interfaces: bool,
}

impl Default for Config {
    /// Returns the defaults of all flags: one member on port 9121, with its data in
    /// `./raftkv-default`.
    fn default() -> Self {
        Config::from_flags(&[])
    }
}

impl Config {
    /// Returns the settings of a throwaway member: free ports on loopback, and a temporary
    /// directory.
    pub fn temporary() -> Self {
        Config::from_flags(&["--temporary"])
    }

    /// The defaults are part of the flags' definitions, so clap fills them in.
    fn from_flags(flags: &[&str]) -> Self {
        let definition = Config::augment_args(clap::Command::new("raftkv").no_binary_name(true));
        let config = definition.try_get_matches_from(flags).and_then(|matches| Config::from_arg_matches(&matches));
        config.expect("the defaults are valid")
    }

    /// Checks that the settings are valid and do not contradict each other. The error says what to
    /// change.
    pub fn check(&self) -> Result<(), String> {
        ranges::check(self)?;
        self.check_names()?;
        self.backups.schedule()?;
        self.etcd.version()?;
        if let Some(data_dir) = &self.data_dir
            && self.temporary
        {
            return Err(format!(
                "--temporary deletes its data, so it cannot use --data-dir {}; remove one of them. To choose where the \
                 data goes, set TMPDIR",
                data_dir.display()
            ));
        }
        if self.advertise_redis.is_some() && self.listen_redis.is_none() {
            return Err("--advertise-redis needs --listen-redis".to_owned());
        }
        self.tls.check(self.flag_with_https())
    }

    /// Checks the name and the addresses. A program that embeds a member sets these fields
    /// directly, so clap has not validated them.
    fn check_names(&self) -> Result<(), String> {
        let check = |flag: &str, text: &Option<String>, parse: fn(&str) -> Result<String, String>| match text {
            Some(text) => parse(text).map(drop).map_err(|why| format!("--{flag} {text:?}: {why}")),
            None => Ok(()),
        };
        check("name", &self.name, name)?;
        for (flag, addresses) in [
            ("listen", &self.listen),
            ("listen-plain", &self.listen_plain),
            ("listen-metrics", &self.listen_metrics),
            ("listen-peer", &self.listen_peer),
        ] {
            if let Some(text) = addresses.as_ref().map(|addresses| addresses.join(",")) {
                host_ports(&text).map_err(|why| format!("--{flag} {text:?}: {why}"))?;
            }
        }
        check("listen-redis", &self.listen_redis, host_port)?;
        check("advertise-redis", &self.advertise_redis, advertised_address)?;
        if let Some(urls) = &self.advertise_client
            && !(1..=URLS_MAX).contains(&urls.len())
        {
            return Err(format!("--advertise-client has {} URLs; use 1 to {URLS_MAX}", urls.len()));
        }
        Ok(())
    }

    /// Returns the first flag that has an `https://` peer URL.
    fn flag_with_https(&self) -> Option<&'static str> {
        let has_https = |urls: &[PeerUrl]| urls.iter().any(PeerUrl::asks_for_tls);
        if self.cluster.iter().any(|member| has_https(&member.urls)) {
            Some("--cluster")
        } else if self.advertise_peer.as_deref().is_some_and(has_https) {
            Some("--advertise-peer")
        } else if matches!(&self.join, Join::Through(urls) if has_https(urls)) {
            Some("--join")
        } else {
            None
        }
    }

    /// Returns whether the member has a cluster secret.
    pub fn has_secret(&self) -> bool {
        self.tls.sources().secret.is_some()
    }

    /// Returns whether a certificate can identify a client.
    pub fn has_client_ca(&self) -> bool {
        self.has_secret() || self.tls.sources().client_ca.is_some()
    }

    /// Returns whether clients need a certificate while authentication is off.
    pub fn requires_certificate(&self) -> bool {
        self.has_client_ca() && !self.tls.allow_plain
    }

    /// Returns whether `--cluster` is set. Its default stands for a single member at any address.
    fn has_member_list(&self) -> bool {
        self.cluster != [Member { id: MemberId(1), urls: vec![PeerUrl::default()] }]
    }

    /// Returns the options for the replicated log, which may keep `memory_bytes_max` in memory.
    pub fn log_options(&self, memory_bytes_max: u64, tls: Tls) -> Options {
        let mut options = Options::new(self.startup(), self.data_dir());
        options.durability = if self.temporary { Durability::Temporary } else { Durability::Durable };
        options.segment_bytes = self.wal_segment_bytes;
        options.tick = self.tick;
        options.election_ticks = self.election_ticks;
        options.request_timeout = self.request_timeout;
        options.is_last_resort = self.last_resort;
        options.snapshots = SnapshotPolicy {
            writes: self.snapshot_count,
            log_bytes: self.snapshot_log_bytes,
            files: self.snapshot_keep,
            memory_bytes_max,
        };
        options.listens_on_all_interfaces = self.listens_on_all_interfaces;
        options.tls = tls;
        options
    }

    fn startup(&self) -> Startup {
        let mut startup = Startup::new(if self.has_member_list() { self.cluster.clone() } else { Vec::new() });
        startup.id = self.id;
        startup.join = match &self.join {
            Join::No => None,
            Join::Listed => Some(Vec::new()),
            Join::Through(urls) => Some(urls.clone()),
        };
        startup.advertise = self.advertise_peer.clone();
        startup.moved_from = self.moved_from.clone().unwrap_or_default();
        startup.listen = self.listen_peer.clone();
        startup.rejoins_manually = !self.auto_rejoin;
        startup.replaces_etcd = self.etcd.drop_in.is_some();
        startup
    }
}

#[cfg(test)]
mod tests;
