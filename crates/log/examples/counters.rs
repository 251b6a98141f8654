//! Replicates named counters with `raftkv-log`. Three members run in one process, with TLS, and
//! survive a failover and a restart.
//!
//!     cargo run --example counters [PORT PORT PORT]

use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raftkv_log::{Error, LogPosition, StateMachine, Timestamp, WriteSnapshot};
use raftkv_log::{Failure, Handle, Member, Options, PeerUrl, Rejection, Replica, Startup};
use raftkv_log::{SecretSource, Tls, TlsSources};
use rpds::RedBlackTreeMapSync;
use serde::{Deserialize, Serialize};

/// The state that every member holds. A clone of a persistent map takes constant time, so a
/// snapshot does not delay writes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Counters {
    totals: RedBlackTreeMapSync<String, i64>,
    /// The sequence number of each client's last command.
    sequences: RedBlackTreeMapSync<String, u64>,
}

/// Adds to a counter. A client numbers its commands, so that a retry has no second effect (Raft
/// dissertation, 6.3).
#[derive(Serialize, Deserialize)]
struct Add {
    client: String,
    sequence: u64,
    counter: String,
    amount: i64,
}

impl StateMachine for Counters {
    type Command<'a> = Add;
    type Output = ();

    fn initial(_index: u64) -> Self {
        Counters::default()
    }

    fn decode(bytes: &[u8]) -> Result<Add, Error> {
        Ok(serde_json::from_slice(bytes)?)
    }

    fn apply(&mut self, _position: LogPosition, add: Add, _now: Timestamp) {
        if self.sequences.get(&add.client).is_none_or(|last| add.sequence > *last) {
            let total = self.totals.get(&add.counter).unwrap_or(&0).wrapping_add(add.amount);
            self.totals.insert_mut(add.counter, total);
            self.sequences.insert_mut(add.client, add.sequence);
        }
    }

    fn snapshot(&self) -> WriteSnapshot {
        let state = self.clone();
        Box::new(move |file| Ok(serde_json::to_writer(file, &state)?))
    }

    fn restore(_index: u64, data: &mut dyn Read) -> Result<Self, Error> {
        Ok(serde_json::from_reader(data)?)
    }
}

/// Starts the member at `position` in the list, or restarts it from its directory.
async fn start(members: &[Member], position: usize, root: &Path) -> Result<Replica<Counters>, Error> {
    // Only all members together can bootstrap a cluster, so lost disks never lead to a second one.
    // The members share this machine, so `advertise` says which entry of the list is ours.
    let advertise = Some(members[position].urls.clone());
    let mut startup = Startup::new(members.to_vec());
    startup.advertise = advertise;
    // Members that share a secret authenticate each other and encrypt their traffic.
    let tls = Tls::load(TlsSources { secret: Some(SecretSource::File(root.join("secret"))), ..TlsSources::default() })?;
    let mut options = Options::new(startup, root.join(position.to_string()));
    options.tls = tls;
    // A real service would export these Prometheus metrics.
    let metrics = Arc::default();
    Ok(Replica::start(options, metrics).await?)
}

/// Counts 100 visits of a client.
async fn visit(log: Handle<Counters>, client: &str) -> Result<(), Error> {
    for sequence in 1..=100 {
        let command =
            serde_json::to_vec(&Add { client: client.into(), sequence, counter: "visits".into(), amount: 1 })?;
        loop {
            match log.write(command.clone().into()).await {
                Ok(_) => break,
                // After `Unknown`, only the sequence number makes the retry safe.
                Err(Failure::Rejected(Rejection::NoLeader | Rejection::Busy) | Failure::Unknown) => {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                Err(failure) => return Err(failure.into()),
            }
        }
    }
    Ok(())
}

async fn stop(replica: &mut Replica<Counters>) -> Result<(), Error> {
    replica.stop();
    Ok(replica.ended().await?)
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let root = tempfile::tempdir()?;
    let root = root.path();
    // A secret is 32 random bytes in hexadecimal, as from `openssl rand -hex 32`.
    let mut secret = [0; 32];
    getrandom::fill(&mut secret).map_err(|error| error.to_string())?;
    std::fs::write(root.join("secret"), secret.map(|byte| format!("{byte:02x}")).concat())?;

    let (mut ports, mut members) = (std::env::args().skip(1), Vec::new());
    for id in 1..=3 {
        let port = match ports.next() {
            Some(port) => port.parse()?,
            None => std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.port(),
        };
        members.push(Member { id, urls: vec![PeerUrl::parse(&format!("https://127.0.0.1:{port}"))?] });
    }
    // The members start concurrently, because an empty one waits until it has found the others.
    let start = |position| start(&members, position, root);
    let mut replicas: [_; 3] = tokio::try_join!(start(0), start(1), start(2))?.into();

    // Any member accepts writes. Concurrent commands share log entries and fsyncs.
    tokio::try_join!(visit(replicas[0].handle(), "ann"), visit(replicas[1].handle(), "bob"))?;

    let leader = replicas[0].handle().watch_leadership().wait_for(|now| now.leader != 0).await?.leader;
    let stopped = leader as usize - 1;
    stop(&mut replicas[stopped]).await?;
    println!("the leader has stopped");
    visit(replicas[(stopped + 1) % 3].handle(), "eve").await?;

    // The restarted member catches up, and a read at any member sees every write.
    replicas[stopped] = start(stopped).await?;
    for replica in &replicas {
        println!("visits: {}", replica.handle().read(|counters| counters.totals["visits"]).await?);
    }

    // The leader rejects a command that it cannot decode, so it never enters the log.
    let rejected = replicas[0].handle().write("invalid".into()).await;
    println!("{}", rejected.err().ok_or("an invalid command was applied")?);

    for replica in &mut replicas {
        stop(replica).await?;
    }
    Ok(())
}
