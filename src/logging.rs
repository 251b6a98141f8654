//! Writes log lines to stderr, as text or JSON. `RUST_LOG` filters the lines, but cannot turn off
//! the audit log.
//!
//! Logging never blocks on stderr, which may be a terminal after Ctrl-S or a stalled log collector.
//! A background thread writes the lines. When its queue is full, new lines are dropped and counted.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::env::{self, VarError};
use std::io::{self, IsTerminal, Write};
use std::panic::{self, PanicHookInfo};
use std::sync::atomic::Ordering;
use std::sync::{LazyLock, mpsc};
use std::time::Duration;
use std::{fmt, thread};

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use raftkv_base::message::escape;
use raftkv_config::LogFormat;
use tracing::{Event, Level, Subscriber, warn};
use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::{Format, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;

const AUDIT_TARGET: &str = "audit";
const QUEUED_LINES_MAX: usize = 4096;
/// Longer lines are truncated, which bounds the queue at about 16 MiB.
const LINE_BYTES_MAX: usize = 4096;
/// How long an exiting process waits for stderr.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of lines dropped since the process started.
pub static DROPPED: LazyLock<Counter> = LazyLock::new(Counter::default);

/// Dropping the guard flushes the queue and stops the background thread.
static WORKER: Mutex<Option<WorkerGuard>> = Mutex::new(None);

/// Starts logging. Must be called at most once.
pub fn init(format: LogFormat, level: Level) -> Result<(), String> {
    let targets = filter(level)?.with_target(AUDIT_TARGET, LevelFilter::INFO);
    let text = Text::new(&targets);
    let registry = tracing_subscriber::registry().with(targets);
    let (queue, worker) = LineQueue::new(Stderr { reported_drops: 0 });
    *WORKER.lock() = Some(worker);
    let lines = tracing_subscriber::fmt::layer().with_writer(move || queue.clone());
    match format {
        LogFormat::Text => registry.with(lines.with_ansi(use_color()).event_format(text)).init(),
        LogFormat::Json => registry.with(lines.json().flatten_event(true)).init(),
    }
    panic::set_hook(Box::new(report_panic));
    Ok(())
}

/// Stops logging: flushes the queue, then writes `last`, which may be empty. Blocks for up to 1 s.
pub fn finish(last: &str) {
    // Drop the guard under the timeout, too. If the queue is full, the guard prints to stdout,
    // which may also block.
    write_after(|| *WORKER.lock() = None, last);
}

/// Calls `flush` and writes `text` directly to stderr. Stops waiting after [`FLUSH_TIMEOUT`].
fn write_after(flush: fn(), text: &str) {
    let (done, finished) = mpsc::channel();
    let owned = text.to_owned();
    let writer = thread::Builder::new().spawn(move || {
        flush();
        done.send(io::stderr().write_all(owned.as_bytes()))
    });
    // If stderr is stalled or closed, the text is lost. There is nowhere to report that.
    match writer {
        Ok(_) => drop(finished.recv_timeout(FLUSH_TIMEOUT)),
        Err(_) => drop(io::stderr().write_all(text.as_bytes())),
    }
}

/// Reports a panic as the standard library does, but does not hang if nothing reads stderr.
fn report_panic(panic: &PanicHookInfo<'_>) {
    let backtrace = Backtrace::capture();
    let backtrace = match backtrace.status() {
        BacktraceStatus::Captured => backtrace.to_string(),
        _ => "run with RUST_BACKTRACE=1 for a backtrace".to_owned(),
    };
    let report = format!("thread {:?} {panic}\n{backtrace}\n", thread::current().name().unwrap_or_default());
    // A process that unwinds may survive the panic, so it keeps logging.
    if cfg!(panic = "abort") { finish(&report) } else { write_after(|| (), &report) }
}

/// The text format. It labels the lines of the audit log, and shows module paths only for debugging.
struct Text {
    shows_modules: bool,
}

impl Text {
    fn new(filter: &Targets) -> Self {
        let mut levels = filter.iter().map(|(_, level)| level).chain(filter.default_level());
        Text { shows_modules: levels.any(|level| level >= LevelFilter::DEBUG) }
    }
}

impl<S, N> FormatEvent<S, N> for Text
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let shows_target = self.shows_modules || event.metadata().target() == AUDIT_TARGET;
        let format = Format::default().with_target(shows_target).with_ansi(writer.has_ansi_escapes());
        let mut line = String::new();
        format.format_event(context, Writer::new(&mut line), event)?;
        // A line break in a name must not start a line that looks like another event.
        let colors: &[char] = if writer.has_ansi_escapes() { &['\x1b'] } else { &[] };
        writeln!(writer, "{}", escape(line.trim_end_matches('\n').as_bytes(), colors))
    }
}

