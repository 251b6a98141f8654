//! The results of a run, as the table and the JSON show them.
//!
//! An *open loop* sends at a given rate, however slow the responses are. A *closed loop* sends each
//! request after the previous response.

use std::collections::BTreeMap;
use std::fmt;

use hdrhistogram::Histogram;
use raftkv_base::counted;
use serde::{Serialize, Serializer};

use super::{FinishedLoad, Settings};

/// Above this CPU utilization of its threads, the load generator itself may be the bottleneck.
const BUSY_SHARE: f64 = 0.9;

#[derive(Serialize)]
pub struct BenchReport {
    #[serde(serialize_with = "serialize_load")]
    pub load: Settings,
    /// The measured time: see `measured_seconds`.
    pub seconds: f64,
    /// Successful operations.
    pub operations: u64,
    pub operations_per_second: f64,
    pub writes: Option<OperationReport>,
    pub reads: Option<OperationReport>,
    /// Reads that found no key.
    pub missing: u64,
    /// In an open loop, how long after its due time each request was sent. The latencies include
    /// this time.
    pub lateness: Option<Latency>,
    pub failed: u64,
    pub failures: BTreeMap<String, u64>,
    /// Successful operations per second, for each second.
    pub throughput: Vec<f64>,
    pub generator: GeneratorReport,
}

#[derive(Debug, Serialize)]
pub struct GeneratorReport {
    pub threads: usize,
    /// Includes the warm-up.
    pub cpu_seconds: f64,
    /// Whether the load generator's threads were almost always busy. If so, the load generator may
    /// have been the bottleneck.
    pub busy: bool,
}

/// The results of all reads, or of all writes.
#[derive(Debug, Serialize)]
pub struct OperationReport {
    pub count: u64,
    pub per_second: f64,
    /// Counts from when a request was due. In a closed loop, a request is sent as soon as it is
    /// due.
    pub latency: Latency,
    /// In a closed loop, the latencies corrected for coordinated omission. A stalled client sends
    /// nothing, so the correction adds the requests that it would have sent during the stall.
    pub corrected: Option<CorrectedLatency>,
    /// Percentile and microseconds.
    pub curve: Vec<(f64, f64)>,
}

#[derive(Debug, Serialize)]
pub struct CorrectedLatency {
    /// The mean time between two requests of a client. The correction adds one request per interval
    /// of a stall.
    pub interval_us: f64,
    #[serde(flatten)]
    pub latency: Latency,
    pub curve: Vec<(f64, f64)>,
}

#[derive(Debug, Serialize)]
pub struct Latency {
    pub mean_us: f64,
    pub p50_us: f64,
    pub p90_us: f64,
    pub p99_us: f64,
    pub p999_us: f64,
    pub max_us: f64,
}

impl BenchReport {
    pub(super) fn new(settings: &Settings, finished: &FinishedLoad) -> Self {
        let FinishedLoad { stats, timeline, cpu_seconds, .. } = finished;
        let seconds = measured_seconds(settings, finished);
        let per_second = |count: u64| if seconds > 0.0 { count as f64 / seconds } else { 0.0 };
        let is_closed_loop = settings.rate.is_none();
        let clients = (settings.connections * settings.pipeline) as f64;
        let operation_report = |latencies: &Histogram<u64>| {
            let count = latencies.len();
            if count == 0 {
                return None;
            }
            let mut corrected = None;
            if is_closed_loop {
                let interval_seconds = seconds * clients / count as f64;
                corrected = Some(CorrectedLatency::new(latencies, interval_seconds));
            }
            Some(OperationReport {
                count,
                per_second: per_second(count),
                latency: Latency::new(latencies),
                corrected,
                curve: curve(latencies),
            })
        };

        let operations = stats.writes.len() + stats.reads.len();
        let threads = settings.threads.min(settings.connections);
        let running = settings.warm_up.as_secs_f64() + seconds;
        let busy = *cpu_seconds > BUSY_SHARE * running * threads as f64;
        let send_seconds = (timeline.end - timeline.measured_from).as_secs_f64();
        BenchReport {
            load: settings.clone(),
            seconds,
            operations,
            operations_per_second: per_second(operations),
            writes: operation_report(&stats.writes),
            reads: operation_report(&stats.reads),
            missing: stats.not_found,
            lateness: if is_closed_loop || operations == 0 { None } else { Some(Latency::new(&stats.send_delays)) },
            failed: stats.failures.values().sum(),
            failures: stats.failures.iter().map(|(failure, count)| (failure.to_string(), *count)).collect(),
            throughput: throughput(&stats.successes_by_second, seconds, send_seconds),
            generator: GeneratorReport { threads, cpu_seconds: *cpu_seconds, busy },
        }
    }
}

