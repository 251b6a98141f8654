//! Starts, stops and queries `raftkv` processes. No test sleeps: each polls for a condition and
//! fails at a deadline.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use raftkv_client::{Client, ClientSettings, Secrets};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};
use tempfile::TempDir;

/// Far longer than any step takes, even on a busy machine.
pub const DEADLINE: Duration = Duration::from_secs(60);

/// On a machine with two CPUs, a member would have one worker thread, and no races between workers.
const WORKER_THREADS: usize = 4;

/// The first pause between two polls of one member.
const POLL_PAUSE: Duration = Duration::from_millis(10);
/// The pause grows up to this. A status costs a member 2 ms, which adds up in a long wait.
const POLL_PAUSE_MAX: Duration = Duration::from_millis(100);

/// Polls until `condition` returns a value. Panics with `what` at the deadline.
pub fn wait_for<T>(what: &str, condition: impl FnMut() -> Option<T>) -> T {
    wait_for_or(|| what.to_owned(), condition)
}

/// Like [`wait_for`], but builds the message only at the deadline.
pub fn wait_for_or<T>(what: impl Fn() -> String, condition: impl FnMut() -> Option<T>) -> T {
    poll(POLL_PAUSE, what, condition)
}

/// Like [`wait_for`], for a condition that asks `members` members for their status. The pause grows
/// with their number, or the polls would take most of a single core from the members.
fn wait_for_members<T>(members: usize, what: &str, condition: impl FnMut() -> Option<T>) -> T {
    poll(POLL_PAUSE * members as u32, || what.to_owned(), condition)
}

fn poll<T>(first_pause: Duration, what: impl Fn() -> String, mut condition: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(found) = condition() {
            return found;
        }
        let waited = began.elapsed();
        assert!(waited < DEADLINE, "timed out: {}", what());
        std::thread::sleep((waited / 10).min(POLL_PAUSE_MAX).max(first_pause));
    }
}

/// Above 10080, which browsers block, and below the ephemeral ports, which start at 32768 on Linux
/// and at 49152 on macOS.
const PORTS: Range<u16> = 10_100..32_000;
const PORTS_PER_BLOCK: u16 = 100;
/// The blocks that contain ports of the `Procfile`.
const PROCFILE_BLOCKS: [u16; 2] = [12_300, 22_300];

/// Returns a port that stays reserved until this process exits, even while its node is down.
///
/// Concurrent test processes lock separate blocks of ports, and no port is returned twice.
pub fn free_port() -> u16 {
    static UNUSED: Mutex<Range<u16>> = Mutex::new(0..0);
    // Listening is no safe check: a child process that is being spawned could keep it open.
    let is_free = |port: &u16| ["127.0.0.1", "::1"].iter().all(|host| TcpStream::connect((*host, *port)).is_err());
    let mut unused = UNUSED.lock().unwrap();
    loop {
        match unused.find(is_free) {
            Some(port) => return port,
            None => *unused = reserve_port_block(),
        }
    }
}

fn reserve_port_block() -> Range<u16> {
    // The tests that run at once share the limit. macOS starts with 256, and Linux with 1024.
    assert!(raise_open_files_limit(1024), "the tests need 1024 open files; raise `ulimit -Hn`");
    let mut blocks = PORTS.step_by(PORTS_PER_BLOCK.into()).filter(|first| !PROCFILE_BLOCKS.contains(first));
    let first = blocks.find(|first| try_lock_port(*first).map(std::mem::forget).is_some());
    let first = first.expect("an unreserved block of ports");
    first..first + PORTS_PER_BLOCK
}

/// Raises this process's soft limit on open files to at least `files`. Returns false if the hard
/// limit is lower.
pub fn raise_open_files_limit(files: u64) -> bool {
    // Without the lock, a concurrent call could lower the limit again.
    static RAISING: Mutex<()> = Mutex::new(());
    let _raising = RAISING.lock().unwrap();
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.current.map(|current| current.max(files)), ..limit };
    setrlimit(Resource::Nofile, raised).is_ok()
}

