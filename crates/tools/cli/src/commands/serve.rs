//! The help of `raftkv serve`, the default command. `daemon` runs it.

use clap::Args;
use raftkv_config::Config;

const EXAMPLES: &str = "\
Durations look like 100ms, 5s or 1h30m. Sizes look like 65536, 64KiB or 1.5GiB. A single dash works, too: -id 1.

Environment:
  Each flag has a variable: RAFTKV_ELECTION_TICKS=20 means --election-ticks 20. A flag overrides its variable,
  which overrides --config. A repeated list of origins, names or keys adds up.
  RUST_LOG selects what is logged: info, debug, or for example warn,raftkv_node=debug.

Examples:
  Start one member:
    raftkv

  Start a throwaway member for a test. It prints its addresses as JSON:
    raftkv --temporary

  Start a cluster. Use the same line on all three machines, also after a disk is lost or a backup is restored:
    raftkv --cluster http://kv1:9021,http://kv2:9021,http://kv3:9021

  Start three members on one machine, each in its own terminal. The first line is the same in all three:
    members=http://127.0.0.1:12379,http://127.0.0.1:22379,http://127.0.0.1:32379
    raftkv --id 1 --cluster $members --port 12380
    raftkv --id 2 --cluster $members --port 22380
    raftkv --id 3 --cluster $members --port 32380

  Write to one member, read from another, and show the status of the third:
    curl http://127.0.0.1:12380/my-key -XPUT -d hello
    curl http://127.0.0.1:32380/my-key
    curl http://127.0.0.1:22380/status

Exit codes:
  0  stopped by SIGTERM or SIGINT, or removed from the cluster
  1  stopped by a fault, which the last log line explains
  2  cannot start with these flags";

/// Start a server
///
/// A write is acknowledged after a majority of the members has it on disk. Every member serves
/// reads and writes while a majority is running.
#[derive(Debug, Args)]
#[command(allow_negative_numbers = true, after_long_help = EXAMPLES)]
pub struct Serve {
    #[command(flatten)]
    pub config: Config,
    // The warnings about settings without an effect. `lib.rs` fills this in after parsing.
    #[arg(skip)]
    pub warnings: Vec<String>,
}
