//! Runs `examples/raftexample.rs` and `examples/ready_loop.rs`, which `scripts/test e2e` builds.

use std::fs::{self, File};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use tempfile::TempDir;

use crate::harness::{KillOnDrop, Response, command, free_port, request, wait_for};
use crate::requirements::require;

/// The working directory and the ports of members 1 to 4.
struct Example {
    program: PathBuf,
    dir: TempDir,
    peer_urls: [String; 4],
    ports: [u16; 4],
}

impl Example {
    fn new(name: &str) -> Option<Self> {
        let program = Path::new(env!("CARGO_BIN_EXE_raftkv")).with_file_name("examples").join(name);
        require("`cargo build --examples`", program.exists()).then(|| Example {
            program,
            dir: TempDir::new().unwrap(),
            peer_urls: [(); 4].map(|()| format!("http://127.0.0.1:{}", free_port())),
            ports: [(); 4].map(|()| free_port()),
        })
    }

    /// Returns the command for member `id` of a cluster with `size` members.
    fn command(&self, id: usize, size: usize) -> Command {
        let port = self.ports[id - 1];
        let cluster = self.peer_urls[..size].join(",");
        let mut command = command(self.program.to_str().unwrap());
        command.args(["--id", &id.to_string(), "--cluster", &cluster, "--port", &port.to_string()]);
        command.current_dir(&self.dir);
        command
    }

    /// Starts a member, and waits until it listens.
    fn start(&self, id: usize, size: usize, flags: &[&str]) -> KillOnDrop {
        let log = File::create(self.dir.path().join(format!("{id}.log"))).unwrap();
        let member = KillOnDrop(self.command(id, size).args(flags).stdout(log).spawn().unwrap());
        wait_for("the client port", || TcpStream::connect(("127.0.0.1", self.ports[id - 1])).ok());
        member
    }

    /// Returns what a member has logged since its last start.
    fn log(&self, id: usize) -> String {
        fs::read_to_string(self.dir.path().join(format!("{id}.log"))).unwrap()
    }

    fn send_once(&self, id: usize, method: &str, path: &str, body: impl AsRef<[u8]>) -> Response {
        request(method, self.ports[id - 1], path, body.as_ref()).unwrap()
    }

    /// Repeats a request after a timeout, which an election on a busy machine can cause.
    fn send(&self, id: usize, method: &str, path: &str, body: impl AsRef<[u8]>) -> Response {
        wait_for(&format!("{method} {path} at member {id}"), || {
            Some(self.send_once(id, method, path, &body)).filter(|response| !matches!(response.status, 503 | 504))
        })
    }

    fn put(&self, id: usize, value: impl AsRef<[u8]>) {
        assert_eq!(self.send(id, "PUT", "/my-key", value).status, 204);
    }

    fn get(&self, id: usize) -> Vec<u8> {
        let response = self.send(id, "GET", "/my-key", "");
        assert_eq!(response.status, 200, "{}", response.text());
        response.body
    }
}

/// Stops a member's process, which keeps its connections open.
fn freeze(member: &KillOnDrop) {
    kill_process(Pid::from_child(&member.0), Signal::STOP).unwrap();
    waitpid(Some(Pid::from_child(&member.0)), WaitOptions::UNTRACED).unwrap();
}

#[test]
fn raftexample_passes_the_walkthrough() {
    let Some(example) = Example::new("raftexample") else { return };
    let single = example.start(1, 1, &[]);
    example.put(1, "hello");
    assert_eq!(example.get(1), b"hello");
    drop(single);
    fs::remove_dir_all(example.dir.path().join("raftexample-1")).unwrap();

    let [_first, second, mut third] = [1, 2, 3].map(|id| example.start(id, 3, &[]));
    example.put(1, "foo");
    assert_eq!([example.get(2), example.get(3)], [b"foo"; 2]);
    drop(second);
    example.put(1, "bar");
    assert_eq!(example.get(3), b"bar");
    let _second = example.start(2, 3, &[]);
    assert_eq!(example.get(2), b"bar");

    assert_eq!(example.send(1, "POST", "/4", &example.peer_urls[3]).status, 204);
    let _fourth = example.start(4, 4, &["--join"]);
    assert_eq!(example.get(4), b"bar");
    example.put(4, "baz");

    // The leader refuses the removal while another member is slow to respond.
    wait_for("the removal", || (example.send(1, "DELETE", "/3", "").status == 204).then_some(()));
    assert!(wait_for("member 3 to exit", || third.0.try_wait().unwrap()).success());
    assert_eq!(example.get(1), b"baz");
}

