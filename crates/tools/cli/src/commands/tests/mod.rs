//! Runs client commands against a member in this process. The commands run on the test's thread, so
//! a seed can make their pages and batches tiny.

mod compact;
mod etcd;
mod files;
mod sources;
mod undo;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::rc::Rc;

use raftkv::{Config, Server};
use raftkv_base::rare_paths::set_threshold_seed;
use raftkv_client::{Client, Range};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::history::History;
use super::list::List;
use super::{ClientCommand, Printer};

/// The value and the lease of each key.
type Keys = BTreeMap<String, (String, u64)>;

struct Member {
    server: Server,
    client: Client,
    runtime: Runtime,
}

#[derive(Debug)]
struct Outcome {
    code: u8,
    stdout: String,
    error: String,
}

/// Collects the output of a command, and sends requests of another client at its first line.
struct Stdout {
    printed: Rc<RefCell<Vec<u8>>>,
    txn_url: String,
    meanwhile: Vec<Value>,
}

impl Write for Stdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for operation in self.meanwhile.drain(..) {
            let agent = ureq::Agent::config_builder().proxy(None).build().new_agent();
            agent.post(&self.txn_url).send(json!({ "then": [operation] }).to_string()).unwrap();
        }
        self.printed.borrow_mut().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Member {
    fn start() -> Self {
        Member::with_config(Config::temporary())
    }

    fn with_config(config: Config) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let server = runtime.block_on(Server::start(config)).unwrap();
        runtime.block_on(server.ready()).unwrap();
        let client = Client::new(&server.addresses().client_url).unwrap();
        Member { server, client, runtime }
    }

    /// Runs a test once for each seed of the thresholds, each time without keys.
    fn for_seeds(&self, seeds: u64, mut test: impl FnMut(u64)) {
        for seed in 0..seeds {
            eprintln!("seed {seed}");
            set_threshold_seed(Some(seed));
            self.runtime.block_on(self.client.delete_all()).unwrap();
            test(seed);
        }
    }

    fn run<R: ClientCommand>(&self, arguments: &str) -> Outcome {
        self.run_disturbed::<R>(arguments, Vec::new())
    }

    /// Runs a command, and these operations while the user reads its preview.
    fn run_disturbed<R: ClientCommand>(&self, arguments: &str, meanwhile: Vec<Value>) -> Outcome {
        let definition = R::augment_args(clap::Command::new("raftkv").no_binary_name(true));
        let matches = definition.try_get_matches_from(arguments.split_whitespace()).unwrap();
        let request = R::from_arg_matches(&matches).unwrap();
        let printed = Rc::default();
        let txn_url = format!("{}/v1/txn", self.server.addresses().client_url);
        let stdout = Stdout { printed: Rc::clone(&printed), txn_url, meanwhile };
        let mut out = Printer::with_writer(request.default_output(), stdout);
        let sent = self.runtime.block_on(request.send(&self.client, &mut out));
        let (code, error) = sent.err().map(|error| (error.exit_code(), error.to_string())).unwrap_or_default();
        Outcome { code, stdout: String::from_utf8(printed.take()).unwrap(), error }
    }

    /// Runs one transaction, and returns the revision after it.
    fn write(&self, operations: impl IntoIterator<Item = Value>) -> u64 {
        let txn = serde_json::from_value(json!({ "then": Value::from_iter(operations) })).unwrap();
        self.runtime.block_on(self.client.txn(&txn)).unwrap().revision.unwrap()
    }

    fn keys(&self) -> Keys {
        let all = Range::Prefix(Vec::new());
        let page = self.runtime.block_on(self.client.list(&all, false, None, 10_000, None)).unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        page.kvs.into_iter().map(|entry| (text(entry.key), (text(entry.value), entry.lease))).collect()
    }
}

impl Outcome {
    #[track_caller]
    fn expect(self, code: u8, text: &str) -> Self {
        assert!(self.code == code && (self.stdout.contains(text) || self.error.contains(text)), "{self:?}");
        self
    }

    /// Returns the keys that the command has listed as skipped, in order.
    fn skipped(&self) -> Vec<&str> {
        let mut keys =
            Vec::from_iter(self.stdout.lines().filter_map(|line| line.strip_prefix("skip\t")?.split('\t').next()));
        keys.sort_unstable();
        keys
    }
}

fn put(key: &str, value: &str) -> Value {
    json!({ "put": { "key": key, "value": value } })
}

fn delete(key: &str) -> Value {
    json!({ "delete": { "key": key } })
}

#[test]
fn list_and_history_continue_across_pages() {
    let member = Member::start();
    member.for_seeds(8, |_| {
        let names = ["a", "b/1", "b/2", "c", "d/1", "e"];
        let before = member.write(names.map(|name| put(name, "v"))) - 1;
        assert_eq!(member.run::<List>("--shallow").stdout, "a\nb/\nc\nd/\ne\n");
        for limit in 1..=7 {
            let list = member.run::<List>(&format!("--keys-only --limit {limit}")).expect(0, "");
            assert!(list.stdout.lines().eq(names.into_iter().take(limit)), "{list:?}");
            let history = member.run::<History>(&format!("--since {before} --limit {limit}")).expect(0, "");
            let keys = history.stdout.lines().map(|line| line.split('\t').nth(4).unwrap());
            assert!(keys.eq(names.into_iter().rev().take(limit)), "{history:?}");
        }
    });
}
