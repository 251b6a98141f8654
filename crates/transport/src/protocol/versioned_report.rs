//! The response to `GET /v1/discovery`: a [`Report`] together with the protocol version.
//!
//! The version is in the body, because client ports serve the report without the peer headers.
//! Version 0.2 sends and expects a bare report. So neither version can read the other's, and an
//! empty member of either one waits instead of bootstrapping or joining.

use raftkv_cluster::PeerUrl;
use raftkv_cluster::advice::UPGRADE_FROM_0_2;
use raftkv_cluster::discovery::{DiscoveryError, Report};
use serde::Serialize;
use serde_json::Value;

use super::handshake::{VERSION_OF_0_2, VERSIONS};

/// A report as a process serves it.
#[derive(Debug, Serialize)]
pub struct VersionedReport {
    peer_protocol: u64,
    report: Report,
}

impl From<Report> for VersionedReport {
    fn from(report: Report) -> Self {
        VersionedReport { peer_protocol: *VERSIONS.start(), report }
    }
}

/// Returns the report in the response from `url`, if it has a version that this member speaks.
pub fn parse_report(url: &PeerUrl, mut body: Value) -> Result<Report, DiscoveryError> {
    let unusable =
        |why: &str| DiscoveryError::Unusable(format!("request to {url}: the discovery response is invalid: {why}"));
    let is_bare_report = ["loading", "empty", "member"].iter().any(|kind| body.get(kind).is_some());
    let version = if is_bare_report { Some(VERSION_OF_0_2) } else { body["peer_protocol"].as_u64() };
    match version {
        Some(version) if VERSIONS.contains(&version) => {
            serde_json::from_value(body["report"].take()).map_err(|error| unusable(&error.to_string()))
        }
        Some(VERSION_OF_0_2) => Err(DiscoveryError::OtherVersion(format!(
            "{url} runs raftkv 0.2, which cannot be in a cluster with this version. Stop all members of 0.2 before you \
             start the new ones; see {UPGRADE_FROM_0_2}"
        ))),
        Some(version) => Err(DiscoveryError::OtherVersion(format!(
            "{url} speaks version {version} of the peer protocol, which this member does not support; install the same \
             version of raftkv on both"
        ))),
        None => Err(unusable("it has no protocol version")),
    }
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
        assert_eq!(parse_report(&url, own.clone()), Ok(report.clone()));
        assert!(serde_json::from_str::<Report>(&own.to_string()).is_err(), "0.2 parses it in this way");

        let newer = json!({ "peer_protocol": 99, "report": report });
        for (body, expected) in [(json!(report), "runs raftkv 0.2"), (newer, "speaks version 99")] {
            let error = parse_report(&url, body).unwrap_err();
            assert!(matches!(&error, DiscoveryError::OtherVersion(why) if why.contains(expected)), "{error:?}");
        }
        for body in [json!("loading"), json!({}), json!({ "peer_protocol": VERSIONS.start() })] {
            assert!(matches!(parse_report(&url, body), Err(DiscoveryError::Unusable(_))));
        }
    }
}
