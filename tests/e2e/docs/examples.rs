//! Runs `examples/raftexample.rs`, which `scripts/e2e` builds.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;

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
    fn new() -> Option<Self> {
        let program = Path::new(env!("CARGO_BIN_EXE_raftkv")).with_file_name("examples").join("raftexample");
        require("`cargo build --examples`", program.exists()).then(|| Example {
            program,
            dir: TempDir::new().unwrap(),
            peer_urls: [(); 4].map(|()| format!("http://127.0.0.1:{}", free_port())),
            ports: [(); 4].map(|()| free_port()),
        })
    }

    /// Starts member `id` of a cluster with `size` members, and waits until it listens.
    fn start(&self, id: usize, size: usize, flags: &[&str]) -> KillOnDrop {
        let port = self.ports[id - 1];
        let cluster = self.peer_urls[..size].join(",");
        let mut command = command(self.program.to_str().unwrap());
        command.args(["--id", &id.to_string(), "--cluster", &cluster, "--port", &port.to_string()]).args(flags);
        let member = KillOnDrop(command.current_dir(&self.dir).stdout(Stdio::null()).spawn().unwrap());
        wait_for("the client port", || TcpStream::connect(("127.0.0.1", port)).ok());
        member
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

#[test]
fn raftexample_passes_the_walkthrough() {
    let Some(example) = Example::new() else { return };
    let single = example.start(1, 1, &[]);
    example.put(1, "hello");
    assert_eq!(example.get(1), b"hello");
    drop(single);
    std::fs::remove_dir_all(example.dir.path().join("raftexample-1")).unwrap();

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
    let Some(example) = Example::new() else { return };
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
    let Some(example) = Example::new() else { return };
    let [first, second] = [1, 2].map(|id| example.start(id, 2, &[]));
    example.put(1, "foo");

    // Whether this write reaches a log depends on when member 1 notices the silence.
    kill_process(Pid::from_child(&second.0), Signal::STOP).unwrap();
    waitpid(Some(Pid::from_child(&second.0)), WaitOptions::UNTRACED).unwrap();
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