/// Locks a fixed TCP port against other tests until the returned value is dropped.
pub fn lock_port(port: u16) -> UdpSocket {
    wait_for(&format!("the lock on port {port}"), || try_lock_port(port))
}

/// The lock is the UDP port with the same number. It works across processes and users, and the
/// kernel releases it on exit.
fn try_lock_port(port: u16) -> Option<UdpSocket> {
    UdpSocket::bind(("127.0.0.1", port)).ok()
}

/// An HTTP response of any status.
#[derive(Debug)]
pub struct Response {
    pub status: u16,
    pub headers: BTreeMap<String, String>,
    pub body: Vec<u8>,
}

impl Response {
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).expect("a JSON body")
    }
}

/// The destination of a request. A port alone is on loopback.
pub trait Destination {
    fn socket_address(self) -> SocketAddr;
}

impl Destination for u16 {
    fn socket_address(self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self).into()
    }
}

impl Destination for SocketAddr {
    fn socket_address(self) -> SocketAddr {
        self
    }
}

/// Sends one request on a new connection. Returns an error if the connection is refused or breaks.
pub fn request(method: &str, to: impl Destination, path: &str, body: &[u8]) -> Result<Response, ureq::Error> {
    request_with(&agent(), method, to, path, body)
}

/// Returns an HTTP client for which every status is a response.
pub fn agent() -> ureq::Agent {
    let config = ureq::Agent::config_builder().timeout_global(Some(DEADLINE));
    // Each connection zeroes its buffers. With the default sizes, that takes longer than a request.
    let config = config.input_buffer_size(16 << 10).output_buffer_size(16 << 10);
    config.http_status_as_error(false).max_redirects(0).build().into()
}

/// Sends one request through `agent`, which keeps its connection open.
pub fn request_with(
    agent: &ureq::Agent,
    method: &str,
    to: impl Destination,
    path: &str,
    body: &[u8],
) -> Result<Response, ureq::Error> {
    let request = ureq::http::Request::builder()
        .method(method)
        .uri(format!("http://{}{path}", to.socket_address()))
        .body(body.to_vec())
        .expect("a valid request");
    read_response(agent.run(request)?)
}

/// Reads the whole response.
pub fn read_response(mut response: ureq::http::Response<ureq::Body>) -> Result<Response, ureq::Error> {
    let headers = response
        .headers()
        .iter()
        .map(|(name, value)| (name.to_string(), String::from_utf8_lossy(value.as_bytes()).into_owned()))
        .collect();
    let body = response.body_mut().with_config().limit(256 << 20).read_to_vec()?;
    Ok(Response { status: response.status().as_u16(), headers, body })
}

/// Waits until the node with this client port is ready to serve requests.
pub fn wait_ready(port: u16) {
    wait_for(&format!("the node at port {port} is ready"), || is_ok(port, "/readyz").then_some(()));
}

fn is_ok(to: impl Destination, path: &str) -> bool {
    request("GET", to, path, b"").is_ok_and(|response| response.status == 200)
}

/// Stops a test's clients when dropped, including on a panic.
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Writes one key after the other until `stop` is set, and returns the acknowledged writes. `to`
/// chooses the member for the n-th write. Panics on a status other than 204, 503 and 504.
pub fn write_until<D: Destination>(stop: &AtomicBool, name: &str, to: impl Fn(usize) -> D) -> Vec<(String, String)> {
    let mut acknowledged = Vec::new();
    for n in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let (key, value) = (format!("{name}-{n}"), format!("value of {name}-{n}"));
        // The connection may be refused or break because the member is down or is being removed.
        if let Ok(response) = request("PUT", to(n), &format!("/{key}"), value.as_bytes()) {
            match response.status {
                204 => acknowledged.push((key, value)),
                503 | 504 => {}
                other => panic!("PUT {key}: {other} {}", response.text()),
            }
        }
    }
    acknowledged
}

