//! Clients that keep a local copy of the transactions' keys through a watch, as an application's
//! cache does. They reconnect often, to any member.
//!
//! 1. Each copy must equal the store at each revision that it reaches. The responses to the
//!    transactions say what the store held, so the truth does not come from a watch.
//! 2. A watch must not stay silent while its member has newer keys.
//!
//! Under load, the next write usually makes up for a lost wake-up. So after the other clients have
//! stopped, short bursts of writes follow, and each copy must reach the end of each burst.

mod copy;
mod etcd;
mod http;

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures_util::future::try_join_all;
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

use self::copy::LocalCopy;
use super::{Protocol, TIMEOUT, transactions};
use crate::cluster;
use crate::history::revisions::{Exchange, check_views};
use crate::random::Random;
use crate::run::{Endpoint, Run, combine};

/// Two caches use each protocol, because HTTP watchers of the same keys share their events.
const PROTOCOLS: [Protocol; 4] = [Protocol::Http, Protocol::Grpc, Protocol::Http, Protocol::Grpc];
/// Under load, a cache reconnects after at most this many messages.
const MESSAGES_MAX: usize = 100;
/// How many bursts all copies must follow to their end without reconnecting.
const BURSTS: u64 = 20;
/// After this much silence, a cache compares its copy with the member's keys.
const COMPARISON_INTERVAL: Duration = Duration::from_millis(100);
/// A watch fails if its member has newer keys at this many comparisons in a row. Counting
/// responses instead of seconds allows for a paused or slow member. They take about 3 s, so a lease
/// tick (every 5 s) or an HTTP progress event (every 10 s) usually comes too late to hide the
/// failure.
const COMPARISONS_MAX: usize = 30;

/// Returns the names of the counters of each protocol's comparisons with the store.
pub fn counters() -> [String; 2] {
    [Protocol::Http, Protocol::Grpc].map(counter)
}

fn counter(protocol: Protocol) -> String {
    protocol.counter("copies compared")
}

/// All caches of a run.
pub struct Caches<'a> {
    run: &'a Run,
    caches: Vec<Cache<'a>>,
    random: Random,
    runtime: Runtime,
}

impl<'a> Caches<'a> {
    pub fn new(run: &'a Run, seed: u64) -> Self {
        let caches = PROTOCOLS.into_iter().zip(401..);
        let caches = caches.map(|(protocol, stream)| Cache::new(run, protocol, Random::new(seed, stream))).collect();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("start a runtime");
        Caches { run, caches, random: Random::new(seed, 400), runtime }
    }

    /// Keeps the copies up to date until `stop_clients`.
    pub fn follow(&mut self) -> anyhow::Result<()> {
        self.runtime.block_on(try_join_all(self.caches.iter_mut().map(Cache::follow)))?;
        Ok(())
    }

    /// Writes the bursts, and then checks every revision of every copy. `exchanges` are all earlier
    /// transactions. No other client may still be writing.
    pub fn check(mut self, mut exchanges: Vec<Exchange>) -> anyhow::Result<()> {
        let mut result = self.follow_bursts(&mut exchanges);
        for Cache { protocol, copy, .. } in &self.caches {
            let checked = check_views(&exchanges, &copy.views).map_err(anyhow::Error::msg);
            result = combine(result, checked.with_context(|| format!("a cache over {protocol:?} was wrong")));
        }
        result
    }

    fn follow_bursts(&mut self, exchanges: &mut Vec<Exchange>) -> anyhow::Result<()> {
        let Caches { run, caches, random, runtime } = self;
        let mut deadline = Instant::now() + cluster::TIMEOUT;
        while run.counted("bursts followed") < BURSTS {
            ensure!(Instant::now() < deadline, "the watches of the caches keep ending after the last fault");
            // The start of a watch races with the first burst, and its wake-ups with the second.
            let watches = thread::scope(|scope| {
                let burst = scope.spawn(|| transactions::burst(run, exchanges, random));
                let watches = runtime.block_on(try_join_all(caches.iter_mut().map(Cache::connect)));
                burst.join().expect("a client thread panicked").and(watches)
            })?;
            let Some(watches) = watches.into_iter().collect::<Option<Vec<Watch>>>() else { continue };
            let last = transactions::burst(run, exchanges, random)?;

            let reached = caches.iter_mut().zip(watches).map(|(cache, watch)| cache.reach(last, watch));
            if runtime.block_on(try_join_all(reached))?.into_iter().all(|has_reached| has_reached) {
                run.count("bursts followed", 1);
                deadline = Instant::now() + cluster::TIMEOUT;
            }
        }
        Ok(())
    }
}

