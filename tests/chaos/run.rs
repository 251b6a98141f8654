//! State that the threads of one run share: the members, the counters, the journal, and the signals
//! that end the run.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

use crate::harness::{Response, request_with};
use crate::random::Random;

/// A run of the torment.
pub struct Run {
    pub started: Instant,
    /// IDs and client ports of the members that clients may use.
    members: Mutex<Vec<(u64, u16)>>,
    counters: Mutex<BTreeMap<&'static str, u64>>,
    journal: Mutex<File>,
    /// Ends the faults.
    pub stop_faults: StopSignal,
    /// Ends the clients.
    pub stop_clients: StopSignal,
}

impl Run {
    pub fn new(home: &Path) -> anyhow::Result<Self> {
        Ok(Run {
            started: Instant::now(),
            members: Mutex::default(),
            counters: Mutex::default(),
            journal: Mutex::new(File::create(home.join("journal.txt"))?),
            stop_faults: StopSignal::default(),
            stop_clients: StopSignal::default(),
        })
    }

    pub fn micros(&self) -> u64 {
        self.started.elapsed().as_micros() as u64
    }

    pub fn members(&self) -> Vec<(u64, u16)> {
        self.members.lock().unwrap().clone()
    }

    pub fn add_member(&self, id: u64, port: u16) {
        self.members.lock().unwrap().push((id, port));
    }

    pub fn remove_member(&self, id: u64) {
        self.members.lock().unwrap().retain(|(other, _)| *other != id);
    }

    /// Returns the member that reports itself as the leader. A paused member reports nothing.
    pub fn leader(&self) -> Option<u64> {
        let leads = |port: u16| status(port).is_some_and(|status| status["role"] == "leader");
        self.members().into_iter().find(|(_, port)| leads(*port)).map(|(id, _)| id)
    }

    /// Chooses a member for a fault: the leader in half of the cases, otherwise any member.
    pub fn victim(&self, random: &mut Random) -> u64 {
        let ids: Vec<u64> = self.members().into_iter().map(|(id, _)| id).collect();
        let (prefers, any) = (random.chance(50), random.pick(&ids));
        if prefers { self.leader().unwrap_or(any) } else { any }
    }

    pub fn count(&self, what: &'static str, by: u64) {
        *self.counters.lock().unwrap().entry(what).or_default() += by;
    }

    pub fn counted(&self, what: &'static str) -> u64 {
        self.counters.lock().unwrap().get(what).copied().unwrap_or(0)
    }

    /// Adds a line to the journal, for reading it next to the logs of a failed run.
    pub fn note(&self, text: &str) {
        let line = format!("{} {:>9.3} s  {text}\n", wall_clock(), self.started.elapsed().as_secs_f64());
        self.journal.lock().unwrap().write_all(line.as_bytes()).expect("write the journal");
    }
}

/// Returns the time of day in UTC, like the logs of the members.
fn wall_clock() -> String {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    let seconds = since.as_secs() % 86_400;
    format!("{:02}:{:02}:{:02}.{:03}", seconds / 3600, seconds / 60 % 60, seconds % 60, since.subsec_millis())
}

/// A signal that is sent once and wakes all waiting threads.
#[derive(Default)]
pub struct StopSignal {
    sent: Mutex<bool>,
    wake: Condvar,
}

impl StopSignal {
    pub fn send(&self) {
        *self.sent.lock().unwrap() = true;
        self.wake.notify_all();
    }

    /// Waits for `time` or until the signal is sent. Returns false once it was sent.
    pub fn wait(&self, time: Duration) -> bool {
        let sent = self.sent.lock().unwrap();
        !*self.wake.wait_timeout_while(sent, time, |sent| !*sent).unwrap().0
    }
}

/// Polls until `condition` returns a value. After `time` returns an error with `what`.
pub fn poll<T>(what: &str, time: Duration, mut condition: impl FnMut() -> Option<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + time;
    loop {
        if let Some(found) = condition() {
            return Ok(found);
        }
        anyhow::ensure!(Instant::now() < deadline, "timed out after {} s: {what}", time.as_secs());
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Sends one request on a new connection, with a timeout.
pub fn send_request(method: &str, port: u16, path: &str, body: &[u8], time: Duration) -> Result<Response, ureq::Error> {
    request_with(&agent(time), method, port, path, body)
}

pub fn agent(time: Duration) -> ureq::Agent {
    ureq::Agent::config_builder().timeout_global(Some(time)).http_status_as_error(false).max_redirects(0).build().into()
}

pub fn status(port: u16) -> Option<serde_json::Value> {
    let response = send_request("GET", port, "/status", b"", Duration::from_secs(1)).ok()?;
    (response.status == 200).then(|| response.json())
}
