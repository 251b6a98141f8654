//! Turns the flags into a run, with its login, its report and its cleanup.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{process, thread};

use hyper::header::HeaderValue;
use raftkv_cli::load_generator::{
    Bench, BenchProtocol, CommandError, DEFAULT_ENDPOINT, ReportFormat, Result, USAGE, WriteKind, block_on, succeed,
    warn,
};
use raftkv_client::{Client, Credentials, Range};
use raftkv_process::{Signals, raise_open_files_limit};

use crate::{BenchReport, KEY_PREFIX, Settings};

const DURATION_DEFAULT: Duration = Duration::from_secs(10);

/// Runs the load that the flags describe, prints its report, and deletes its keys.
pub fn run(flags: &Bench) -> Result<()> {
    // Unlike the client commands, a benchmark fails only with the exit codes 1 and 2.
    let classify = |error: CommandError| if error.exit_code() == USAGE { error } else { CommandError::failed(error) };
    let (settings, client) = settings(flags).map_err(classify)?;
    raise_open_files_limit();
    interrupt_on_signal(settings.interrupted.clone());

    let report = crate::run(&settings);
    // A failed run has written nothing, unless it has failed during the preload.
    let has_written = settings.preload || (report.is_ok() && settings.reads_percent < 100);
    let outcome = if settings.interrupted.load(Ordering::Relaxed) {
        Err(CommandError::failed("the benchmark was interrupted"))
    } else {
        report.map_err(CommandError::failed).and_then(|report| print(flags, &report))
    };

    if has_written && !flags.keep_keys {
        let deleted = block_on(delete_keys(client, settings.protocol));
        if let Err(error) = deleted {
            warn(format_args!("cannot delete the benchmark's keys: {error}. Run: raftkv del {KEY_PREFIX} --prefix"));
        }
    }
    outcome
}

/// Writes the results to stdout. Fails if no operation succeeded.
fn print(flags: &Bench, report: &BenchReport) -> Result<()> {
    match flags.output {
        ReportFormat::Table => succeed(report.to_string().trim_end())?,
        ReportFormat::Json => succeed(serde_json::to_string_pretty(report).expect("a report is serializable"))?,
    }
    if report.operations == 0 {
        let failures = crate::failures_line(&report.failures);
        return Err(CommandError::Failed(format!("no operation succeeded: {failures}")));
    }
    Ok(())
}

fn settings(flags: &Bench) -> Result<(Settings, Client)> {
    let connections = flags.connections;
    let servers = flags.endpoints.len();
    if connections < servers {
        return Err(CommandError::Usage(format!(
            "--connections \"{connections}\": use at least one for each of the {servers} endpoints"
        )));
    }
    if flags.pipeline > 1 && flags.protocol != BenchProtocol::Etcd {
        return Err(CommandError::Usage(format!(
            "--pipeline \"{}\": requires --protocol etcd; for more concurrent HTTP requests, increase --connections",
            flags.pipeline
        )));
    }
    if flags.writes != WriteKind::Plain && flags.protocol != BenchProtocol::Http {
        return Err(CommandError::Usage("--writes: requires --protocol http".to_owned()));
    }
    let urls = if servers == 0 { DEFAULT_ENDPOINT.to_owned() } else { flags.endpoints.join(",") };
    let new_client = || flags.security.client(&urls).map(|client| client.timeout(flags.timeout));
    let client = new_client()?;
    let addresses = client.endpoints().iter().filter_map(|url| Some(url.split_once("://")?.1.to_owned()));
    let authorization = block_on(authorize(client.clone(), flags.protocol))?;
    let invalid_token = |_| CommandError::failed("the token contains a control character, such as a line break");
    let authorization = authorization.map(HeaderValue::try_from).transpose().map_err(invalid_token)?;
    let default_duration = if flags.stop_after.is_some() { None } else { Some(DURATION_DEFAULT) };
    let settings = Settings {
        endpoints: addresses.collect(),
        tls: client.tls().cloned(),
        authorization,
        protocol: flags.protocol,
        writes: flags.writes,
        // The connections of the first client belong to a runtime that has ended.
        client: matches!(flags.writes, WriteKind::Client | WriteKind::Session).then(new_client).transpose()?,
        connections,
        pipeline: flags.pipeline,
        threads: flags.threads,
        rate: flags.rate.map(|rate| rate as f64),
        arrivals: flags.arrivals,
        reads_percent: flags.reads,
        consistency: flags.consistency,
        value_bytes: flags.value_bytes as usize,
        keys: flags.keys,
        distribution: flags.distribution,
        duration: flags.duration.or(default_duration),
        warm_up: flags.warm_up,
        stop_after: flags.stop_after,
        preload: flags.preload,
        timeout: flags.timeout,
        seed: flags.seed,
        interrupted: Arc::default(),
    };
    Ok((settings, client))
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
        Err(error) => {
            warn(format_args!("cannot handle signals, so Ctrl-C will not delete the benchmark's keys: {error}"))
        }
    });
}

