//! Runs `examples/raftkv.py` and `examples/raftkv.js`, and the recipes that build on them.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::thread;

use raftkv_test_support::shell::{PASSWORD, Shell};
use rustix::process::Signal;

use crate::harness::{Cluster, KillOnDrop, Node, command, stdout_of};
use crate::pages::{code_blocks, root};
use crate::requirements::require_program;

const PYTHON: [&str; 2] = ["python3", "-uc"];
const NODE: [&str; 3] = ["node", "--input-type=module", "-e"];

/// Returns a command that runs an interpreter in `examples/`.
pub fn interpreter(program: &str) -> Command {
    let mut command = command(program);
    command.current_dir(root().join("examples")).env("PYTHONDONTWRITEBYTECODE", "1");
    command
}

/// Returns a command that runs `source` with the members in `RAFTKV_ENDPOINTS`.
fn program(cluster: &Cluster, language: &[&str], source: &str) -> Command {
    let endpoints = Vec::from_iter(cluster.nodes.iter().map(Node::endpoint)).join(",");
    let mut command = interpreter(language[0]);
    command.args(&language[1..]).arg(source).env("RAFTKV_ENDPOINTS", endpoints);
    command
}

/// Starts a secured cluster whose user `app` has a password and a certificate for `app/`.
fn secured_cluster(members: usize) -> (Cluster, Shell) {
    let cluster = Cluster::start_secured(members, &[]);
    let operator = Shell::root(&cluster);
    operator.add_user("app", "app/");
    operator.export_ca();
    operator.must_run("cert user app");
    (cluster, operator)
}

