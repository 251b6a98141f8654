//! `raftkv restore`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use raftkv_log::{Member, PeerUrl};

use crate::cli::error::{FAILED, fail, succeed};
use crate::config::CLUSTER_DEFAULT;
use crate::offline;

const EXAMPLES: &str = "\
The new cluster has one member and a new cluster ID. Start it, then join the other machines to it:
  raftkv restore monday.raftkv --data-dir /var/lib/raftkv
  raftkv --data-dir /var/lib/raftkv --advertise-peer http://10.0.0.1:9021

Revisions increase by 1,000,000,000, so that clients notice the restore.";

/// Create the data directory of a new cluster from a backup
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Restore {
    /// A raftkv backup, written by `raftkv backup` or `etcdctl snapshot save`
    file: PathBuf,

    /// The data directory to create
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,

    #[command(flatten)]
    new_cluster: NewCluster,
}

/// Revisions that a new cluster skips, as with etcd's tools: 5 hours at 50,000 writes per second.
const SKIPPED_REVISIONS_DEFAULT: u64 = 1_000_000_000;
/// Many JSON parsers cannot represent integers above 53 bits.
const SKIPPED_REVISIONS_MAX: u64 = 1 << 50;

// The options that `restore` and `recover` share.
#[derive(Debug, Args)]
pub struct NewCluster {
    /// Increase the revision by N, so that it exceeds every revision that clients have seen
    ///
    /// Add 1000000000 for each other restore or recovery since this data was written.
    #[arg(
        long, value_name = "N", default_value_t = SKIPPED_REVISIONS_DEFAULT,
        value_parser = clap::value_parser!(u64).range(1..=SKIPPED_REVISIONS_MAX)
    )]
    pub bump_revision: u64,
}

impl Restore {
    pub fn run(self) -> ExitCode {
        let urls = vec![PeerUrl::parse(CLUSTER_DEFAULT).expect("the default is valid")];
        match offline::restore(&self.file, &self.data_dir, Member { id: 1, urls }, self.new_cluster.bump_revision) {
            Ok(summary) => {
                let dir = self.data_dir.display();
                succeed(format_args!("{summary} restored; start it with: raftkv --data-dir {dir}"))
            }
            Err(error) => fail(error, FAILED),
        }
    }
}
