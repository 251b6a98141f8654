//! Compares the headers, paths and rejection codes with those that raftkv 0.9 sends. The tests in
//! `frames` pin the bytes of the frames.

use raftkv_cluster::discovery::Report;
use strum::VariantArray;

use super::*;
use crate::connections::ping::PingResponse;
use crate::connections::reverse::insert_upgrade_headers;
use crate::protocol::handshake::{REVERSE, invitation, join_request};
use crate::protocol::rejection::{NEEDS_TLS_RESPONSE, RequestError};
use crate::snapshot::ESTIMATED_BYTES;

fn section(title: &str, lines: impl IntoIterator<Item = String>) -> String {
    lines.into_iter().fold(format!("{title}\n"), |text, line| format!("{text}  {line}\n"))
}

fn head(title: &str, headers: &HeaderMap) -> String {
    let lines = headers.iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()));
    section(title, BTreeSet::from_iter(lines))
}

fn request_head(request: &Request<Full<Bytes>>) -> String {
    head(&format!("{} {}", request.method(), request.uri()), request.headers())
}

/// Other tests check only that a member decodes what it encodes, which would not reveal an
/// incompatible change.
#[test]
fn headers_match_those_of_the_last_release() {
    let urls = ["http://kv1:9021", "http://kv1:9022"].map(|url| PeerUrl::parse(url).unwrap());
    let [cluster_id, replaced @ ..] = [0xa7, 0xa6, 0xa5].map(|id| ClusterId::new(id).unwrap());
    let identity = LocalIdentity::new(MemberId(1), BOOTSTRAP_HASH, &process(1, 21), &urls).replacing(replaced.to_vec());
    identity.set_cluster_id(cluster_id);
    let log = LogSummary { applied: 7, applied_hash: 70, applied_term_hash: 71, last: 8, last_term: 2, last_hash: 80 };
    *identity.log.lock() = Some(log);
    let mut response = HeaderMap::new();
    identity.insert_response_headers(&mut response, Some(MemberId(3)));
    let mut upgrade = HeaderMap::new();
    insert_upgrade_headers(&mut upgrade);

    let ping =
        PingResponse { id: MemberId(1), bootstrap_hash: "2".to_owned(), unix_micros: 3, secrets: vec!["a".to_owned()] };
    let report = VersionedReport::from(Report::Loading { directory_id: 9, boot: 5 });
    let rejections = PeerRejection::VARIANTS.iter().copied().map(RequestError::Rejected);
    let errors = rejections.chain([RequestError::SnapshotCorrupt, RequestError::Busy, RequestError::Timeout]);
    let needs_tls = std::str::from_utf8(NEEDS_TLS_RESPONSE).unwrap();
    let text = [
        request_head(&identity.request(Method::GET, STREAM, MemberId(2), Bytes::new())),
        request_head(&invitation(&urls[0], cluster_id, &urls)),
        request_head(&join_request(Bytes::new())),
        head("response", &response),
        head("reverse connection", &upgrade),
        section("other paths", [REVERSE, CALL, SNAPSHOT, PING].map(String::from)),
        section("snapshot size header", [format!("{ESTIMATED_BYTES}")]),
        section("probe", [serde_json::to_string(&ping).unwrap()]),
        section("discovery report", [serde_json::to_string(&report).unwrap()]),
        section("rejections", errors.map(|error| format!("{} {}", error.status().as_u16(), error.code()))),
        section("response without TLS", needs_tls.lines().take(2).map(String::from)),
    ]
    .concat();

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/release/formats/0.9/peer-headers.txt");
    let recorded = std::fs::read_to_string(path).unwrap();
    assert!(text == recorded, "the peer protocol has changed to:\n{text}");
}
