//! The code of `README.md`: a registry of workers, which expire unless they send heartbeats.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::PathBuf;
use std::time::Duration;

use raftkv_cluster::MemberId;
use raftkv_log::{ClusterChange, Handle, Member, Options, PeerUrl, Replica, Startup, TestCluster};
use raftkv_log::{Error, Replicated, Timestamp, Typed};
use raftkv_log::{SecretSource, Tls, TlsSources};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, interval, timeout};

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Workers {
    /// When each worker expires, on the cluster's clock.
    deadlines: BTreeMap<String, u64>,
}

#[derive(Serialize, Deserialize)]
enum Command {
    Heartbeat(String),
    Expire,
    Leave(String),
}

impl Replicated for Workers {
    type Command = Command;
    type Output = ();

    fn apply(&mut self, command: Command, now: Timestamp) {
        match command {
            Command::Heartbeat(name) => _ = self.deadlines.insert(name, now.clock_millis + 10_000),
            Command::Expire => self.deadlines.retain(|_, deadline| *deadline > now.clock_millis),
            Command::Leave(name) => _ = self.deadlines.remove(&name),
        }
    }

    const VERSION: u32 = 2;

    fn required_version(command: &Command) -> u32 {
        match command {
            Command::Heartbeat(_) | Command::Expire => 1,
            Command::Leave(_) => 2,
        }
    }
}

async fn expire_workers(log: &Handle<Typed<Workers>>) {
    let mut ticks = interval(Duration::from_secs(1));
    loop {
        ticks.tick().await;
        let first = log.read_stale(|workers| workers.deadlines.values().min().copied());
        if first.is_some_and(|deadline| deadline <= log.now().clock_millis) {
            // If this write fails, the next tick retries it.
            log.propose(Command::Expire).await.ok();
        }
    }
}

fn tls(secret_file: PathBuf) -> Result<Tls, Error> {
    let secret = Some(SecretSource::File(secret_file));
    Ok(Tls::load(TlsSources { secret, ..TlsSources::default() })?)
}

async fn start(members: Vec<Member>, data_dir: PathBuf, tls: Tls) -> Result<Replica<Typed<Workers>>, Error> {
    let mut options = Options::new(Startup::new(members), data_dir);
    options.tls = tls;
    let replica = Replica::<Typed<Workers>>::start(options).await?;

    let log = replica.handle();
    log.propose(Command::Heartbeat("mailer".into())).await?;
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
    let members = vec![Member { id: MemberId(1), urls: vec![member_url.clone()] }];
    let first = start(members, dir.path().join("1"), tls(secret_file.clone())?).await?;

    let own_url = free_url()?;
    let mut startup = Startup::default();
    startup.advertise = Some(vec![own_url]);
    startup.join = Some(vec![member_url]);
    let mut options = Options::new(startup, dir.path().join("2"));
    options.tls = tls(secret_file)?;
    let second = Replica::<Typed<Workers>>::start(options).await?;
    assert_eq!(second.handle().read(|workers| workers.deadlines.len()).await?, 1);

    let (log, id) = (first.handle(), second.handle().id());
    log.reconfigure(ClusterChange::Remove(id)).await?;
    assert_eq!(log.status().await?.members.len(), 1);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn next_leader_expires_a_silent_worker() {
    let mut cluster = TestCluster::<Typed<Workers>>::start(3);
    for log in [1, 2, 3].map(|id| cluster.handle(MemberId(id))) {
        tokio::spawn(async move { log.while_leading(|_term| expire_workers(&log)).await });
    }
    let leader = cluster.leader().await;
    let (log, began) = (cluster.handle(MemberId(leader.0 % 3 + 1)), Instant::now());
    log.propose(Command::Heartbeat("mailer".into())).await.unwrap();
    cluster.crash(leader).await;

    let mut changes = log.watch_state();
    let expired = changes.wait_for(|()| log.read_stale(|workers| workers.deadlines.is_empty()));
    timeout(Duration::from_secs(20), expired).await.unwrap().unwrap();
    assert!(began.elapsed() >= Duration::from_secs(10));
}

#[tokio::test(start_paused = true)]
async fn workers_survive_faults() {
    let mut cluster = TestCluster::<Typed<Workers>>::start(3);
    let old_leader = cluster.leader().await;

    // The majority elects another leader, and continues without the old one.
    cluster.isolate(old_leader);
    let leader = cluster.leader().await;
    cluster.handle(leader).propose(Command::Heartbeat("mailer".into())).await.unwrap();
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