/// Returns the time from the end of the warm-up to the last success or failure. It is at least
/// `settings.duration`, unless `stop_after` ended the run.
fn measured_seconds(settings: &Settings, finished: &FinishedLoad) -> f64 {
    let FinishedLoad { stats, timeline, reached_stop_after, .. } = finished;
    let until_last_outcome = stats.last_outcome.map_or(0.0, |last| (last - timeline.measured_from).as_secs_f64());
    match settings.duration {
        Some(planned) if !reached_stop_after => until_last_outcome.max(planned.as_secs_f64()),
        _ => until_last_outcome,
    }
}

/// Writes the settings that define the load. The credentials are not among them.
fn serialize_load<S: Serializer>(settings: &Settings, serializer: S) -> Result<S::Ok, S::Error> {
    let load = serde_json::json!({
        "endpoints": settings.endpoints,
        "protocol": settings.protocol,
        "connections": settings.connections,
        "pipeline": settings.pipeline,
        "rate": settings.rate,
        "arrivals": settings.rate.map(|_| name(settings.arrivals)),
        "reads_percent": settings.reads_percent,
        "consistency": name(settings.consistency),
        "value_bytes": settings.value_bytes,
        "keys": settings.keys,
        "distribution": name(settings.distribution),
        "warm_up_seconds": settings.warm_up.as_secs_f64(),
        "seed": settings.seed,
    });
    load.serialize(serializer)
}

/// Returns the name of a choice on the command line.
fn name(choice: impl clap::ValueEnum) -> String {
    choice.to_possible_value().expect("no choice is hidden").get_name().to_owned()
}

impl Latency {
    fn new(nanos: &Histogram<u64>) -> Self {
        let micros = |quantile| nanos.value_at_quantile(quantile) as f64 / 1e3;
        Latency {
            mean_us: nanos.mean() / 1e3,
            p50_us: micros(0.5),
            p90_us: micros(0.9),
            p99_us: micros(0.99),
            p999_us: micros(0.999),
            max_us: nanos.max() as f64 / 1e3,
        }
    }
}

impl CorrectedLatency {
    fn new(nanos: &Histogram<u64>, interval_seconds: f64) -> Self {
        let corrected = nanos.clone_correct((interval_seconds * 1e9) as u64);
        let interval_us = interval_seconds * 1e6;
        CorrectedLatency { interval_us, latency: Latency::new(&corrected), curve: curve(&corrected) }
    }
}

/// Returns latency by percentile. The points get denser toward the tail: every fourth point halves
/// the distance to 100 %. The curve ends when that distance is less than one operation.
fn curve(nanos: &Histogram<u64>) -> Vec<(f64, f64)> {
    let mut points = Vec::new();
    let mut rest = 1.0;
    while rest * nanos.len() as f64 >= 1.0 {
        points.push((100.0 * (1.0 - rest), nanos.value_at_quantile(1.0 - rest) as f64 / 1e3));
        rest /= 2.0_f64.powf(0.25);
    }
    points
}

/// Returns the rate in each second. Leaves out the time after `send_seconds`, when only late
/// responses arrive.
fn throughput(counts: &[u64], seconds: f64, send_seconds: f64) -> Vec<f64> {
    let end = seconds.min(send_seconds);
    let mut rates = Vec::new();
    for (second, count) in counts.iter().enumerate() {
        let length = (end - second as f64).min(1.0);
        // A last interval of less than 100 ms is too short for a rate, unless it is the only one.
        if length > 0.1 || (second == 0 && length > 0.0) {
            rates.push(*count as f64 / length);
        }
    }
    rates
}

/// Returns the number of failures of each kind, in one line.
pub fn failures_line<K: fmt::Display>(failures: &BTreeMap<K, u64>) -> String {
    if failures.is_empty() {
        return "no failures".to_owned();
    }
    let kinds: Vec<_> = failures.iter().map(|(failure, count)| format!("{failure}: {count}")).collect();
    kinds.join(", ")
}

