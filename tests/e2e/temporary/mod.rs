//! Tests `raftkv --temporary`, and the fixtures of `docs/recipes.md`.

mod fixture;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, BufRead, BufReader};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, fs};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde_json::Value;
use tempfile::TempDir;

use crate::docs::packages::{interpreter, require_python};
use crate::harness::{Cluster, KillOnDrop, command, disk_bytes, free_port, raftkv, request, stdout_of, wait_for};
use crate::pages::{code_blocks, root};
use crate::requirements::{require_program, require_python_module};

const PAGE: &str = "docs/recipes.md";

/// A process whose stdout has the line of a temporary member.
struct Temporary {
    process: KillOnDrop,
    line: Value,
}

impl Temporary {
    fn start(tmp: &TempDir, flags: &[&str]) -> Self {
        Temporary::wait(Temporary::spawn(raftkv(&["--temporary"]).args(flags), tmp))
    }

    fn spawn(command: &mut Command, tmp: &TempDir) -> KillOnDrop {
        KillOnDrop(command.env("TMPDIR", tmp.path()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap())
    }

    fn wait(mut process: KillOnDrop) -> Self {
        let mut line = String::new();
        BufReader::new(process.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
        Temporary { process, line: serde_json::from_str(&line).expect("a line of JSON") }
    }

    fn text(&self, field: &str) -> &str {
        self.line[field].as_str().unwrap()
    }

    fn address(&self, field: &str) -> SocketAddr {
        self.text(field).trim_start_matches("http://").parse().unwrap()
    }

    fn request(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        let response = request(method, self.address("client_url"), path, body.as_bytes()).unwrap();
        (response.status, response.text())
    }

    fn pid(&self) -> Pid {
        Pid::from_child(&self.process.0)
    }
}

fn is_empty(dir: &TempDir) -> bool {
    fs::read_dir(dir).unwrap().next().is_none()
}

#[test]
#[ignore = "slow"]
fn fifty_members_share_nothing_and_clean_up() {
    let tmp = TempDir::new().unwrap();
    let processes = Vec::from_iter((0..50).map(|_| Temporary::spawn(&mut raftkv(&["--temporary"]), &tmp)));
    let members = Vec::from_iter(processes.into_iter().map(Temporary::wait));
    for member in &members {
        assert_eq!(member.request("GET", "/readyz", "").0, 200);
        assert_eq!(member.request("GET", "/key", "").0, 404);
        assert_eq!(member.request("PUT", "/key", member.text("data_dir")).0, 204);
        let mut redis = redis::Client::open(format!("redis://{}", member.text("redis_address"))).unwrap();
        assert_eq!(redis::cmd("GET").arg("key").query::<String>(&mut redis).unwrap(), member.text("data_dir"));
        assert!(member.request("GET", "/v1/members", "").1.contains(member.text("peer_url")));
        assert_eq!(member.line["pid"], member.process.0.id());
        assert!((1..2 << 20).contains(&disk_bytes(member.text("data_dir").as_ref())));
    }
    for (member, signal) in members.iter().zip([Signal::TERM, Signal::INT].into_iter().cycle()) {
        kill_process(member.pid(), signal).unwrap();
    }
    for mut member in members {
        assert_eq!(member.process.0.wait().unwrap().code(), Some(0));
        assert!(!Path::new(member.text("data_dir")).exists());
    }
    assert!(is_empty(&tmp));
}

#[test]
fn largest_values_fill_several_segments() {
    let tmp = TempDir::new().unwrap();
    let member = Temporary::start(&tmp, &["--max-value-bytes", "4MiB"]);
    for digit in 0..10 {
        assert_eq!(member.request("PUT", "/key", &digit.to_string().repeat(4 << 20)).0, 204);
    }
    assert!(member.request("GET", "/key", "").1 == "9".repeat(4 << 20));
    stdout_of(&mut raftkv(&["verify", "--endpoints", member.text("client_url")]));
}

/// The directory may be on a tmpfs, where it counts toward the memory limit.
#[test]
fn directory_stays_smaller_than_the_store() {
    let tmp = TempDir::new().unwrap();
    let member = Temporary::start(&tmp, &[]);
    let value = "v".repeat(1 << 20);
    for key in 0..80 {
        assert_eq!(member.request("PUT", &format!("/{key}"), &value).0, 204);
    }
    let wait_until_small = |member: &Temporary| {
        wait_for("a small directory", || (disk_bytes(member.text("data_dir").as_ref()) < 50 << 20).then_some(()));
    };
    wait_until_small(&member);

    // A new member still gets the whole store.
    let joined = Temporary::start(&tmp, &["--join", member.text("peer_url")]);
    wait_for("the first key", || (joined.request("GET", "/0", "").1 == value).then_some(()));
    assert_eq!(joined.request("PUT", "/key", "value").0, 204);
    wait_until_small(&joined);
}

#[test]
fn killed_test_run_leaves_no_server() {
    let tmp = TempDir::new().unwrap();
    let mut test_run = command("sh");
    test_run.args(["-c", r#""$0" --temporary & wait"#, env!("CARGO_BIN_EXE_raftkv")]);
    let mut member = Temporary::wait(Temporary::spawn(&mut test_run, &tmp));
    // Neither a closed stdin nor a closed stdout stops it.
    assert_eq!(member.request("PUT", "/key", "value").0, 204);

    member.process.0.kill().unwrap();
    wait_for("the files are deleted", || is_empty(&tmp).then_some(()));
    assert!(TcpStream::connect(member.address("client_url")).is_err());
}

/// The member cannot watch a parent that has died before it runs.
#[test]
fn member_without_a_reader_stops() {
    let tmp = TempDir::new().unwrap();
    let (reader, writer) = io::pipe().unwrap();
    drop(reader);
    let output = raftkv(&["--temporary"]).env("TMPDIR", tmp.path()).stdout(writer).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("cannot print the addresses"), "{output:?}");
    assert!(output.status.code() == Some(1) && is_empty(&tmp));
}

#[test]
fn killed_process_group_leaves_no_files() {
    let tmp = TempDir::with_prefix("with 'quotes' and $spaces").unwrap();
    let mut server = raftkv(&["--temporary"]);
    let member = Temporary::wait(Temporary::spawn(server.env("PATH", "/nonexistent").process_group(0), &tmp));
    assert!(!is_empty(&tmp));
    kill_process_group(member.pid(), Signal::KILL).unwrap();
    wait_for("the files are deleted", || is_empty(&tmp).then_some(()));
}

#[test]
fn variables_of_a_real_cluster_are_ignored() {
    let (tmp, real) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let mut server = raftkv(&["--temporary"]);
    server.env("RAFTKV_DATA_DIR", real.path()).env("RAFTKV_BACKUP_TO", real.path());
    server.env("RAFTKV_CLUSTER", "http://kv1:9021,http://kv2:9021").env("RAFTKV_SECRET", "ab".repeat(32));
    let mut member = Temporary::wait(Temporary::spawn(&mut server, &tmp));
    assert_eq!(member.request("PUT", "/key", "value").0, 204);
    kill_process(member.pid(), Signal::TERM).unwrap();
    member.process.0.wait().unwrap();
    assert!(is_empty(&real));
}

#[test]
fn data_directory_is_rejected_and_kept() {
    let real = TempDir::new().unwrap();
    fs::write(real.path().join("precious"), "").unwrap();
    let output = raftkv(&["--temporary", "--data-dir"]).arg(real.path()).output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("cannot use --data-dir"), "{output:?}");
    assert_eq!(fs::read_dir(&real).unwrap().count(), 1);
}

#[test]
fn only_the_flag_makes_a_member_temporary() {
    let dir = TempDir::new().unwrap();
    fs::write(dir.path().join("kv.toml"), "temporary = true").unwrap();
    let by_variable = raftkv(&["config"]).env("RAFTKV_TEMPORARY", "true").output();
    let by_file = raftkv(&["config", "--config", "kv.toml"]).current_dir(&dir).output();
    for (output, place) in [(by_variable.unwrap(), "RAFTKV_TEMPORARY"), (by_file.unwrap(), "kv.toml, line 1")] {
        assert_eq!(output.status.code(), Some(2));
        assert!(
            String::from_utf8_lossy(&output.stderr).contains(&format!("{place}: --temporary works only")),
            "{output:?}"
        );
    }
}

#[test]
fn peer_url_leads_to_the_listen_address() {
    let tmp = TempDir::new().unwrap();
    for address in ["127.0.0.1:0".to_owned(), format!("127.0.0.1:{}", free_port())] {
        let first = Temporary::start(&tmp, &["--listen-peer", &address]);
        assert!(address.ends_with(":0") || first.text("peer_url").ends_with(&address));
        assert_ne!(first.address("peer_url").port(), 9021);
        assert_eq!(Temporary::start(&tmp, &["--join", first.text("peer_url")]).line["id"], 2);
    }
}

#[test]
fn failed_start_prints_nothing_and_cleans_up() {
    let tmp = TempDir::new().unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let output = raftkv(&["--temporary", "--port", &port]).env("TMPDIR", tmp.path()).output().unwrap();
    assert_eq!((output.status.code(), output.stdout.len()), (Some(1), 0));
    assert!(String::from_utf8_lossy(&output.stderr).contains("--port") && is_empty(&tmp), "{output:?}");
}

#[test]
fn joined_members_survive_the_first_one() {
    let tmp = TempDir::new().unwrap();
    let first = Temporary::start(&tmp, &[]);
    assert_eq!(first.request("PUT", "/key", "value").0, 204);
    let others = [(); 2].map(|()| Temporary::start(&tmp, &["--join", first.text("client_url")]));
    assert_eq!(BTreeSet::from_iter(others.iter().map(|member| member.line["id"].as_u64())).len(), 2);
    drop(first);
    for member in &others {
        let value = wait_for("a new leader", || Some(member.request("GET", "/key", "")).filter(|read| read.0 == 200));
        assert_eq!(value.1, "value");
    }
}

#[test]
fn ordinary_cluster_is_not_joined() {
    let (tmp, cluster) = (TempDir::new().unwrap(), Cluster::start(1));
    let ordinary = &cluster.nodes[0];
    let mut joiner = Temporary::spawn(&mut raftkv(&["--temporary", "--join", &ordinary.endpoint()]), &tmp);
    assert_eq!(wait_for("the refusal", || joiner.0.try_wait().unwrap()).code(), Some(2));
    assert_eq!(ordinary.status().unwrap()["members"].as_array().unwrap().len(), 1);
    ordinary.must_put("key", "value");
}

#[test]
fn member_that_starts_as_an_orphan_stops() {
    if !require_program("setsid") {
        return;
    }
    let (tmp, logs) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let log = logs.path().join("log");
    let script = r#"(while kill -0 $$; do :; done; exec "$0" --temporary) >"$1" 2>&1 &"#;
    let mut parent = command("setsid");
    stdout_of(parent.args(["sh", "-c", script, env!("CARGO_BIN_EXE_raftkv")]).arg(&log).env("TMPDIR", tmp.path()));
    wait_for("the stop", || fs::read_to_string(&log).ok().filter(|log| log.contains("parent process has exited")));
    wait_for("the files are deleted", || is_empty(&tmp).then_some(()));
}

#[test]
fn peer_port_conflict_names_the_flags() {
    let (dir, port) = (TempDir::new().unwrap(), free_port());
    let _taken = TcpListener::bind(("127.0.0.1", port)).unwrap();
    let mut second = raftkv(&["--port", "0", "--cluster", &format!("http://127.0.0.1:{port}")]);
    let error = String::from_utf8(second.current_dir(&dir).output().unwrap().stderr).unwrap();
    assert!(error.contains("--advertise-peer") && error.contains("--temporary"), "{error}");
}

#[test]
fn loopback_peer_port_0_causes_no_warning() {
    for (address, is_exposed) in [("127.0.0.1:0", false), ("0.0.0.0:0", true)] {
        let mut cluster = Cluster::with_flags(1, &["--listen-peer", address]);
        cluster.start_all();
        cluster.nodes[0].wait_logged("serving clients on this machine only", 1);
        assert_eq!(cluster.nodes[0].log().contains("can take over the cluster"), is_exposed, "{address}");
    }
}

/// Saves the page's last programs in one language under these names, and runs `tests` beside them.
fn run_fixture(language: &str, names: &[&str], tests: &mut Command) -> String {
    let (project, tmp) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let programs = code_blocks(PAGE, language);
    for (name, program) in names.iter().zip(&programs[programs.len() - names.len()..]) {
        fs::write(project.path().join(name), program).unwrap();
    }
    fs::create_dir(project.path().join("node_modules")).unwrap();
    std::os::unix::fs::symlink(root().join("clients/javascript"), project.path().join("node_modules/raftkv")).unwrap();
    let mut path = OsString::from(Path::new(env!("CARGO_BIN_EXE_raftkv")).parent().unwrap());
    path.extend([":".into(), env::var_os("PATH").unwrap()]);
    let printed = stdout_of(tests.current_dir(&project).env("PATH", path).env("TMPDIR", tmp.path()));
    let left = fs::read_dir(&tmp).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    assert_eq!(left.filter(|name| name.starts_with("raftkv")).count(), 0);
    printed
}

#[test]
fn pytest_fixture_works() {
    if require_python() && require_python_module("pytest") {
        let printed = run_fixture("python", &["test_app.py"], interpreter("python3").args(["-m", "pytest"]));
        assert!(printed.contains("1 passed"), "{printed}");
    }
}

#[test]
fn node_fixture_works() {
    if require_program("node") {
        let printed = run_fixture("js", &["app.test.mjs"], command("node").arg("--test"));
        assert!(printed.contains("pass 1"), "{printed}");
    }
}

#[test]
fn go_fixture_works() {
    if require_program("go") {
        let printed = run_fixture("go", &["app_test.go"], command("go").args(["test", "-v", "app_test.go"]));
        assert!(printed.contains("--- PASS: TestGreetingIsStored"), "{printed}");
    }
}

#[test]
fn rust_fixture_is_the_one_on_the_page() {
    let source = fs::read_to_string(root().join("tests/e2e/temporary/fixture.rs")).unwrap();
    assert_eq!(code_blocks(PAGE, "rust"), [source.split_once("\n\n").unwrap().1]);
}
