//! The backup flags that all voters share, so that no single leader decides what is deleted.
//!
//! Each voter *announces* its flags through the log, as numbers. For each flag, the largest value
//! takes effect. `BACKUP_ALLOW_PLAINTEXT` is therefore inverted: 0 allows plaintext, and the safe
//! value 1 forbids it.

use std::time::Duration;

use raftkv_kv::moment::Time;
use raftkv_kv::settings::{
    BACKUP_ALLOW_PLAINTEXT, BACKUP_INTERVAL, BACKUP_KEEP, BACKUP_RETENTION, BACKUP_TO, MemberSettings, Setting,
    SharedSettings, UNLIMITED,
};

/// How often the cluster takes backups, and how long it keeps them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// The time between full backups, in whole seconds. Voters share it, because a leader with a
    /// short interval would soon reach `keep`, and delete older backups.
    pub interval: Duration,
    /// How long a moment stays restorable.
    pub retention: Duration,
    /// The maximum number of full backups, if there is one.
    pub keep: Option<usize>,
    /// Whether a member without public keys (`--backup-recipients`) may end the encryption of the
    /// backups.
    pub allows_plaintext: bool,
}

impl Policy {
    /// Returns what a member with this policy announces.
    pub fn to_settings(self, has_target: bool) -> MemberSettings {
        let settings = [
            (BACKUP_TO, Setting::new(has_target.into())),
            (BACKUP_INTERVAL, Setting::millis(if has_target { self.interval } else { Duration::ZERO })),
            (BACKUP_RETENTION, Setting::millis(self.retention)),
            (BACKUP_KEEP, Setting::new(self.keep.map_or(UNLIMITED, |keep| keep as u64))),
            (BACKUP_ALLOW_PLAINTEXT, Setting::new((!self.allows_plaintext).into())),
        ];
        settings.into_iter().map(|(name, setting)| (name.to_owned(), setting)).collect()
    }

    /// Returns the policy in effect. Use [`Policy::agreed`] for a step that cannot be undone.
    pub(crate) fn in_effect(settings: &SharedSettings) -> Policy {
        Policy::read(|name| settings.value(name)).expect("a member with a schedule announces its policy")
    }

    /// Returns the policy in effect if all voters have announced theirs.
    pub(crate) fn agreed(settings: &SharedSettings) -> Option<Policy> {
        Policy::read(|name| settings.agreed(name))
    }

    fn read(value: impl Fn(&str) -> Option<u64>) -> Option<Policy> {
        let keep = value(BACKUP_KEEP)?;
        Some(Policy {
            interval: Duration::from_millis(value(BACKUP_INTERVAL)?),
            retention: Duration::from_millis(value(BACKUP_RETENTION)?),
            keep: (keep != UNLIMITED).then_some(keep as usize),
            allows_plaintext: value(BACKUP_ALLOW_PLAINTEXT)? == 0,
        })
    }

    /// Whether the interval that contains `now` lacks a backup. Intervals count from the Unix
    /// epoch.
    ///
    /// A last backup in the near future comes from a leader whose clock is ahead. One that is more
    /// than an interval ahead proves a wrong clock, which must not stop the backups.
    pub(crate) fn is_due(&self, last: Time, now: Time) -> bool {
        let interval = self.interval.as_secs();
        // The interval is 0 if the only member with a target has just lost its vote. Both quotients
        // are then `None`, and the comparison is false.
        let is_later_interval = now.seconds().checked_div(interval) > last.seconds().checked_div(interval);
        let is_clock_wrong = last.seconds() > now.seconds() + interval;
        is_later_interval || is_clock_wrong
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAUTIOUS: Policy = Policy {
        interval: Duration::from_secs(100),
        retention: Duration::from_secs(1000),
        keep: None,
        allows_plaintext: false,
    };
    const MISTYPED: Policy = Policy {
        interval: Duration::from_secs(1),
        retention: Duration::from_secs(3),
        keep: Some(1),
        allows_plaintext: true,
    };

    fn agreed_with_mistyped(other: MemberSettings) -> Option<Policy> {
        let own = MISTYPED.to_settings(true);
        Policy::agreed(&SharedSettings { voters: [(1, own.clone()), (2, other)].into(), own })
    }

    #[test]
    fn riskier_policy_needs_all_voters() {
        assert_eq!(agreed_with_mistyped(MISTYPED.to_settings(true)), Some(MISTYPED));
        assert_eq!(agreed_with_mistyped(CAUTIOUS.to_settings(true)), Some(CAUTIOUS));
        assert_eq!(agreed_with_mistyped(MemberSettings::new()), None);
    }

    #[test]
    fn voter_without_target_leaves_the_interval_alone() {
        let expected = Policy { interval: MISTYPED.interval, ..CAUTIOUS };
        assert_eq!(agreed_with_mistyped(CAUTIOUS.to_settings(false)), Some(expected));
    }

    #[test]
    fn backup_is_due_once_per_interval_despite_skew() {
        for (now, is_due, story) in [
            (1099, false, "the same interval"),
            (1100, true, "the next interval"),
            (990, false, "a new leader's clock is behind"),
            (900, true, "the clock has jumped back"),
        ] {
            assert_eq!(CAUTIOUS.is_due(Time(1_001_000), Time(now * 1000)), is_due, "{story}");
        }
    }
}
