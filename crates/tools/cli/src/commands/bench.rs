//! `raftkv bench`. It does not read `RAFTKV_ENDPOINTS`. Otherwise a forgotten variable could put
//! the load on a production cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{process, thread};

use clap::Args;
use raftkv_bench::{Arrivals, Consistency, Distribution, KEY_PREFIX, KEYS_MAX, Protocol, Report, Settings};
use raftkv_client::{Client, Credentials, Range};
use raftkv_config::VALUE_BYTES_MAX;
use raftkv_config::values::{bytes, duration, number, value};
use raftkv_log::ClientUrl;
use raftkv_process::Signals;

use crate::client::{DEFAULT_ENDPOINT, block_on};
use crate::error::{CommandError, Result, USAGE, succeed, warn};
use crate::security::Security;

const DURATION_DEFAULT: Duration = Duration::from_secs(10);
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
    raftkv bench --keys 1000000 --distribution sequential --stop-after 1000000 --warm-up 0s --keep-keys
  Put the same load on etcd over gRPC, where 64 clients share four HTTP/2 connections:
    raftkv bench --protocol etcd --connections 4 --pipeline 16 http://127.0.0.1:2379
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
/// use enough connections or --pipeline.
#[derive(Debug, Args)]
#[command(allow_negative_numbers = true, after_long_help = EXAMPLES)]
pub struct Bench {
    /// Server URLs; connections are assigned to them round-robin [default: 127.0.0.1:9121]
    #[arg(value_name = "ENDPOINT", value_parser = value(endpoint))]
    endpoints: Vec<String>,

    /// Server protocol
    #[arg(long, value_name = "PROTOCOL", default_value = "http")]
    protocol: Protocol,

    /// Number of connections, over all servers
    #[arg(long, value_name = "N", default_value = "64", value_parser = number(1..=50_000_usize))]
    #[arg(help_heading = "Load")]
    connections: usize,

    /// Maximum number of requests in flight on each connection
    ///
    /// With etcd, it is the number of clients that share a connection.
    #[arg(long, value_name = "N", default_value = "1", value_parser = number(1..=10_000_usize))]
    #[arg(help_heading = "Load")]
    pipeline: usize,

    /// Requests per second over all connections; selects an open loop
    #[arg(long, value_name = "N", value_parser = number(1..=100_000_000_u64), help_heading = "Load")]
    rate: Option<u64>,

    /// Spacing of the requests in an open loop. Tests use `fixed` for an exact count
    #[arg(long, value_name = "SPACING", default_value = "poisson", hide = true)]
    arrivals: Arrivals,

    /// Number of load generator threads
    #[arg(long, value_name = "N", default_value = "1", value_parser = number(1..=1024_usize), help_heading = "Load")]
    threads: usize,

    /// Duration of the measurement [default: 10s, or unlimited with --stop-after]
    #[arg(long, value_name = "TIME", value_parser = duration(DURATION_MIN..=DURATION_MAX), help_heading = "Load")]
    duration: Option<Duration>,

