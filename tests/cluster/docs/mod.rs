//! Runs the commands of README.md and of the pages in `docs/`, and compares what they print. Also
//! tests `scripts/cluster` and the Procfile.
//!
//! A `sh` block is typed into a terminal. A `text` block directly after it shows everything that
//! the commands print; `…` stands for any text within a line. A block that begins with `cargo run`
//! starts a server, which runs until the end of the page, or until the line before a block says
//! "Stop … with Ctrl-C". Indented blocks are examples and are not run.
//!
//! Every page runs once in bash, and once in zsh. Each block gets a new shell, but one with only
//! `export` lines applies to the rest of the page. A `python` block that begins with `# NAME.py` is
//! saved as that file. A background process must have its ID in a file `NAME.pid`, so that it is
//! killed if the page fails.
//!
//! A block after the words "On `kv1` and `kv2`:" runs on each of those machines. The machine `kv2` is
//! simulated by the address 127.0.0.2 and its own directory. There, `raftkv --…` starts a service,
//! and `systemctl` starts and stops it. A running service must be ready by the end of the block,
//! unless the words before it say that it "waits for the others".
//! `scp` copies a file to another machine, and a new password is never prompted for.
//!
//! The documented ports are replaced with reserved ones, so another raftkv may be running.

mod examples;
mod first_run;
mod leader_election;
mod shell;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Output};

use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::TempDir;

use self::shell::Shell;
use crate::harness::{command, free_port, stdout_of, wait_for};
use crate::pages::{pages, root};
use crate::requirements::{require, require_loopback_addresses, require_program, require_python_module, succeeds};

/// This page has its own test, because it needs Python and waits for a lease to expire.
const TUTORIAL: &str = "docs/tutorial.md";
/// This page has its own test, because it starts six machines.
const SMALL_CLUSTERS: &str = "docs/small-clusters.md";

#[test]
fn documented_commands_print_what_is_shown() {
    run_pages(Shell::Bash);
}

#[test]
#[ignore = "slow"]
fn documented_commands_work_in_zsh() {
    if require_program("zsh") {
        run_pages(Shell::Zsh);
    }
}

#[test]
fn tutorial_service_survives_failover_and_undo() {
    run_alone(Shell::Bash, TUTORIAL, &["jq", "python3"]);
}

#[test]
#[ignore = "slow"]
fn tutorial_works_in_zsh() {
    run_alone(Shell::Zsh, TUTORIAL, &["zsh", "jq", "python3"]);
}

#[test]
fn small_clusters_recover_and_move_between_sites() {
    run_alone(Shell::Bash, SMALL_CLUSTERS, &["jq"]);
}

#[test]
#[ignore = "slow"]
fn small_clusters_work_in_zsh() {
    run_alone(Shell::Zsh, SMALL_CLUSTERS, &["zsh", "jq"]);
}

fn run_pages(shell: Shell) {
    if !require_shell_tools() || !require_program("jq") {
        return;
    }
    let mut pages_with_commands = Vec::new();
    for page in pages() {
        let blocks = blocks(&fs::read_to_string(root().join(&page)).unwrap());
        if !blocks.is_empty() && page != TUTORIAL && page != SMALL_CLUSTERS {
            run_page(shell, &page, &blocks);
            pages_with_commands.push(page);
        }
    }
    for page in ["README.md", "docs/http-api.md", "docs/operations.md", "docs/security.md"] {
        assert!(pages_with_commands.iter().any(|found| found == page), "{page} has no commands: are blocks found?");
    }
}

/// Runs a page that has its own test, and needs these programs.
fn run_alone(shell: Shell, page: &str, programs: &[&str]) {
    if !require_shell_tools() || !programs.iter().copied().all(require_program) {
        return;
    }
    let blocks = blocks(&fs::read_to_string(root().join(page)).unwrap());
    assert!(!blocks.is_empty(), "{page} has no commands: are blocks found?");
    run_page(shell, page, &blocks);
}