#[test]
fn raftexample_rejects_invalid_requests() {
    let Some(example) = Example::new("raftexample") else { return };
    let member = example.start(1, 1, &[]);
    let largest = vec![0xff; 1 << 20];
    example.put(1, &largest);
    for (method, path, body, status) in [
        ("GET", "/missing", "", 404),
        ("PATCH", "/my-key", "", 405),
        ("PUT", "/my-key", &"x".repeat(largest.len() + 1), 413),
        ("DELETE", "/my-key", "", 400),
        ("POST", "/2", "http://127.0.0.1:1/", 400),
        ("POST", "/0", "http://127.0.0.1:1", 400),
        ("POST", "/1", "http://127.0.0.1:1", 409),
        ("DELETE", "/1", "", 409),
    ] {
        let response = example.send(1, method, path, body);
        assert_eq!(response.status, status, "{method} {path}: {}", response.text());
    }
    drop(member);
    let _member = example.start(1, 1, &[]);
    assert!(example.get(1) == largest);
}

#[test]
fn raftexample_without_quorum_reports_the_outcome() {
    let Some(example) = Example::new("raftexample") else { return };
    let [first, second] = [1, 2].map(|id| example.start(id, 2, &[]));
    example.put(1, "foo");

    // Whether this write reaches a log depends on when member 1 notices the silence.
    freeze(&second);
    let response = example.send_once(1, "PUT", "/other-key", "bar");
    let expected = if response.text().starts_with("outcome unknown") { 504 } else { 503 };
    assert_eq!(response.status, expected, "{}", response.text());

    // A member that restarts alone never has a leader, so this write reaches no log.
    drop((first, second));
    let _first = example.start(1, 2, &[]);
    std::thread::scope(|scope| {
        scope.spawn(|| assert_eq!(example.send_once(1, "GET", "/my-key", "").status, 503));
        assert_eq!(example.send_once(1, "PUT", "/my-key", "bar").status, 503);
    });
    let _second = example.start(2, 2, &[]);
    assert_eq!(example.get(1), b"foo");
}

#[cfg(target_os = "linux")]
#[test]
fn examples_survive_a_failed_accept() {
    use rustix::process::{Resource, Rlimit, getrlimit, prlimit};

    for name in ["raftexample", "ready_loop"] {
        let Some(example) = Example::new(name) else { return };
        let member = example.start(1, 1, &[]);
        example.put(1, "hello");

        let pid = Some(Pid::from_child(&member.0));
        let none = Rlimit { current: Some(3), ..getrlimit(Resource::Nofile) };
        let normal = prlimit(pid, Resource::Nofile, none).unwrap();
        let _client = TcpStream::connect(("127.0.0.1", example.ports[0])).unwrap();
        wait_for("the failed accept", || example.log(1).contains("cannot accept").then_some(()));
        prlimit(pid, Resource::Nofile, normal).unwrap();
        assert_eq!(example.get(1), b"hello", "{name}");
    }
}

/// Returns the one of three `ready_loop` members that has won the latest election.
fn last_elected(example: &Example) -> usize {
    let last_term = |id: usize| example.log(id).rsplit_once("Leader in term ")?.1.lines().next()?.parse::<u64>().ok();
    wait_for("a leader", || (1..=3).filter_map(|id| Some((last_term(id)?, id))).max()).1
}

/// Writes `count` keys at each of these members at once, and returns them. Each is its own value.
fn write_keys(example: &Example, ids: &[usize], prefix: &str, count: usize) -> Vec<String> {
    let write_at = |id: usize| {
        let keys = Vec::from_iter((0..count).map(|n| format!("/{prefix}-{id}-{n}")));
        for key in &keys {
            assert_eq!(example.send(id, "PUT", key, key).status, 204);
            // The commit of another member's write must not acknowledge this one.
            assert_eq!(example.send_once(id, "GET", key, "").text(), *key);
        }
        keys
    };
    std::thread::scope(|scope| {
        let clients = Vec::from_iter(ids.iter().map(|&id| scope.spawn(move || write_at(id))));
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    })
}

fn assert_has_keys(example: &Example, id: usize, keys: &[String]) {
    // A read may be stale, but a member that has applied a new write has applied all earlier ones.
    example.put(id, "");
    for key in keys {
        assert_eq!(example.send_once(id, "GET", key, "").text(), *key, "at member {id}");
    }
}