    /// Time for which the load runs before the measurement starts
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = duration(Duration::ZERO..=WARM_UP_MAX))]
    #[arg(help_heading = "Load")]
    warm_up: Duration,

    /// End the run after N operations, not counting the warm-up
    ///
    /// Without --duration, the run also ends when no operation has succeeded for --timeout.
    #[arg(long, value_name = "N", value_parser = number(1..=u64::MAX), help_heading = "Load")]
    stop_after: Option<u64>,

    /// Maximum time to wait for a response
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration(TIMEOUT_MIN..=TIMEOUT_MAX))]
    #[arg(help_heading = "Load")]
    timeout: Duration,

    /// Percentage of reads; the other operations are writes
    #[arg(long, value_name = "PERCENT", default_value = "0", value_parser = number(0..=100_u8))]
    #[arg(help_heading = "Operations")]
    reads: u8,

    /// Read consistency
    #[arg(long, value_name = "CONSISTENCY", default_value = "linearizable", help_heading = "Operations")]
    consistency: Consistency,

    /// Size of each value
    #[arg(long, value_name = "BYTES", default_value = "128", value_parser = bytes(0..=VALUE_BYTES_MAX))]
    #[arg(help_heading = "Operations")]
    value_bytes: u64,

    /// Number of keys
    #[arg(long, value_name = "N", default_value = "100000", value_parser = number(1..=KEYS_MAX))]
    #[arg(help_heading = "Operations")]
    keys: u64,

    /// How keys are chosen
    #[arg(long, value_name = "DISTRIBUTION", default_value = "uniform", help_heading = "Operations")]
    distribution: Distribution,

    /// Write every key before the load starts
    ///
    /// Failed writes are retried until none has succeeded for --timeout.
    #[arg(long, help_heading = "Operations")]
    preload: bool,

    /// Do not delete the keys under _bench/ at the end
    #[arg(long, help_heading = "Operations")]
    keep_keys: bool,

    /// Random seed; the same seed gives the same operations. Only `scripts/bench` needs it
    #[arg(long, value_name = "N", default_value = "1", value_parser = number(0..=u64::MAX), hide = true)]
    seed: u64,

    /// Format of the results on stdout
    #[arg(long, value_name = "FORMAT", default_value = "table", help_heading = "Output")]
    output: Format,

    #[command(flatten, next_help_heading = "Security")]
    security: Security,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Format {
    Table,
    Json,
}

impl Bench {
    pub fn run(self) -> Result<()> {
        // Unlike the client commands, a benchmark fails only with the exit codes 1 and 2.
        let classify =
            |error: CommandError| if error.exit_code() == USAGE { error } else { CommandError::failed(error) };
        let (settings, client) = self.settings().map_err(classify)?;
        raftkv_process::raise_open_files_limit();
        interrupt_on_signal(settings.interrupted.clone());

        let report = raftkv_bench::run(&settings);
        // A failed run has written nothing, unless it has failed during the preload.
        let has_written = settings.preload || (report.is_ok() && settings.reads_percent < 100);
        let outcome = if settings.interrupted.load(Ordering::Relaxed) {
            Err(CommandError::failed("the load was interrupted"))
        } else {
            report.map_err(CommandError::failed).and_then(|report| self.print(&report))
        };

        if has_written && !self.keep_keys {
            let deleted = block_on(delete_keys(client, settings.protocol));
            if let Err(error) = deleted {
                warn(format_args!(
                    "cannot delete the keys of the load: {error}. Run: raftkv del {KEY_PREFIX} --prefix"
                ));
            }
        }
        outcome
    }

    /// Writes the results to stdout. Fails if no operation succeeded.
    fn print(&self, report: &Report) -> Result<()> {
        match self.output {
            Format::Table => succeed(report.to_string().trim_end())?,
            Format::Json => succeed(serde_json::to_string_pretty(report).expect("a report is serializable"))?,
        }
        if report.operations == 0 {
            let failures = raftkv_bench::failures_line(&report.failures);
            return Err(CommandError::Failed(format!("no operation succeeded: {failures}")));
        }
        Ok(())
    }

    fn settings(&self) -> Result<(Settings, Client)> {
        let connections = self.connections;
        let servers = self.endpoints.len();
        if connections < servers {
            return Err(CommandError::Usage(format!(
                "--connections \"{connections}\": use at least one for each of the {servers} endpoints"
            )));
        }
        let urls = if servers == 0 { DEFAULT_ENDPOINT.to_owned() } else { self.endpoints.join(",") };
        let client = self.security.client(&urls)?.timeout(self.timeout);
        let addresses = client.endpoints().iter().filter_map(|url| Some(url.split_once("://")?.1.to_owned()));
        let authorization = block_on(authorize(client.clone(), self.protocol))?;
        let default_duration = if self.stop_after.is_some() { None } else { Some(DURATION_DEFAULT) };
        let settings = Settings {
            endpoints: addresses.collect(),
            tls: client.tls().cloned(),
            authorization,
            protocol: self.protocol,
            connections,
            pipeline: self.pipeline,
            threads: self.threads,
            rate: self.rate.map(|rate| rate as f64),
            arrivals: self.arrivals,
            reads_percent: self.reads,
            consistency: self.consistency,
            value_bytes: self.value_bytes as usize,
            keys: self.keys,
            distribution: self.distribution,
            duration: self.duration.or(default_duration),
            warm_up: self.warm_up,
            stop_after: self.stop_after,
            preload: self.preload,
            timeout: self.timeout,
            seed: self.seed,
            interrupted: Arc::default(),
        };
        Ok((settings, client))
    }
}