/// Runs `raftkv` and returns its exit code, stdout and stderr.
pub fn run(args: &[&str]) -> (Option<i32>, String, String) {
    let output = raftkv(args).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code(), text(output.stdout), text(output.stderr))
}

pub fn must_run(args: &[&str]) -> String {
    let (code, out, err) = run(args);
    assert_eq!(code, Some(0), "{args:?}: {out}{err}");
    out
}

/// Returns the path of the `raftkv` binary that Cargo has built for this test.
pub fn binary() -> String {
    // Cargo sets this variable for a running test since version 1.94.
    if let Ok(path) = std::env::var("CARGO_BIN_EXE_raftkv") {
        return path;
    }
    // For example, target/debug/deps/cluster-1a2b runs target/debug/raftkv.
    let test = std::env::current_exe().unwrap();
    let deps = test.parent().unwrap();
    deps.with_file_name("raftkv").to_str().unwrap().to_owned()
}

/// Returns a command that runs `raftkv` with these arguments.
pub fn raftkv(args: &[&str]) -> Command {
    let mut command = command(&binary());
    command.args(args);
    command
}

/// Returns a command without stdin and without the caller's variables that configure `raftkv`. The
/// members that it starts have several worker threads, unless a flag overrides that.
pub fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::null());
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("RAFTKV_") || name == "RUST_LOG" {
            command.env_remove(name);
        }
    }
    command.env("RAFTKV_WORKER_THREADS", WORKER_THREADS.to_string());
    command
}

/// Runs a command and returns its stdout. Panics if it fails.
pub fn stdout_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{command:?}: {}\n{stdout}\n{stderr}", output.status);
    stdout.into_owned()
}

/// A child process that does not outlive a failed test.
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).ok();
    }
}

/// A member: its ports, its data directory and, while it runs, its process.
pub struct Node {
    pub id: u64,
    pub host: Ipv4Addr,
    pub port: u16,
    pub peer_port: u16,
    pub dir: PathBuf,
    /// A command that executes the server, such as `nsenter` with its arguments.
    pub launcher: Vec<String>,
    /// The server binary.
    pub program: String,
    /// `--secret-file`. With it, [`Node::status`] and [`Node::wait_ready`] use TLS and act as root.
    pub secret: Option<PathBuf>,
    /// `--cluster`. If it is empty, the member gets neither this flag nor `--id`.
    cluster: String,
    extra: Vec<String>,
    pub log: PathBuf,
    process: Option<Child>,
}

impl Node {
    /// Returns a member that is not started. Its data directory may already exist. It listens for
    /// peers at its own URL in `cluster`.
    pub fn at(id: u64, cluster: &str, dir: &Path, flags: &[&str]) -> Self {
        Node {
            id,
            host: Ipv4Addr::LOCALHOST,
            port: free_port(),
            peer_port: 0,
            dir: dir.to_owned(),
            launcher: Vec::new(),
            program: binary(),
            secret: None,
            cluster: cluster.to_owned(),
            extra: flags.iter().map(ToString::to_string).collect(),
            log: dir.with_extension("log"),
            process: None,
        }
    }

    pub fn start(&mut self) {
        let id = self.id.to_string();
        let membership = if self.cluster.is_empty() { vec![] } else { vec!["--id", &id, "--cluster", &self.cluster] };
        let mut words = self.launcher.iter().chain([&self.program]).map(String::as_str);
        let mut server = command(words.next().expect("a program"));
        server
            .args(words.chain(membership))
            .args(["--port", &self.port.to_string(), "--wal-segment-bytes", "16MiB", "--data-dir"])
            .arg(&self.dir)
            .args(self.secret.iter().map(|file| format!("--secret-file={}", file.display())))
            .args(&self.extra);
        self.start_command(server);
    }

