//! Runs the tests of the packages in `clients/`, and the examples on their pages.

use std::env;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;

use raftkv_test_support::shell::Shell;

use crate::harness::{Cluster, KillOnDrop, Node, command, must_run, stdout_of, wait_for};
use crate::pages::{code_blocks, root};
use crate::requirements::{require, require_program, require_python_module, succeeds};

const PYTHON: [&str; 2] = ["python3", "-uc"];
const NODE: [&str; 3] = ["node", "--input-type=module", "-e"];
const RECIPES: &str = "docs/recipes.md";

/// Requires what the Python package needs.
pub fn require_python() -> bool {
    let is_recent = succeeds("python3 -c 'import sys; assert sys.version_info >= (3, 11)'");
    require("Python 3.11 or later", is_recent) && require_python_module("aiohttp")
}

/// Returns a command for an interpreter that finds its package as `raftkv`, and the program too.
pub fn interpreter(program: &str) -> Command {
    let directory = Path::new(env!("CARGO_BIN_EXE_raftkv")).parent().unwrap();
    let mut command = command(program);
    command.env("PATH", format!("{}:{}", directory.display(), env::var("PATH").unwrap()));
    command.env("PYTHONPATH", root().join("clients/python/src")).env("PYTHONDONTWRITEBYTECODE", "1");
    // Inside a package, Node.js resolves that package's own name.
    command.current_dir(root().join("clients/javascript"));
    command
}

/// Returns a command that runs `source` with the members in `RAFTKV_ENDPOINTS`.
fn program(cluster: &Cluster, language: &[&str], source: &str) -> Command {
    let endpoints = Vec::from_iter(cluster.nodes.iter().map(Node::endpoint)).join(",");
    let mut command = interpreter(language[0]);
    command.args(&language[1..]).arg(source).env("RAFTKV_ENDPOINTS", endpoints);
    command
}

/// Returns a command that runs the block of a page that contains `marker`.
fn example(cluster: &Cluster, page: &str, fence: &str, marker: &str) -> Command {
    let block = code_blocks(page, fence).into_iter().find(|block| block.contains(marker)).expect(marker);
    program(cluster, if fence == "python" { &PYTHON[..] } else { &NODE[..] }, &block)
}

#[test]
fn python_package_passes_its_tests() {
    if require_python() && require_python_module("pytest") {
        stdout_of(interpreter("python3").args(["-m", "pytest", "-p", "no:cacheprovider", "../python/tests"]));
    }
}

#[test]
fn javascript_package_passes_its_tests() {
    if require_program("node") {
        stdout_of(interpreter("node").args(["--test", "tests/client.test.js"]));
    }
}

#[test]
fn packages_take_each_login_from_the_environment() {
    const IN_PYTHON: &str = "
import raftkv
kv = raftkv.Client()
kv.put('app/session', 'yes', ttl=600)
try:
    kv.put('forbidden', '')
except raftkv.Error as error:
    print(kv.touch('app/session').decode(), error.code, error.outcome)";
    const IN_NODE: &str = "
import { Client } from 'raftkv';
const kv = new Client();
await kv.put('app/session', 'yes', { ttlMs: 600_000 });
await kv.put('forbidden', '').catch(async (error) => console.log(await kv.touch('app/session'), error.code, error.outcome));";
    if !require_python() || !require_program("node") {
        return;
    }
    let cluster = Cluster::start_secured(1, &[]);
    let operator = Shell::root(&cluster);
    operator.add_user("app", "app/");
    operator.export_ca();
    operator.must_run("cert user app");
    let token = Shell::new(&cluster).must_run("auth token --cacert ca.crt --user app --password-file password");
    let file = |name| operator.dir.join(name).display().to_string();
    for login in [
        vec![("RAFTKV_USER", "app".to_owned()), ("RAFTKV_PASSWORD_FILE", file("password"))],
        vec![("RAFTKV_TOKEN", token)],
        vec![("RAFTKV_CERT", file("app.crt")), ("RAFTKV_KEY", file("app.key"))],
    ] {
        for mut command in [program(&cluster, &PYTHON, IN_PYTHON), program(&cluster, &NODE, IN_NODE)] {
            command.env("RAFTKV_ENDPOINTS", cluster.nodes[0].endpoint().replace("https://", "") + ",");
            command.env("RAFTKV_CACERT", file("ca.crt")).envs(login.clone());
            assert_eq!(stdout_of(&mut command), "yes forbidden not_applied\n");
        }
    }
}

#[test]
fn examples_do_what_their_pages_say() {
    if !require_python() || !require_program("node") {
        return;
    }
    let cluster = Cluster::start(1);
    for (page, fence, marker, expected) in [
        ("clients/python/README.md", "python", "greeting", "b'hello'\n"),
        ("clients/python/README.md", "python", "order/7", "True [None, 1]\n"),
        ("clients/javascript/README.md", "js", "greeting", "hello\n"),
        ("clients/javascript/README.md", "js", "order/8", "true [ null, 2 ]\n"),
        (RECIPES, "python", "sessions/", "b'Ann'\nNone\n"),
        (RECIPES, "python", "AsyncClient", "b'100'\n"),
        (RECIPES, "python", "jobs/invoice", "True\n"),
        (RECIPES, "js", "jobs/invoice", "true\n"),
    ] {
        assert_eq!(stdout_of(&mut example(&cluster, page, fence, marker)), expected, "{page}: {marker}");
    }

    let recipe = |marker| example(&cluster, RECIPES, "python", marker);
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| stdout_of(&mut recipe("def update")));
        }
    });
    assert_eq!(cluster.nodes[0].must_get("guests"), "Ann\n".repeat(8).as_bytes());

    let mut follower = KillOnDrop(recipe("flags/").stdout(Stdio::piped()).spawn().unwrap());
    let mut copies = BufReader::new(follower.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(copies.next().unwrap(), "[]");
    cluster.nodes[0].must_put("flags/dark", "on");
    assert_eq!(copies.next().unwrap(), "['flags/dark']");
}

#[test]
fn stuck_lock_is_released_by_revoking_its_lease() {
    const HANGS: &str = "
import raftkv, threading
with raftkv.Client().lock('jobs/invoice', ttl=3600, value='stuck'):
    threading.Event().wait()";
    if !require_python() {
        return;
    }
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let _holder = KillOnDrop(program(&cluster, &PYTHON, HANGS).spawn().unwrap());
    let holder =
        wait_for("the holder", || node.get("v1/locks/jobs/invoice").ok().filter(|got| got.status == 200)).json();
    assert_eq!(holder["value"], "stuck");
    must_run(&["lease", "revoke", &holder["lease"].to_string(), "--endpoints", &node.endpoint()]);
    assert_eq!(stdout_of(&mut example(&cluster, RECIPES, "python", "jobs/invoice")), "True\n");
}
