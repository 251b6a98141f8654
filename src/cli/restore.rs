//! `raftkv restore`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use raftkv_log::cluster::{Member, PeerUrl};

use super::exit::{complain, printed_line};
use crate::config::CLUSTER_DEFAULT;
use crate::offline;

const EXAMPLES: &str = "\
The new cluster has one member and an identity of its own. Start it, and let other machines join it:
  raftkv restore monday.raftkv --data-dir /var/lib/raftkv
  raftkv --data-dir /var/lib/raftkv --advertise-peer http://10.0.0.1:9021

All revisions rise by 1,000,000,000, so clients notice that the store is another one.";

/// Make the data directory of a new cluster from a backup
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Restore {
    /// A file that `raftkv backup` or, from raftkv, `etcdctl snapshot save` has written
    file: PathBuf,

    /// The new directory
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,

    #[command(flatten)]
    new_store: NewStore,
}

/// Revisions that a new store skips, as etcd's tools do. At 50,000 writes per second, they last for
/// 5 hours.
const SKIPPED_REVISIONS_DEFAULT: u64 = 1_000_000_000;
/// Many JSON readers know no whole numbers above 53 bits.
const SKIPPED_REVISIONS_MAX: u64 = 1 << 50;

// The options that `restore` and `recover` share.
#[derive(Debug, Args)]
pub struct NewStore {
    /// Raise the revision by this number, so that it is above all that clients have seen
    ///
    /// Add 1000000000 for each other restore or rescue since this data was written.
    #[arg(
        long, value_name = "N", default_value_t = SKIPPED_REVISIONS_DEFAULT,
        value_parser = clap::value_parser!(u64).range(1..=SKIPPED_REVISIONS_MAX)
    )]
    pub bump_revision: u64,
}

impl Restore {
    pub fn run(self) -> ExitCode {
        let urls = vec![PeerUrl::parse(CLUSTER_DEFAULT).expect("the default is valid")];
        match offline::restore(&self.file, &self.data_dir, Member { id: 1, urls }, self.new_store.bump_revision) {
            Ok(summary) => {
                let dir = self.data_dir.display();
                printed_line(format_args!("{summary} restored; start it with: raftkv --data-dir {dir}"))
            }
            Err(error) => complain(error, 1),
        }
    }
}
