//! Replicates named counters with `raftkv-log`: three members in one process.
//!
//!     cargo run --example counters

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::Arc;

use anyhow::Context;
use bytes::Bytes;
use raftkv_log::{Entry, Error, Member, Options, PeerUrl, Replica, Start, StateMachine, WriteSnapshot};
use serde::{Deserialize, Serialize};

/// The state that every member holds.
#[derive(Clone, Serialize, Deserialize)]
struct Counters {
    totals: BTreeMap<String, i64>,
}

/// A command: the name of a counter and what to add, for example `visits 5`.
fn parse(command: &[u8]) -> Option<(&str, i64)> {
    let (name, amount) = std::str::from_utf8(command).ok()?.split_once(' ')?;
    Some((name, amount.parse().ok()?))
}

impl StateMachine for Counters {
    /// The counter's new total.
    type Output = i64;

    fn initial(_index: u64) -> Self {
        Counters { totals: BTreeMap::new() }
    }

    fn format(command: &[u8]) -> Option<u32> {
        parse(command).map(|_| Self::FORMAT)
    }

    fn apply(&mut self, entry: &Entry<'_>, mut answer: impl FnMut(i64)) -> Result<(), Error> {
        for command in entry.commands() {
            let (name, amount) = parse(command).expect("the leader has checked the command");
            let total = self.totals.entry(name.to_owned()).or_default();
            *total = total.wrapping_add(amount);
            answer(*total);
        }
        Ok(())
    }

    fn snapshot(&self) -> WriteSnapshot {
        let state = self.clone();
        Box::new(move |file| Ok(serde_json::to_writer(file, &state)?))
    }

    fn restore(_index: u64, image: &mut dyn Read) -> Result<Self, Error> {
        Ok(serde_json::from_reader(image)?)
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let root = tempfile::tempdir()?;
    // Each member has an ID and a URL at which the others reach it.
    let mut members = Vec::new();
    for id in 1..=3 {
        let port = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        members.push(Member { id, urls: vec![PeerUrl::parse(&format!("http://127.0.0.1:{port}"))?] });
    }
    let mut replicas = Vec::new();
    for id in 1..=3 {
        let options = Options::new(id, Start::Bootstrap(members.clone()), root.path().join(id.to_string()));
        replicas.push(Replica::<Counters>::start(options, Arc::default()).await?);
    }

    // Leadership is a stream of changes.
    let mut leadership = replicas[0].handle().watch_leadership();
    let leader = leadership.wait_for(|now| now.leader != 0).await?.leader;
    println!("member {leader} leads");

    // Any member takes writes. Commands that are proposed at the same time share log entries and
    // syncs.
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

    // The leader refuses what is no command. It never enters the log.
    let refused = replicas[0].handle().write(Bytes::from_static(b"visits many")).await;
    println!("{}", refused.err().context("a command that is none")?);

    for replica in &mut replicas {
        replica.stop();
        replica.ended().await?;
    }
    Ok(())
}