impl fmt::Display for BenchReport {
    /// Writes the table.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let load = &self.load;
        write!(f, "{}", counted(load.connections, "connection"))?;
        write!(f, " to {} with {} in flight on each, ", load.endpoints.join(", "), load.pipeline)?;
        match load.rate {
            Some(rate) => write!(f, "open loop of {rate}/s ({})", name(load.arrivals))?,
            None => write!(f, "closed loop")?,
        }
        write!(f, "; {} ({})", counted(load.keys, "key"), name(load.distribution))?;
        write!(f, ", values of {}", counted(load.value_bytes, "byte"))?;
        writeln!(f, ", {} % reads ({})", load.reads_percent, name(load.consistency))?;
        writeln!(f)?;
        writeln!(
            f,
            "{:<18}{:>10}{:>10}{:>10}{:>10}{:>10}{:>10}{:>10}{:>10}",
            "", "count", "/s", "mean ms", "p50 ms", "p90 ms", "p99 ms", "p99.9 ms", "max ms"
        )?;
        for (name, operations) in [("writes", &self.writes), ("reads", &self.reads)] {
            let Some(operations) = operations else { continue };
            let OperationReport { count, per_second, latency, corrected, .. } = operations;
            writeln!(f, "{name:<18}{count:>10}{per_second:>10.0}{latency}")?;
            if let Some(corrected) = corrected {
                writeln!(f, "{:<38}{}", "  corrected", corrected.latency)?;
            }
        }
        if let Some(lateness) = &self.lateness {
            writeln!(f, "{:<38}{lateness}", "  sent late by")?;
        }
        writeln!(f)?;
        writeln!(f, "{:.2} s, {}", self.seconds, failures_line(&self.failures))?;
        if self.missing > 0 {
            writeln!(f, "{} found no key (--preload writes every key first)", counted(self.missing, "read"))?;
        }
        if self.load.rate.is_none() {
            writeln!(
                f,
                "closed loop: a client sends nothing while it waits for a slow response; `corrected` adds the requests \
                 that it would have sent, one per mean interval"
            )?;
        } else {
            writeln!(f, "open loop: latency is measured from each request's scheduled send time")?;
        }
        if self.generator.busy {
            writeln!(
                f,
                "the load generator used almost all of its CPU time and may have limited the result: increase --threads"
            )?;
        }
        Ok(())
    }
}

impl fmt::Display for Latency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let latencies = [self.mean_us, self.p50_us, self.p90_us, self.p99_us, self.p999_us, self.max_us];
        latencies.iter().try_for_each(|micros| write!(f, "{:>10.3}", micros / 1e3))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    use super::super::schedule::RunTimes;
    use super::super::source::{OperationKind, ScheduledOperation};
    use super::super::stats::{OperationError, OperationSuccess, Stats};
    use super::*;
    use crate::context::fixture::settings;

    #[test]
    fn corrected_latency_includes_a_stall() {
        let mut nanos = Histogram::new_with_bounds(100, 3_600_000_000_000, 3).unwrap();
        // A client sends a request each millisecond for nine seconds. Then one response takes a
        // second.
        nanos.record_n(1_000_000, 9000).unwrap();
        nanos.record(1_000_000_000).unwrap();
        let measured = Latency::new(&nanos);
        let corrected = CorrectedLatency::new(&nanos, 0.001);
        assert!(measured.p99_us < 1100.0, "the stall is one of 9001 requests: {measured:?}");
        let p99 = corrected.latency.p99_us;
        assert!((850_000.0..950_000.0).contains(&p99), "the stall took a tenth of the time: {p99}");
        assert!((corrected.interval_us - 1000.0).abs() < 1e-6);
    }

    #[test]
    fn run_lasts_its_duration_unless_stop_after_ends_it() {
        let start = Instant::now();
        let after = |millis| start + Duration::from_millis(millis);
        let timeline = RunTimes { start, measured_from: start, end: after(9000) };
        let seconds = |duration, reached_stop_after| {
            let mut stats = Stats::new(timeline, Arc::default());
            let write = ScheduledOperation { kind: OperationKind::Write, key: 0, due: start };
            stats.record(&write, start, after(1000), Ok(OperationSuccess::Written));
            stats.record(&write, start, after(2000), Err(OperationError::TimedOut));
            let settings = Settings { duration, stop_after: Some(2), ..settings() };
            measured_seconds(&settings, &FinishedLoad { stats, timeline, cpu_seconds: 0.0, reached_stop_after })
        };
        assert_eq!(seconds(Some(Duration::from_secs(9)), false), 9.0);
        assert_eq!(seconds(Some(Duration::from_secs(9)), true), 2.0, "the last outcome is a failure");
        assert_eq!(seconds(None, false), 2.0);
    }

    #[test]
    fn curve_of_1000_operations_ends_near_99_9_percent() {
        let mut nanos = Histogram::new_with_bounds(100, 3_600_000_000_000, 3).unwrap();
        for milli in 1..=1000 {
            nanos.record(milli * 1_000_000).unwrap();
        }
        let curve = curve(&nanos);
        assert!(curve.windows(2).all(|two| two[0].0 < two[1].0 && two[0].1 <= two[1].1), "{curve:?}");
        let last = curve.last().unwrap();
        assert!((99.8..=99.9).contains(&last.0) && last.1 > 990_000.0, "{last:?}");
        assert!(
            curve.iter().any(
                |(percentile, micros)| (49.0..51.0).contains(percentile) && (490_000.0..510_000.0).contains(micros)
            )
        );
    }

    #[test]
    fn throughput_excludes_late_responses() {
        assert_eq!(throughput(&[100, 50], 1.5, 1.5), [100.0, 100.0]);
        assert_eq!(throughput(&[100, 100, 1], 2.01, 2.0), [100.0, 100.0]);
        assert_eq!(throughput(&[10], 0.05, 100.0), [200.0]);
        assert_eq!(throughput(&[], 0.0, 1.0), [0.0; 0]);
    }
}