/// The first signal ends the load, so that its keys can be deleted. The second one exits.
fn interrupt_on_signal(interrupted: Arc<AtomicBool>) {
    let listen = async move {
        let mut signals = Signals::listen().map_err(CommandError::Runtime)?;
        signals.next().await;
        interrupted.store(true, Ordering::Relaxed);
        Ok(signals.next().await)
    };
    thread::spawn(|| match block_on(listen) {
        // Shells report a process that a signal has killed with this exit code.
        Ok(signal) => process::exit(128 + signal),
        Err(error) => warn(format_args!("a signal will leave the keys of the load behind: {error}")),
    });
}

/// Returns the `Authorization` header for the load's requests.
///
/// It first tests TLS and the credentials with one request, which fails with a clear error. The
/// load itself would only count its failures.
async fn authorize(client: Client, protocol: Protocol) -> Result<Option<String>> {
    if protocol == Protocol::Etcd {
        return Ok(client.etcd_token().await?);
    }
    let authorization = client.current_credentials().map(Credentials::authorization);
    if protocol == Protocol::Http && (authorization.is_some() || client.tls().is_some()) {
        client.members_stale().await?;
    }
    Ok(authorization)
}

async fn delete_keys(client: Client, protocol: Protocol) -> Result<()> {
    match protocol {
        Protocol::Etcd => {
            let range_end = raftkv_store::KeyRange::Prefix(KEY_PREFIX.as_bytes().into()).end().unwrap_or_default();
            client.etcd_delete_range(KEY_PREFIX.as_bytes(), &range_end).await?;
        }
        Protocol::Http | Protocol::Plain => {
            client.delete_range(&Range::Prefix(KEY_PREFIX.into())).await?;
        }
    }
    Ok(())
}

