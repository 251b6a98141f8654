//! A member as the builder of a service sees it.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::io::Read;
use std::panic;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use raftkv_log::{Entry, Error, Failure, Member, Options, PeerUrl, Replica, Start, StateMachine, WriteSnapshot};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::time::timeout;

/// A state machine with a mistake: it does not answer the command `forgotten`.
struct Forgetful;

impl StateMachine for Forgetful {
    type Output = ();

    fn initial(_: u64) -> Self {
        Forgetful
    }

    fn format(_: &[u8]) -> Option<u32> {
        Some(1)
    }

    fn apply(&mut self, entry: &Entry<'_>, answer: impl FnMut(())) -> Result<(), Error> {
        entry.commands().filter(|command| *command != b"forgotten").map(drop).for_each(answer);
        Ok(())
    }

    fn snapshot(&self) -> WriteSnapshot {
        Box::new(|_| Ok(()))
    }

    fn restore(_: u64, _: &mut dyn Read) -> Result<Self, Error> {
        Ok(Forgetful)
    }
}

/// Starts the only member of a cluster, and waits until it leads.
async fn start(dir: &TempDir) -> Replica<Forgetful> {
    let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let member = Member { id: 1, urls: vec![PeerUrl::parse(&format!("http://127.0.0.1:{port}")).unwrap()] };
    let options = Options::new(1, Start::Bootstrap(vec![member]), dir.path().join("data"));
    let options = Options { segment_bytes: 4 << 20, ..options };
    let replica = Replica::start(options, Arc::default()).await.unwrap();
    replica.handle().watch_leadership().wait_for(|now| now.leader == 1).await.unwrap();
    replica
}

#[tokio::test]
async fn missing_answer_stops_member() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = start(&dir).await;
    let log = replica.handle();
    log.write(Bytes::from_static(b"known")).await.unwrap();
    assert_eq!(log.write(Bytes::from_static(b"forgotten")).await, Err(Failure::Unknown));
    // A caller may ask as often as it likes, and give up in between.
    timeout(Duration::ZERO, replica.ended()).await.ok();
    let stopped = [replica.ended().await, replica.ended().await].map(|ended| ended.unwrap_err().to_string());
    assert!(stopped[0].contains("0 answers to 1 commands") && stopped[0] == stopped[1], "{stopped:?}");
}

/// A program may return from `main` with a running member.
#[test]
fn runtime_may_end_while_member_stops() {
    static PANICS: AtomicUsize = AtomicUsize::new(0);
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        PANICS.fetch_add(1, Ordering::Relaxed);
        report(panic);
    }));
    for _ in 0..40 {
        let dir = tempfile::tempdir().unwrap();
        let runtime = Runtime::new().unwrap();
        drop(runtime.block_on(start(&dir)));
        drop(runtime);
    }
    assert_eq!(PANICS.load(Ordering::Relaxed), 0, "panics in background tasks");
}
