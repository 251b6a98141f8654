//! Tests members that run inside another program, as `docs/embedding.md` describes.

use std::error::Error;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use std::{env, fs, hint, io};

use futures_util::FutureExt;
use futures_util::future::try_join_all;
use raftkv::config::values::members;
use raftkv::{Config, Server};
use raftkv_client::Client;
use raftkv_cluster::MemberId;
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};
use tempfile::TempDir;

use crate::harness::{KillOnDrop, command, free_port, lock_port, must_run, stdout_of, wait_for};
use crate::pages::{code_blocks, root};
use crate::requirements::require;

/// Returns the settings of the members of a new cluster that keeps its data.
fn cluster(dir: &TempDir, size: u64) -> Vec<Config> {
    let urls = Vec::from_iter((0..size).map(|_| format!("http://127.0.0.1:{}", free_port())));
    let config = |id: u64| Config {
        id: Some(MemberId(id)),
        cluster: members(&urls.join(",")).unwrap(),
        port: free_port(),
        data_dir: Some(dir.path().join(id.to_string())),
        wal_segment_bytes: 16 << 20,
        ..Config::default()
    };
    (1..=size).map(config).collect()
}

fn client(server: &Server) -> Client {
    Client::new(&server.addresses().client_url).unwrap()
}

fn ports_are_closed(config: &Config) -> bool {
    [config.port, config.cluster[0].urls[0].port()].iter().all(|port| TcpStream::connect(("127.0.0.1", *port)).is_err())
}

async fn documented_program(data_dir: &Path) -> Result<(), Box<dyn Error>> {
    let config = Config { data_dir: Some(data_dir.into()), port: 0, ..Config::default() };
    let server = Server::start(config).await?;
    server.ready().await?;

    let client = Client::new(&server.addresses().client_url)?;
    client.put("greeting", "hello").await?;

    server.shutdown().await?;
    Ok(())
}

#[tokio::test]
async fn documented_program_runs() {
    let source = fs::read_to_string(root().join("tests/e2e/embedding/mod.rs")).unwrap().replace("\n    ", "\n");
    assert!(source.contains(&code_blocks("docs/embedding.md", "rust")[0]), "the page has another program");
    let _lock = lock_port(9021);
    if require("the default peer port 9021 to be free", TcpStream::connect("127.0.0.1:9021").is_err()) {
        documented_program(TempDir::new().unwrap().path()).await.unwrap();
    }
}

#[test]
fn example_stops_the_leader() {
    let program = Path::new(env!("CARGO_BIN_EXE_raftkv")).with_file_name("examples").join("three_members");
    if require("`cargo build --examples`", program.exists()) {
        let printed = stdout_of(&mut command(program.to_str().unwrap()));
        let number_after = |text: &str| printed.rsplit_once(text).unwrap().1.chars().next();
        assert_eq!(printed.matches(" is ready at ").count(), 3, "{printed}");
        assert!(printed.contains("greeting is still hello\n"), "{printed}");
        assert_ne!(number_after("stopping member "), number_after("\nmember "), "{printed}");
    }
}

#[tokio::test]
async fn member_restarts_after_shutdown_and_drop() {
    let dir = TempDir::new().unwrap();
    let config = cluster(&dir, 1).remove(0);
    for round in 1..=4 {
        let server = Server::start(config.clone()).await.unwrap();
        assert_eq!(client(&server).add("starts", 1).await.unwrap(), round);
        let second = Server::start(Config { port: 0, ..config.clone() }).await.unwrap_err();
        assert!(second.to_string().contains("in use"), "{second}");
        match round % 2 {
            0 => drop(server),
            _ => server.shutdown().await.unwrap(),
        }
        // A child process that another test is spawning may briefly have a copy of a socket.
        wait_for("the ports are closed", || ports_are_closed(&config).then_some(()));
    }
}

