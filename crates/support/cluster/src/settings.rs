//! Shared settings: limits on the cluster's data, which must not depend on which member is the
//! leader.
//!
//! Each member announces its own values, and the leader records them in the log. Each setting is a
//! number whose larger values are safer, such as a retention period. The largest value among the
//! voters applies. So a lower value takes effect only once all voters have it, and a typo on one
//! member deletes nothing.
//!
//! The exception is a lack of memory. A member may announce a *cap*, the largest value that its
//! memory allows. The lowest cap among the voters overrides all values.
//!
//! | Voter 1 | Voter 2 | Voter 3 | In effect |
//! |---|---|---|---|
//! | 90 | 90 | 3 | 90 |
//! | 3 | 3 | 3 | 3 |
//! | 90 | 90 | 90, with a cap of 20 | 20 |

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::MemberId;

/// The limit for `StateMachine::size_bytes`, which the service enforces. A member may not join or
/// vote if its cap for this setting is too low to hold the state.
pub const QUOTA_BYTES: &str = "quota-bytes";

/// The limit for `StateMachine::history_bytes`, which the service enforces by deleting history.
pub const HISTORY_BYTES: &str = "history-bytes";

/// The value that stands for "never" or "no limit".
pub const UNLIMITED: u64 = u64::MAX;

/// Two caps count as equal if they differ by less than 1/20, because machines of the same type
/// report slightly different amounts of memory.
const CAP_TOLERANCE_DIVISOR: u64 = 20;

/// The settings of one member, by name. The names and the units are part of the log format.
pub type MemberSettings = BTreeMap<String, Setting>;

/// What one member announces for a shared setting.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Setting {
    /// The value with which the member was started.
    pub value: u64,
    /// The largest value that the member's memory allows, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cap: Option<u64>,
    /// Whether the member has computed the value itself, because the operator did not set it. Such
    /// values may differ between machines, which is not a misconfiguration.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_derived: bool,
}

impl Setting {
    /// Returns a value without a cap.
    pub fn new(value: u64) -> Self {
        Setting { value, ..Setting::default() }
    }

    /// Returns a duration in milliseconds.
    pub fn millis(duration: Duration) -> Self {
        Setting::new(duration.as_millis().try_into().unwrap_or(UNLIMITED))
    }
}

/// The settings of the current voters, as one member knows them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SharedSettings {
    /// The settings of each voter, by ID. They are empty for a voter that has never announced them.
    ///
    /// A learner that replaces a voter's lost disk counts as a voter here.
    pub voters: BTreeMap<MemberId, MemberSettings>,
    /// This member's settings. They apply until the settings of any voter are known.
    pub own: MemberSettings,
}

impl SharedSettings {
    /// Returns the value in effect, or `None` if no member has this setting.
    ///
    /// A voter that has not announced its settings may have a larger value. So use [`Self::agreed`]
    /// for a step that cannot be undone, such as deleting data.
    pub fn value(&self, name: &str) -> Option<u64> {
        let largest = self.by_voter(name).map(|(_, setting)| setting.value).max();
        let (value, cap) = match largest {
            Some(largest) => (largest, self.lowest_cap(name)),
            None => {
                let own = self.own.get(name)?;
                (own.value, own.cap)
            }
        };
        Some(value.min(cap.unwrap_or(UNLIMITED)))
    }

    /// Returns the value in effect if all voters have announced this setting, and otherwise `None`.
    pub fn agreed(&self, name: &str) -> Option<u64> {
        let is_complete = self.voters.values().all(|settings| settings.contains_key(name));
        if is_complete { self.value(name) } else { None }
    }

    /// Returns the voter whose memory keeps a setting below the largest value.
    pub fn capped_by(&self, name: &str) -> Option<MemberId> {
        let cap = self.lowest_cap(name)?;
        if self.by_voter(name).all(|(_, setting)| setting.value <= cap) {
            return None;
        }
        self.by_voter(name).find(|(_, setting)| setting.cap == Some(cap)).map(|(id, _)| id)
    }

