//! `raftkv bench`. It does not read `RAFTKV_ENDPOINTS`. Otherwise a forgotten variable could put
//! the load on a production cluster.
//!
//! The load generator is a program of its own, `raftkv-bench`, so that `cargo run` need not build
//! it. Its flags are defined here, for the help, the completions and the man page.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use std::{env, io};

use clap::Args;
use raftkv_config::VALUE_BYTES_MAX;
use raftkv_config::values::{bytes, duration, number, peer_url, value};
use serde::Serialize;

use crate::error::{CommandError, Result};
use crate::security::Security;

const PROGRAM: &str = "raftkv-bench";

/// The number of keys that fit into the 11 digits of a key's name.
pub const KEYS_MAX: u64 = 100_000_000_000;

const DURATION_MIN: Duration = Duration::from_millis(100);
const DURATION_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
const WARM_UP_MAX: Duration = Duration::from_secs(3600);
const TIMEOUT_MIN: Duration = Duration::from_millis(10);
const TIMEOUT_MAX: Duration = Duration::from_secs(600);

const EXAMPLES: &str = "\
Examples:
  Measure the highest write throughput of the member at http://127.0.0.1:9121, with 64 connections for 10 seconds:
    raftkv bench
  Measure the latency of three members at 5000 requests per second, 90 % of them reads. Write every key first:
    raftkv bench --preload --rate 5000 --reads 90 --duration 30s \\
        http://127.0.0.1:12380 http://127.0.0.1:22380 http://127.0.0.1:32380
  Send one write at a time, and print the results as JSON:
    raftkv bench --connections 1 --output json
  Write a million keys once:
    raftkv bench --keys 1000000 --distribution sequential \\
      --stop-after 1000000 --warm-up 0s --keep-keys
  Put the same load on etcd over gRPC, where 64 clients share four HTTP/2 connections:
    raftkv bench --protocol etcd --connections 4 --pipeline 16 \\
      http://127.0.0.1:2379
  Load a secured cluster as a user who may write the prefix _bench/:
    raftkv bench --cacert ca.crt --user bench https://kv1:9121

Exit codes: 0 at least one operation succeeded; 1 no operation succeeded, or a server could not be reached at the \
start; 2 a flag is invalid.";

/// Send writes and reads to servers, and report throughput and latency
///
/// The load uses the keys under _bench/, and deletes all keys with that prefix at the end.
///
/// Without --rate, each connection sends its next request when it has the response to the last one
/// (a closed loop). This measures the highest throughput.
///
/// With --rate, requests are sent at a given rate, however slow the responses are (an open loop).
/// This measures how long users wait. Latency counts from when a request was due. Each request is
/// assigned to a connection in advance. It waits for that connection even if others are free, so
/// use enough connections.
#[derive(Debug, Args)]
#[command(version, allow_negative_numbers = true, after_long_help = EXAMPLES)]
pub struct Bench {
    /// Server URLs; connections are assigned to them round-robin [default: http://127.0.0.1:9121]
    #[arg(value_name = "ENDPOINT", value_parser = value(endpoint))]
    pub endpoints: Vec<String>,

    /// Server protocol
    #[arg(long, value_name = "PROTOCOL", default_value = "http")]
    pub protocol: BenchProtocol,

    /// Number of connections, over all servers
    #[arg(long, value_name = "N", default_value = "64", value_parser = number(1..=50_000_usize))]
    #[arg(help_heading = "Load")]
    pub connections: usize,

    /// Maximum number of requests in flight on each connection
    ///
    /// Values above 1 require --protocol etcd.
    #[arg(long, value_name = "N", default_value = "1", value_parser = number(1..=10_000_usize))]
    #[arg(help_heading = "Load")]
    pub pipeline: usize,

    /// Requests per second over all connections; selects an open loop
    #[arg(long, value_name = "N", value_parser = number(1..=100_000_000_u64), help_heading = "Load")]
    pub rate: Option<u64>,

    /// Spacing of the requests in an open loop. Tests use `fixed` for an exact count
    #[arg(long, value_name = "SPACING", default_value = "poisson", hide = true)]
    pub arrivals: Arrivals,

    /// Number of load generator threads
    #[arg(long, value_name = "N", default_value = "1", value_parser = number(1..=1024_usize), help_heading = "Load")]
    pub threads: usize,

    /// Duration of the measurement [default: 10s, or unlimited with --stop-after]
    #[arg(long, value_name = "TIME", value_parser = duration(DURATION_MIN..=DURATION_MAX), help_heading = "Load")]
    pub duration: Option<Duration>,