#[tokio::test]
async fn dropped_leader_is_replaced_and_rejoins() {
    let dir = TempDir::new().unwrap();
    let configs = cluster(&dir, 3);
    let mut servers = try_join_all(configs.iter().cloned().map(Server::start)).await.unwrap();
    try_join_all(servers.iter().map(Server::ready)).await.unwrap();
    client(&servers[0]).put("before", "1").await.unwrap();

    let leader = wait_for("a leader", || servers[0].leader()).0 as usize - 1;
    drop(servers.remove(leader));
    client(&servers[0]).put("after", "2").await.unwrap();
    let restarted = Server::start(configs[leader].clone()).await.unwrap();
    for key in ["before", "after"] {
        assert!(client(&restarted).get(key).await.unwrap().is_some(), "{key}");
    }
}

#[tokio::test]
async fn ready_waits_for_a_quorum() {
    let dir = TempDir::new().unwrap();
    let configs = cluster(&dir, 2);
    let servers = try_join_all(configs.iter().cloned().map(Server::start)).await.unwrap();
    client(&servers[0]).put("key", "value").await.unwrap();
    drop(servers);

    let first = Server::start(configs[0].clone()).await.unwrap();
    let mut ready = Box::pin(first.ready());
    assert!((&mut ready).now_or_never().is_none());
    client(&first).timeout(Duration::from_millis(500)).get("key").await.unwrap_err();
    assert!((&mut ready).now_or_never().is_none(), "one of two members is no quorum");
    let _second = Server::start(configs[1].clone()).await.unwrap();
    ready.await.unwrap();
}

#[tokio::test]
async fn abandoned_start_releases_port_and_directory() {
    let dir = TempDir::new().unwrap();
    let waiting = cluster(&dir, 3).remove(0);
    let mut start = Box::pin(Server::start(waiting.clone()));
    assert!((&mut start).now_or_never().is_none());
    wait_for("the peer port", || TcpStream::connect(waiting.cluster[0].urls[0].authority()).ok());
    drop(start);

    let alone = Config { cluster: waiting.cluster[..1].to_vec(), ..waiting };
    Server::start(alone).await.unwrap().ready().await.unwrap();
}

#[tokio::test]
async fn removed_member_tells_its_host() {
    let dir = TempDir::new().unwrap();
    let mut servers = try_join_all(cluster(&dir, 3).into_iter().map(Server::start)).await.unwrap();
    try_join_all(servers.iter().map(Server::ready)).await.unwrap();
    let removed = servers.remove(2);
    assert!(removed.stopped().now_or_never().is_none());
    must_run(&["member", "remove", "3", "--yes", "--endpoints", &servers[0].addresses().client_url]);
    removed.stopped().await;
    removed.ready().await.unwrap_err();
    removed.shutdown().await.unwrap();
}

#[tokio::test]
async fn invalid_setting_is_an_error_and_no_panic() {
    let check = async |expected: &str, change: fn(&mut Config)| {
        let mut config = Config::temporary();
        change(&mut config);
        let error = Server::start(config).await.unwrap_err();
        assert!(error.to_string().contains(expected) && error.exit_code() == 2, "{error}");
    };
    check("--worker-threads is 0", |config| config.worker_threads = Some(0)).await;
    check("--max-value-bytes is 8388608", |config| config.max_value_bytes = 8 << 20).await;
    check("--memory-bytes is 256", |config| config.memory_bytes = Some(256)).await;
    check("--backup-interval is 0ns", |config| config.backups.backup_interval = Duration::ZERO).await;
    check("--advertise-client has 0 URLs", |config| config.advertise_client = Some(Vec::new())).await;
    check("--listen \"9121\"", |config| config.listen = Some(vec!["9121".into()])).await;
    check("configuration file raftkv.toml", |config| config.file = Some("raftkv.toml".into())).await;
    check("--tls-key", |config| config.tls.tls_cert = Some("server.crt".into())).await;
    check("--peer-tls-ca", |config| config.tls.peer_tls_cert = Some("peer.crt".into())).await;

    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let config = Config { port: taken.local_addr().unwrap().port(), ..Config::temporary() };
    assert!(Server::start(config).await.unwrap_err().to_string().contains("cannot be bound"));
}