    /// Returns the ID and the setting of each voter that has announced it.
    pub fn by_voter(&self, name: &str) -> impl Iterator<Item = (MemberId, Setting)> {
        self.voters.iter().filter_map(move |(id, settings)| Some((*id, *settings.get(name)?)))
    }

    /// Returns the largest value that the memory of every voter allows.
    pub fn lowest_cap(&self, name: &str) -> Option<u64> {
        self.by_voter(name).filter_map(|(_, setting)| setting.cap).min()
    }

    /// Returns the memory requirements for a voter, while the state and its history have these
    /// sizes.
    pub fn requirements(&self, state_bytes: u64, history_bytes: u64) -> Requirements {
        let own_cap = self.own.get(QUOTA_BYTES).and_then(|quota| quota.cap);
        let lowest_cap = self.lowest_cap(QUOTA_BYTES).or(own_cap).unwrap_or(UNLIMITED);
        // A full store may exceed its quota. The cluster must still accept a machine of the same
        // size as its smallest voter, so the requirement stays just below that voter's cap.
        let required_bytes_max = lowest_cap - lowest_cap / CAP_TOLERANCE_DIVISOR;
        Requirements {
            state_bytes: state_bytes.min(required_bytes_max),
            history_bytes,
            values: self.own.keys().filter_map(|name| Some((name.clone(), self.value(name)?))).collect(),
        }
    }
}

/// What a cluster needs from the memory of a voter.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requirements {
    /// The size of the state that the member must be able to hold.
    pub state_bytes: u64,
    /// The size of the history.
    pub history_bytes: u64,
    /// The settings in effect, which a lower cap would reduce.
    pub values: BTreeMap<String, u64>,
}

/// A member's memory is too small for the cluster's current data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error(
    "its memory allows {} MiB of data, but the cluster needs {} MiB; give it more memory, or delete data first",
    cap_bytes >> 20,
    state_bytes.div_ceil(1 << 20)
)]
pub struct TooSmall {
    /// The member's cap for the quota.
    pub cap_bytes: u64,
    /// The size of the state that it would have to hold.
    pub state_bytes: u64,
}

/// A voter has restarted with less memory, and would lower limits below what the cluster uses.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", Vec::from_iter(.0.iter().map(LowCap::describe)).join(", and "))]
pub struct LowCaps(pub Vec<LowCap>);

/// A cap that is lower than what the cluster uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LowCap {
    /// The name of the setting.
    pub name: &'static str,
    /// The largest value that the member's memory allows.
    pub cap_bytes: u64,
    /// How much of that limit the cluster uses.
    pub used_bytes: u64,
}

impl LowCap {
    fn describe(&self) -> String {
        let LowCap { name, cap_bytes, used_bytes } = self;
        format!("it would lower {name} to {} MiB, with {} MiB in use", cap_bytes >> 20, used_bytes.div_ceil(1 << 20))
    }
}

impl Requirements {
    /// Checks that a member with these settings can hold the state.
    pub fn check(&self, member: &MemberSettings) -> Result<(), TooSmall> {
        match member.get(QUOTA_BYTES).and_then(|quota| quota.cap) {
            Some(cap_bytes) if cap_bytes < self.state_bytes => {
                Err(TooSmall { cap_bytes, state_bytes: self.state_bytes })
            }
            _ => Ok(()),
        }
    }

    /// Checks that restarting a voter with these settings neither blocks writes nor deletes
    /// history.
    ///
    /// To accept a lower limit, the operator sets it explicitly on that member, to a value within
    /// the member's cap.
    pub fn check_restart(&self, member: &MemberSettings) -> Result<(), LowCaps> {
        let mut low_caps = Vec::new();
        for (name, used_bytes) in [(QUOTA_BYTES, self.state_bytes), (HISTORY_BYTES, self.history_bytes)] {
            let Some(cap_bytes) = self.lower_cap(name, member) else { continue };
            let is_accepted = !member[name].is_derived && member[name].value <= cap_bytes;
            if cap_bytes < used_bytes && !is_accepted {
                low_caps.push(LowCap { name, cap_bytes, used_bytes });
            }
        }
        if low_caps.is_empty() { Ok(()) } else { Err(LowCaps(low_caps)) }
    }