    /// Starts the member, and waits until it has installed a snapshot. The log also has the lines of
    /// its earlier processes, which may have lagged enough to get one.
    pub fn start_with_snapshot(&mut self) {
        let earlier = self.log().matches("snapshot installed").count();
        self.start();
        self.wait_logged("snapshot installed", earlier + 1);
    }

    /// Starts `server` as the process of this member.
    pub fn start_command(&mut self, mut server: Command) {
        assert!(self.process.is_none(), "node {} is already running", self.id);
        let log = File::options().create(true).append(true).open(&self.log).unwrap();
        self.process = Some(server.stdout(Stdio::null()).stderr(log).spawn().unwrap());
    }

    /// Returns the address of the client port.
    pub fn address(&self) -> SocketAddr {
        (self.host, self.port).into()
    }

    /// Runs `raftkv status` at this node. Returns its exit code, and all that it prints, unwrapped.
    pub fn report(&self) -> (Option<i32>, String) {
        let (code, stdout, stderr) = run(&["status", "--output=plain", "--endpoints", &self.endpoint()]);
        (code, stdout + &stderr)
    }

    /// Waits until [`Node::report`] has this text. Returns the exit code.
    pub fn wait_reported(&self, text: &str) -> Option<i32> {
        let what = || format!("{text:?} in {:?}", self.report());
        wait_for_or(what, || Some(self.report()).filter(|(_, report)| report.contains(text))).0
    }

    /// Returns the URL of the client port.
    pub fn endpoint(&self) -> String {
        format!("{}://{}", if self.secret.is_some() { "https" } else { "http" }, self.address())
    }

    /// Returns a client for this member alone. It acts as root if the member has a secret.
    pub fn client(&self) -> Client {
        let secrets = self.secret.as_ref().map(|file| Secrets::parse(&fs::read_to_string(file).unwrap(), "the file"));
        let settings = ClientSettings { secrets: secrets.transpose().unwrap(), ..ClientSettings::default() };
        Client::with_tls(&self.endpoint(), &settings).unwrap()
    }