/// Selects the part that this test binary plays when a test starts it as the host program.
const HOST_VARIABLE: &str = "HOSTS_A_MEMBER";

/// Runs `host` in a process of its own, because it observes or changes the whole process. Returns
/// that process and its `TMPDIR` once `host` has returned. The process then waits for its stdin.
fn in_own_process(host: impl AsyncFnOnce() -> Option<Server>) -> (KillOnDrop, TempDir) {
    if env::var_os(HOST_VARIABLE).is_some() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let _server = runtime.block_on(host());
        io::stdout().write_all(b"\nhost is done\n").unwrap();
        io::stdin().read_to_end(&mut Vec::new()).unwrap();
        std::process::exit(0);
    }
    let tmp = TempDir::new().unwrap();
    let mut test = command(env::current_exe().unwrap().to_str().unwrap());
    test.args(["--exact", "--nocapture", std::thread::current().name().unwrap()]).env(HOST_VARIABLE, "1");
    test.env("TMPDIR", tmp.path()).env("RAFTKV_SECRET", "not a secret").env("RAFTKV_PORT", "not a port");
    let mut process = KillOnDrop(test.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(process.0.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap() == "host is done"), "the host has failed; see its panic above");
    (process, tmp)
}

#[test]
fn host_keeps_its_signals_logging_and_limits() {
    let (mut host, tmp) = in_own_process(async || {
        let limit = Rlimit { current: Some(900), ..getrlimit(Resource::Nofile) };
        setrlimit(Resource::Nofile, limit).unwrap();
        let server = Server::start(Config::temporary()).await.unwrap();
        client(&server).put("key", "value").await.unwrap();
        assert_eq!(getrlimit(Resource::Nofile), limit);
        assert!(!tracing::dispatcher::has_been_set());
        Some(server)
    });
    kill_process(Pid::from_child(&host.0), Signal::TERM).unwrap();
    assert_eq!(host.0.wait().unwrap().signal(), Some(Signal::TERM.as_raw()));
    wait_for("the files are deleted", || fs::read_dir(&tmp).unwrap().next().is_none().then_some(()));
}

#[test]
fn memory_of_the_host_evicts_no_client() {
    in_own_process(async || {
        let own_data = hint::black_box(vec![1_u8; 200 << 20]);
        let server = Server::start(Config { memory_bytes: Some(128 << 20), ..Config::temporary() }).await.unwrap();
        // Together, these connections weigh more than a member keeps when it is out of memory.
        let url = format!("redis://{}", server.addresses().redis_address.as_ref().unwrap());
        let redis = redis::Client::open(url).unwrap();
        let mut connections = Vec::from_iter((0..20).map(|_| redis.get_connection().unwrap()));
        for _ in 0..3 {
            for connection in &mut connections {
                redis::cmd("SET").arg("key").arg(&own_data[..1 << 20]).exec(connection).unwrap();
            }
        }
        None
    });
}

#[test]
fn stopped_member_leaves_no_thread_or_file_open() {
    if !require("/proc/self/task", Path::new("/proc/self/task").exists()) {
        return;
    }
    in_own_process(async || {
        let count = || ["/proc/self/task", "/proc/self/fd"].map(|path| fs::read_dir(path).unwrap().count());
        let before = count();
        for is_graceful in [true, false] {
            let backups = TempDir::new().unwrap();
            let mut config = Config::temporary();
            config.backups.backup_to = Some(backups.path().to_str().unwrap().to_owned());
            let server = Server::start(config).await.unwrap();
            must_run(&["put", "key", "value", "--endpoints", &server.addresses().client_url]);
            let data_dir = server.data_dir().to_owned();
            if is_graceful {
                server.shutdown().await.unwrap()
            } else {
                drop(server)
            }
            assert!(!data_dir.exists());
            wait_for("all threads and files are closed", || (count() == before).then_some(()));
        }
        None
    });
}
