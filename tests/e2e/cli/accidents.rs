//! Runs every command against a closed pipe, a signal and a lost quorum.

use std::io::{self, Read};
use std::net::TcpListener;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use self::Needs::{Member, Nothing, OwnServer, Quorum};
use crate::harness::{Cluster, KillOnDrop, must_run, raftkv, wait_for, wait_ready};
use crate::shell::Shell;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Needs {
    Nothing,
    Member,
    Quorum,
    OwnServer,
}

/// A command line, what it needs, and its exit code with a closed pipe. Later rows use what earlier
/// ones have written.
const COMMANDS: &[(&str, Needs, i32)] = &[
    ("put dir/k v", Quorum, 0),
    ("get dir/k", Quorum, 0),
    ("list dir/", Quorum, 0),
    ("watch dir/k --initial", Quorum, 0),
    ("history dir/k", Quorum, 0),
    ("export", Quorum, 4),
    ("backup saved", Quorum, 0),
    ("backup -", Quorum, 3),
    ("put dir/k wrong", Quorum, 0),
    ("undo 3 --yes", Quorum, 0),
    ("del dir/ --prefix", Quorum, 0),
    ("revert dir/k --to 2 --yes", Quorum, 0),
    ("import keys.jsonl --prefix imported", Quorum, 0),
    ("import keys.jsonl --dry-run", Quorum, 0),
    (r#"txn {"if":[{"key":"none","exists":true}]}"#, Quorum, 1),
    ("incr counter", Quorum, 0),
    ("ttl dir/k", Quorum, 0),
    ("lease grant 1h", Quorum, 0),
    ("lease list", Quorum, 0),
    ("lease get 7", Quorum, 1),
    ("lease renew 7", Quorum, 1),
    ("lease revoke 7", Quorum, 1),
    ("lock job -- true", Quorum, 0),
    ("compact 2", Quorum, 0),
    ("status", Quorum, 0),
    ("clients", Quorum, 0),
    ("health", Quorum, 0),
    ("verify", Quorum, 0),
    ("leader transfer 1", Quorum, 0),
    ("member list", Member, 0),
    ("member add http://127.0.0.1:1", Quorum, 0),
    ("member update 9 http://127.0.0.1:2", Quorum, 1),
    ("member promote 9", Quorum, 3),
    ("member remove 9", Quorum, 3),
    ("role add app", Quorum, 0),
    ("role grant app read k", Quorum, 0),
    ("role get app", Quorum, 0),
    ("role list", Quorum, 0),
    ("user add ann --no-password", Quorum, 0),
    ("user passwd ann --new-password-file secret", Quorum, 0),
    ("user grant ann app", Quorum, 0),
    ("user get ann", Quorum, 0),
    ("user list", Quorum, 0),
    ("user revoke ann app", Quorum, 0),
    ("user delete ann", Quorum, 0),
    ("role revoke app k", Quorum, 0),
    ("role delete app", Quorum, 0),
    ("auth status", Quorum, 0),
    ("auth enable", Quorum, 3),
    ("auth disable", Quorum, 0),
    ("auth token --user ann --password-file secret", Quorum, 3),
    ("bench --stop-after 1 --warm-up 0s --connections 1", Quorum, 0),
    ("config", Nothing, 0),
    ("secret new", Nothing, 0),
    ("cert ca --secret-file secret", Nothing, 0),
    ("cert user ann --secret-file secret", Nothing, 0),
    ("list-backups .", Nothing, 3),
    ("delete-backups . --timeline 00000000000000aa --yes", Nothing, 3),
    ("inspect saved", Nothing, 0),
    ("restore saved --data-dir restored", Nothing, 0),
    ("recover --data-dir restored --yes", Nothing, 0),
    ("unmark --data-dir restored --yes", Nothing, 0),
    ("completions bash", Nothing, 0),
    ("man pages", Nothing, 0),
    ("demo", OwnServer, 1),
    ("serve", OwnServer, 0),
    ("etcd", OwnServer, 0),
];

/// Writes the files that the commands read.
fn prepare(cluster: &Cluster) -> Shell {
    let shell = Shell::new(cluster);
    shell.write("secret", &"0123456789abcdef".repeat(4));
    let end = r#"{"count":1,"checksum":"9fc15af96657815b","ranges":[{"key":"imported"}]}"#;
    shell.write("keys.jsonl", &format!(r#"{{"key":"imported","value":"v","export_end":{end}}}"#));
    shell
}

fn command(cluster: &Cluster, line: &str, needs: Needs, port: u16, timeout: &str) -> Command {
    let mut words = line.split(' ');
    let name = words.next().unwrap();
    let mut command = raftkv(&[name]);
    let url = format!("http://127.0.0.1:{port}");
    if matches!(needs, Member | Quorum) {
        command.args(["--timeout", timeout]).args((name == "bench").then_some(&url));
    }
    command.args(words).env("RAFTKV_ENDPOINTS", url).current_dir(&cluster.root);
    command.stdout(Stdio::null()).stderr(Stdio::null());
    command
}

fn closed_pipe() -> io::PipeWriter {
    let (reader, mut writer) = io::pipe().unwrap();
    drop(reader);
    // A child of another test holds the reader between its fork and its exec.
    wait_for("the pipe closes", || io::Write::write(&mut writer, b"x").err());
    writer
}

fn spawn(command: &mut Command) -> KillOnDrop {
    KillOnDrop(command.spawn().unwrap())
}

fn wait(line: &str, mut process: KillOnDrop) -> ExitStatus {
    wait_for(line, || process.0.try_wait().unwrap())
}

fn terminate(line: &str, process: KillOnDrop) -> ExitStatus {
    kill_process(Pid::from_child(&process.0), Signal::TERM).unwrap();
    wait(line, process)
}

/// Checks that the table has the command at `path`, or all of its subcommands.
fn check_listed(path: &[&str]) {
    let help = must_run(&[path, &["-h"][..]].concat());
    let subcommands = super::help::listed_commands(&help);
    if subcommands.is_empty() {
        let is_listed = COMMANDS.iter().any(|row| Vec::from_iter(row.0.split(' ')).starts_with(path));
        assert!(is_listed && !path.is_empty(), "add {path:?} to COMMANDS");
    }
    for name in subcommands {
        check_listed(&[path, &[name][..]].concat());
    }
}

#[test]
fn table_has_every_command() {
    check_listed(&[]);
}

#[test]
fn closed_pipe_hides_no_failure_and_no_work() {
    let cluster = Cluster::start(1);
    let (node, shell) = (&cluster.nodes[0], prepare(&cluster));
    for &(line, needs, code) in COMMANDS {
        let mut command = command(&cluster, line, needs, node.port, "30s");
        command.stdout(closed_pipe());
        let _ports = (line == "demo").then(|| super::demo::PORTS.lock());
        let status = if matches!(line, "serve" | "etcd") {
            serve_until_signal(line, command)
        } else {
            wait(line, spawn(&mut command))
        };
        assert_eq!(status.code(), Some(code), "{line}");
        if line.starts_with("undo") {
            assert_eq!(node.must_get("dir/k"), b"v");
        }
    }
    assert_eq!(shell.must_run("list"), "counter\t1\ndir/k\tv\nimported\tv\n");
}

fn serve_until_signal(line: &str, mut serve: Command) -> ExitStatus {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    if line == "etcd" {
        serve.args(["--listen-client-urls", &format!("http://{}", node.address()), "--listen-peer-urls", &node.url()]);
    } else {
        serve.args(["--port", &node.port.to_string(), "--cluster", &node.url()]);
    }
    let process = spawn(serve.current_dir(&cluster.root));
    wait_ready(node.port);
    terminate(line, process)
}

#[test]
fn signal_ends_each_command() {
    let cluster = Cluster::new(1);
    prepare(&cluster);
    for &(line, needs, ..) in COMMANDS {
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        silent.set_nonblocking(true).unwrap();
        // The benchmark waits for a request in flight, whose key it must delete.
        let timeout = if line.starts_with("bench") { "2s" } else { "30s" };
        let mut command = command(&cluster, line, needs, silent.local_addr().unwrap().port(), timeout);
        match needs {
            Member | Quorum => {
                let mut process = spawn(command.stderr(Stdio::piped()));
                let stderr = process.0.stderr.take().unwrap();
                let _connection = wait_for(line, || silent.accept().ok());
                let status = terminate(line, process);
                // The benchmark catches the signal to delete its keys, and then fails.
                let has_cleaned_up = status.code() == Some(1)
                    && io::read_to_string(stderr).unwrap().contains("benchmark was interrupted");
                // A backup catches it to remove its partial file, and reports it as a shell would.
                let has_reported = line == "backup saved" && status.code() == Some(128 + Signal::TERM.as_raw());
                assert!(status.signal().is_some() || has_cleaned_up || has_reported, "{line}: {status}");
            }
            // These never wait, so they may finish before the signal arrives.
            Nothing => assert_ne!(terminate(line, spawn(&mut command)).code(), Some(101), "{line} panics"),
            OwnServer if line != "demo" => assert!(serve_until_signal(line, command).success()),
            OwnServer => {
                let _ports = super::demo::PORTS.lock();
                let mut process = spawn(command.stdout(Stdio::piped()));
                process.0.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
                assert!(terminate(line, process).success(), "{line}");
            }
        }
    }
}

#[test]
fn lost_quorum_fails_each_command_that_needs_it() {
    let mut cluster = Cluster::with_flags(2, &["--request-timeout", "1s"]);
    cluster.start_all();
    prepare(&cluster);
    let leader = cluster.leader();
    cluster.nodes[leader].kill();
    let survivor = &cluster.nodes[1 - leader];
    wait_for("no leader", || survivor.status().filter(|status| status["leader"] == 0));
    let mut running = Vec::new();
    for &(line, needs, ..) in COMMANDS.iter().filter(|row| matches!(row.1, Member | Quorum)) {
        let timeout = if needs == Member { "3s" } else { "200ms" };
        running.push((line, needs, spawn(&mut command(&cluster, line, needs, survivor.port, timeout))));
    }
    for (line, needs, process) in running {
        let code = wait(line, process).code();
        assert!(matches!((needs, code), (Member, Some(0)) | (Quorum, Some(1 | 3 | 4))), "{line}: {code:?}");
    }
}
