//! Parses and prints *moments*: points in the store's past, which a flag or a request gives as a
//! revision or as a time.

use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use chrono::{DateTime, Datelike};
use serde::{Deserialize, Serialize};

pub use crate::state::Moment;

/// The forms that [`parse`] accepts, for use in an error message.
pub const FORMS: &str =
    "a revision, a time like 2026-03-06T17:00:00Z or 2026-03-06 18:00 +0100, or a duration ago like 10m";

/// The last time that RFC 3339 can express.
const MILLIS_MAX: u64 = 253_402_300_799_999;

/// The spellings of a time. Each has a zone: `%#z` is `Z`, `+01`, `+0100` or `+01:00`. A space
/// also matches no space.
const TIME_FORMATS: [&str; 9] = [
    "%FT%T%.f %#z",
    "%F %T%.f %#z",
    "%FT%R %#z",
    "%F %R %#z",
    "%Y%m%dT%H%M%S%.f%#z",
    // Go, which adds the name of the zone.
    "%F %T%.f %z %Z",
    // systemd
    "%a %F %T%.f %#z",
    // `date -u`
    "%a %b %e %T %#z %Y",
    // `date -R` and HTTP, whose comma has become a period.
    "%a. %d %b %Y %T %#z",
];

/// Parses a revision, a time with a zone, or a duration before `now`.
pub fn parse(text: &str, now: Time) -> Option<Moment> {
    let text = text.trim();
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        // As in etcd, a revision fits into an `i64`.
        let revision: i64 = text.parse().ok()?;
        return Some(Moment::Revision(revision.unsigned_abs()));
    }
    if let Some(time) = parse_time(text) {
        return Some(Moment::UnixMillis(time.0));
    }
    let ago_millis = u64::try_from(parse_ago(text)?.as_millis()).ok()?;
    Some(Moment::UnixMillis(now.0.saturating_sub(ago_millis)))
}

/// Returns whether a moment is a zero duration, such as `0s`, which stands for the current revision.
///
/// The current time is no substitute: after a clock was set back, the latest revisions have
/// timestamps in the future.
pub fn is_now(text: &str) -> bool {
    let text = text.trim();
    text.ends_with(char::is_alphabetic) && parse_ago(text).is_some_and(|ago| ago.is_zero())
}

fn parse_time(text: &str) -> Option<Time> {
    // The names of other zones are ambiguous: CST is used in China, Cuba and Chicago.
    let text = text.to_ascii_uppercase().replace("UTC", "Z").replace("GMT", "Z");
    // ISO 8601 allows a decimal comma, and `date -Ins` prints one.
    let text = text.replace(',', ".");
    let time = TIME_FORMATS.iter().find_map(|format| DateTime::parse_from_str(&text, format).ok())?;
    // `%Y` would read 26-03-06 as a day in the year 26.
    (time.year() >= 1000).then(|| Time(time.timestamp_millis().try_into().unwrap_or(0)))
}

fn parse_ago(text: &str) -> Option<Duration> {
    crate::duration::parse(text.strip_suffix(" ago").unwrap_or(text))
}

/// Returns a moment for use in a sentence.
pub fn describe(moment: Moment) -> String {
    match moment {
        Moment::Revision(revision) => format!("revision {revision}"),
        Moment::UnixMillis(millis) => Time(millis).to_string(),
    }
}

/// Unix time in milliseconds. It is displayed and serialized as RFC 3339.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Time(pub u64);

impl Time {
    /// Returns the time of this machine.
    pub fn now() -> Self {
        Time(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64)
    }

    /// Returns the whole seconds since 1970.
    pub fn seconds(self) -> u64 {
        self.0 / 1000
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(self.0.min(MILLIS_MAX))).fmt(f)
    }
}

impl From<Time> for String {
    fn from(time: Time) -> Self {
        time.to_string()
    }
}

impl TryFrom<String> for Time {
    type Error = chrono::ParseError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Ok(Time(DateTime::parse_from_rfc3339(&text)?.timestamp_millis().try_into().unwrap_or(0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moment_is_a_revision_a_time_or_a_duration() {
        let now = Time(1_772_816_400_250);
        assert_eq!(parse("600", now), Some(Moment::Revision(600)));
        for text in ["2026-03-06T16:50:00.250Z", "2026-03-06T17:50:00.2509+01:00", "10m", "10m ago"] {
            assert_eq!(parse(text, now), Some(Moment::UnixMillis(now.0 - 600_000)), "{text}");
        }
        for text in ["", "-5", "2026-03-06", "2026-03-06T17:00:00", "10M", "9223372036854775808", "yesterday"] {
            assert_eq!(parse(text, now), None, "{text}");
        }
    }

    #[test]
    fn only_a_zero_duration_is_now() {
        assert!(["0s", "0ms", "0h0m", "0s ago"].into_iter().all(is_now));
        assert!(!["0", "1ms", "10s", "1970-01-01T00:00:00Z"].into_iter().any(is_now));
    }

    #[test]
    fn usual_spellings_name_the_same_time() {
        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..200 {
            let seconds = rng.i64(0..70_000_000) * 60;
            let utc = DateTime::from_timestamp(seconds, 0).unwrap();
            let local = utc.with_timezone(&chrono::FixedOffset::east_opt(rng.i32(-12..=14) * 3600).unwrap());
            let offsets = [
                "%FT%T,000%:z",
                "%FT%T%z",
                "%F %T %z",
                "%F %T%:::z",
                "%F %R%:z",
                "%F %T%.9f %z CET",
                "%a, %d %b %Y %T %z",
            ];
            let names = [
                "%FT%RZ",
                "%Ft%Tz",
                "%F %T UTC",
                " %F %R utc\n",
                "%a %F %T UTC",
                "%a %b %e %T UTC %Y",
                "%Y%m%dT%H%M%SZ",
            ];
            let texts =
                [offsets.map(|form| local.format(form).to_string()), names.map(|form| utc.format(form).to_string())];
            for text in texts.as_flattened() {
                assert_eq!(parse(text, Time(0)), Some(Moment::UnixMillis(seconds as u64 * 1000)), "{text}");
            }
        }
    }

    #[test]
    fn ambiguous_time_is_rejected() {
        for text in ["2026-03-06 17:00", "2026-03-06 17:00:00 CST", "2026-03-06 17:00 UTC+1", "26-03-06 17:00Z"] {
            assert_eq!(parse(text, Time(0)), None, "{text}");
        }
    }
}
