//! A directory in which the documented commands run, with stand-ins for `cargo` and `systemctl`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Output};

use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::TempDir;

use super::shell::{self, Shell};
use crate::harness::{binary, command, free_port, stdout_of, wait_for};
use crate::pages::root;

/// Retries until the server listens and its cluster has a quorum.
pub const CURL_UNTIL_READY: &str =
    "curl --silent --show-error --fail --retry 60 --retry-all-errors --retry-delay 1 --retry-max-time 60";

const DOCUMENTED_PORTS: [&str; 13] =
    ["6379", "8001", "8002", "9121", "9021", "12379", "12380", "22379", "22380", "32379", "32380", "42379", "42380"];

/// A directory with the repository files that the commands need.
pub struct Checkout {
    dir: TempDir,
    shell: Shell,
    /// The reserved port for each documented one.
    ports: BTreeMap<&'static str, String>,
}

impl Checkout {
    pub fn new(shell: Shell) -> Self {
        Checkout::with_ports(shell, DOCUMENTED_PORTS.map(|port| (port, free_port().to_string())).into())
    }

    /// Returns a checkout for a test that has a network of its own.
    pub fn with_documented_ports() -> Self {
        Checkout::with_ports(Shell::Bash, DOCUMENTED_PORTS.map(|port| (port, port.to_owned())).into())
    }

    fn with_ports(shell: Shell, ports: BTreeMap<&'static str, String>) -> Self {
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
    pub fn map_ports(&self, text: &str) -> String {
        let mut mapped = String::new();
        for word in text.split_inclusive(|c: char| !c.is_ascii_digit()) {
            let number = word.trim_end_matches(|c: char| !c.is_ascii_digit());
            mapped += self.ports.get(number).map_or(number, String::as_str);
            mapped += &word[number.len()..];
        }
        mapped
    }

    pub fn path(&self, name: &str) -> PathBuf {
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

    pub fn command(&self, commands: &str) -> Command {
        let path = format!("{}:{}", self.path("bin").display(), std::env::var("PATH").unwrap_or_default());
        let mut command = self.shell.command(&self.map_ports(commands));
        command
            .current_dir(self.dir.path())
            .env("PATH", path)
            // This stands in for the installation of the package.
            .env("PYTHONPATH", root().join("clients/python/src"))
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .env("RAFTKV_ENDPOINTS", self.map_ports("127.0.0.1:9121"))
            .env("RAFTKV_BIN", binary());
        command
    }

    pub fn run(&self, commands: &str) -> Output {
        self.command(commands).output().unwrap()
    }

    /// Returns what the commands print. Panics if they fail.
    pub fn must_run(&self, commands: &str) -> String {
        shell::printed_by(commands, &mut self.command(commands))
    }

    /// Waits until the running services of these machines are ready.
    pub fn wait_ready(&self, machines: &[u32]) {
        let scheme = "$(grep -qs secret-file etc/raftkv/raftkv.toml && echo https || echo http)";
        let is_ready = format!("{CURL_UNTIL_READY} --insecure {scheme}://$RAFTKV_LISTEN/readyz");
        for &machine in machines {
            self.run_on(machine, &format!("[[ ! -e pid ]] || {is_ready} || {{ cat log >&2; exit 1; }}"));
        }
    }

    pub fn run_on(&self, machine: u32, commands: &str) -> String {
        let home = self.path(&format!("machine-{machine}"));
        if !home.join("var").exists() {
            fs::create_dir_all(home.join("var")).unwrap();
            fs::create_dir_all(home.join("etc/raftkv")).unwrap();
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
    pub fn serve(&self, commands: &str) -> Server {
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
pub struct Server {
    child: Option<Child>,
    log: PathBuf,
}

impl Server {
    /// Sends SIGINT to all processes, as Ctrl-C does, and checks for a graceful shutdown.
    pub fn interrupt(mut self) {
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

/// Replaces `cargo`: `cargo run` starts the program that is already built, and `cargo build` and
/// `cargo test` do nothing. The default ports are spelled out so that they are mapped, too.
const CARGO: &str = r#"#!/usr/bin/env bash
[[ $1 == run ]] || exit 0
while (($# > 0)) && [[ $1 != -- ]]; do shift; done
RAFTKV_PORT=9121 RAFTKV_CLUSTER=http://127.0.0.1:9021 exec "$RAFTKV_BIN" "${@:2}"
"#;

/// Maps the documented host names to loopback, and a machine's paths to `home`. The simulated
/// machines have no user or group `raftkv`.
pub fn localize(text: &str, home: &str) -> String {
    text.replace("://kv", "://127.0.0.")
        .replace("/var/", &format!("{home}/var/"))
        .replace("/etc/raftkv", &format!("{home}/etc/raftkv"))
        .replace(" -g raftkv ", " ")
        .replace("chown -R raftkv: ", "test -d ")
        .replace("runuser -u raftkv -- ", "")
}

/// Runs `raftkv`. A server gets the default ports spelled out, as in [`CARGO`].
const RAFTKV: &str = r#"#!/usr/bin/env bash
case $1 in
"" | --*) exec cargo run -- "$@" ;;
# The confirmation prompt needs a terminal.
recover) exec "$RAFTKV_BIN" "$@" --yes ;;
*) exec "$RAFTKV_BIN" "$@" ;;
esac
"#;

/// Runs `scp -p FILE kv2:[PATH]`. [`localize`] has put the sender's home before the path, and
/// before the paths in a settings file.
const SCP: &str = r#"#!/usr/bin/env bash
set -euo pipefail
machine=${3%%:*} path=${3#*:}
home=../machine-${machine#kv}
mkdir -p "$home"
cp "$1" "$2" "$home${path##*/machine-?}"
[[ $2 != *.toml ]] || sed "s|/machine-./|/machine-${machine#kv}/|" "$2" >"$home/raftkv.toml"
"#;

/// Starts, stops and reloads the service of a machine. As with the Debian package, it reads
/// `raftkv.toml`, does not get the operator's secret variable, and need not be ready on return.
const SYSTEMCTL: &str = r#"#!/usr/bin/env bash
set -euo pipefail
[[ $1 != reload ]] || kill -HUP "$(<pid)"
if [[ $1 == stop || $1 == restart ]]; then
    kill -TERM "$(<pid)"
    while kill -0 "$(<pid)" 2>/dev/null; do sleep 0.05; done
    rm pid
fi
if [[ $1 == start || $1 == restart ]]; then
    unset RAFTKV_SECRET_FILE
    if grep -q ^advertise-peer etc/raftkv/raftkv.toml; then unset RAFTKV_ADVERTISE_PEER; fi
    "$RAFTKV_BIN" serve --config etc/raftkv/raftkv.toml >>log 2>&1 </dev/null &
    echo $! >pid
fi
"#;
