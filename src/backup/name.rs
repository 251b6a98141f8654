//! The names of backups in a directory or under a prefix. A listing needs nothing else.

use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use raftkv_log::ClusterId;
use serde::{Deserialize, Serialize};

/// A name such as `raftkv-5f0c2a9be1d34c77-20260301T140000Z-i5120-r4711.backup`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Name {
    pub cluster_id: ClusterId,
    pub time: Time,
    /// Orders the backups of a cluster in one target. See
    /// [`Listing::next_index`](super::Listing::next_index).
    pub index: u64,
    /// The backup has all writes up to this revision, and perhaps later ones.
    pub revision: u64,
    /// Retention applies only to scheduled backups. The others end in `.manual.backup`.
    pub is_scheduled: bool,
}

impl Name {
    /// Whether the schedule of this cluster took the backup, and may delete it.
    pub fn is_scheduled_by(&self, cluster_id: ClusterId) -> bool {
        self.is_scheduled && self.cluster_id == cluster_id
    }

    /// Returns `None` unless raftkv would write exactly this name.
    pub fn parse(text: &str) -> Option<Self> {
        let (stem, suffix) = text.split_once('.')?;
        let ["raftkv", cluster_id, time, index, revision] = Vec::from_iter(stem.split('-'))[..] else { return None };
        let [year, month, day, hour, minute, second] = [0..4, 4..6, 6..8, 9..11, 11..13, 13..15].map(|at| time.get(at));
        let name = Name {
            cluster_id: ClusterId::parse(cluster_id)?,
            time: format!("{}-{}-{}T{}:{}:{}Z", year?, month?, day?, hour?, minute?, second?).try_into().ok()?,
            index: index.strip_prefix('i')?.parse().ok()?,
            revision: revision.strip_prefix('r')?.parse().ok()?,
            is_scheduled: suffix == "backup",
        };
        (name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Name { cluster_id, time, index, revision, is_scheduled } = self;
        let (time, manual) = (time.to_string().replace(['-', ':'], ""), if *is_scheduled { "" } else { ".manual" });
        write!(f, "raftkv-{cluster_id}-{time}-i{index}-r{revision}{manual}.backup")
    }
}

/// Unix time in seconds. It is displayed and serialized as RFC 3339.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Time(pub u64);

impl Time {
    pub fn now() -> Self {
        Time(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs())
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(self.0)).fmt(f)
    }
}

impl From<Time> for String {
    fn from(time: Time) -> Self {
        time.to_string()
    }
}

impl TryFrom<String> for Time {
    type Error = humantime::TimestampError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Ok(Time(humantime::parse_rfc3339(&text)?.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exact_names_are_backups() {
        let text = "raftkv-5f0c2a9be1d34c77-20260301T140000Z-i5120-r4711.backup";
        let name = Name::parse(text).unwrap();
        assert_eq!((name.time, name.index, name.revision, name.is_scheduled), (Time(1_772_373_600), 5120, 4711, true));
        assert!(!Name::parse(&text.replace(".b", ".manual.b")).unwrap().is_scheduled);
        for (from, to) in
            [("backup", "backup.gz"), ("raftkv", "old-raftkv"), ("i5", "i05"), ("0301", "1301"), ("T1", "é")]
        {
            assert_eq!(Name::parse(&text.replace(from, to)), None, "{to}");
        }
    }
}
