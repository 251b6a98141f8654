//! State that the threads of one run share: the members, the history, the counters, the journal,
//! and the stop signals.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

use anyhow::bail;
use ureq::SendBody;
use ureq::http::{HeaderValue, Request};
use ureq::middleware::MiddlewareNext;

use crate::harness::{Response, request_with};
use crate::history::{Call, History, Operation};
use crate::random::Random;

/// A member's ID and client ports.
#[derive(Debug, Clone, Copy)]
pub struct Endpoint {
    pub id: u64,
    pub port: u16,
    pub redis_port: u16,
}

/// The credentials of the clients. Redis clients send the password, and the others the token.
#[derive(Clone)]
pub struct Login {
    pub user: String,
    pub password: String,
    pub token: String,
}

/// One run of the chaos test.
pub struct Run {
    pub started: Instant,
    /// It is `None` if the cluster has no authentication.
    pub login: Option<Login>,
    /// The members that clients may use.
    members: Mutex<Vec<Endpoint>>,
    history: Mutex<History>,
    counters: Mutex<BTreeMap<String, u64>>,
    journal: Mutex<File>,
    /// Locked while a network fault is active, or while none may begin.
    pub network_fault: Mutex<()>,
    pub stop_faults: StopSignal,
    pub stop_clients: StopSignal,
}

impl Run {
    pub fn new(home: &Path, login: Option<Login>) -> anyhow::Result<Self> {
        Ok(Run {
            started: Instant::now(),
            login,
            members: Mutex::default(),
            history: Mutex::default(),
            counters: Mutex::default(),
            journal: Mutex::new(File::create(home.join("journal.txt"))?),
            network_fault: Mutex::default(),
            stop_faults: StopSignal::default(),
            stop_clients: StopSignal::default(),
        })
    }

    pub fn micros(&self) -> u64 {
        self.started.elapsed().as_micros() as u64
    }

    pub fn members(&self) -> Vec<Endpoint> {
        self.members.lock().unwrap().clone()
    }

    pub fn add_member(&self, member: Endpoint) {
        self.members.lock().unwrap().push(member);
    }

    pub fn remove_member(&self, id: u64) {
        self.members.lock().unwrap().retain(|member| member.id != id);
    }

    /// Returns the member that reports itself as the leader. A paused member reports nothing.
    pub fn leader(&self) -> Option<u64> {
        let leads = |port: u16| status(port).is_some_and(|status| status["role"] == "leader");
        self.members().into_iter().find(|member| leads(member.port)).map(|member| member.id)
    }

    /// Chooses a member for a fault: the leader in half of the cases, otherwise any member.
    pub fn victim(&self, random: &mut Random) -> u64 {
        let ids: Vec<u64> = self.members().into_iter().map(|member| member.id).collect();
        let (prefers, any) = (random.chance(50), random.pick(&ids));
        if prefers { self.leader().unwrap_or(any) } else { any }
    }

    pub fn record(&self, operation: Operation) {
        self.history.lock().unwrap().push(operation);
    }

    /// Returns the times at which writes were acknowledged, in ascending order.
    pub fn acknowledged_micros(&self) -> Vec<u64> {
        let history = self.history.lock().unwrap();
        let writes = history.operations().iter().filter(|operation| operation.call != Call::Get);
        let mut times: Vec<u64> = writes.filter_map(Operation::returned).collect();
        times.sort_unstable();
        times
    }

    pub fn take_history(&self) -> History {
        std::mem::take(&mut self.history.lock().unwrap())
    }

    pub fn count(&self, what: &str, by: u64) {
        *self.counters.lock().unwrap().entry(what.to_owned()).or_default() += by;
    }

    pub fn counted(&self, what: &str) -> u64 {
        self.counters.lock().unwrap().get(what).copied().unwrap_or(0)
    }

    /// Returns the counters as text.
    pub fn counts(&self) -> String {
        self.counters.lock().unwrap().iter().map(|(what, count)| format!(", {count} {what}")).collect()
    }

    /// Adds a line to the journal, which helps to interpret the logs of a failed run.
    pub fn note(&self, text: &str) {
        let line = format!("{} {:>9.3} s  {text}\n", wall_clock(), self.started.elapsed().as_secs_f64());
        self.journal.lock().unwrap().write_all(line.as_bytes()).expect("write the journal");
    }
}

/// Returns the time in UTC, like the members' logs.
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

    pub fn is_sent(&self) -> bool {
        *self.sent.lock().unwrap()
    }

    /// Returns a guard that sends the signal, so that a panic also stops the other threads.
    pub fn send_on_drop(&self) -> StopGuard<'_> {
        StopGuard(self)
    }

    /// Waits for `timeout` or until the signal is sent. Returns false once it was sent.
    pub fn wait(&self, timeout: Duration) -> bool {
        let sent = self.sent.lock().unwrap();
        !*self.wake.wait_timeout_while(sent, timeout, |sent| !*sent).unwrap().0
    }
}

pub struct StopGuard<'a>(&'a StopSignal);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.send();
    }
}

/// Polls until `condition` returns a value. Returns an error with `what` after `timeout`.
pub fn poll<T>(what: &str, timeout: Duration, condition: impl FnMut() -> Option<T>) -> anyhow::Result<T> {
    poll_every(Duration::from_millis(20), what, timeout, condition)
}

/// Like [`poll`], with this pause between two attempts.
pub fn poll_every<T>(
    pause: Duration,
    what: &str,
    timeout: Duration,
    mut condition: impl FnMut() -> Option<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + timeout;
    loop {
        if let Some(found) = condition() {
            return Ok(found);
        }
        anyhow::ensure!(Instant::now() < deadline, "timed out after {} s: {what}", timeout.as_secs());
        std::thread::sleep(pause);
    }
}

/// Returns an error with the messages of all results that have failed.
pub fn combine(first: anyhow::Result<()>, second: anyhow::Result<()>) -> anyhow::Result<()> {
    match (first, second) {
        (Err(first), Err(second)) => bail!("{first:#}\n{second:#}"),
        (result, Ok(())) | (Ok(()), result) => result,
    }
}

/// Sends one request on a new connection, with a timeout.
pub fn send_request(
    method: &str,
    port: u16,
    path: &str,
    body: &[u8],
    timeout: Duration,
) -> Result<Response, ureq::Error> {
    request_with(&agent(timeout, None), method, port, path, body)
}

/// Returns an HTTP client that sends the token of `login` with each request.
pub fn agent(timeout: Duration, login: Option<&Login>) -> ureq::Agent {
    let mut config = ureq::Agent::config_builder().timeout_global(Some(timeout));
    if let Some(login) = login {
        let bearer = HeaderValue::try_from(format!("Bearer {}", login.token)).expect("a token is a header value");
        config = config.middleware(move |mut request: Request<SendBody<'_>>, next: MiddlewareNext<'_>| {
            request.headers_mut().insert("authorization", bearer.clone());
            next.handle(request)
        });
    }
    config.http_status_as_error(false).max_redirects(0).build().into()
}

pub fn status(port: u16) -> Option<serde_json::Value> {
    let response = send_request("GET", port, "/status", b"", Duration::from_secs(1)).ok()?;
    (response.status == 200).then(|| response.json())
}
