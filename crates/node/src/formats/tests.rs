//! Checks that members still understand and send the JSON of version 0.9.

use raftkv_channels::{ChangeFailure, ClusterChange, Conflict, LeaderPriority, Rejection};
use raftkv_cluster::discovery::Report;
use raftkv_cluster::health::{HealthReport, Severity};
use raftkv_cluster::status::{MemberHealth, Position, RaftRole};
use raftkv_wal::snapshot::Meta;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::call::Call;
use super::notice::Notice;
use crate::reconfiguration::changes::LeaderResponse;

fn round_trip<T: Serialize + DeserializeOwned>(json: &str) -> serde_json::Result<Value> {
    serde_json::to_value(serde_json::from_str::<T>(json)?)
}

/// Returns whether `sent` equals `recorded`, apart from added fields.
fn extends(sent: &Value, recorded: &Value) -> bool {
    match (sent, recorded) {
        (Value::Object(sent), Value::Object(recorded)) => {
            recorded.iter().all(|(name, value)| sent.get(name).is_some_and(|sent| extends(sent, value)))
        }
        (Value::Array(sent), Value::Array(recorded)) => {
            sent.len() == recorded.len() && sent.iter().zip(recorded).all(|(sent, value)| extends(sent, value))
        }
        _ => sent == recorded,
    }
}

#[test]
fn recorded_messages_survive_a_round_trip() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/release/formats/0.9/peer-messages.txt");
    let mut mismatches = Vec::new();
    for line in std::fs::read_to_string(path).unwrap().lines() {
        let (kind, json) = line.split_once(' ').unwrap();
        let recorded: Value = serde_json::from_str(json).expect(line);
        let sent = match kind {
            "call" => round_trip::<Call>(json),
            "change" => round_trip::<ClusterChange>(json),
            "change-response" => round_trip::<LeaderResponse>(json),
            "conflict" => round_trip::<Conflict>(json),
            "fitness" => round_trip::<LeaderPriority>(json),
            "health-report" => round_trip::<HealthReport>(json),
            "join-response" => round_trip::<Result<u64, ChangeFailure>>(json),
            "member-health" => round_trip::<MemberHealth>(json),
            "notice" => round_trip::<Notice>(json),
            "position" => round_trip::<Position>(json),
            "rejection" => round_trip::<Rejection>(json),
            "report" => round_trip::<Report>(json),
            "role" => round_trip::<RaftRole>(json),
            "severity" => round_trip::<Severity>(json),
            "snapshot-meta" => round_trip::<Meta>(json),
            _ => panic!("unknown kind: {line}"),
        };
        // Older versions ignore unknown fields, except in snapshot metadata.
        let may_grow = kind != "snapshot-meta";
        match sent {
            Ok(sent) if sent == recorded || (may_grow && extends(&sent, &recorded)) => {}
            Ok(sent) => mismatches.push(format!("recorded: {line}\n  actual: {kind} {sent}")),
            Err(error) => mismatches.push(format!("recorded: {line}\n   error: {error}")),
        }
    }
    assert!(mismatches.is_empty(), "the peer protocol has changed:\n{}", mismatches.join("\n"));
}