/// The program prints a line when it has begun, and continues after a line of input. By then its
/// member, the first one, neither responds nor closes its connections, as after a power cut.
fn survives_a_power_cut(language: &[&str], source: &str) {
    if !require_program(language[0]) {
        return;
    }
    let (cluster, operator) = secured_cluster(3);
    let mut command = program(&cluster, language, source);
    command.env("RAFTKV_CACERT", operator.dir.join("ca.crt"));
    command.env("RAFTKV_USER", "app").env("RAFTKV_PASSWORD", PASSWORD);
    let mut process = KillOnDrop(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(process.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(lines.next().as_deref(), Some("begun"));

    cluster.nodes[0].signal(Signal::STOP);
    process.0.stdin.take().unwrap().write_all(b"\n").unwrap();
    assert_eq!(lines.next().as_deref(), Some("the copy has 20, and the lease is valid"));

    // The member now reads the attempt that it has missed.
    cluster.nodes[0].signal(Signal::CONT);
    let first = operator.with("RAFTKV_ENDPOINTS", &cluster.nodes[0].endpoint());
    first.must_run("put app/later 1");
    assert_eq!(first.must_run("get app/count").trim(), "20");
}

#[test]
fn python_client_survives_a_power_cut() {
    const SOURCE: &str = "
from raftkv import Client, Lease
kv, lease, copies = Client(), Lease(Client(), 15), Client().follow('app/')
assert next(copies) == {}
print('begun')
input()
for _ in range(20):
    kv.txn({'then': [{'add': {'key': 'app/count', 'by': 1}}]})
next(copy for copy in copies if copy == {'app/count': b'20'})
print('the copy has 20, and the lease is', 'valid' if lease.is_valid() else 'lost')";
    survives_a_power_cut(&PYTHON, SOURCE);
}

#[test]
fn js_client_survives_a_power_cut() {
    const SOURCE: &str = "
import { text } from 'node:stream/consumers';
import { Client, Lease } from './raftkv.js';
const [kv, lease, copies] = [new Client(), await Lease.grant(new Client(), 15_000), new Client().follow('app/')];
await copies.next();
console.log('begun');
await text(process.stdin);
for (let n = 0; n < 20; n++) await kv.txn({ then: [{ add: { key: 'app/count', by: 1 } }] });
for await (const copy of copies) if (String(copy.get('app/count')) === '20') break;
console.log('the copy has 20, and the lease is', lease.isValid() ? 'valid' : 'lost');";
    survives_a_power_cut(&NODE, SOURCE);
}

/// Python writes the keys with a certificate. JavaScript finds them with a token, and deletes them.
#[test]
fn clients_agree_on_unusual_keys_and_values() {
    const WRITER: &str = r"
from raftkv import Client, Error
kv = Client()
written = {f'app/c++ &/{name}': b'\xff\n' + name.encode(errors='surrogateescape') for name in
           ['', 'a/../b', '..', '?x=1#%41', 'é\u2028😀', 'é\udcff', 'line\r\nbreak']}
for key, value in written.items():
    kv.put(key, value)
kv.put('app/c   /other', '')
assert next(kv.follow('app/c++ &/')) == written
assert {key: kv.get(key) for key in written} == written
assert (kv.get('app/c   /other'), kv.get('app/missing')) == (b'', None)
try:
    kv.put('forbidden', '')
except Error as error:
    print(error.status, error.outcome)";
    const READER: &str = "
import assert from 'node:assert/strict';
import { Client } from './raftkv.js';
const kv = new Client();
for await (const keys of kv.follow('app/c++ &/')) {
  console.log(keys.size);
  for (const [key, value] of keys) {
    await kv.put(`${key}!`, value);
    assert.deepEqual([await kv.get(key), await kv.get(`${key}!`)], [value, value]);
    await Promise.all([kv.delete(key), kv.delete(`${key}!`)]);
  }
  break;
}
await kv.put('forbidden', '').catch((error) => console.log(error.status, error.outcome));";
    if !require_program("python3") || !require_program("node") {
        return;
    }
    let (cluster, operator) = secured_cluster(1);
    let file = |name| operator.dir.join(name);
    let mut writer = program(&cluster, &PYTHON, WRITER);
    writer.env("RAFTKV_CERT", file("app.crt")).env("RAFTKV_KEY", file("app.key"));
    assert_eq!(stdout_of(writer.env("RAFTKV_CACERT", file("ca.crt"))), "403 not_applied\n");

    let token = Shell::new(&cluster).must_run("auth token --cacert ca.crt --user app --password-file password");
    let mut reader = program(&cluster, &NODE, READER);
    reader.env("RAFTKV_TOKEN", token.trim()).env("RAFTKV_CACERT", file("ca.crt"));
    assert_eq!(stdout_of(&mut reader), "7\n403 not_applied\n");
    assert_eq!(operator.must_run("list app/").lines().count(), 1);
}

#[test]
fn clients_tell_a_refused_write_from_a_lost_one() {
    const IN_PYTHON: &str = "
import raftkv
try:
    raftkv.Client().txn({'then': [{'put': {'key': 'k', 'value': 'v'}}]}, timeout=1, retry_seconds=0)
except raftkv.Unavailable as error:
    print(error.outcome)";
    const IN_NODE: &str = "
import { Client } from './raftkv.js';
const txn = { then: [{ put: { key: 'k', value: 'v' } }] };
await new Client().txn(txn, { timeoutMs: 1000, retryMs: 0 }).catch((error) => console.log(error.outcome));";
    if !require_program("python3") || !require_program("node") {
        return;
    }
    let outcomes = |cluster: &Cluster| {
        [program(cluster, &PYTHON, IN_PYTHON), program(cluster, &NODE, IN_NODE)].map(|mut each| stdout_of(&mut each))
    };
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].signal(Signal::STOP);
    assert_eq!(outcomes(&cluster), ["unknown\n"; 2]);
    cluster.nodes[0].kill();
    assert_eq!(outcomes(&cluster), ["not_applied\n"; 2]);
}

#[test]
fn clients_read_a_password_file_and_endpoints_without_a_scheme() {
    const IN_PYTHON: &str = "
import raftkv
raftkv.Client().put('app/python', 'yes', ttl=None)";
    const IN_NODE: &str = "
import assert from 'node:assert/strict';
import { Client } from './raftkv.js';
for (const value of [undefined, 5]) await assert.rejects(new Client().put('app/node', value), TypeError);
await new Client().put('app/node', 'yes', { ttl: undefined });";
    if !require_program("python3") || !require_program("node") {
        return;
    }
    let (cluster, operator) = secured_cluster(1);
    for mut command in [program(&cluster, &PYTHON, IN_PYTHON), program(&cluster, &NODE, IN_NODE)] {
        command.env("RAFTKV_ENDPOINTS", cluster.nodes[0].endpoint().replace("https://", "") + ",");
        command.env("RAFTKV_USER", "app").env("RAFTKV_PASSWORD_FILE", operator.dir.join("password"));
        stdout_of(command.env("RAFTKV_CACERT", operator.dir.join("ca.crt")));
    }
    assert_eq!(operator.must_run("list app/").trim(), "app/node\tyes\napp/python\tyes");
}

#[test]
fn recipes_do_what_their_page_says() {
    if !require_program("python3") || !require_program("node") {
        return;
    }
    let cluster = Cluster::start(1);
    let recipe = |language: &[&str], fence, marker| {
        let mut blocks = code_blocks("docs/recipes.md", fence).into_iter();
        program(&cluster, language, &blocks.find(|block| block.contains(marker)).expect(marker))
    };
    assert_eq!(stdout_of(&mut recipe(&PYTHON, "python", "session/7")), "Ann\n");
    assert_eq!(stdout_of(&mut recipe(&["node", "-e"], "js", "session/7")), "Ann\n");

    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| stdout_of(&mut recipe(&PYTHON, "python", "def update")));
        }
    });
    assert_eq!(cluster.nodes[0].must_get("guests"), "Ann\n".repeat(8).as_bytes());

    let mut follower = KillOnDrop(recipe(&PYTHON, "python", "flags/").stdout(Stdio::piped()).spawn().unwrap());
    let mut copies = BufReader::new(follower.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(copies.next().unwrap(), "[]");
    cluster.nodes[0].must_put("flags/dark", "on");
    assert_eq!(copies.next().unwrap(), "['flags/dark']");
}
