//! Properties of the HTTP parsers, which must hold for any request target and body. Only tests and
//! the fuzzer compile this file.

use hyper::Uri;
use hyper::header::HeaderValue;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use raftkv_front_end::http::credentials::Authorization;
use raftkv_front_end::http::error::ApiError;
use raftkv_store::{Credentials, KEY_BYTES_MAX, LastPassword, MemberId, PeerUrl, URLS_MAX};

use crate::rest::parameters::Parameters;
use crate::rest::target::{decode_key, is_reserved};
use crate::rest::v1::members::{addresses, member_id};

/// Largest error response, in bytes. It must stay short even if it quotes a long request.
const ERROR_BYTES_MAX: usize = 1024;

/// Parses `bytes` as a request target. Escaping a key must not change it, and an error must be one
/// line.
pub fn target(bytes: &[u8]) {
    let Ok(uri) = Uri::try_from(bytes) else { return };
    let Some(path) = uri.path().strip_prefix('/') else { return };
    match decode_key(path) {
        Ok(found) => {
            assert!((1..=KEY_BYTES_MAX).contains(&found.len()));
            let escaped = format!("/{}", percent_encode(&found, NON_ALPHANUMERIC));
            let again = decode_key(&escaped[1..]).expect("an escaped key is a valid key");
            assert_eq!((&again, is_reserved(&escaped)), (&found, is_reserved(uri.path())));
            match member_id(&found, || ApiError::bad_request("usage")) {
                Ok(id) => assert!(id != MemberId(0) && found.iter().all(u8::is_ascii_digit)),
                Err(rejection) => one_line(&rejection),
            }
        }
        Err(rejection) => one_line(&rejection),
    }
    let query = uri.query().unwrap_or_default();
    let consistency = Parameters::parse_only(query, &["consistency"]).and_then(|mut parsed| parsed.consistency());
    match (consistency, Parameters::parse_only(query, &[]).map(drop)) {
        (Ok(_), Err(rejection)) | (Err(rejection), Ok(())) => one_line(&rejection),
        (Err(rejection), Err(other)) => {
            one_line(&rejection);
            one_line(&other);
        }
        (Ok(_), Ok(())) => assert!(query.bytes().all(|byte| byte == b'&')),
    }
}

/// Parses `bytes` as the peer URLs in the body of a POST. There must be at most `URLS_MAX` of them,
/// and they must parse to the same URLs when they are printed.
pub fn addresses_body(bytes: &[u8]) {
    let urls = match addresses(bytes) {
        Ok(urls) => urls,
        Err(rejection) => return one_line(&rejection),
    };
    assert!((1..=URLS_MAX).contains(&urls.len()), "one member has {} URLs", urls.len());
    let text = urls.iter().map(PeerUrl::canonical).collect::<Vec<_>>().join("+");
    assert_eq!(addresses(text.as_bytes()).ok(), Some(urls));
}

/// Parses `bytes` as an `Authorization` header. A non-empty header must count as credentials, so
/// that the request never falls back to the client certificate.
pub fn authorization(bytes: &[u8]) {
    let Ok(header) = HeaderValue::from_bytes(bytes) else { return };
    let Some(authorization) = Authorization::parse(header) else { return assert!(bytes.is_empty()) };
    match authorization.credentials(&LastPassword::default()) {
        Credentials::Password { user, .. } => assert!(!user.contains(&b':')),
        Credentials::Token(token) => assert!(bytes.ends_with(token)),
    }
}

fn one_line(rejection: &ApiError) {
    let line = rejection.line();
    let text = line.strip_suffix('\n').expect("an error ends with a newline");
    assert!(line.len() <= ERROR_BYTES_MAX, "the error has {} bytes", line.len());
    assert!(!text.is_empty() && !text.contains(char::is_control), "{line:?}");
}

/// Returns the initial inputs of [`target`] and [`authorization`], and of [`addresses_body`].
pub fn seeds() -> [Vec<Vec<u8>>; 2] {
    let targets = [
        "/key",
        "/a/../b//c",
        "/%ff%00%2Fx",
        "/%",
        "/metrics",
        "/%61pi/v1",
        "/4",
        "/0",
        "http://host/key",
        "*",
        "/key?consistency=stale",
        "/key?consistency=linearizable&consistency=stale",
        "/key?x=%0a",
        "/",
        "Basic YXBwOmE6Yg==",
        "Bearer 0123",
    ];
    let many: Vec<String> = (1..=URLS_MAX + 1).map(|port| format!("http://a:{port}")).collect();
    let long = format!("http://{}", "\u{1f980}".repeat(200));
    let bodies = ["http://a:1", "http://[0:0::1]:80+http://B:2", "http://a:1+http://a:1", &many.join("+"), &long];
    [targets.map(Vec::from).into(), bodies.map(Vec::from).into()]
}