    pub fn pid(&self) -> Pid {
        Pid::from_child(self.process.as_ref().expect("the node is running"))
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).unwrap();
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.process.take().expect("the node is running").wait().unwrap();
    }

    /// Kills the process and deletes its data directory.
    pub fn wipe(&mut self) {
        self.kill();
        fs::remove_dir_all(&self.dir).unwrap();
    }

    /// Sends SIGTERM and returns the exit code.
    pub fn stop(&mut self) -> Option<i32> {
        self.signal(Signal::TERM);
        self.wait().code()
    }

    /// Waits until the process exits by itself.
    pub fn wait(&mut self) -> ExitStatus {
        let mut child = KillOnDrop(self.process.take().expect("the node is running"));
        wait_for_or(|| format!("node {} exits\n{}", self.id, self.log()), || child.0.try_wait().unwrap())
    }

    /// Returns the peak resident memory. Works on Linux only.
    pub fn peak_memory_bytes(&self) -> u64 {
        self.status_bytes("VmHWM:")
    }

    pub fn memory_bytes(&self) -> u64 {
        self.status_bytes("VmRSS:")
    }

    /// Returns the resident pages of the program and its libraries.
    pub fn code_bytes(&self) -> u64 {
        self.status_bytes("RssFile:")
    }

    fn status_bytes(&self, field: &str) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid().as_raw_nonzero())).unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
        peak.trim().trim_end_matches(" kB").parse::<u64>().unwrap() * 1024
    }

    /// Returns how often the threads with this name have left the CPU. Works on Linux only.
    pub fn context_switches(&self, thread_name: &str) -> u64 {
        let threads = fs::read_dir(format!("/proc/{}/task", self.pid().as_raw_nonzero())).unwrap();
        let of_thread = |thread: fs::DirEntry| {
            // A thread may end meanwhile.
            let status = fs::read_to_string(thread.path().join("status")).ok()?;
            let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
            let count = |name| field(name)?.parse::<u64>().ok();
            field("Name:").filter(|name| *name == thread_name)?;
            Some(count("voluntary_ctxt_switches:")? + count("nonvoluntary_ctxt_switches:")?)
        };
        threads.flatten().filter_map(of_thread).sum()
    }

    /// Returns whether the member was started, and its exit has not been noticed yet.
    pub fn is_started(&self) -> bool {
        self.process.is_some()
    }

    /// Returns the exit status if the process has exited. The member can then be started again.
    pub fn take_exit(&mut self) -> Option<ExitStatus> {
        let status = self.process.as_mut()?.try_wait().unwrap()?;
        self.process = None;
        Some(status)
    }

    pub fn is_running(&mut self) -> bool {
        self.process.as_mut().is_some_and(|child| child.try_wait().unwrap().is_none())
    }

    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until the log contains `text` at least `count` times. Logging is asynchronous.
    pub fn wait_logged(&self, text: &str, count: usize) {
        let is_logged = || (self.log().matches(text).count() >= count).then_some(());
        wait_for_or(|| format!("{text:?} in the log of node {}\n{}", self.id, self.log()), is_logged);
    }

    pub fn put(&self, key: &str, value: impl AsRef<[u8]>) -> Result<Response, ureq::Error> {
        request("PUT", self.address(), &format!("/{key}"), value.as_ref())
    }

    pub fn get(&self, key: &str) -> Result<Response, ureq::Error> {
        request("GET", self.address(), &format!("/{key}"), b"")
    }

    /// Writes a key. Panics unless the write is acknowledged.
    pub fn must_put(&self, key: &str, value: impl AsRef<[u8]>) {
        let response = self.put(key, value).unwrap();
        assert_eq!(response.status, 204, "PUT {key} at {}: {}\n{}", self.id, response.text(), self.log());
    }

    /// Retries a write until it is acknowledged.
    pub fn put_with_retries(&self, key: &str, value: &str) {
        wait_for_or(
            || format!("PUT {key} at {}\n{}", self.id, self.log()),
            || self.put(key, value).ok().filter(|response| response.status == 204),
        );
    }

    /// Reads a key. Panics unless it exists.
    pub fn must_get(&self, key: &str) -> Vec<u8> {
        let response = self.get(key).unwrap();
        assert_eq!(response.status, 200, "GET {key} at {}: {}\n{}", self.id, response.text(), self.log());
        response.body
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.peer_address())
    }

    /// Returns `HOST:PORT` of the peer port, as messages show it.
    pub fn peer_address(&self) -> String {
        format!("127.0.0.1:{}", self.peer_port)
    }

    /// Asks this member to add member `id`.
    pub fn add(&self, id: u64, url: &str) -> Response {
        request("POST", self.address(), &format!("/{id}"), url.as_bytes()).unwrap()
    }

    pub fn must_add(&self, id: u64, url: &str) {
        let response = self.add(id, url);
        assert_eq!(response.status, 204, "POST /{id} at {}: {}\n{}", self.id, response.text(), self.log());
    }

    /// Changes the peer URL of member `id`.
    pub fn must_move(&self, id: u64, url: &str) {
        let response = request("PUT", self.address(), &format!("/v1/members/{id}"), url.as_bytes()).unwrap();
        assert_eq!(response.status, 204, "moving {id} at {}: {}\n{}", self.id, response.text(), self.log());
    }

    pub fn remove(&self, id: u64) -> Response {
        request("DELETE", self.address(), &format!("/{id}"), b"").unwrap()
    }

    pub fn must_remove(&self, id: u64) {
        let response = self.remove(id);
        assert_eq!(response.status, 204, "DELETE /{id} at {}: {}\n{}", self.id, response.text(), self.log());
    }

    /// Mounts a new tmpfs at `dir` for each process of this member. `unshare` creates its mount
    /// namespace.
    pub fn mount_tmpfs(&mut self, unshare: Command, dir: &Path, size: &str) {
        fs::create_dir_all(dir).unwrap();
        self.prepare_with(unshare, &format!("mount -t tmpfs -o size={size} tmpfs {}", dir.display()));
    }

    /// Runs each process of this member under `wrapper`, after the shell command `setup`.
    pub fn prepare_with(&mut self, wrapper: Command, setup: &str) {
        let script = format!("{setup} && exec \"$@\"");
        let words = [wrapper.get_program()].into_iter().chain(wrapper.get_args()).map(|word| word.to_str().unwrap());
        self.launcher = words.chain(["sh", "-c", &script, "sh"]).map(str::to_owned).collect();
    }

    /// Returns where tests find an absolute path of this member, which may have its own mounts.
    pub fn path(&self, path: impl AsRef<Path>) -> PathBuf {
        format!("/proc/{}/root{}", self.pid().as_raw_nonzero(), path.as_ref().display()).into()
    }

    /// Clears the mark of the data directory.
    pub fn unmark(&self) {
        must_run(&["unmark", "--yes", "--data-dir", self.dir.to_str().unwrap()]);
    }

    /// Adds a flag for the next start.
    pub fn add_flag(&mut self, flag: &str) {
        self.extra.push(flag.to_owned());
    }

    /// Sets the flags for the next start.
    pub fn set_flags(&mut self, flags: &[&str]) {
        self.extra = flags.iter().map(ToString::to_string).collect();
    }

    /// Listens for peers on a free port instead of the one in its URL. This is for a single node,
    /// which has no peers.
    pub fn use_free_peer_port(&mut self) {
        self.extra.push(format!("--listen-peer=127.0.0.1:{}", free_port()));
    }

    /// Sets the peer port, and no other flag, for the next start.
    pub fn listen_for_peers_at(&mut self, port: u16) {
        self.set_flags(&["--listen-peer", &format!("127.0.0.1:{port}")]);
        self.peer_port = port;
    }

    /// Sets `--cluster` for the next start.
    pub fn set_cluster(&mut self, cluster: &str) {
        cluster.clone_into(&mut self.cluster);
    }

    pub fn status(&self) -> Option<serde_json::Value> {
        if self.secret.is_some() {
            return block_on(self.client().status_at(0)).ok().map(|status| serde_json::json!(status));
        }
        request("GET", self.address(), "/status", b"")
            .ok()
            .filter(|response| response.status == 200)
            .map(|response| response.json())
    }

    pub fn wait_ready(&self) {
        wait_for_or(
            || format!("node {} is ready\n{}", self.id, self.log()),
            || match self.secret {
                Some(_) => block_on(self.client().members()).ok().map(drop),
                None => is_ok(self.address(), "/readyz").then_some(()),
            },
        );
    }

    /// Waits until the member responds. It may still be loading its data, or have no cluster.
    pub fn wait_alive(&self) {
        self.wait_ok("/livez");
    }

    /// Waits until the member has loaded its data and serves requests. It may have no leader.
    pub fn wait_started(&self) {
        self.wait_ok("/version");
    }

    fn wait_ok(&self, path: &str) {
        wait_for_or(
            || format!("{path} of node {}\n{}", self.id, self.log()),
            || is_ok(self.address(), path).then_some(()),
        );
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(mut child) = self.process.take() {
            // A test that fails with a refused connection would not show that its member has exited.
            if std::thread::panicking()
                && let Ok(Some(status)) = child.try_wait()
            {
                eprintln!("node {} has ended with {status}:\n{}", self.id, self.log());
            }
            child.kill().and_then(|()| child.wait()).ok();
        }
    }
}

