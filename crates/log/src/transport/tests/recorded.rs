//! Compares the headers and the binary messages with those that version 0.1 sends.

use std::fmt::Write as _;

use strum::VariantArray;

use super::*;
use crate::clock::Timestamp;
use crate::cluster::{ClusterId, Profile};
use crate::transport::frame::KEEP_ALIVE;
use crate::transport::frame::testing::decode_one;
use crate::transport::handshake::{invitation, join_request};
use crate::transport::propose::{encode_proposals, encode_results};

fn head(first_line: &str, headers: &HeaderMap) -> String {
    let lines = headers.iter().map(|(name, value)| format!("  {name}: {}\n", value.to_str().unwrap()));
    format!("{first_line}\n{}", String::from_iter(BTreeSet::from_iter(lines)))
}

fn request_head(request: &Request<Full<Bytes>>) -> String {
    head(&format!("{} {}", request.method(), request.uri()), request.headers())
}

fn body(name: &str, bytes: &[u8]) -> String {
    let hex = |line: &[u8]| line.iter().fold("  ".to_owned(), |text, byte| format!("{text}{byte:02x}")) + "\n";
    format!("{name}\n{}", String::from_iter(bytes.chunks(32).map(hex)))
}

fn frame_with_full_header() -> bytes::BytesMut {
    let health = Health {
        is_hung: true,
        is_full: true,
        is_congested: true,
        is_corrupt: true,
        is_on_probation: true,
        priority: 0x14,
        disk_latency: Some(DiskLatency { median_millis: 0x15, slowest_millis: 0x16 }),
    };
    let header = Header {
        term: 0x11,
        time: Some(Timestamp { clock_millis: 0x12, unix_millis: 0x13 }),
        health,
        hashes: Some(Hashes { index: 0x17, log: 0x18, state: 0x19 }),
        previous_log_hash: Some(0x1a),
    };
    let packet = Packet { header, message: append(1, 2, 7, 3) };
    let mut bytes = bytes::BytesMut::new();
    encode(&mut bytes, 5, 6, &packet);
    assert_eq!(decode_one(&bytes).unwrap().packet, packet);
    bytes
}

/// Other tests check that a member decodes what it encodes.
#[test]
fn headers_and_frames_match_recorded_bytes() {
    let url = PeerUrl::parse("http://kv1:9021").unwrap();
    let [cluster_id, replaced] = [0xa7, 0xa6].map(|id| ClusterId::new(id).unwrap());
    let profile = Profile { name: "kv1".to_owned(), command_format: 11, ..Profile::default() };
    let urls = std::slice::from_ref(&url);
    let identity = LocalIdentity::new(1, BOOTSTRAP_HASH, &Process { profile, ..process(1, 5) }, urls);
    let identity = identity.replacing(vec![replaced]);
    identity.set_cluster_id(cluster_id);
    *identity.log.lock() = Some(LogSummary { applied: 7, applied_hash: 70, last: 8, last_term: 2, last_hash: 80 });
    let mut response = HeaderMap::new();
    identity.insert_response_headers(&mut response, 3);

    let proposals = [(RequestId { node: 1, boot: 2, counter: 3 }, Bytes::from_static(b"command"))];
    let rejections = [
        Rejection::NoLeader,
        Rejection::Busy,
        Rejection::DiskFull,
        Rejection::Stopping,
        Rejection::Behind,
        Rejection::NotUnderstood { member: 3 },
        Rejection::DiskHung,
        Rejection::TooLarge,
    ];
    let mut text = [
        request_head(&identity.request(Method::POST, PROPOSE, 2, Bytes::new())),
        request_head(&identity.request(Method::GET, STREAM, 2, Bytes::new())),
        request_head(&invitation(&url, cluster_id, urls)),
        request_head(&join_request(Bytes::new())),
        head("response", &response),
        body("frame", &frame(5, 6, &append(1, 2, 7, 3))),
        body("frame with a full header", &frame_with_full_header()),
        body("keep-alive", &KEEP_ALIVE),
        body("proposals", &encode_proposals(&proposals)),
        body("results", &encode_results(&Vec::from_iter([Ok(())].into_iter().chain(rejections.map(Err))))),
    ]
    .concat();
    writeln!(text, "paths\n  {STREAM} {CALL} {SNAPSHOT} {JOIN} {DISCOVERY} {PROBING}\nrejections").unwrap();
    PeerRejection::VARIANTS.iter().for_each(|rejection| writeln!(text, "  {}", rejection.token()).unwrap());

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/formats/v0.1/peer-frames.txt");
    assert!(text == std::fs::read_to_string(path).unwrap(), "the peer protocol has changed to:\n{text}");
}

/// Serde derives JSON names from Rust names. These types have some that the recordings of 0.1 lack.
#[test]
fn unrecorded_json_names_stay_the_same() {
    fn check<T: serde::Serialize + serde::de::DeserializeOwned>(json: &str) {
        let parsed: T = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_value(parsed).unwrap(), json.parse::<serde_json::Value>().unwrap());
    }

    check::<crate::Change>(r#"{"demote":1}"#);
    check::<crate::Conflict>(r#"{"TooSmall":{"id":1,"why":{"cap_bytes":2,"state_bytes":3}}}"#);
    check::<Profile>(
        r#"{"name":"","client_urls":[],"command_format":1,"settings":{"a":{"value":1,"cap":2,"is_derived":true}}}"#,
    );
    check::<crate::discovery::ClusterView>(
        r#"{"id":1,"boot":1,"urls":[],"is_moving":false,"cluster_id":1,"leader":1,"commit":1,"command_format":1,
            "initial_members":[],"members":[],"voters":[],"directories":{},"is_temporary":true,
            "requirements":{"state_bytes":1,"values":{}}}"#,
    );
    check::<crate::status::Position>(
        r#"{"role":"learner","term":1,"leader":1,"stored":1,"committed":1,"applied":1,"log_terms":[],
            "round_trip_seconds":null,"followers":[],"capacity_bytes":1}"#,
    );
    check::<probe::Probe>(r#"{"id":1,"bootstrap_hash":"1","unix_micros":1,"secrets":["a"]}"#);
    check::<crate::wal::snapshot::Meta>(
        r#"{"index":1,"term":1,"log_hash":1,"cluster_id":1,"voters":[],"voters_outgoing":[],"learners":[],
            "learners_next":[],"auto_leave":false,"members":[],"initial_members":[],"processes":{},
            "command_format":1,"held":[],"removed":[],"evicted":[{"member":{"id":1,"urls":[]},"directory_id":1}],
            "size":1,"demoted":[1],"replacements":[1]}"#,
    );
}
