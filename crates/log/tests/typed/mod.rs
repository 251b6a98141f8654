//! What a `Replicated` type may contain, and how it may change.

#![allow(clippy::disallowed_types, reason = "users have a `HashMap` in their states")]

mod upgrades;

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use raftkv_cluster::MemberId;
use raftkv_log::{Failure, LogPosition, Rejection, Replicated, StateMachine, TestCluster, Timestamp, Typed};
use serde::{Deserialize, Serialize};
use serde_json::json;

/// Collects its commands, and returns the time of each. It is not `Clone`.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct List(Vec<Value>);

impl Replicated for List {
    type Command = Value;
    type Output = Timestamp;

    fn apply(&mut self, item: Value, now: Timestamp) -> Timestamp {
        self.0.push(item);
        now
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum Value {
    Map(HashMap<(u8, String), u128>),
    Float(f64),
    Binary(Bytes),
    Json(serde_json::Value),
    Time(SystemTime),
    Flat {
        #[serde(flatten)]
        inner: Tagged,
        #[serde(skip_serializing_if = "Option::is_none")]
        note: Option<String>,
    },
    /// A mistake: without `default`, an empty list cannot be read back.
    Lossy {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        tags: Vec<u8>,
    },
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged {
    Host { address: IpAddr, port: Untagged },
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Number(u16),
    Name(String),
}

#[tokio::test(start_paused = true)]
async fn serde_types_survive_log_and_snapshot() {
    let host = Tagged::Host { address: [127, 0, 0, 1].into(), port: Untagged::Name("http".into()) };
    let values = vec![
        Value::Map((0..20).map(|number| ((number, "key".into()), u128::MAX)).collect()),
        Value::Float(f64::INFINITY),
        Value::Json(json!({"a": [1, null, "b"]})),
        Value::Flat { inner: host, note: None },
        Value::Binary(vec![0xff; 100_000].into()),
    ];
    let mut cluster = TestCluster::<Typed<List>>::start(3);
    for value in &values {
        cluster.handle(MemberId(1)).propose(value.clone()).await.unwrap();
    }
    let added = cluster.add().await;
    assert_eq!(cluster.handle(added).read(|list| list.0.clone()).await, Ok(values));
    cluster.assert_equal_states().await;
}

#[tokio::test(start_paused = true)]
async fn unreadable_command_never_enters_the_log() {
    let mut cluster = TestCluster::<Typed<List>>::start(3);
    let member = cluster.leader().await;
    let log = cluster.handle(member);
    let before_1970 = Value::Time(SystemTime::UNIX_EPOCH - Duration::from_secs(1));
    for command in [before_1970, Value::Lossy { tags: Vec::new() }] {
        assert_eq!(log.propose(command).await, Err(Failure::Rejected(Rejection::NotSerializable)));
    }
    assert_eq!(log.write("raw".into()).await, Err(Failure::Rejected(Rejection::NotUnderstood { member })));
    log.propose(Value::Lossy { tags: vec![1] }).await.unwrap();
    assert_eq!(log.read(|list| list.0.len()).await, Ok(1));
}

#[test]
fn unreadable_snapshot_is_not_written() {
    let mut state = Typed::<List>::initial(1);
    state.apply(LogPosition::default(), Value::Lossy { tags: Vec::new() }, Timestamp::default());
    let error = state.snapshot()(&mut Vec::new()).unwrap_err();
    assert!(error.to_string().contains("missing field `tags`"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn time_continues_after_a_restart() {
    let mut cluster = TestCluster::<Typed<List>>::start(1);
    let mut previous = cluster.handle(MemberId(1)).propose(Value::Float(0.0)).await.unwrap();
    // Some of these restarts load a snapshot, and others only replay the log.
    for _ in 0..12 {
        cluster.crash(MemberId(1)).await;
        cluster.restart(MemberId(1));
        cluster.leader().await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        let now = cluster.handle(MemberId(1)).propose(Value::Float(0.0)).await.unwrap();
        assert!((4_500..5_500).contains(&(now.clock_millis - previous.clock_millis)), "{previous:?} to {now:?}");
        previous = now;
    }
}