/// Runs the blocks of one page in an empty checkout.
fn run_page(shell: Shell, page: &str, blocks: &[Block]) {
    let has_machines = ["docs/operations.md", "docs/security.md", SMALL_CLUSTERS].contains(&page);
    if has_machines && !require_loopback_addresses() {
        return;
    }
    let uses = |client: &&str| blocks.iter().any(|block| block.commands.contains(client));
    if !["etcdctl", "redis-cli"].into_iter().filter(uses).all(require_program) {
        return;
    }
    if page == "docs/etcd-migration.md" && !require_program("etcd") {
        return;
    }
    let checkout = Checkout::with_shell(shell);
    let mut servers = Vec::new();
    let mut exports = String::new();
    for Block { machines, waits_for_others, stops_servers, commands, output } in blocks {
        if *stops_servers {
            servers.drain(..).for_each(Server::interrupt);
        }
        if commands.lines().all(|line| line.starts_with("export ")) {
            exports.push_str(commands);
        }
        if commands.starts_with("cargo run") {
            servers.push(checkout.serve(commands));
            let port = flag(commands, "--port").unwrap_or("9121");
            checkout.must_run(&format!("{CURL_UNTIL_READY} http://127.0.0.1:{port}/readyz"));
            continue;
        }
        let printed = if has_machines {
            machines.iter().map(|machine| checkout.run_on(*machine, commands)).collect()
        } else {
            checkout.must_run(&format!("{exports}{commands}"))
        };
        if has_machines && !waits_for_others {
            checkout.wait_ready(machines);
        }
        if let Some(output) = output {
            let output = checkout.map_ports(&localize(output, ""));
            assert!(prints(&printed, &output), "{page}:\n{commands}should print\n{output}but prints\n{printed}");
        }
    }
    for server in servers {
        server.interrupt();
    }
}

#[test]
fn cluster_script_starts_kills_and_restarts_nodes() {
    if !require_shell_tools() {
        return;
    }
    let checkout = Checkout::new();
    let run = |commands: &str| checkout.must_run(commands);
    let started = run("scripts/cluster start 2");
    assert!(started.contains("member 2 started") && started.contains("waiting for a second member"), "{started}");
    let started = run("scripts/cluster start");
    assert!(started.contains("member 1 started") && started.contains("member 2 is already running"), "{started}");
    let status = run("scripts/cluster status");
    assert_eq!((status.matches(" leader ").count(), status.matches(" follower ").count()), (2, 2), "{status}");

    run("curl -sSf http://127.0.0.1:12380/my-key -XPUT -d foo");
    assert_eq!(run("scripts/cluster kill 2"), "member 2 killed\n");
    run("curl -sSf http://127.0.0.1:12380/my-key -XPUT -d bar");
    assert_eq!(run("curl -sSf http://127.0.0.1:32380/my-key"), "bar");
    let status = run("scripts/cluster status");
    assert!(status.lines().any(|line| line.starts_with("2 ") && line.contains(" down ")), "{status}");
    run("scripts/cluster start 2");
    assert_eq!(run("curl -sSf http://127.0.0.1:22380/my-key"), "bar");

    let stopped = run("scripts/cluster stop");
    assert_eq!(stopped.matches(" stopped\n").count(), 3, "{stopped}");
    assert!(run("scripts/cluster logs 1").contains("stopped"));
    run("scripts/cluster start");
    assert_eq!(run("curl -sSf http://127.0.0.1:12380/my-key"), "bar");
    run("scripts/cluster clean");
    assert!(!checkout.path("target/cluster").exists());
    let usage = checkout.run("scripts/cluster kill");
    assert_eq!(usage.status.code(), Some(2), "{usage:?}");
}

#[test]
fn procfile_after_single_node_starts_new_cluster() {
    if !require_shell_tools() || !require_python_module("honcho") {
        return;
    }
    let checkout = Checkout::new();
    // The data of a single node must not become the data of the cluster's first node.
    let single = checkout.serve("cargo run");
    checkout.must_run(&format!("{CURL_UNTIL_READY} http://127.0.0.1:9121/single -XPUT -d single"));
    single.interrupt();

    let runner = checkout.serve("exec python3 -m honcho start");
    for (port, value) in [(12380, "one"), (22380, "two"), (32380, "three")] {
        checkout.must_run(&format!("{CURL_UNTIL_READY} http://127.0.0.1:{port}/my-key -XPUT -d {value}"));
        for reader in [12380, 22380, 32380] {
            let read = checkout.must_run(&format!("{CURL_UNTIL_READY} http://127.0.0.1:{reader}/my-key"));
            assert_eq!(read, value, "written at {port}, read at {reader}");
        }
    }
    runner.interrupt();
}

