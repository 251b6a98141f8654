//! Notices backups that fall behind without failing, as on a link that is too slow for the writes.

use std::time::Duration;

use bytesize::ByteSize;
use raftkv_diagnosis::{ClusterProblem, ProblemKind};
use raftkv_log::MemberId;
use raftkv_store::backup::JournalExtent;
use tokio::time::Instant;

/// A change usually reaches the archive within 10 s.
const DELAY_MAX: Duration = Duration::from_secs(60);

/// Measures how long a change waits in the journal until it can be restored. It samples one change
/// at a time.
///
/// For example, the journal ends at offset 5 at noon, which becomes the sample. Uploads advance the
/// journal's start. Once it reaches 5, the journal's current end becomes the next sample. If that
/// has not happened by 12:01, the backups are behind.
#[derive(Default)]
pub struct ArchiveLag {
    /// The end of the journal at some time, and that time.
    sample: Option<(u64, Instant)>,
}

impl ArchiveLag {
    /// Returns a problem if the backups of this `leader` are too far behind.
    pub fn observe(&mut self, leader: MemberId, journal: JournalExtent, has_backup: bool) -> Option<ClusterProblem> {
        let is_archived = self.sample.is_some_and(|(offset, _)| offset <= journal.start.offset);
        // An archived change can be restored only on top of a full backup.
        if is_archived && has_backup {
            self.sample = None;
        }
        let (_, since) = self.sample.get_or_insert((journal.end.offset, Instant::now()));
        if since.elapsed() < DELAY_MAX {
            return None;
        }
        let seconds = since.elapsed().as_secs();
        let cause = if has_backup {
            let size = ByteSize(journal.size_bytes);
            format!("the backups are at least {seconds} s behind: member {leader} has {size} left to upload")
        } else {
            format!("nothing can be restored yet: member {leader} has not completed a backup in {seconds} s")
        };
        let action = "if the backups do not catch up, check that member's log and its bandwidth to the backup storage";
        Some(ProblemKind::BackupFailing.problem(Some(leader), cause, action))
    }
}

#[cfg(test)]
mod tests {
    use raftkv_store::backup::JournalPosition;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_change_that_waits_a_minute_is_reported() {
        let mut backlog = ArchiveLag::default();
        for (seconds, offsets, has_backup, is_behind, story) in [
            (0, [0, 0], false, false, "the first backup begins"),
            (60, [0, 0], false, true, "it takes long"),
            (1, [0, 0], true, false, "it is complete"),
            (600, [0, 5], true, false, "an idle cluster gets a write"),
            (59, [0, 9], true, false, "its upload is slow"),
            (1, [5, 9], true, false, "only later changes are left"),
            (60, [5, 9], true, true, "they wait too long"),
        ] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            let [start, end] = offsets.map(|offset| JournalPosition { offset, ..JournalPosition::default() });
            let journal = JournalExtent { is_recording: true, start, end, size_bytes: end.offset - start.offset };
            assert_eq!(backlog.observe(MemberId(1), journal, has_backup).is_some(), is_behind, "{story}");
        }
    }
}
