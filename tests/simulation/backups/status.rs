//! Compares the status with the target, in both directions.

use std::collections::BTreeSet;

use raftkv_backup::BackupStatus;
use raftkv_store::moment::Time;

use super::files::Coverage;
use super::{Checked, Scenario};
use crate::checkers::recovery::check_recovery;

/// Finds a status that results from a full check: the leader has read all files, and listed them
/// afterwards.
#[derive(Default)]
pub struct FullCheck {
    /// All times that any status has shown.
    verified: BTreeSet<Option<Time>>,
    checked: BTreeSet<Option<Time>>,
    /// The passes that must still end. The first of each kind may have begun too early.
    verifications_left: u32,
    checks_left: u32,
    pub status: Option<BackupStatus>,
}

impl FullCheck {
    /// Discards the result, because the target has changed, or cannot take the leader's markers.
    pub fn restart(&mut self) {
        self.verifications_left = 2;
        self.checks_left = 2;
        self.status = None;
    }

    fn observe(&mut self, status: BackupStatus) {
        if self.checked.insert(status.record.checked) && self.verifications_left == 0 {
            self.checks_left = self.checks_left.saturating_sub(1);
            self.status = (self.checks_left == 0).then(|| status.clone());
        }
        if self.verified.insert(status.record.verified) {
            self.verifications_left = self.verifications_left.saturating_sub(1);
        }
    }
}

impl Scenario {
    /// Checks that no status raises a false alarm, whatever the outages, elections and clocks.
    pub(super) fn observe_statuses(&mut self) -> Checked {
        if !self.lost.is_empty() && self.target.lock().outage.is_some() {
            self.full_check.restart();
        }
        for status in self.schedules.statuses() {
            let record = &status.record;
            if record.other_timelines.iter().any(|other| other.id.timeline.is_some())
                || record.timeline != Default::default()
            {
                return Err(format!("the cluster takes itself for a clone: {status:?}"));
            }
            if self.lost.is_empty() && (!record.gaps.is_empty() || record.last_loss.is_some()) {
                return Err(format!("a healthy target has a gap: {status:?}"));
            }
            self.full_check.observe(status);
        }
        Ok(())
    }

    /// Damages a file while clients write, and checks the status once the leader must have noticed.
    pub(super) async fn check_damage_is_reported(&mut self) -> Checked {
        self.damage_file();
        check_recovery(&self.world, 1).await;
        let is_repaired = |status: &BackupStatus| !status.record.has_open_gap();
        self.wait_until("a full check", |this| this.full_check.status.as_ref().is_some_and(is_repaired)).await?;
        let status = self.full_check.status.clone().expect("the check is complete");
        self.check_spans(&status, 0)?;

        let coverage = Coverage::of(&self.files());
        for gap in &status.record.gaps {
            let (Some(after), Some(until)) = (gap.after, gap.until) else { continue };
            if after.revision + 1 < until.revision && coverage.has(&(after.revision..=until.revision)) {
                return Err(format!("the target has all files for this {gap}"));
            }
        }
        Ok(())
    }
}
