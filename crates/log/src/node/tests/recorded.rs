//! Checks that members still understand and send the JSON messages of version 0.1.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::channel::{ChangeFailure, JoinRequest};
use crate::discovery::Report;
use crate::node::call::Call;
use crate::node::changes::LeaderResponse;
use crate::node::integrity_report::IntegrityReport;
use crate::node::notice::Notice;
use crate::status::{Lags, Position};

fn round_trip<T: Serialize + DeserializeOwned>(message: &Value) -> serde_json::Result<Value> {
    serde_json::to_value(serde_json::from_str::<T>(&message.to_string())?)
}

/// A receiver ignores unknown fields, so a new version may add some.
fn extends(sent: &Value, recorded: &Value) -> bool {
    match recorded {
        Value::Object(fields) => {
            fields.iter().all(|(name, value)| sent.get(name).is_some_and(|sent| extends(sent, value)))
        }
        _ => sent == recorded,
    }
}

#[test]
fn recorded_messages_survive_a_round_trip() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/formats/v0.1/peer-messages.txt");
    for line in std::fs::read_to_string(path).unwrap().lines() {
        let (kind, json) = line.split_once(' ').unwrap();
        let recorded = serde_json::from_str(json).unwrap();
        let sent = match kind {
            "call" => round_trip::<Call>(&recorded),
            "change-response" => round_trip::<LeaderResponse>(&recorded),
            "integrity" => round_trip::<IntegrityReport>(&recorded),
            "lags" => round_trip::<Option<Lags>>(&recorded),
            "position" => round_trip::<Position>(&recorded),
            "join" => round_trip::<JoinRequest>(&recorded),
            "join-response" => round_trip::<Result<u64, ChangeFailure>>(&recorded),
            "report" => round_trip::<Report>(&recorded),
            "notice" => round_trip::<Notice>(&recorded),
            _ => panic!("unknown kind: {line}"),
        };
        assert!(sent.as_ref().is_ok_and(|sent| extends(sent, &recorded)), "{line} became {sent:?}");
    }
}