/// The sending end of the queue. Each write is one line.
#[derive(Clone)]
struct LineQueue(NonBlocking);

impl LineQueue {
    fn new(output: impl Write + Send + 'static) -> (Self, WorkerGuard) {
        let (lines, worker) = NonBlockingBuilder::default().buffered_lines_limit(QUEUED_LINES_MAX).finish(output);
        (LineQueue(lines), worker)
    }
}

impl Write for LineQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if line.len() <= LINE_BYTES_MAX {
            self.0.write_all(line)?;
        } else {
            let start = format!("{} [truncated]", String::from_utf8_lossy(&line[..LINE_BYTES_MAX]));
            // A JSON line must remain valid JSON.
            let start = if line[0] == b'{' { serde_json::json!({ "message": start }).to_string() } else { start };
            self.0.write_all((start + "\n").as_bytes())?;
        }
        DROPPED.inner().fetch_max(self.0.error_counter().dropped_lines() as u64, Ordering::Relaxed);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// The background thread's output, which also reports gaps in the log.
struct Stderr {
    reported_drops: u64,
}

impl Write for Stderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        io::stderr().write(line)
    }

    /// Logs how many lines were dropped. The background thread calls this whenever it has drained
    /// the queue, so the queue has room for the warning.
    fn flush(&mut self) -> io::Result<()> {
        let dropped = DROPPED.get() - self.reported_drops;
        if dropped > 0 {
            self.reported_drops += dropped;
            warn!(dropped, "log lines were dropped: stderr was not read fast enough");
        }
        Ok(())
    }
}

/// Returns the filter in `RUST_LOG`, or else one for `level`.
fn filter(level: Level) -> Result<Targets, String> {
    let advice = "use a level (error, warn, info, debug, trace) or a list like info,raftkv_node=debug";
    let invalid = |text: &str, why: &str| format!("RUST_LOG {text:?}: {why}; {advice}");
    match env::var("RUST_LOG") {
        Ok(text) if !text.trim().is_empty() => text.parse::<Targets>().map_err(|why| invalid(&text, &why.to_string())),
        Ok(_) | Err(VarError::NotPresent) => Ok(Targets::new().with_default(level)),
        Err(VarError::NotUnicode(raw)) => Err(invalid(&raw.to_string_lossy(), "not valid UTF-8")),
    }
}

/// Returns whether to color the lines: only on a terminal, and not if `NO_COLOR` is set
/// (no-color.org).
fn use_color() -> bool {
    io::stderr().is_terminal() && env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn truncated_json_line_is_valid_json() {
        let (reader, writer) = io::pipe().unwrap();
        let (mut queue, _worker) = LineQueue::new(writer);
        queue.write_all(format!("{{\"message\":\"{}\"}}\n", "x".repeat(LINE_BYTES_MAX)).as_bytes()).unwrap();
        let line = BufReader::new(reader).lines().next().unwrap().unwrap();
        assert!(serde_json::from_str::<serde_json::Value>(&line).unwrap()["message"].is_string());
    }

    #[test]
    fn huge_line_is_truncated_and_logging_continues() {
        let (reader, writer) = io::pipe().unwrap();
        let (mut queue, _worker) = LineQueue::new(writer);
        queue.write_all("€".repeat(1 << 20).as_bytes()).unwrap();
        queue.write_all(b"next\n").unwrap();
        let lines: Vec<String> = BufReader::new(reader).lines().take(2).map(Result::unwrap).collect();
        assert!(lines[0].len() < LINE_BYTES_MAX + 20 && lines[0].ends_with(" [truncated]"), "{}", lines[0]);
        assert_eq!(lines[1], "next");
    }

    #[test]
    fn stalled_reader_loses_only_counted_lines() {
        let (reader, writer) = io::pipe().unwrap();
        let (mut queue, worker) = LineQueue::new(writer);
        let line = "x".repeat(1023) + "\n";
        let sent = 2 * QUEUED_LINES_MAX;
        (0..sent).for_each(|_| queue.write_all(line.as_bytes()).unwrap());
        let dropped = DROPPED.get() as usize;
        assert!((1..=QUEUED_LINES_MAX).contains(&dropped), "{dropped}");

        let received = thread::spawn(|| BufReader::new(reader).lines().count());
        drop((queue, worker));
        assert_eq!(received.join().unwrap(), sent - dropped);
    }
}
