//! Tests of the public interface.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[cfg(any(debug_assertions, feature = "testing"))]
mod guide;
#[cfg(any(debug_assertions, feature = "testing"))]
mod test_cluster;
#[cfg(any(debug_assertions, feature = "testing"))]
mod typed;

use std::io::Read;
use std::panic;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use raftkv_cluster::MemberId;
use raftkv_log::{
    COMMAND_BYTES_MAX, Error, Failure, LogPosition, Member, Options, PeerUrl, Rejection, Replica, Startup,
    StateMachine, Timestamp, WriteSnapshot, offline, snapshot_round_trip,
};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::time::timeout;

/// Concatenates its commands.
struct Text(String);

impl StateMachine for Text {
    type Command<'a> = &'a str;
    type Output = usize;

    fn initial(_: u64) -> Self {
        Text(String::new())
    }

    /// A deliberate bug: this accepts commands that `decode` rejects.
    fn format(_: &[u8]) -> Option<u32> {
        Some(1)
    }

    fn decode(bytes: &[u8]) -> Result<&str, Error> {
        Ok(str::from_utf8(bytes)?)
    }

    fn apply(&mut self, _: LogPosition, command: &str, _: Timestamp) -> usize {
        self.0.push_str(command);
        self.0.len()
    }

    fn snapshot(&self) -> WriteSnapshot {
        let text = self.0.clone();
        Box::new(move |out| out.write_all(text.as_bytes()))
    }

    fn restore(_: u64, data: &mut dyn Read) -> Result<Self, Error> {
        Ok(Text(std::io::read_to_string(data)?))
    }
}

/// Returns the only member of a cluster. No peer ever connects to its URL.
fn member() -> Member {
    Member { id: MemberId(1), urls: vec![PeerUrl::parse("http://127.0.0.1:1").unwrap()] }
}

fn options(dir: &TempDir) -> Options {
    let mut options = Options::new(Startup::cluster(MemberId(1), vec![member()]), dir.path().join("data"));
    options.startup.listen = Some(vec!["127.0.0.1:0".to_owned()]);
    options.segment_bytes = raftkv_log::SEGMENT_BYTES_MIN;
    options
}

/// Starts a member and waits until it is the leader.
async fn start(options: Options) -> Replica<Text> {
    let replica = Replica::start(options).await.unwrap();
    replica.handle().watch_leadership().wait_for(|now| now.leader == Some(MemberId(1))).await.unwrap();
    replica
}

#[tokio::test]
async fn undecodable_entry_stops_member() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = start(options(&dir)).await;
    let log = replica.handle();
    assert_eq!(log.write("known".into()).await.unwrap().output, 5);
    assert_eq!(log.write(Bytes::from_static(b"\xff")).await, Err(Failure::Unknown));
    // `ended` can be cancelled and called again.
    timeout(Duration::ZERO, replica.ended()).await.ok();
    let stopped = [replica.ended().await, replica.ended().await].map(|ended| ended.unwrap_err().to_string());
    assert!(stopped[0].contains("invalid utf-8") && stopped[0] == stopped[1], "{stopped:?}");
}

#[tokio::test]
async fn large_command_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let replica = start(options(&dir)).await;
    let write = async |bytes| replica.handle().write(vec![b'x'; bytes].into()).await.map(|applied| applied.output);
    assert_eq!(write(COMMAND_BYTES_MAX + 1).await, Err(Failure::Rejected(Rejection::TooLarge)));
    assert_eq!(write(COMMAND_BYTES_MAX).await, Ok(COMMAND_BYTES_MAX));
}

#[tokio::test]
async fn backup_restores_into_new_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let (file, data_dir) = (dir.path().join("backup"), dir.path().join("restored"));
    let old = start(options(&dir)).await;
    old.handle().write("saved".into()).await.unwrap();
    old.handle().backup().await.unwrap().write(&mut std::fs::File::create(&file).unwrap()).unwrap();
    let append = |text: &mut Text| {
        text.0.push('!');
        Ok::<_, raftkv_log::StartError>(())
    };
    let restore = || offline::restore(&file, offline::Trailer::Forbidden, &data_dir, member(), append);
    restore().unwrap();
    assert!(matches!(restore(), Err(raftkv_log::StartError::NotEmpty { .. })));
    let mut restored = options(&dir);
    restored.data_dir = data_dir;
    let new = start(restored).await;
    assert_eq!(new.handle().read(|text| text.0.clone()).await.unwrap(), "saved!");
    assert_ne!(new.handle().cluster_id(), old.handle().cluster_id());
}

#[tokio::test]
async fn invalid_options_create_no_directory() {
    let dir = tempfile::tempdir().unwrap();
    let check = async |reason: &str, change: fn(&mut Options)| {
        let mut options = options(&dir);
        change(&mut options);
        let error = Replica::<Text>::start(options).await.err().unwrap().to_string();
        assert!(error.contains(reason), "{error}");
    };
    check("segment_bytes is 1", |options| options.segment_bytes = 1).await;
    check("tick is 0", |options| options.tick = Duration::ZERO).await;
    check("election_ticks is 1", |options| options.election_ticks = 1).await;
    check("member 1 needs a unique", |options| options.startup.members.push(member())).await;
    assert!(!options(&dir).data_dir.exists());
}

#[tokio::test]
async fn leader_task_runs_once_per_term() {
    let dir = tempfile::tempdir().unwrap();
    let replica = start(options(&dir)).await;
    let (started, mut terms) = mpsc::unbounded_channel();
    tokio::spawn(replica.handle().while_leading(move |term| {
        started.send(term).unwrap();
        async {}
    }));
    assert_eq!(terms.recv().await, Some(replica.handle().leadership().term));
    replica.stop();
    assert_eq!(timeout(Duration::from_secs(30), terms.recv()).await, Ok(None));
}

#[test]
fn snapshot_round_trip_returns_equal_state() {
    assert_eq!(snapshot_round_trip(&Text("abc".to_owned()), 5).unwrap().0, "abc");
}

/// A program may return from `main` with a running member.
#[test]
fn runtime_may_end_while_member_stops() {
    static PANICS: AtomicUsize = AtomicUsize::new(0);
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        // Those tests panic on purpose, and may run at the same time.
        if !std::thread::current().name().is_some_and(|name| name.starts_with("test_cluster::")) {
            PANICS.fetch_add(1, Ordering::Relaxed);
        }
        report(panic);
    }));
    for _ in 0..40 {
        let dir = tempfile::tempdir().unwrap();
        let runtime = Runtime::new().unwrap();
        drop(runtime.block_on(start(options(&dir))));
        drop(runtime);
    }
    assert_eq!(PANICS.load(Ordering::Relaxed), 0, "panics in background tasks");
}
