//! The flags that all voters share, and how the status shows them.
//!
//! Each voter announces its own value of such a flag. [`raftkv_log::settings`] has the rule that
//! selects the value in effect.
//!
//! The names and the units are in the log, so they must never change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftkv_json_types::SettingStatus;
pub use raftkv_log::settings::{HISTORY_BYTES, MemberSettings, QUOTA_BYTES, Setting, SharedSettings, UNLIMITED};
use tokio::sync::watch;
use tracing::{info, warn};

/// 1 if the member has a target for scheduled backups, or else 0.
pub const BACKUP_TO: &str = "backup-to";
/// The fingerprint of the public keys for which the member encrypts backups, or 0 without any keys.
/// The largest value takes effect, so that value is 0 only if no voter has keys.
pub const BACKUP_RECIPIENTS: &str = "backup-recipients";
/// The milliseconds for which the backups can restore a past state.
pub const BACKUP_RETENTION: &str = "backup-retention";
/// 0 if the member allows unencrypted backups, or else 1. The flag is inverted because the largest
/// value among the voters takes effect, and that must be the safe choice.
pub const BACKUP_ALLOW_PLAINTEXT: &str = "backup-allow-plaintext";
/// 1 if the member's client port or peer port accepts connections without TLS, or else 0.
pub const ACCEPTS_PLAINTEXT: &str = "accepts-plaintext";

/// A setting's name, and the function that formats its values.
type Definition = (&'static str, fn(u64) -> String);

const GENERAL: &[Definition] = &[(QUOTA_BYTES, format_bytes), (HISTORY_BYTES, format_bytes)];

const BACKUPS: &[Definition] = &[
    (BACKUP_TO, |value| if value == 0 { "none" } else { "set" }.to_owned()),
    (BACKUP_RETENTION, duration),
    (BACKUP_ALLOW_PLAINTEXT, |value| (value == 0).to_string()),
];

/// Returns whether a voter has announced that it rejects plaintext.
pub(crate) fn requires_tls(announced: &MemberSettings) -> bool {
    announced.get(ACCEPTS_PLAINTEXT).is_some_and(|setting| setting.value == 0)
}

/// Describes all shared settings. The backup settings are left out if no voter takes backups.
pub fn statuses(settings: &SharedSettings) -> Vec<SettingStatus> {
    let backups = if settings.value(BACKUP_TO) == Some(0) { &[] } else { BACKUPS };
    GENERAL.iter().chain(backups).filter_map(|definition| status_of(settings, *definition)).collect()
}

fn status_of(settings: &SharedSettings, (name, format): Definition) -> Option<SettingStatus> {
    let values = BTreeSet::from_iter(settings.by_voter(name).map(|(_, setting)| setting.value));
    // Values that the members derive themselves, for example from their memory, may differ.
    let are_all_derived = settings.by_voter(name).all(|(_, setting)| setting.is_derived);
    let mut disagreement = BTreeMap::new();
    if values.len() > 1 && !are_all_derived {
        disagreement.extend(settings.by_voter(name).map(|(id, setting)| (id, format(setting.value))));
    }

    let unknown = settings.voters.iter().filter(|(_, announced)| !announced.contains_key(name));
    Some(SettingStatus {
        name: name.to_owned(),
        value: format(settings.value(name)?),
        capped_by: settings.capped_by(name),
        disagreement,
        waits_for: unknown.map(|(id, _)| *id).collect(),
    })
}

/// Logs each change of a value in effect, and each new disagreement, until the member stops.
pub async fn log_changes(mut settings: watch::Receiver<SharedSettings>) {
    // Start from this member's own flags, so that only values that differ from them are logged.
    let own = SharedSettings { own: settings.borrow().own.clone(), ..SharedSettings::default() };
    let mut logged = statuses(&own);
    settings.mark_changed();
    while settings.changed().await.is_ok() {
        let current = statuses(&settings.borrow_and_update());
        for setting in &current {
            let before = logged.iter().find(|before| before.name == setting.name);
            if before.is_none_or(|before| before.value != setting.value) {
                info!("cluster-wide setting in effect: {}", setting.describe());
            }
            if before.is_none_or(|before| before.disagreement != setting.disagreement)
                && let Some(disagreement) = setting.describe_disagreement()
            {
                warn!("{disagreement}");
            }
        }
        logged = current;
    }
}

/// Formats a size in the syntax of the flags. It rounds down to whole mebibytes.
pub fn format_bytes(bytes: u64) -> String {
    match bytes {
        _ if bytes < 1 << 20 => format!("{bytes}B"),
        _ if bytes.is_multiple_of(1 << 30) => format!("{}GiB", bytes >> 30),
        _ => format!("{}MiB", bytes >> 20),
    }
}

fn duration(millis: u64) -> String {
    const DAY_MILLIS: u64 = 24 * 3600 * 1000;
    match millis {
        0 => "none".to_owned(),
        // humantime would use months of 30.44 days.
        _ if millis.is_multiple_of(DAY_MILLIS) => format!("{}d", millis / DAY_MILLIS),
        _ => humantime::format_duration(Duration::from_millis(millis)).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use raftkv_log::MemberId;

    use super::*;

    fn status(name: &str, voters: [Setting; 2]) -> SettingStatus {
        let voters = voters.map(|setting| MemberSettings::from([(name.to_owned(), setting)]));
        let voters = (1..).map(MemberId).zip(voters).collect();
        statuses(&SharedSettings { voters, ..Default::default() }).remove(0)
    }

    #[test]
    fn disagreement_names_each_voter() {
        let retentions = [90 * 24 * 60, 3].map(|minutes| Setting::millis(Duration::from_mins(minutes)));
        assert_eq!(
            status(BACKUP_RETENTION, retentions).describe_disagreement().unwrap(),
            "the voters disagree on --backup-retention: 90d on member 1, 3m on member 2; in effect: 90d. Set the same \
             value on all voters"
        );
    }

    #[test]
    fn defaults_of_unequal_machines_are_no_disagreement() {
        let defaults = [1 << 30, 64 << 20].map(|value| Setting { value, cap: Some(value), is_derived: true });
        let quota = status(QUOTA_BYTES, defaults);
        assert_eq!(quota.describe(), "--quota-bytes 64MiB (capped by the memory of member 2)");
        assert_eq!(quota.describe_disagreement(), None);
    }
}
