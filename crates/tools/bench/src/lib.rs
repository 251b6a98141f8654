//! The load generator behind `raftkv bench`. A run connects, writes every key if asked to, warms
//! up, and then measures. The generator knows servers by their protocol only, so it can put the
//! same load on etcd or on a plain HTTP server.
//!
//! `command` turns the flags into a run. Each `worker` thread runs many connections. `source` says
//! which operation comes next, and when. `http1`, `etcd` and `library` send it. `stats` counts the
//! outcomes, and `report` presents them.

pub mod command;
mod context;
mod etcd;
mod http1;
mod keys;
mod library;
mod report;
mod schedule;
mod server;
mod source;
mod stats;
mod timer;
mod worker;

use std::io::{self, IsTerminal, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::header::HeaderValue;
use raftkv_base::counted;
use raftkv_cli::load_generator::{Arrivals, BenchProtocol, Consistency, Distribution, WriteKind};
use raftkv_client::Client;
use rustix::time::{ClockId, clock_gettime};

pub use self::keys::KEY_PREFIX;
use self::keys::KeyChooser;
pub use self::report::{BenchReport, failures_line};
use self::schedule::RunTimes;
use self::server::TargetServer;
use self::source::{Load, Remaining};
use self::stats::{RunProgress, Stats};
use self::worker::Worker;

/// Longer than any run. Used when only the number of operations ends the run.
const UNLIMITED: Duration = Duration::from_secs(30 * 24 * 3600);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The settings of a run. They include credentials, so they do not implement `Debug`.
#[derive(Clone)]
pub struct Settings {
    /// `HOST:PORT` of each server. Connections are assigned to them round-robin.
    pub endpoints: Vec<String>,
    /// `None` for servers without TLS.
    pub tls: Option<raftkv_tls::ClientConfig>,
    /// The value of the `Authorization` header.
    pub authorization: Option<HeaderValue>,
    pub protocol: BenchProtocol,
    pub writes: WriteKind,
    /// The client that sends the writes, if their kind needs one.
    pub client: Option<Client>,
    pub connections: usize,
    /// The maximum number of requests in flight on each connection. Always 1 for HTTP/1.
    pub pipeline: usize,
    pub threads: usize,
    /// Requests per second over all connections. `None` selects a closed loop, which sends each
    /// request after the previous response.
    pub rate: Option<f64>,
    pub arrivals: Arrivals,
    pub reads_percent: u8,
    pub consistency: Consistency,
    pub value_bytes: usize,
    pub keys: u64,
    pub distribution: Distribution,
    /// `None` if only `stop_after` ends the run.
    pub duration: Option<Duration>,
    pub warm_up: Duration,
    /// The number of operations to send after the warm-up.
    pub stop_after: Option<u64>,
    /// Whether to write every key once before the warm-up.
    pub preload: bool,
    /// How long a request may wait for its response.
    pub timeout: Duration,
    pub seed: u64,
    /// Ends the load early when it is set. The report of such a run is meaningless.
    pub interrupted: Arc<AtomicBool>,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{endpoint}: cannot connect: {why}")]
    Unreachable { endpoint: String, why: String },
    #[error("--preload failed: {written} of {} written; {failures}", counted(keys, "key"))]
    Preload { written: u64, keys: u64, failures: String },
    #[error("cannot start a thread: {0}")]
    Start(#[from] io::Error),
}

/// Runs a benchmark, starting with its preload. Shows the progress if stderr is a terminal.
pub fn run(settings: &Settings) -> Result<BenchReport, Error> {
    for endpoint in &settings.endpoints {
        check_reachable(endpoint)
            .map_err(|error| Error::Unreachable { endpoint: endpoint.clone(), why: error.to_string() })?;
    }
    if settings.preload {
        preload(settings)?;
    }
    let retry_failures = false;
    let finished = run_load(settings, "load", retry_failures)?;
    Ok(BenchReport::new(settings, &finished))
}

/// Writes every key once.
fn preload(settings: &Settings) -> Result<(), Error> {
    let keys = settings.keys;
    let settings = Settings {
        rate: None,
        reads_percent: 0,
        distribution: Distribution::Sequential,
        duration: None,
        warm_up: Duration::ZERO,
        stop_after: Some(keys),
        preload: false,
        ..settings.clone()
    };
    let retry_failures = true;
    let stats = run_load(&settings, "preload", retry_failures)?.stats;
    let written = stats.writes.len();
    if written < keys {
        return Err(Error::Preload { written, keys, failures: failures_line(&stats.failures) });
    }
    Ok(())
}

fn check_reachable(endpoint: &str) -> io::Result<()> {
    let mut last = io::Error::other("the host name does not resolve to an address");
    for address in endpoint.to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, Duration::from_secs(5)) {
            Ok(_) => return Ok(()),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// The results of a load that has ended.
struct FinishedLoad {
    stats: Stats,
    timeline: RunTimes,
    /// CPU time of the load generator, warm-up included.
    cpu_seconds: f64,
    /// Whether all operations of `stop_after` were sent, perhaps before the end of `duration`.
    reached_stop_after: bool,
}

/// Starts the workers, lets them begin at the same time, and waits until they end.
fn run_load(settings: &Settings, name: &str, retry_failures: bool) -> Result<FinishedLoad, Error> {
    let settings = &Arc::new(settings.clone());
    let keys = KeyChooser::new(settings.distribution, settings.keys);
    let budget = Arc::new(Remaining::new(settings.stop_after));
    let load = Load { keys, settings: settings.clone(), budget, retry_failures };
    let value = random_value(settings.value_bytes, settings.seed);
    let servers = Vec::from_iter(settings.endpoints.iter().map(|address| TargetServer::new(address, settings)));
    let threads = settings.threads.min(settings.connections);
    let first =
        Worker { settings: settings.clone(), load, servers, value, progress: Arc::default(), thread: 0, threads };

    // Each worker reports on `ready` once it has connected, and then waits for the timeline.
    let (ready_sender, ready) = mpsc::channel();
    let mut starts = Vec::new();
    let mut handles = Vec::new();
    for thread in 0..threads {
        let (start_sender, start) = mpsc::channel();
        let worker = Worker { thread, ..first.clone() };
        let ready = ready_sender.clone();
        starts.push(start_sender);
        let name = format!("bench-{thread}");
        handles.push(thread::Builder::new().name(name).spawn(move || worker.run(&ready, &start))?);
    }
    drop(ready_sender);
    for _ in 0..threads {
        ready.recv().expect("each worker reports before it ends")?;
    }

    let start = Instant::now();
    let measured_from = start + settings.warm_up;
    let timeline = RunTimes { start, measured_from, end: measured_from + settings.duration.unwrap_or(UNLIMITED) };
    let cpu_before = cpu_seconds();
    for start in starts {
        start.send(timeline).expect("each worker waits for its start");
    }
    show_progress(&ready, &first.progress, name, timeline);

    let mut stats = Stats::new(timeline, first.progress);
    for handle in handles {
        stats.merge(&handle.join().expect("a panic ends the process").expect("each worker has started"));
    }
    let cpu_seconds = cpu_seconds() - cpu_before;
    Ok(FinishedLoad { stats, timeline, cpu_seconds, reached_stop_after: first.load.budget.is_spent() })
}

/// Prints a line each second until every worker has dropped its sender of `ready`.
fn show_progress(ready: &mpsc::Receiver<Result<(), Error>>, progress: &RunProgress, name: &str, timeline: RunTimes) {
    let mut done_before = 0;
    let mut last = Instant::now();
    while let Err(RecvTimeoutError::Timeout) = ready.recv_timeout(PROGRESS_INTERVAL) {
        if !io::stderr().is_terminal() {
            continue;
        }
        let now = Instant::now();
        let done = progress.done.load(Ordering::Relaxed);
        let rate = (done - done_before) as f64 / (now - last).as_secs_f64();
        let name = if now < timeline.measured_from { "warm-up" } else { name };
        let second = (now - timeline.start).as_secs();
        let failed = progress.failed.load(Ordering::Relaxed);
        // The load continues when the terminal is gone.
        writeln!(io::stderr(), "{name} {second:>4} s: {done} done, {rate:.0}/s, {failed} failed").ok();
        done_before = done;
        last = now;
    }
}

/// Returns the user and system time of this process.
fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// Returns letters and digits without a pattern, so that a server cannot compress them.
fn random_value(bytes: usize, seed: u64) -> Bytes {
    let mut random = fastrand::Rng::with_seed(seed);
    (0..bytes).map(|_| random.alphanumeric() as u8).collect()
}
