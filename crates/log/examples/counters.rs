//! Replicates named counters with `raftkv-log`: three members in one process.
//!
//!     cargo run --example counters [PORT PORT PORT]

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::Arc;

use bytes::Bytes;
use raftkv_log::{Error, LogPosition, Member, Options, PeerUrl, Replica, Startup, StateMachine, WriteSnapshot};
use serde::{Deserialize, Serialize};

/// The state that every member holds.
#[derive(Clone, Serialize, Deserialize)]
struct Counters {
    totals: BTreeMap<String, i64>,
}

impl StateMachine for Counters {
    /// The name of a counter and the amount to add, encoded as in `visits 5`.
    type Command<'a> = (&'a str, i64);
    /// The counter's new total.
    type Output = i64;

    fn initial(_index: u64) -> Self {
        Counters { totals: BTreeMap::new() }
    }

    fn decode(bytes: &[u8]) -> Result<(&str, i64), Error> {
        let (name, amount) = str::from_utf8(bytes)?.split_once(' ').ok_or("expected NAME AMOUNT")?;
        Ok((name, amount.parse()?))
    }

    fn apply(&mut self, _position: LogPosition, (name, amount): (&str, i64)) -> i64 {
        let total = self.totals.entry(name.to_owned()).or_default();
        *total = total.wrapping_add(amount);
        *total
    }

    fn snapshot(&self) -> WriteSnapshot {
        let state = self.clone();
        Box::new(move |file| Ok(serde_json::to_writer(file, &state)?))
    }

    fn restore(_index: u64, data: &mut dyn Read) -> Result<Self, Error> {
        Ok(serde_json::from_reader(data)?)
    }
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let root = tempfile::tempdir()?;
    // Each member has an ID and a URL at which the others reach it.
    let mut ports = std::env::args().skip(1);
    let mut members = Vec::new();
    for id in 1..=3 {
        let port = match ports.next() {
            Some(port) => port.parse()?,
            None => std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.port(),
        };
        members.push(Member { id, urls: vec![PeerUrl::parse(&format!("http://127.0.0.1:{port}"))?] });
    }
    // The members start concurrently, because an empty one waits until it has found the others.
    let start = |id| {
        let options = Options::new(Startup::cluster(id, members.clone()), root.path().join(id.to_string()));
        Replica::<Counters>::start(options, Arc::default())
    };
    let mut replicas: [_; 3] = tokio::try_join!(start(1), start(2), start(3))?.into();

    // Wait for the first election.
    let mut leadership = replicas[0].handle().watch_leadership();
    let leader = leadership.wait_for(|now| now.leader != 0).await?.leader;
    println!("member {leader} leads");

    // Any member accepts writes. Concurrent commands share log entries and fsyncs.
    let writes = (0..300).map(|n| {
        let log = replicas[n % 3].handle();
        tokio::spawn(async move { log.write(Bytes::from_static(b"visits 2")).await })
    });
    for write in writes.collect::<Vec<_>>() {
        write.await??;
    }

    // A read at any member sees all of them.
    for replica in &replicas {
        println!("visits: {}", replica.handle().read(|counters| counters.totals["visits"]).await?);
    }

    // The leader rejects a command that it cannot decode, so it never enters the log.
    let rejected = replicas[0].handle().write(Bytes::from_static(b"visits many")).await;
    println!("{}", rejected.err().ok_or("an invalid command was applied")?);

    for replica in &mut replicas {
        replica.stop();
        replica.ended().await?;
    }
    Ok(())
}
