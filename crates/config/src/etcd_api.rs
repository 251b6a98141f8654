//! The flags for etcd's clients and tools.

use std::net::IpAddr;
use std::time::Duration;

use clap::Args;
use raftkv_front_end::{ETCD_VERSION, EtcdVersion};
use raftkv_store::{AutoCompaction, LoginPolicy};

use crate::kind::Declare;
use crate::ranges;
use crate::values::{duration, value};

/// How the member presents itself to etcd's clients and tools.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "etcd API")]
pub struct EtcdFlags {
    /// Also export etcd's metrics, for existing dashboards and alerts
    #[arg(long, switch())]
    pub etcd_metrics: bool,

    /// The etcd version to report to clients
    ///
    /// Some clients and installers check it. The API is the same with any version.
    #[arg(long, value_name = "VERSION", default_value = ETCD_VERSION, value_parser = value(version))]
    pub etcd_version: String,

    /// Time between progress notifications, for idle watchers that ask for them
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration(ranges::ETCD_PROGRESS_INTERVAL))]
    pub etcd_progress_interval: Duration,

    /// This is not a flag: `raftkv etcd` sets it.
    #[arg(skip)]
    pub drop_in: Option<DropIn>,

    /// This is not a flag either: `raftkv etcd` sets it from `--auto-compaction-retention`.
    #[arg(skip)]
    pub auto_compaction: Option<AutoCompaction>,
}

/// The settings of a member that is a drop-in replacement for etcd. `crates/config/README.md`
/// lists what such a member does differently.
#[derive(Debug, Clone, Copy)]
pub struct DropIn {
    /// From `--bcrypt-cost`, `--auth-token` and `--auth-token-ttl`.
    pub logins: LoginPolicy,
    /// Whether a peer's certificate must name the address that it connects from.
    pub verifies_peer_address: bool,
    /// The address from which this member connects to its peers. `None` leaves it to the system.
    pub peer_source: Option<IpAddr>,
}

impl EtcdFlags {
    /// Returns the version to report. The error says what to change.
    pub fn version(&self) -> Result<EtcdVersion, String> {
        self.etcd_version.parse().map_err(|why| format!("--etcd-version is {:?}: {why}", self.etcd_version))
    }
}

fn version(text: &str) -> Result<String, String> {
    text.parse::<EtcdVersion>().map(|version| version.to_string())
}