fn require_shell_tools() -> bool {
    require_program("bash") && require("curl 7.71 or later", succeeds("curl --retry-all-errors --version"))
}

/// Retries until the server listens and its cluster has a quorum.
const CURL_UNTIL_READY: &str =
    "curl --silent --show-error --fail --retry 60 --retry-all-errors --retry-delay 1 --retry-max-time 60";

const DOCUMENTED_PORTS: [&str; 13] =
    ["6379", "8001", "8002", "9121", "9021", "12379", "12380", "22379", "22380", "32379", "32380", "42379", "42380"];

/// A directory with the repository files that the commands need.
struct Checkout {
    dir: TempDir,
    shell: Shell,
    /// The reserved port for each documented one.
    ports: BTreeMap<&'static str, String>,
}

impl Checkout {
    fn new() -> Self {
        Checkout::with_shell(Shell::Bash)
    }

    fn with_shell(shell: Shell) -> Self {
        let ports = DOCUMENTED_PORTS.map(|port| (port, free_port().to_string())).into();
        let checkout = Checkout { dir: TempDir::new().unwrap(), shell, ports };
        for name in ["README.md", "Procfile", "scripts/cluster"] {
            checkout.add(name, &fs::read_to_string(root().join(name)).unwrap());
        }
        for (name, script) in [("cargo", CARGO), ("raftkv", RAFTKV), ("scp", SCP), ("systemctl", SYSTEMCTL)] {
            checkout.add(&format!("bin/{name}"), script);
        }
        checkout
    }

    /// Replaces the documented ports with reserved ones.
    fn map_ports(&self, text: &str) -> String {
        let mut mapped = String::new();
        for word in text.split_inclusive(|c: char| !c.is_ascii_digit()) {
            let number = word.trim_end_matches(|c: char| !c.is_ascii_digit());
            mapped += self.ports.get(number).map_or(number, String::as_str);
            mapped += &word[number.len()..];
        }
        mapped
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Adds an executable file. A child process writes it: other tests' children could inherit a
    /// file that is open here, and executing it would then fail with `ETXTBSY`.
    fn add(&self, name: &str, content: &str) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let script = r#"printf %s "$1" >"$0" && chmod +x "$0""#;
        stdout_of(command("sh").args(["-c", script]).arg(path).arg(self.map_ports(content)));
    }

    fn command(&self, commands: &str) -> Command {
        let path = format!("{}:{}", self.path("bin").display(), std::env::var("PATH").unwrap_or_default());
        let mut command = self.shell.command(&self.map_ports(commands));
        command
            .current_dir(self.dir.path())
            .env("PATH", path)
            .env("RAFTKV_ENDPOINTS", self.map_ports("127.0.0.1:9121"))
            .env("RAFTKV_BIN", env!("CARGO_BIN_EXE_raftkv"));
        command
    }

    fn run(&self, commands: &str) -> Output {
        self.command(commands).output().unwrap()
    }

    /// Returns what the commands print. Panics if they fail.
    fn must_run(&self, commands: &str) -> String {
        shell::printed_by(commands, &mut self.command(commands))
    }

    /// Waits until the running services of these machines are ready.
    fn wait_ready(&self, machines: &[u32]) {
        let scheme = "$(grep -q -e --secret-file flags && echo https || echo http)";
        let is_ready = format!("{CURL_UNTIL_READY} --insecure {scheme}://$RAFTKV_LISTEN/readyz");
        for &machine in machines {
            self.run_on(machine, &format!("[[ ! -e pid ]] || {is_ready} || {{ cat log >&2; exit 1; }}"));
        }
    }

    fn run_on(&self, machine: u32, commands: &str) -> String {
        let home = self.path(&format!("machine-{machine}"));
        if !home.join("var").exists() {
            fs::create_dir_all(home.join("var")).unwrap();
            // All machines see the same backups.
            fs::create_dir_all(self.path("backups")).unwrap();
            std::os::unix::fs::symlink(self.path("backups"), home.join("var/backups")).unwrap();
        }
        let [client, peer] = ["9121", "9021"].map(|port| format!("127.0.0.{machine}:{}", self.ports[port]));
        let mut command = self.command(&localize(commands, &home.to_string_lossy()));
        command
            .current_dir(&home)
            .env("RAFTKV_LISTEN", &client)
            // All loopback addresses are local, so a member needs this to find its entry.
            .env("RAFTKV_ADVERTISE_PEER", format!("http://{peer}"))
            // Like the default endpoint, it has TLS if the command has a secret or a CA.
            .env("RAFTKV_ENDPOINTS", &client)
            .env("RAFTKV_NEW_PASSWORD", "typed at the prompt");
        shell::printed_by(commands, &mut command).replace(&*home.to_string_lossy(), "")
    }

