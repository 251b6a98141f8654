//! The backup flags that all voters share, so that no single leader decides what is deleted.
//!
//! Each voter *announces* its flags through the log, as numbers. For each flag, the largest value
//! takes effect.

use std::time::Duration;

use raftkv_diagnosis::{ClusterProblem, ProblemKind};
use raftkv_store::settings::{
    BACKUP_ALLOW_PLAINTEXT, BACKUP_RECIPIENTS, BACKUP_RETENTION, BACKUP_TO, MemberSettings, Setting, SharedSettings,
};

use crate::Recipients;

// The values of `BACKUP_ALLOW_PLAINTEXT`. The safe value is the larger one, so a single voter can
// forbid plaintext.
const PLAINTEXT_ALLOWED: u64 = 0;
const PLAINTEXT_FORBIDDEN: u64 = 1;

/// How long the cluster keeps backups, and whether it may stop encrypting them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupPolicy {
    /// How long a moment stays restorable.
    pub retention: Duration,
    /// Whether a member without public keys (`--backup-recipients`) may end the encryption of the
    /// backups.
    pub allows_plaintext: bool,
}

impl BackupPolicy {
    /// Returns what a member with this policy announces.
    pub fn to_settings(self, has_target: bool, recipients: &Recipients) -> MemberSettings {
        let plaintext = if self.allows_plaintext { PLAINTEXT_ALLOWED } else { PLAINTEXT_FORBIDDEN };
        let settings = [
            (BACKUP_TO, Setting::new(has_target.into())),
            (BACKUP_RECIPIENTS, Setting::new(recipients.hash())),
            (BACKUP_RETENTION, Setting::millis(self.retention)),
            (BACKUP_ALLOW_PLAINTEXT, Setting::new(plaintext)),
        ];
        settings.into_iter().map(|(name, setting)| (name.to_owned(), setting)).collect()
    }

    /// Returns the policy in effect. Use [`BackupPolicy::agreed`] for a step that cannot be undone.
    pub(crate) fn in_effect(settings: &SharedSettings) -> BackupPolicy {
        BackupPolicy::read(|name| settings.value(name)).expect("a member with a schedule announces its policy")
    }

    /// Returns the policy in effect, or `None` until every voter has announced its flags.
    pub(crate) fn agreed(settings: &SharedSettings) -> Option<BackupPolicy> {
        BackupPolicy::read(|name| settings.agreed(name))
    }

    fn read(value: impl Fn(&str) -> Option<u64>) -> Option<BackupPolicy> {
        Some(BackupPolicy {
            retention: Duration::from_millis(value(BACKUP_RETENTION)?),
            allows_plaintext: value(BACKUP_ALLOW_PLAINTEXT)? == PLAINTEXT_ALLOWED,
        })
    }
}

/// Returns a problem for each voter that lacks a target or public keys although another has them,
/// or whose keys differ from those of most voters.
pub(crate) fn find_disagreements(settings: &SharedSettings) -> Vec<ClusterProblem> {
    let mut problems = Vec::new();
    for flag in [BACKUP_TO, BACKUP_RECIPIENTS] {
        let values = Vec::from_iter(settings.by_voter(flag).map(|(id, setting)| (id, setting.value)));
        let voters_with = |wanted: u64| values.iter().filter(|(_, value)| *value == wanted).count();
        let most_common = values.iter().filter(|(_, value)| *value != 0).max_by_key(|(_, value)| voters_with(*value));
        let Some(&(other, expected)) = most_common else { continue };
        for &(id, value) in values.iter().filter(|(_, value)| *value != expected) {
            let cause = if value == 0 {
                format!("member {id} has no --{flag}, unlike member {other}, so backups stop whenever it is the leader")
            } else {
                format!("member {id} and member {other} have different values for --{flag}")
            };
            let action = format!("give all voters the same --{flag}");
            problems.push(ProblemKind::BackupMisconfigured.problem(Some(id), cause, action));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use raftkv_log::MemberId;

    use super::*;

    const CAUTIOUS: BackupPolicy = BackupPolicy { retention: Duration::from_secs(1000), allows_plaintext: false };
    const MISTYPED: BackupPolicy = BackupPolicy { retention: Duration::from_secs(3), allows_plaintext: true };

    fn agreed_with_mistyped(other: MemberSettings) -> Option<BackupPolicy> {
        let own = MISTYPED.to_settings(true, &Recipients::default());
        BackupPolicy::agreed(&SharedSettings { voters: [(MemberId(1), own.clone()), (MemberId(2), other)].into(), own })
    }

    #[test]
    fn voter_with_other_keys_or_none_is_named() {
        for (keys, expected) in [
            ([0, 0, 0], vec![]),
            ([7, 7, 7], vec![]),
            ([7, 7, 9], vec![3]),
            ([9, 7, 7], vec![1]),
            ([0, 7, 0], vec![1, 3]),
        ] {
            let voters = keys.map(|hash| MemberSettings::from([(BACKUP_RECIPIENTS.to_owned(), Setting::new(hash))]));
            let settings =
                SharedSettings { voters: (1..).map(MemberId).zip(voters).collect(), ..SharedSettings::default() };
            let named = find_disagreements(&settings).into_iter().filter_map(|problem| problem.member);
            assert_eq!(Vec::from_iter(named.map(|id| id.0)), expected, "{keys:?}");
        }
    }

    #[test]
    fn riskier_policy_needs_all_voters() {
        assert_eq!(agreed_with_mistyped(MISTYPED.to_settings(true, &Recipients::default())), Some(MISTYPED));
        assert_eq!(agreed_with_mistyped(CAUTIOUS.to_settings(true, &Recipients::default())), Some(CAUTIOUS));
        assert_eq!(agreed_with_mistyped(MemberSettings::new()), None);
    }
}
