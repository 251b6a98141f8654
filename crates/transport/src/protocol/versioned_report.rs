//! The response to `GET /v1/discovery`: a [`Report`] together with the protocol version.
//!
//! The version is in the body, because client ports serve the report without the peer headers.

use raftkv_cluster::PeerUrl;
use raftkv_cluster::discovery::{DiscoveryError, Report};
use serde::Serialize;
use serde_json::Value;

use super::handshake::VERSION;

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
pub fn parse_report(url: &PeerUrl, mut body: Value) -> Result<Report, DiscoveryError> {
    let unusable =
        |why: &str| DiscoveryError::Unusable(format!("request to {url}: the discovery response is invalid: {why}"));
    match body["peer_protocol"].as_u64() {
        Some(VERSION) => serde_json::from_value(body["report"].take()).map_err(|error| unusable(&error.to_string())),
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
        assert_eq!(parse_report(&url, own), Ok(report.clone()));

        for version in [VERSION - 1, VERSION + 1] {
            let error = parse_report(&url, json!({ "peer_protocol": version, "report": report })).unwrap_err();
            let complaint = format!("speaks version {version}");
            assert!(matches!(&error, DiscoveryError::OtherVersion(why) if why.contains(&complaint)), "{error:?}");
        }
        for body in [json!("loading"), json!({}), json!(report), json!({ "peer_protocol": VERSION })] {
            assert!(matches!(parse_report(&url, body), Err(DiscoveryError::Unusable(_))));
        }
    }
}