    /// Describes each setting that a voter with these settings would reduce.
    pub fn reductions(&self, member: &MemberSettings) -> Vec<String> {
        let mut reductions = Vec::new();
        for (name, value) in &self.values {
            if let Some(cap) = self.lower_cap(name, member) {
                reductions.push(format!("{name} from {} MiB to {} MiB", value >> 20, cap >> 20));
            }
        }
        reductions
    }

    /// Returns a member's cap for a setting, if it is clearly below the value in effect.
    fn lower_cap(&self, name: &str, member: &MemberSettings) -> Option<u64> {
        let value = self.values.get(name)?;
        member.get(name)?.cap.filter(|cap| *cap < value - value / CAP_TOLERANCE_DIVISOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn quota(value: u64, cap: u64) -> MemberSettings {
        [(QUOTA_BYTES.to_owned(), Setting { cap: Some(cap), ..Setting::new(value) })].into()
    }

    fn cluster(voters: [MemberSettings; 3]) -> SharedSettings {
        SharedSettings { voters: (1..).map(MemberId).zip(voters).collect(), own: quota(7, 5) }
    }

    #[test]
    fn largest_value_applies_up_to_the_lowest_cap() {
        for (voters, value, capped_by) in [
            ([(90, 99), (90, 99), (3, 99)], 90, None),
            ([(3, 99), (90, 90), (3, 99)], 90, None),
            ([(3, 99), (3, 99), (3, 20)], 3, None),
            ([(90, 99), (3, 20), (3, 30)], 20, Some(2)),
        ] {
            let settings = cluster(voters.map(|(value, cap)| quota(value, cap)));
            assert_eq!(settings.agreed(QUOTA_BYTES), Some(value), "{voters:?}");
            assert_eq!(settings.capped_by(QUOTA_BYTES), capped_by.map(MemberId), "{voters:?}");
        }
    }

    #[test]
    fn unknown_voter_prevents_an_agreement() {
        let partly_known = cluster([quota(3, 99), quota(4, 99), MemberSettings::new()]);
        assert_eq!((partly_known.value(QUOTA_BYTES), partly_known.agreed(QUOTA_BYTES)), (Some(4), None));
        let unknown = cluster(Default::default());
        assert_eq!((unknown.value(QUOTA_BYTES), unknown.agreed(QUOTA_BYTES)), (Some(5), None));
    }

    #[test]
    fn new_voter_must_hold_the_data_or_match_the_rest() {
        let settings = cluster([100, 100, 400].map(|cap| quota(cap * MIB, cap * MIB)));
        for (state, cap, fits) in [(50, 50, true), (50, 49, false), (120, 96, true), (120, 94, false)] {
            let checked = settings.requirements(state * MIB, 0).check(&quota(1, cap * MIB));
            assert_eq!(checked.is_ok(), fits, "{state} MiB of data, a cap of {cap} MiB");
        }
        let reductions = |cap| settings.requirements(0, 0).reductions(&quota(1, cap * MIB));
        assert_eq!(reductions(50), ["quota-bytes from 100 MiB to 50 MiB"]);
        assert!(reductions(99).is_empty());
    }

    #[test]
    fn restart_must_hold_the_data_or_accept_less() {
        let settings = cluster([100, 100, 400].map(|cap| quota(cap * MIB, cap * MIB)));
        for (state, cap, is_derived, may_start) in [
            (50, 50, true, true),
            (50, 49, true, false),
            (50, 49, false, true),
            (120, 96, true, true),
            (120, 94, true, false),
        ] {
            let own = Setting { value: cap * MIB, cap: Some(cap * MIB), is_derived };
            let checked = settings.requirements(state * MIB, 0).check_restart(&[(QUOTA_BYTES.to_owned(), own)].into());
            assert_eq!(checked.is_ok(), may_start, "{state} MiB of data, {own:?}");
        }
    }
}