/// Returns the `Authorization` header for the load's requests.
///
/// It first tests TLS and the credentials with one request, which fails with a clear error. The
/// load itself would only count its failures.
async fn authorize(client: Client, protocol: BenchProtocol) -> Result<Option<String>> {
    if protocol == BenchProtocol::Etcd {
        return Ok(client.etcd_token().await?);
    }
    let authorization = client.current_credentials().map(Credentials::authorization);
    if protocol == BenchProtocol::Http && (authorization.is_some() || client.tls().is_some()) {
        client.members_stale().await?;
    }
    Ok(authorization)
}

async fn delete_keys(client: Client, protocol: BenchProtocol) -> Result<()> {
    match protocol {
        BenchProtocol::Etcd => {
            let range_end = raftkv_store::KeyRange::Prefix(KEY_PREFIX.as_bytes().into()).end().unwrap_or_default();
            client.etcd_delete_range(KEY_PREFIX.as_bytes(), &range_end).await?;
        }
        BenchProtocol::Http | BenchProtocol::Plain => {
            client.delete_range(&Range::Prefix(KEY_PREFIX.into())).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use raftkv_cli::load_generator::{Arrivals, Consistency, Distribution, parse};

    use super::*;

    fn try_parse(line: &str) -> Result<(Settings, Bench), String> {
        let flags = parse(line.split_whitespace().map(Into::into)).map_err(|error| error.to_string())?;
        let (settings, _) = settings(&flags).map_err(|failure| failure.to_string())?;
        Ok((settings, flags))
    }

    #[test]
    fn no_flags_load_the_default_node() {
        let (settings, flags) = try_parse("").unwrap();
        assert_eq!(
            (&settings.endpoints[..], settings.protocol),
            (&["127.0.0.1:9121".to_owned()][..], BenchProtocol::Http)
        );
        assert_eq!((settings.connections, settings.pipeline, settings.rate, settings.reads_percent), (64, 1, None, 0));
        assert_eq!((settings.value_bytes, settings.keys, settings.duration), (128, 100_000, Some(DURATION_DEFAULT)));
        assert_eq!(flags.output, ReportFormat::Table);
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
                (BenchProtocol::Etcd, 4, 16, 2)
            );
            assert_eq!(
                (settings.rate, settings.arrivals, settings.stop_after),
                (Some(1000.0), Arrivals::Fixed, Some(7))
            );
            assert_eq!((settings.duration, settings.warm_up), (Some(Duration::from_secs(3)), Duration::ZERO));
            assert_eq!((settings.timeout, settings.reads_percent), (Duration::from_secs(5), 90));
            assert_eq!((settings.consistency, settings.value_bytes, settings.keys), (Consistency::Stale, 1024, 9));
            assert_eq!((settings.distribution, settings.preload, settings.seed), (Distribution::Sequential, true, 0));
            assert_eq!(flags.output, ReportFormat::Json);
        }
    }

    /// The error names the flag and its value, and says what is valid.
    #[test]
    fn invalid_flag_is_explained() {
        for (typed, parts) in [
            ("--connections 0", ["'0' for '--connections", "from 1 to 50000"]),
            ("--connections 1 http://a:1 http://b:1", ["--connections \"1\"", "each of the 2 endpoints"]),
            ("--pipeline -1", ["'-1' for '--pipeline", "from 1 to 10000"]),
            ("--pipeline 2", ["requires --protocol etcd", "increase --connections"]),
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
            ("--writes client --protocol etcd", ["--writes", "requires --protocol http"]),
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