    /// Starts commands that run until they are interrupted.
    fn serve(&self, commands: &str) -> Server {
        let log = self.path("server.log");
        let output = File::options().create(true).append(true).open(&log).unwrap();
        let child =
            self.command(commands).stdout(output.try_clone().unwrap()).stderr(output).process_group(0).spawn().unwrap();
        Server { child: Some(child), log }
    }
}

impl Drop for Checkout {
    fn drop(&mut self) {
        // In zsh, a pattern without a match is an error.
        self.shell = Shell::Bash;
        self.run("for pid in *.pid machine-*/pid; do [[ ! -e $pid ]] || kill -KILL $(<$pid) || true; done");
        self.run("scripts/cluster clean");
    }
}

/// A server in its own process group, as in its own terminal.
struct Server {
    child: Option<Child>,
    log: PathBuf,
}

impl Server {
    /// Sends SIGINT to all processes, as Ctrl-C does, and checks for a graceful shutdown.
    fn interrupt(mut self) {
        let mut child = self.child.take().unwrap();
        kill_process_group(Pid::from_child(&child), Signal::INT).unwrap();
        let status = wait_for("the server stops", || child.try_wait().unwrap());
        let log = fs::read_to_string(&self.log).unwrap();
        // honcho exits with 130 and prints the log of its processes.
        assert!(matches!(status.code(), Some(0 | 130)) && log.contains("stopped"), "{status}\n{log}");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // SIGINT and not SIGKILL: honcho must stop its processes, which have other process
            // groups.
            kill_process_group(Pid::from_child(child), Signal::INT).ok();
            child.wait().ok();
        }
    }
}

/// A `sh` block, and the `text` block after it.
struct Block {
    /// The numbers of the machines on which the commands run, if the page has machines.
    machines: Vec<u32>,
    /// Whether its service cannot be ready before a later block.
    waits_for_others: bool,
    /// Whether the reader first stops the servers that `cargo run` has started.
    stops_servers: bool,
    commands: String,
    output: Option<String>,
}

fn blocks(markdown: &str) -> Vec<Block> {
    let mut blocks: Vec<Block> = Vec::new();
    let mut lines = markdown.lines();
    // Whether only empty lines have followed the last `sh` block.
    let mut after_commands = false;
    let mut last_text = "";
    while let Some(line) = lines.next() {
        match line {
            "```sh" => {
                blocks.push(Block {
                    machines: machines(last_text),
                    waits_for_others: last_text.contains("waits for the others"),
                    stops_servers: last_text.starts_with("Stop ") && last_text.contains(" with Ctrl-C"),
                    commands: fenced(&mut lines),
                    output: None,
                });
            }
            "```text" => {
                let text = fenced(&mut lines);
                if after_commands {
                    blocks.last_mut().expect("commands above").output = Some(text);
                }
            }
            "```python" => blocks.extend(save_program(&fenced(&mut lines))),
            // The modules `etcd`, `temporary` and `embedding` run these, and `tests/repo` checks the tour.
            "```js" | "```go" | "```rust" | "```toml" => drop(fenced(&mut lines)),
            _ => {
                assert!(!line.starts_with("```"), "a block is `sh`, `text` or a program, not {line}");
                if !line.is_empty() {
                    after_commands = false;
                    last_text = line;
                }
                continue;
            }
        }
        after_commands = line == "```sh";
    }
    blocks
}

/// Returns the machines in a line that ends like "On `kv1` and `kv2`:", or else `kv1`.
fn machines(line: &str) -> Vec<u32> {
    match line.rsplit_once("On `kv") {
        Some((_, names)) => names.chars().filter_map(|c| c.to_digit(10)).collect(),
        None => vec![1],
    }
}