fn endpoint(text: &str) -> Result<String, String> {
    // A pasted URL often ends with a slash.
    let url = ClientUrl::parse(text.strip_suffix('/').unwrap_or(text)).map(|url| url.to_string());
    url.map_err(|_| "use http://HOST:PORT or https://HOST:PORT, for example http://127.0.0.1:9121".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(clap::Parser)]
    struct Cli {
        #[command(flatten)]
        bench: Bench,
    }

    fn try_parse(line: &str) -> Result<(Settings, Bench), String> {
        let args = crate::arguments::normalize(format!("raftkv bench {line}").split_whitespace().map(Into::into));
        let cli: Cli = clap::Parser::try_parse_from(&args[1..]).map_err(|error| error.to_string())?;
        let (settings, _) = cli.bench.settings().map_err(|failure| failure.to_string())?;
        Ok((settings, cli.bench))
    }

    #[test]
    fn no_flags_load_the_default_node() {
        let (settings, flags) = try_parse("").unwrap();
        assert_eq!((&settings.endpoints[..], settings.protocol), (&["127.0.0.1:9121".to_owned()][..], Protocol::Http));
        assert_eq!((settings.connections, settings.pipeline, settings.rate, settings.reads_percent), (64, 1, None, 0));
        assert_eq!((settings.value_bytes, settings.keys, settings.duration), (128, 100_000, Some(DURATION_DEFAULT)));
        assert_eq!(flags.output, Format::Table);
        assert_eq!(try_parse("--stop-after 5").unwrap().0.duration, None);
    }

    #[test]
    fn every_flag_is_parsed() {
        let line = "--protocol etcd --connections 4 --pipeline 16 --rate 1000 --arrivals fixed --threads 2 --duration 3s \
                    --warm-up 0s --stop-after 7 --timeout 5s --reads 90 --consistency stale --value-bytes 1KiB --keys \
                    9 --distribution sequential --preload --seed 0 --output json http://a:1/ http://[::1]:2";
        for line in [line.to_owned(), line.replace("--", "-")] {
            let (settings, flags) = try_parse(&line).unwrap();
            assert_eq!(settings.endpoints, ["a:1", "[::1]:2"]);
            assert_eq!(
                (settings.protocol, settings.connections, settings.pipeline, settings.threads),
                (Protocol::Etcd, 4, 16, 2)
            );
            assert_eq!(
                (settings.rate, settings.arrivals, settings.stop_after),
                (Some(1000.0), Arrivals::Fixed, Some(7))
            );
            assert_eq!((settings.duration, settings.warm_up), (Some(Duration::from_secs(3)), Duration::ZERO));
            assert_eq!((settings.timeout, settings.reads_percent), (Duration::from_secs(5), 90));
            assert_eq!((settings.consistency, settings.value_bytes, settings.keys), (Consistency::Stale, 1024, 9));
            assert_eq!((settings.distribution, settings.preload, settings.seed), (Distribution::Sequential, true, 0));
            assert_eq!(flags.output, Format::Json);
        }
    }

    /// The error names the flag and its value, and says what is valid.
    #[test]
    fn invalid_flag_is_explained() {
        for (typed, parts) in [
            ("--connections 0", ["'0' for '--connections", "from 1 to 50000"]),
            ("--connections 1 http://a:1 http://b:1", ["--connections \"1\"", "each of the 2 endpoints"]),
            ("--pipeline -1", ["'-1' for '--pipeline", "from 1 to 10000"]),
            ("--rate fast", ["'fast' for '--rate", "an integer"]),
            ("--arrivals often", ["'often' for '--arrivals", "poisson, fixed"]),
            ("--threads 0", ["'0' for '--threads", "from 1"]),
            ("--duration 10", ["'10' for '--duration", "from 100ms"]),
            ("--warm-up 2h", ["'2h' for '--warm-up", "from 0s to 1h"]),
            ("--stop-after 0", ["'0' for '--stop-after", "from 1"]),
            ("--timeout 0s", ["'0s' for '--timeout", "from 10ms to 10m"]),
            ("--reads 101", ["'101' for '--reads", "from 0 to 100"]),
            ("--consistency strong", ["'strong' for '--consistency", "linearizable, stale"]),
            ("--value-bytes 5MiB", ["'5MiB' for '--value-bytes", "to 4 MiB"]),
            ("--keys 0", ["'0' for '--keys", "from 1 to 100000000000"]),
            ("--distribution normal", ["'normal' for '--distribution", "uniform, sequential"]),
            ("--seed x", ["'x' for '--seed", "an integer"]),
            ("--protocol redis", ["'redis' for '--protocol", "http, etcd]"]),
            ("--output xml", ["'xml' for '--output", "table, json"]),
            ("--output", ["a value is required", "--output <FORMAT>"]),
            ("--preload=yes", ["unexpected value 'yes'", "--preload"]),
            ("127.0.0.1:9121", ["'127.0.0.1:9121' for '[ENDPOINT]", "use http://HOST:PORT"]),
            ("https://a:1 http://b:1", ["mixes https:// and http://", "use one scheme"]),
            ("http://a:1 http://a/x", ["'http://a/x' for '[ENDPOINT]", "use http://HOST:PORT"]),
            ("--conections 1", ["unexpected argument '--conections'", "'--connections'"]),
            ("--qqqq", ["unexpected argument '--qqqq'", "--help"]),
        ] {
            let error = try_parse(typed).map(drop).expect_err(typed);
            assert!(parts.iter().all(|part| error.contains(part)), "{typed}: {error}");
        }
    }
}
