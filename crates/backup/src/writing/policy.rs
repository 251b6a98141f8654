//! The backup flags that all voters share, so that no single leader decides what is deleted.
//!
//! Each voter *announces* its flags through the log, as numbers. For each flag, the largest value
//! takes effect. `BACKUP_ALLOW_PLAINTEXT` is therefore inverted: 0 allows plaintext, and the safe
//! value 1 forbids it.

use std::time::Duration;

use raftkv_store::settings::{
    BACKUP_ALLOW_PLAINTEXT, BACKUP_RETENTION, BACKUP_TO, MemberSettings, Setting, SharedSettings,
};

/// How long the cluster keeps backups, and whether it may stop encrypting them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// How long a moment stays restorable.
    pub retention: Duration,
    /// Whether a member without public keys (`--backup-recipients`) may end the encryption of the
    /// backups.
    pub allows_plaintext: bool,
}

impl Policy {
    /// Returns what a member with this policy announces.
    pub fn to_settings(self, has_target: bool) -> MemberSettings {
        let settings = [
            (BACKUP_TO, Setting::new(has_target.into())),
            (BACKUP_RETENTION, Setting::millis(self.retention)),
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
        Some(Policy {
            retention: Duration::from_millis(value(BACKUP_RETENTION)?),
            allows_plaintext: value(BACKUP_ALLOW_PLAINTEXT)? == 0,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAUTIOUS: Policy = Policy { retention: Duration::from_secs(1000), allows_plaintext: false };
    const MISTYPED: Policy = Policy { retention: Duration::from_secs(3), allows_plaintext: true };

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
}