/// Returns a block that saves a Python program, if its first line names a file.
fn save_program(program: &str) -> Option<Block> {
    let name = program.lines().next()?.strip_prefix("# ")?.strip_suffix(".py")?;
    Some(Block {
        machines: vec![1],
        waits_for_others: false,
        stops_servers: false,
        commands: format!("cat >'{name}.py' <<'END'\n{program}END\n"),
        output: None,
    })
}

fn fenced<'a>(lines: &mut impl Iterator<Item = &'a str>) -> String {
    lines.take_while(|line| *line != "```").map(|line| format!("{line}\n")).collect()
}

fn prints(printed: &str, shown: &str) -> bool {
    let (printed, shown) = (printed.trim_end_matches(['\r', '\n']), shown.trim_end_matches('\n'));
    printed.lines().count() == shown.lines().count()
        && printed.lines().zip(shown.lines()).all(|(line, pattern)| matches(line, pattern))
}

/// Returns whether a line equals the pattern, in which `…` stands for any text.
fn matches(line: &str, pattern: &str) -> bool {
    match pattern.split_once('…') {
        None => line == pattern,
        Some((start, rest)) => line.strip_prefix(start).is_some_and(|line| {
            line.char_indices().map(|(at, _)| at).chain([line.len()]).any(|at| matches(&line[at..], rest))
        }),
    }
}

#[test]
fn markdown_is_split_into_commands_and_output() {
    let blocks = blocks("x\n```sh\na\nb\n```\n\n```text\nc\n```\n```sh\nd\n```\ny\n```text\ne\n```\n");
    let seen: Vec<_> = blocks.iter().map(|block| (block.commands.as_str(), block.output.as_deref())).collect();
    assert_eq!(seen, [("a\nb\n", Some("c\n")), ("d\n", None)]);
}

#[test]
fn output_matches_only_the_shown_lines() {
    assert!(prints("ab 12 c", "ab … c\n") && prints("a\r\nb", "a\nb\n") && prints("[1]", "[…]"));
    assert!(!prints("ab 12 d", "ab … c") && !prints("a\nb", "a") && !prints("", "…x") && !prints("hello!", "hello"));
}

/// Returns the value of a flag in a command line.
fn flag<'a>(commands: &'a str, name: &str) -> Option<&'a str> {
    commands.split_whitespace().skip_while(|word| *word != name).nth(1)
}

/// Replaces `cargo`: `cargo run` starts the program that is already built, and `cargo build` and
/// `cargo test` do nothing. The default ports are spelled out so that they are mapped, too.
const CARGO: &str = r#"#!/usr/bin/env bash
[[ $1 == run ]] || exit 0
while (($# > 0)) && [[ $1 != -- ]]; do shift; done
RAFTKV_PORT=9121 RAFTKV_CLUSTER=http://127.0.0.1:9021 exec "$RAFTKV_BIN" "${@:2}"
"#;

/// Maps the documented host names to loopback, and a machine's paths to `home`.
fn localize(text: &str, home: &str) -> String {
    text.replace("://kv", "://127.0.0.").replace("/var/", &format!("{home}/var/"))
}

/// Runs `raftkv`. A server starts as a service, as with a unit file.
const RAFTKV: &str = r#"#!/usr/bin/env bash
set -euo pipefail
case $1 in
--*)
    printf '%q ' "$@" >flags
    systemctl start raftkv
    ;;
# The confirmation prompt needs a terminal.
recover) exec "$RAFTKV_BIN" "$@" --yes ;;
*) exec "$RAFTKV_BIN" "$@" ;;
esac
"#;

/// Runs `scp -p FILE kv2:`.
const SCP: &str = r#"#!/usr/bin/env bash
set -euo pipefail
machine=${3#kv}
mkdir -p "../machine-${machine%:}"
cp "$1" "$2" "../machine-${machine%:}"
"#;

/// Starts, stops and reloads the service of a machine. Like systemd, it does not wait for readiness.
const SYSTEMCTL: &str = r#"#!/usr/bin/env bash
set -euo pipefail
[[ $1 != reload ]] || kill -HUP "$(<pid)"
if [[ $1 == stop || $1 == restart ]]; then
    kill -TERM "$(<pid)"
    while kill -0 "$(<pid)" 2>/dev/null; do sleep 0.05; done
    rm pid
fi
if [[ $1 == start || $1 == restart ]]; then
    eval "exec \"$RAFTKV_BIN\" $(<flags)" >>log 2>&1 </dev/null &
    echo $! >pid
fi
"#;
