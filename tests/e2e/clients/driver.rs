//! Controls a client through its *driver*, a program that turns lines of JSON into calls.
//!
//! A driver reads one request per line, and prints `{"ok": RESULT}` or `{"error": KIND, "message":
//! TEXT}`. The kinds are `not_applied`, `unknown`, `condition`, `not_found`, `unauthenticated`,
//! `forbidden`, `tls` and `rejected`. Keys are text, and values are hexadecimal. At the end of its
//! input, the driver closes its client, and must then exit by itself.
//!
//! | `op` | Fields | Result |
//! |---|---|---|
//! | `connect` | `endpoints`, `ca`, `user`, `password`, `timeout_ms` | Replaces the client |
//! | `get` | `key` | `value` and `revision`, or null |
//! | `put` | `key`, `value`, and perhaps `if_revision` or `if_absent` | The revision |
//! | `delete` | `key` | |
//! | `list` | `prefix` | An object of keys and values |
//! | `incr` | `key` | The new number |
//! | `follow` | `prefix` | Starts to keep a copy in the background, and waits for its first state |
//! | `followed` | | That copy, as for `list` |
//! | `lock` | `name`, `ttl_ms`, `wait_ms` | The fencing token, or null if the lock is taken |
//! | `held` | | Whether the client still counts on its lock |
//! | `unlock` | | |

use std::fmt::Write as _;
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use serde_json::{Value, json};

use super::rust;
use crate::harness::{DEADLINE, KillOnDrop, command, wait_for, wait_for_or};
use crate::pages::root;
use crate::requirements::{require_program, require_python_module};

pub struct Driver {
    pub name: &'static str,
    requests: Sender<Value>,
    replies: Receiver<Value>,
    /// Ends when the driver has no more replies.
    thread: JoinHandle<()>,
    /// The Rust driver runs in the test's own process.
    process: Option<KillOnDrop>,
}

impl Driver {
    pub fn start_all() -> Vec<Driver> {
        let mut drivers = vec![Driver::with_thread("rust", rust::serve)];
        if require_python_module("aiohttp") {
            for name in ["blocking", "asyncio"] {
                let mut python = command("python3");
                python.arg(root().join("clients/python/tests/driver.py")).arg(name);
                drivers.push(Driver::with_process(name, python.env("PYTHONDONTWRITEBYTECODE", "1")));
            }
        }
        if require_program("node") {
            let mut node = command("node");
            drivers
                .push(Driver::with_process("javascript", node.arg(root().join("clients/javascript/tests/driver.js"))));
        }
        drivers
    }

    fn with_thread(name: &'static str, serve: impl FnOnce(Receiver<Value>, Sender<Value>) + Send + 'static) -> Self {
        let ((requests, incoming), (outgoing, replies)) = (mpsc::channel(), mpsc::channel());
        Driver { name, requests, replies, thread: thread::spawn(|| serve(incoming, outgoing)), process: None }
    }

    fn with_process(name: &'static str, program: &mut Command) -> Self {
        let mut process = KillOnDrop(program.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        let mut input = process.0.stdin.take().unwrap();
        let mut lines = BufReader::new(process.0.stdout.take().unwrap()).lines();
        let driver = Driver::with_thread(name, move |requests, replies| {
            for request in requests {
                input.write_all(format!("{request}\n").as_bytes()).unwrap();
                let line = lines.next().expect("the driver replies").unwrap();
                replies.send(serde_json::from_str(&line).expect(&line)).unwrap();
            }
        });
        Driver { process: Some(process), ..driver }
    }

    pub fn finish(self) {
        drop(self.requests);
        self.thread.join().unwrap();
        if let Some(mut process) = self.process {
            let status = wait_for(&format!("the {} driver exits", self.name), || process.0.try_wait().unwrap());
            assert!(status.success(), "{}: {status}", self.name);
        }
    }

    /// Returns a key that only this client uses.
    pub fn key(&self, name: &str) -> String {
        format!("app/{}/{name}", self.name)
    }

    /// Returns the result of a request, or its whole reply if it fails.
    pub fn ask(&mut self, request: Value) -> Result<Value, Value> {
        self.requests.send(request).unwrap();
        let mut reply = self.replies.recv_timeout(DEADLINE).expect("the driver replies");
        if reply.get("error").is_some() { Err(reply) } else { Ok(reply["ok"].take()) }
    }

    #[track_caller]
    pub fn must(&mut self, request: Value) -> Value {
        let what = format!("{} {}", request["op"], request["key"]);
        self.ask(request).expect(&what)
    }

    #[track_caller]
    pub fn must_fail(&mut self, request: Value, kind: &str) {
        let reply = self.ask(request).expect_err(kind);
        assert_eq!(reply["error"], kind, "{reply}");
    }

    #[track_caller]
    pub fn get(&mut self, name: &str) -> Value {
        let found = self.must(json!({ "op": "get", "key": self.key(name) }));
        found["value"].clone()
    }

    #[track_caller]
    pub fn put(&mut self, name: &str, value: impl AsRef<[u8]>) -> Value {
        self.must(self.put_request(name, value))
    }

    pub fn put_request(&self, name: &str, value: impl AsRef<[u8]>) -> Value {
        json!({ "op": "put", "key": self.key(name), "value": hex(value) })
    }

    #[track_caller]
    pub fn incr(&mut self, name: &str) -> Value {
        self.must(json!({ "op": "incr", "key": self.key(name) }))
    }

    /// Follows the keys under a prefix of this client.
    #[track_caller]
    pub fn follow(&mut self, prefix: &str) {
        self.must(json!({ "op": "follow", "prefix": self.key(prefix) }));
    }

    /// Waits until the followed copy has exactly these keys and values.
    pub fn wait_followed(&mut self, expected: &[(&str, &[u8])]) {
        let expected = Value::from_iter(expected.iter().map(|(name, value)| (self.key(name), hex(value))));
        let is_equal = || (self.must(json!({ "op": "followed" })) == expected).then_some(());
        wait_for_or(|| format!("the copy is {:.500}", expected.to_string()), is_equal);
    }

    /// Acquires this client's lock, `app/NAME/lock`. Returns the fencing token, or null.
    #[track_caller]
    pub fn lock(&mut self, ttl: Duration, wait: Duration) -> Value {
        let name = self.key("lock");
        self.must(json!({ "op": "lock", "name": name, "ttl_ms": ttl.as_millis(), "wait_ms": wait.as_millis() }))
    }

    pub fn is_holding(&mut self) -> bool {
        self.must(json!({ "op": "held" })) == true
    }

    #[track_caller]
    pub fn unlock(&mut self) {
        self.must(json!({ "op": "unlock" }));
    }
}

pub fn hex(bytes: impl AsRef<[u8]>) -> String {
    let mut text = String::new();
    for byte in bytes.as_ref() {
        write!(text, "{byte:02x}").unwrap();
    }
    text
}
