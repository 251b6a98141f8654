//! The response to `GET /v1/discovery`: a [`Report`] together with the protocol version.
//!
//! The version is in the body, because client ports serve the report without the peer headers.

use hyper::HeaderMap;
use raftkv_cluster::PeerUrl;
use raftkv_cluster::discovery::{DiscoveryError, Report};
use serde::Serialize;
use serde_json::Value;

use super::handshake::{VERSION, newest_version};

/// The version in the reports of raftkv 0.3 to 0.6. Only the response headers distinguish 0.6 from
/// the older releases.
const VERSION_IN_OLD_REPORTS: u64 = 7;

/// A report as a process serves it.
#[derive(Debug, Serialize)]
pub struct VersionedReport {
    peer_protocol: u64,
    report: Report,
}

impl From<Report> for VersionedReport {
    fn from(report: Report) -> Self {
        VersionedReport { peer_protocol: VERSION, report }
    }
}

/// Returns the report in the response from `url`, if it has a version that this member speaks.
pub fn parse_report(url: &PeerUrl, headers: &HeaderMap, mut body: Value) -> Result<Report, DiscoveryError> {
    let unusable =
        |why: &str| DiscoveryError::Unusable(format!("request to {url}: the discovery response is invalid: {why}"));
    match body["peer_protocol"].as_u64() {
        Some(version @ (VERSION | VERSION_IN_OLD_REPORTS)) => {
            let report = serde_json::from_value(body["report"].take()).map_err(|error| unusable(&error.to_string()))?;
            // Two kinds of responses have no version header. A client port sends none, but it only
            // ever reports a running member. Any other report without the header comes from a
            // process of raftkv 0.5 that is still starting.
            let is_starting_0_5 =
                version < VERSION && newest_version(headers).is_none() && !matches!(report, Report::Member(_));
            if is_starting_0_5 { Err(too_old(url)) } else { Ok(report) }
        }
        Some(version) => Err(DiscoveryError::OtherVersion(format!(
            "{url} speaks version {version} of the peer protocol, which this member does not support; install the same \
             version of raftkv on both"
        ))),
        None => Err(unusable("it has no protocol version")),
    }
}

/// Returns the error for a process at `url` that speaks only older versions of the protocol.
pub fn too_old(url: &PeerUrl) -> DiscoveryError {
    DiscoveryError::OtherVersion(format!(
        "{url} runs raftkv 0.5 or older, which this member does not support; upgrade all members to 0.6 first"
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn report_of_another_version_is_rejected() {
        let url = PeerUrl::parse("http://kv1:9021").unwrap();
        let report = Report::Loading { directory_id: u64::MAX, boot: 2 };
        let own = json!(VersionedReport::from(report.clone()));
        assert_eq!(parse_report(&url, &HeaderMap::new(), own), Ok(report.clone()));

        let newer = json!({ "peer_protocol": 99, "report": report });
        let error = parse_report(&url, &HeaderMap::new(), newer).unwrap_err();
        assert!(matches!(&error, DiscoveryError::OtherVersion(why) if why.contains("speaks version 99")), "{error:?}");
        for body in [json!("loading"), json!({}), json!(report), json!({ "peer_protocol": VERSION })] {
            assert!(matches!(parse_report(&url, &HeaderMap::new(), body), Err(DiscoveryError::Unusable(_))));
        }
    }

    #[test]
    fn report_of_0_6_is_accepted_and_of_0_5_rejected() {
        let url = PeerUrl::parse("http://kv1:9021").unwrap();
        let parse =
            |headers, report: &Report| parse_report(&url, headers, json!({ "peer_protocol": 7, "report": report }));
        let of_0_6 = HeaderMap::from_iter([("x-raft-newest-version".parse().unwrap(), 8.into())]);
        let none = HeaderMap::new();
        let (loading, running) = (Report::Loading { directory_id: 1, boot: 2 }, Report::Member(Default::default()));
        assert_eq!(parse(&of_0_6, &loading), Ok(loading.clone()));
        assert_eq!(parse(&none, &loading), Err(too_old(&url)));
        assert_eq!(parse(&none, &running), Ok(running), "it comes from a client port");
    }
}