    /// Time for which the load runs before the measurement starts
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = duration(Duration::ZERO..=WARM_UP_MAX))]
    #[arg(help_heading = "Load")]
    pub warm_up: Duration,

    /// End the run after N operations, not counting the warm-up
    ///
    /// Without --duration, the run also ends when no operation has succeeded for --timeout.
    #[arg(long, value_name = "N", value_parser = number(1..=u64::MAX), help_heading = "Load")]
    pub stop_after: Option<u64>,

    /// Maximum time to wait for a response
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration(TIMEOUT_MIN..=TIMEOUT_MAX))]
    #[arg(help_heading = "Load")]
    pub timeout: Duration,

    /// Percentage of reads; the other operations are writes
    #[arg(long, value_name = "PERCENT", default_value = "0", value_parser = number(0..=100_u8))]
    #[arg(help_heading = "Operations")]
    pub reads: u8,

    /// How writes are sent. Only `scripts/bench` needs it
    #[arg(long, value_name = "KIND", default_value = "plain", conflicts_with = "reads", hide = true)]
    pub writes: WriteKind,

    /// Read consistency
    #[arg(long, value_name = "CONSISTENCY", default_value = "linearizable", help_heading = "Operations")]
    pub consistency: Consistency,

    /// Size of each value
    #[arg(long, value_name = "BYTES", default_value = "128", value_parser = bytes(0..=VALUE_BYTES_MAX))]
    #[arg(help_heading = "Operations")]
    pub value_bytes: u64,

    /// Number of keys
    #[arg(long, value_name = "N", default_value = "100000", value_parser = number(1..=KEYS_MAX))]
    #[arg(help_heading = "Operations")]
    pub keys: u64,

    /// How keys are chosen
    #[arg(long, value_name = "DISTRIBUTION", default_value = "uniform", help_heading = "Operations")]
    pub distribution: Distribution,

    /// Write every key before the load starts
    ///
    /// Failed writes are retried until none has succeeded for --timeout.
    #[arg(long, help_heading = "Operations")]
    pub preload: bool,

    /// Do not delete the keys under _bench/ at the end
    #[arg(long, help_heading = "Operations")]
    pub keep_keys: bool,

    /// Random seed; the same seed gives the same operations. Only `scripts/bench` needs it
    #[arg(long, value_name = "N", default_value = "1", value_parser = number(0..=u64::MAX), hide = true)]
    pub seed: u64,

    /// Format of the results on stdout
    #[arg(long, value_name = "FORMAT", default_value = "table", help_heading = "Output")]
    pub output: ReportFormat,

    #[command(flatten, next_help_heading = "Security")]
    pub security: Security,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum ReportFormat {
    Table,
    Json,
}

/// The protocol of the servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum BenchProtocol {
    /// raftkv's HTTP API.
    Http,
    /// etcd's gRPC API.
    Etcd,
    /// Any HTTP server that responds to raftkv's requests with 2xx. Only `scripts/bench` needs it.
    #[value(hide = true)]
    Plain,
}

/// How writes reach raftkv's HTTP API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum WriteKind {
    /// A bare `PUT`.
    Plain,
    /// A `PUT` with a random `Idempotency-Key`.
    Idempotent,
    /// A put of the Rust client.
    Client,
    /// A put of the Rust client with a TTL, which each further write of the key extends.
    Session,
}

/// The consistency of reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Consistency {
    Linearizable,
    Stale,
}

/// How keys are chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Distribution {
    Uniform,
    /// All connections share one sequence, which starts again after the last key.
    Sequential,
}

/// How the requests of an open loop are spaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Arrivals {
    /// Random, as from many independent users.
    Poisson,
    /// At equal intervals.
    Fixed,
}

impl Bench {
    /// Replaces this process with the load generator, which parses the same arguments again.
    pub fn run(self) -> Result<()> {
        let beside = env::current_exe().map(|program| program.with_file_name(PROGRAM));
        let program = beside.ok().filter(|path| path.exists()).unwrap_or(PathBuf::from(PROGRAM));
        // The first two arguments are `raftkv bench`.
        let error = Command::new(&program).args(env::args_os().skip(2)).exec();
        if error.kind() == io::ErrorKind::NotFound {
            return Err(CommandError::Failed(format!(
                "{PROGRAM}, the load generator, is neither beside raftkv nor on the PATH. The packages include it. \
                 From the source, install it with: cargo install --locked --path crates/tools/bench"
            )));
        }
        Err(CommandError::Failed(format!("cannot run {}: {error}", program.display())))
    }
}

fn endpoint(text: &str) -> Result<String, String> {
    let url = peer_url(text).map(|url| url.to_url(url.asks_for_tls()));
    url.map_err(|_| "use http://HOST:PORT or https://HOST:PORT, for example http://127.0.0.1:9121".to_owned())
}