/// One client with a local copy.
struct Cache<'a> {
    run: &'a Run,
    protocol: Protocol,
    copy: LocalCopy,
    random: Random,
}

/// An open watch.
struct Watch {
    member: Endpoint,
    stream: Stream,
}

enum Stream {
    Http(http::Stream),
    Etcd(etcd::Stream),
}

/// How a wait for a watch has ended.
#[derive(PartialEq, Eq)]
enum Received {
    Message,
    /// The member has no newer keys, or does not respond.
    Nothing,
    End,
}

impl<'a> Cache<'a> {
    fn new(run: &'a Run, protocol: Protocol, random: Random) -> Self {
        Cache { run, protocol, copy: LocalCopy::default(), random }
    }

    async fn follow(&mut self) -> anyhow::Result<()> {
        while !self.run.stop_clients.is_sent() {
            // Sometimes a compaction passes the copy during this pause.
            sleep(self.random.millis(0..200)).await;
            let Some(mut watch) = self.connect().await? else { continue };
            // An HTTP watch may stop within a revision, or within the initial keys.
            for _ in 0..self.random.below(MESSAGES_MAX) {
                if self.receive(&mut watch).await? != Received::Message {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Starts a watch at any member, and sometimes discards the copy first, like an application that
    /// restarts. Returns `None` if the member is unavailable.
    async fn connect(&mut self) -> anyhow::Result<Option<Watch>> {
        if self.random.chance(20) {
            self.copy.reset();
        }
        let members = self.run.members();
        if members.is_empty() {
            return Ok(None);
        }
        let member = self.random.pick(&members);
        let open = async {
            anyhow::Ok(match self.protocol {
                Protocol::Http => http::Stream::open(self.run, member, &self.copy).await?.map(Stream::Http),
                _ => etcd::Stream::open(self.run, member, &mut self.copy).await?.map(Stream::Etcd),
            })
        };
        let stream = timeout(TIMEOUT, open).await.unwrap_or(Ok(None))?;
        Ok(stream.map(|stream| Watch { member, stream }))
    }

    /// Waits until the copy has this revision. Returns false if the watch ends first. A new watch
    /// would read the history again, which proves nothing about wake-ups.
    async fn reach(&mut self, revision: u64, mut watch: Watch) -> anyhow::Result<bool> {
        let deadline = Instant::now() + cluster::TIMEOUT;
        while self.copy.revision < revision {
            if self.receive(&mut watch).await? == Received::End {
                return Ok(false);
            }
            ensure!(Instant::now() < deadline, "{} has not reached revision {revision}", self.describe(&watch));
        }
        Ok(true)
    }

    /// Applies the next message to the copy. Fails if the member has newer keys, but sends nothing.
    async fn receive(&mut self, watch: &mut Watch) -> anyhow::Result<Received> {
        let mut comparisons = 0;
        loop {
            let views = self.copy.views.len();
            if let Ok(is_open) = timeout(COMPARISON_INTERVAL, watch.stream.apply_next(&mut self.copy)).await {
                self.run.count(&counter(self.protocol), (self.copy.views.len() - views) as u64);
                return Ok(if is_open.with_context(|| self.describe(watch))? {
                    Received::Message
                } else {
                    Received::End
                });
            }
            let list = timeout(TIMEOUT, etcd::list(self.run, watch.member, etcd::Read::Stale)).await;
            let Ok(Some((revision, keys))) = list else { return Ok(Received::Nothing) };
            if revision <= self.copy.revision || keys == self.copy.keys {
                return Ok(Received::Nothing);
            }
            comparisons += 1;
            ensure!(
                comparisons < COMPARISONS_MAX,
                "{} is silent, although the member has {keys:?} at revision {revision}",
                self.describe(watch)
            );
        }
    }

    fn describe(&self, watch: &Watch) -> String {
        let (protocol, id, LocalCopy { keys, revision, .. }) = (self.protocol, watch.member.id, &self.copy);
        format!("the watch over {protocol:?} at member {id}, whose cache has {keys:?} at revision {revision},")
    }
}

impl Stream {
    /// Applies the next message to `copy`. Returns false if the watch has ended. Is cancel safe.
    async fn apply_next(&mut self, copy: &mut LocalCopy) -> anyhow::Result<bool> {
        match self {
            Stream::Http(stream) => stream.apply_next(copy).await,
            Stream::Etcd(stream) => stream.apply_next(copy).await,
        }
    }
}
