//! The ID by which an operator selects the backups of one cluster and timeline.

use std::fmt;
use std::str::FromStr;

use raftkv_log::ClusterId;
use serde::{Deserialize, Serialize};

use super::timeline_id::TimelineId;

/// `CLUSTER-TIMELINE`, or only `CLUSTER` for all timelines of that cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct ClusterTimeline {
    pub cluster_id: ClusterId,
    pub timeline: Option<TimelineId>,
}

impl ClusterTimeline {
    pub fn new(cluster_id: ClusterId, timeline: TimelineId) -> Self {
        ClusterTimeline { cluster_id, timeline: Some(timeline) }
    }

    pub fn of_cluster(cluster_id: ClusterId) -> Self {
        ClusterTimeline { cluster_id, timeline: None }
    }

    pub fn includes(self, other: ClusterTimeline) -> bool {
        self == other || (self.cluster_id == other.cluster_id && self.timeline.is_none())
    }
}

impl fmt::Display for ClusterTimeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.timeline {
            Some(timeline) => write!(f, "{}-{timeline}", self.cluster_id),
            None => write!(f, "{}", self.cluster_id),
        }
    }
}

impl FromStr for ClusterTimeline {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const INVALID: &str = "use an ID from the first column of `raftkv list-backups`";
        let (cluster_id, timeline) = match text.split_once('-') {
            Some((cluster_id, timeline)) => (cluster_id, Some(timeline.parse().map_err(|_| INVALID)?)),
            None => (text, None),
        };
        Ok(ClusterTimeline { cluster_id: ClusterId::parse(cluster_id).ok_or(INVALID)?, timeline })
    }
}

impl From<ClusterTimeline> for String {
    fn from(id: ClusterTimeline) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for ClusterTimeline {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}
