//! The code of `README.md`: a registry of workers, which expire unless they send heartbeats.

use std::collections::BTreeMap;
use std::io::Read;
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftkv_log::{Change, Handle, Member, Options, PeerUrl, Replica, Startup, TestCluster};
use raftkv_log::{Error, LogPosition, StateMachine, Timestamp, WriteSnapshot};
use raftkv_log::{SecretSource, Tls, TlsSources};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, interval, timeout};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Workers {
    /// When each worker expires, on the cluster's clock.
    deadlines: BTreeMap<String, u64>,
    now: Timestamp,
}

#[derive(Serialize, Deserialize)]
enum Command {
    Heartbeat(String),
    Expire,
    Leave(String),
}

impl Command {
    fn encode(&self) -> Bytes {
        serde_json::to_vec(self).expect("a command is valid JSON").into()
    }
}

impl StateMachine for Workers {
    type Command<'a> = Command;
    type Output = ();

    fn initial(_index: u64) -> Self {
        Workers::default()
    }

    fn decode(bytes: &[u8]) -> Result<Command, Error> {
        Ok(serde_json::from_slice(bytes)?)
    }

    fn apply(&mut self, _position: LogPosition, command: Command, now: Timestamp) {
        self.now = now;
        let now = now.clock_millis;
        match command {
            Command::Heartbeat(name) => _ = self.deadlines.insert(name, now + 10_000),
            Command::Expire => self.deadlines.retain(|_, deadline| *deadline > now),
            Command::Leave(name) => _ = self.deadlines.remove(&name),
        }
    }

    fn snapshot(&self) -> WriteSnapshot {
        let copy = self.clone();
        Box::new(move |file| Ok(serde_json::to_writer(file, &copy)?))
    }

    fn restore(_index: u64, data: &mut dyn Read) -> Result<Self, Error> {
        Ok(serde_json::from_reader(data)?)
    }

    fn last_entry_time(&self) -> Timestamp {
        self.now
    }

    fn newest_format() -> u32 {
        2
    }

    fn format(bytes: &[u8]) -> Option<u32> {
        match Self::decode(bytes).ok()? {
            Command::Heartbeat(_) | Command::Expire => Some(1),
            Command::Leave(_) => Some(2),
        }
    }
}

async fn expire_workers(log: &Handle<Workers>) {
    let mut ticks = interval(Duration::from_secs(1));
    loop {
        ticks.tick().await;
        let first = log.read_stale(|workers| workers.deadlines.values().min().copied());
        if first.is_some_and(|deadline| deadline <= log.now().clock_millis) {
            // If this write fails, the next tick retries it.
            log.write(Command::Expire.encode()).await.ok();
        }
    }
}

fn tls(secret_file: PathBuf) -> Result<Tls, Error> {
    let secret = Some(SecretSource::File(secret_file));
    Ok(Tls::load(TlsSources { secret, ..TlsSources::default() })?)
}

async fn start(members: Vec<Member>, data_dir: PathBuf, tls: Tls) -> Result<Replica<Workers>, Error> {
    let mut options = Options::new(Startup::new(members), data_dir);
    options.tls = tls;
    let metrics = Arc::default();
    let replica = Replica::<Workers>::start(options, metrics).await?;

    let log = replica.handle();
    log.write(Command::Heartbeat("mailer".into()).encode()).await?;
    assert!(log.read(|workers| workers.deadlines.contains_key("mailer")).await?);
    Ok(replica)
}

fn free_url() -> Result<PeerUrl, Error> {
    Ok(PeerUrl::parse(&format!("https://{}", TcpListener::bind("127.0.0.1:0")?.local_addr()?))?)
}

#[tokio::test]
async fn member_joins_with_tls_and_is_removed() -> Result<(), Error> {
    let dir = tempfile::tempdir()?;
    let secret_file = dir.path().join("secret");
    std::fs::write(&secret_file, String::from_iter((0..32).map(|byte| format!("{byte:02x}"))))?;
    let member_url = free_url()?;
    let members = vec![Member { id: 1, urls: vec![member_url.clone()] }];
    let first = start(members, dir.path().join("1"), tls(secret_file.clone())?).await?;

    let own_url = free_url()?;
    let mut startup = Startup::default();
    startup.advertise = Some(vec![own_url]);
    startup.join = Some(vec![member_url]);
    let mut options = Options::new(startup, dir.path().join("2"));
    options.tls = tls(secret_file)?;
    let second = Replica::<Workers>::start(options, Arc::default()).await?;
    assert_eq!(second.handle().read(|workers| workers.deadlines.len()).await?, 1);

    let (log, id) = (first.handle(), second.handle().id());
    log.reconfigure(Change::Remove(id)).await?;
    assert_eq!(log.status().await?.members.len(), 1);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn next_leader_expires_a_silent_worker() {
    let mut cluster = TestCluster::<Workers>::start(3);
    for log in [1, 2, 3].map(|id| cluster.handle(id)) {
        tokio::spawn(async move { log.while_leading(|_term| expire_workers(&log)).await });
    }
    let leader = cluster.leader().await;
    let (log, began) = (cluster.handle(leader % 3 + 1), Instant::now());
    log.write(Command::Heartbeat("mailer".into()).encode()).await.unwrap();
    cluster.crash(leader).await;

    let mut changes = log.watch_state();
    let expired = changes.wait_for(|()| log.read_stale(|workers| workers.deadlines.is_empty()));
    timeout(Duration::from_secs(20), expired).await.unwrap().unwrap();
    assert!(began.elapsed() >= Duration::from_secs(10));
}

#[tokio::test(start_paused = true)]
async fn workers_survive_faults() {
    let mut cluster = TestCluster::<Workers>::start(3);
    let old_leader = cluster.leader().await;

    // The majority elects another leader, and continues without the old one.
    cluster.isolate(old_leader);
    let leader = cluster.leader().await;
    cluster.handle(leader).write(Command::Heartbeat("mailer".into()).encode()).await.unwrap();
    cluster.reconnect(old_leader);

    // A crash loses everything that the member has not synced.
    cluster.crash(leader).await;
    cluster.restart(leader);

    // Both calls return a new ID once that member is a voter.
    let replacement = cluster.wipe(leader).await;
    let fourth = cluster.add().await;
    for id in [replacement, fourth] {
        assert_eq!(cluster.handle(id).read(|workers| workers.deadlines.len()).await, Ok(1));
    }
    cluster.assert_equal_states().await;
}

#[test]
fn readme_quotes_this_file() {
    let unindent = |code: &str| Vec::from_iter(code.lines().map(str::trim)).join("\n");
    let source = unindent(include_str!("mod.rs"));
    let blocks = Vec::from_iter(include_str!("../../README.md").split("```rust\n").skip(1));
    assert!(!blocks.is_empty());
    for block in blocks {
        let (code, _) = block.split_once("```").unwrap();
        assert!(source.contains(&unindent(code)), "README.md has code that {} lacks:\n{code}", file!());
    }
}