#[test]
fn ready_loop_keeps_writes_when_members_are_killed() {
    let Some(example) = Example::new("ready_loop") else { return };
    let mut members = Vec::from([1, 2, 3].map(|id| example.start(id, 3, &[])));
    let mut keys = write_keys(&example, &[1, 2, 3], "before", 10);

    let leader = last_elected(&example);
    drop(members.remove(leader - 1));
    let survivors = Vec::from_iter((1..=3).filter(|id| *id != leader));
    keys.extend(write_keys(&example, &survivors, "after", 10));

    drop(members);
    let _members = [1, 2, 3].map(|id| example.start(id, 3, &[]));
    for id in 1..=3 {
        assert_has_keys(&example, id, &keys);
    }
}

#[test]
fn ready_loop_does_not_wait_for_a_frozen_peer() {
    let Some(example) = Example::new("ready_loop") else { return };
    let members = [1, 2, 3].map(|id| example.start(id, 3, &[]));
    example.put(1, "hello");
    let leader = last_elected(&example);
    let follower = leader % 3 + 1;

    freeze(&members[follower - 1]);
    // Each write has an append and a commit message, so these overflow the follower's outbox.
    let keys = write_keys(&example, &[leader], "key", 150);
    let largest = vec![0xff; 1 << 20];
    assert_eq!(example.send(leader, "PUT", "/largest", &largest).status, 204);

    kill_process(Pid::from_child(&members[follower - 1].0), Signal::CONT).unwrap();
    assert_has_keys(&example, follower, &keys);
    assert!(example.send_once(follower, "GET", "/largest", "").body == largest);
}

#[test]
fn ready_loop_without_quorum_reports_the_outcome() {
    let Some(example) = Example::new("ready_loop") else { return };

    // A leader without followers appends a write, and cannot commit it.
    let (leader, response) = wait_for("a write at a leader without followers", || {
        let mut members = Vec::from([1, 2, 3].map(|id| example.start(id, 3, &[])));
        example.put(1, "foo");
        let leader = last_elected(&example);
        let _leader = members.remove(leader - 1);
        drop(members);
        let response = example.send_once(leader, "PUT", "/other-key", "bar");
        // On a busy machine, an election may just have deposed this leader.
        (response.status != 503).then_some((leader, response))
    });
    assert_eq!(response.status, 504, "{}", response.text());

    // A member that restarts alone never has a leader, so this write reaches no log.
    let _alone = example.start(leader, 3, &[]);
    assert_eq!(example.send_once(leader, "PUT", "/my-key", "bar").status, 503);
    assert_eq!(example.send_once(leader, "GET", "/other-key", "").status, 404);
}

#[test]
fn ready_loop_rejects_invalid_flags_and_requests() {
    let Some(example) = Example::new("ready_loop") else { return };
    for flags in [
        ["--id", "0"],
        ["--id", "2"],
        ["--cluster", "http://a:1/"],
        ["--cluster", "https://a:1"],
        ["--cluster", "http://a:1,http://a:1"],
    ] {
        let output = command(example.program.to_str().unwrap()).args(flags).current_dir(&example.dir).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && error.contains(flags[0]), "{flags:?}: {output:?}");
    }

    let _member = example.start(1, 1, &[]);
    assert_eq!(example.send_once(1, "GET", "/missing", "").status, 404);
    assert_eq!(example.send_once(1, "DELETE", "/my-key", "").status, 501);
    assert_eq!(example.send_once(1, "PUT", "/my-key", vec![0; (1 << 20) + 1]).status, 413);
}

#[test]
fn ready_loop_keeps_two_clusters_apart() {
    let Some(example) = Example::new("ready_loop") else { return };
    let single = example.start(1, 1, &[]);
    example.put(1, "hello");

    let _stranger = example.start(2, 3, &[]);
    wait_for("the refusal", || example.log(1).contains("refused a message").then_some(()));
    drop(single);

    let mut first = KillOnDrop(example.command(1, 3).stderr(Stdio::piped()).spawn().unwrap());
    assert_eq!(wait_for("member 1 to exit", || first.0.try_wait().unwrap()).code(), Some(1));
    let error = std::io::read_to_string(first.0.stderr.take().unwrap()).unwrap();
    assert!(error.contains("ready-loop-1 belongs to another cluster"), "{error}");
}