/// A cluster whose members have IDs from 1, in a temporary directory.
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub root: TempDir,
}

impl Cluster {
    /// Returns members that are not started.
    pub fn new(count: usize) -> Self {
        Cluster::with_flags(count, &[])
    }

    pub fn with_flags(count: usize, flags: &[&str]) -> Self {
        let root = tempfile::tempdir().unwrap();
        let peer_ports: Vec<u16> = (0..count).map(|_| free_port()).collect();
        let urls: Vec<String> = peer_ports.iter().map(|port| format!("http://127.0.0.1:{port}")).collect();
        let nodes = (1..)
            .zip(peer_ports)
            .map(|(id, peer_port)| {
                let mut node = Node::at(id, &urls.join(","), &root.path().join(format!("raftkv-{id}")), flags);
                node.peer_port = peer_port;
                node
            })
            .collect();
        Cluster { nodes, root }
    }

    /// Returns the position of a new member that is neither added nor started. Its `--cluster`
    /// lists the current members and itself at the end.
    pub fn new_member(&mut self, id: u64) -> usize {
        let peer_port = free_port();
        let mut urls: Vec<String> = self.nodes.iter().map(Node::url).collect();
        urls.resize_with(id as usize - 1, || format!("http://127.0.0.1:{}", free_port()));
        urls.truncate(id as usize - 1);
        urls.push(format!("http://127.0.0.1:{peer_port}"));
        let mut node = Node::at(id, &urls.join(","), &self.root.path().join(format!("raftkv-{id}")), &["--join"]);
        node.peer_port = peer_port;
        node.extra.extend(self.nodes[0].extra.iter().cloned());
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// Copies the data directory of a stopped member to a second machine with the same ID and
    /// another peer port. Returns the position of the copy, which is not started.
    pub fn copy(&mut self, original: usize) -> usize {
        let member = &self.nodes[original];
        assert!(member.process.is_none(), "node {} is running", member.id);
        let dir = self.root.path().join(format!("copy-of-{}", member.id));
        copy_dir(&member.dir, &dir);
        let mut copy = Node::at(member.id, &member.cluster, &dir, &[]);
        copy.peer_port = free_port();
        copy.extra.clone_from(&member.extra);
        copy.extra.push(format!("--listen-peer=127.0.0.1:{}", copy.peer_port));
        // A new client URL would add a log entry that the other process lacks.
        copy.extra.push(format!("--advertise-client=http://127.0.0.1:{}", member.port));
        self.nodes.push(copy);
        self.nodes.len() - 1
    }

    /// Returns the position of a machine that joins through the client port of the member at
    /// `through`. It is not started.
    pub fn new_machine(&mut self, through: usize) -> usize {
        let (peer_port, number) = (free_port(), self.nodes.len());
        let mut node = Node::at(0, "", &self.root.path().join(format!("machine-{number}")), &[]);
        node.extra.push(format!("--join=http://127.0.0.1:{}", self.nodes[through].port));
        node.extra.push(format!("--advertise-peer=http://127.0.0.1:{peer_port}"));
        node.peer_port = peer_port;
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// Records the IDs that the cluster assigned to the machines, and waits until they are voters.
    pub fn wait_joined(&mut self, machines: &[usize]) {
        for at in machines {
            self.nodes[*at].wait_ready();
            self.nodes[*at].id = self.nodes[*at].status().expect("it is ready")["id"].as_u64().unwrap();
            self.wait_voter(self.nodes[*at].id);
        }
    }

    /// Adds a new member through the member at `through`, starts it and waits until it votes.
    /// Returns its position.
    pub fn add_member(&mut self, through: usize, id: u64) -> usize {
        let at = self.new_member(id);
        self.nodes[through].must_add(id, &self.nodes[at].url());
        self.nodes[at].start();
        self.nodes[at].wait_ready();
        self.wait_voter(id);
        at
    }

    /// Waits until every running member lists `id` as a voter.
    pub fn wait_voter(&mut self, id: u64) {
        wait_for_members(self.nodes.len(), &format!("{id} votes"), || {
            let votes = |status: serde_json::Value| {
                let members = status["members"].as_array().unwrap().clone();
                members.iter().any(|member| member["id"] == id && member["votes"] == true)
            };
            self.nodes.iter_mut().all(|node| !node.is_running() || node.status().is_some_and(votes)).then_some(())
        });
    }

    /// Starts `count` members and waits until they are ready.
    pub fn start(count: usize) -> Self {
        let mut cluster = Cluster::new(count);
        cluster.start_all();
        cluster
    }

    /// Starts `count` members that share a secret, in the file `secret` in `root`.
    pub fn start_secured(count: usize, flags: &[&str]) -> Self {
        let mut cluster = Cluster::secured(count, flags);
        cluster.start_all();
        cluster
    }

    /// Like [`Cluster::start_secured`], but does not start the members.
    pub fn secured(count: usize, flags: &[&str]) -> Self {
        let mut cluster = Cluster::with_flags(count, flags);
        let secret = cluster.root.path().join("secret");
        write_private(&secret, &must_run(&["secret", "new"]));
        for node in &mut cluster.nodes {
            node.cluster = node.cluster.replace("http://", "https://");
            node.secret = Some(secret.clone());
        }
        cluster
    }

    pub fn start_all(&mut self) {
        self.nodes.iter_mut().for_each(Node::start);
        self.nodes.iter().for_each(Node::wait_ready);
    }

    /// Waits for a leader and returns its position.
    pub fn leader(&mut self) -> usize {
        wait_for("a leader", || {
            self.nodes
                .iter_mut()
                .position(|node| node.is_running() && node.status().is_some_and(|status| status["role"] == "leader"))
        })
    }

    /// Waits for a leader and returns the position of a follower.
    pub fn follower(&mut self) -> usize {
        let leader = self.leader();
        (leader + 1) % self.nodes.len()
    }

    /// Waits until every running member has the same state.
    pub fn must_agree(&mut self) {
        wait_for_members(self.nodes.len(), "equal state on all members", || {
            let mut seen = Vec::new();
            for node in &mut self.nodes {
                if node.is_running() {
                    let status = node.status()?;
                    seen.push(["applied", "state_hash", "log_hash", "revision"].map(|field| status[field].to_string()));
                }
            }
            seen.windows(2).all(|pair| pair[0] == pair[1]).then_some(())
        });
    }

    /// Checks that every running member has these values. After one linearizable read, the local
    /// state of a member includes every earlier write, so stale reads suffice for the rest.
    pub fn must_hold(&mut self, acknowledged: &BTreeMap<String, String>) {
        for node in &mut self.nodes {
            if !node.is_running() {
                continue;
            }
            node.must_get(acknowledged.keys().next().expect("at least one acknowledged write"));
            let agent = agent();
            for (key, value) in acknowledged {
                let path = format!("/{key}?consistency=stale");
                let response = request_with(&agent, "GET", node.address(), &path, b"").unwrap();
                assert_eq!((response.status, response.text()), (200, value.clone()), "{key} at node {}", node.id);
            }
        }
    }
}

/// Replaces a file atomically with one that only its owner can read.
pub fn write_private(path: &Path, text: &str) {
    let file = tempfile::NamedTempFile::new_in(path.parent().unwrap()).unwrap();
    fs::write(&file, text).unwrap();
    file.persist(path).unwrap();
}

/// Runs requests of the client library.
pub fn block_on<T>(requests: impl IntoFuture<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(requests.into_future())
}

/// Copies a directory and everything below it.
pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// Returns the disk space that a file or a directory tree takes. Files may vanish meanwhile.
pub fn disk_bytes(path: &Path) -> u64 {
    let own = fs::metadata(path).map_or(0, |metadata| metadata.blocks() * 512);
    own + fs::read_dir(path).into_iter().flatten().map(|entry| disk_bytes(&entry.unwrap().path())).sum::<u64>()
}
