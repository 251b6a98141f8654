//! Records the events of a script in order: the log lines of the nodes and the notes of the
//! simulated world. The script runner installs it as the `tracing` subscriber of its thread.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft::StateRole;
use tokio::time::Instant;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber, span};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

/// The target of the log lines of raft-rs. It logs each change of role, at the debug level.
const RAFT_TARGET: &str = "raftkv::raft";
/// The target of the line in which a node logs its election timer, after each event that it handles.
const TIMER_TARGET: &str = "raftkv::election_timer";

/// An election timer, in ticks.
#[derive(Clone, Copy, Default, PartialEq)]
pub struct Timer {
    pub elapsed: u64,
    pub timeout: u64,
}

/// The events so far. Clones share them.
#[derive(Clone, Default)]
pub struct EventLog {
    recorded: Arc<Mutex<Recorded>>,
}

#[derive(Default)]
struct Recorded {
    lines: Vec<String>,
    /// Times are relative to this instant.
    since: Option<Instant>,
    is_quiet: bool,
    /// The new role of each host that has logged one.
    roles: BTreeMap<u64, StateRole>,
    timers: BTreeMap<u64, Timer>,
}

impl EventLog {
    /// Leaves out the log lines of the nodes and the notes of the world from now on.
    pub fn silence(&self) {
        self.recorded().is_quiet = true;
    }

    /// Starts a new command. Times are relative to its start.
    pub fn begin_command(&self) {
        self.recorded().since = Some(Instant::now());
    }

    /// Adds an event. After 0.1 s it also gets the time in tenths of a second.
    pub fn record_event(&self, text: &str) {
        let mut recorded = self.recorded();
        let seconds = recorded.since.map_or(0.0, |since| since.elapsed().as_secs_f64());
        let when = if seconds < 0.1 { String::new() } else { format!("{seconds:.1} s") };
        recorded.lines.push(format!("{when:>8}  {text}"));
    }

    /// Adds the result of a command.
    pub fn record_result(&self, text: String) {
        self.recorded().lines.push(text);
    }

    /// Returns the events and removes them.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.recorded().lines)
    }

    /// Returns the role that a host has assumed since the last call.
    pub fn take_role(&self, host: u64) -> Option<StateRole> {
        self.recorded().roles.remove(&host)
    }

    /// Returns the newest election timer that a host has logged since the last call.
    pub fn take_timer(&self, host: u64) -> Option<Timer> {
        self.recorded().timers.remove(&host)
    }

    fn recorded(&self) -> MutexGuard<'_, Recorded> {
        self.recorded.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The host whose log lines belong to a span.
struct Host(u64);

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for EventLog {
    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        let level_max = match metadata.target() {
            TIMER_TARGET => Level::TRACE,
            RAFT_TARGET => Level::DEBUG,
            _ => Level::INFO,
        };
        metadata.is_span() || *metadata.level() <= level_max
    }

    fn on_new_span(&self, attributes: &span::Attributes<'_>, id: &span::Id, context: Context<'_, S>) {
        let mut line = Line::default();
        attributes.record(&mut line);
        if let (Some(span), Some(host)) = (context.span(id), line.id) {
            span.extensions_mut().insert(Host(host));
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut line = Line::default();
        event.record(&mut line);
        let host = context.lookup_current().and_then(|span| span.extensions().get::<Host>().map(|host| host.0));
        if let (Some(host), Some(role)) = (host, parse_role(&line.message)) {
            self.recorded().roles.insert(host, role);
        }
        if let (Some(host), TIMER_TARGET) = (host, event.metadata().target()) {
            self.recorded().timers.insert(host, line.timer);
        }
        if self.recorded().is_quiet || *event.metadata().level() > Level::INFO {
            return;
        }
        let target = event.metadata().target();
        // Errors that the simulated disk injects at a power cut are left out: a process without
        // power logs nothing.
        let is_included = target.starts_with("raftkv") && !line.fields.contains("(injected)");
        if is_included {
            let host = host.map_or("a node".to_owned(), |host| format!("node {host}"));
            self.record_event(&format!("{host}: {}{}", line.message, line.fields));
        } else if target.ends_with("::world") {
            // A note starts with the simulated time.
            let (_, note) = line.message.split_once(' ').expect("a time and a note");
            self.record_event(note);
        }
    }
}

/// Parses a log line of raft-rs such as "became leader at term 2".
fn parse_role(message: &str) -> Option<StateRole> {
    let (change, _term) = message.split_once(" at term ")?;
    match change {
        "became follower" => Some(StateRole::Follower),
        "became pre-candidate" => Some(StateRole::PreCandidate),
        "became candidate" => Some(StateRole::Candidate),
        "became leader" => Some(StateRole::Leader),
        _ => None,
    }
}

/// The text of one event.
#[derive(Default)]
struct Line {
    message: String,
    fields: String,
    id: Option<u64>,
    timer: Timer,
}

impl Visit for Line {
    fn record_u64(&mut self, field: &Field, value: u64) {
        match field.name() {
            "id" => self.id = Some(value),
            "elapsed" => self.timer.elapsed = value,
            "timeout" => self.timer.timeout = value,
            _ => {}
        }
        self.record_debug(field, &value);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let written = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, ", {name} {value:?}"),
        };
        written.expect("writing to a String succeeds");
    }
}
